"""A shard that spills gives the same answers and snapshots as one that keeps all images in memory."""

from __future__ import annotations

import random
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.engine import TableRange
from nodes.core.txn.messages import Finish, Outcome, StepResponse
from nodes.core.txn.participant import spilling
from tests.nodes.core.txn.fakes import new_id, step_of
from tests.nodes.core.txn.sql_shard import SqlShard
from tests.nodes.storage.bank import without_estimates
from tests.sim.workloads.random_sql import SqlGenerator, draw_table


class ShardPair:
    """Sends the same messages to both shards. Only the first one may spill."""

    def __init__(self, rng: random.Random) -> None:
        table = draw_table(rng, "drawn", 1)
        self.rng = rng
        self.generator = SqlGenerator(rng, [table])
        self.keys = ", ".join(table.keys)
        self.ts = 10
        (rows,) = self.generator.rows()
        self.shards = [SqlShard(table.sql, rows.sql) for _ in range(2)]

    def send(self, message: Any) -> list[StepResponse]:
        self._deliver(self.shards[0], message)
        with patch.multiple(spilling, MAX_BUFFERED_ROWS=10**9, SPILL_ROWS=10**9):
            self._deliver(self.shards[1], message)
        spilled, in_memory = [shard.host.take_sent(StepResponse) for shard in self.shards]
        for response in spilled + in_memory:
            response.may_spill = False  # this announces the very difference between the shards
            response.rows = without_estimates(response.rows)
        assert repr(spilled) == repr(in_memory)
        return in_memory

    def _deliver(self, shard: SqlShard, message: Any) -> None:
        shard.receive(message)
        while shard.apply() or shard.host.timestamp_waiters or shard.host.confirms:
            self.ts += 1
            if shard.host.timestamp_waiters:
                shard.host.answer_timestamp(self.ts)
            elif shard.host.confirms:
                shard.host.answer_confirm()

    def transaction(self, txn: bytes) -> None:
        keep = 0
        incarnation = 0
        saved = [0]
        number = 1
        for _ in range(1, self.rng.randint(2, 12)):
            fragments = [self.shards[0].fragment(self.in_order(each.sql)) for each in self.generator.transaction()]
            if any(each.writes and each.locked_keys(self.shards[0].table_def.id) == [b""] for each in fragments):
                # This empty step discards what a savepoint has taken back. Other steps do that themselves.
                (reply,) = self.send(step_of(txn, number, keep=keep, incarnation=incarnation, saved=tuple(saved)))
                keep, incarnation = number, reply.incarnation
                number += 1
                self.purge()
            (reply,) = self.send(
                step_of(txn, number, *fragments, keep=keep, incarnation=incarnation, saved=tuple(saved))
            )
            keep = number if reply.error is None else keep
            incarnation = reply.incarnation
            number += 1
            if self.rng.random() < 0.3:
                saved.append(keep)
            elif self.rng.random() < 0.2:
                del saved[self.rng.randint(1, len(saved)) :]
                keep = saved[-1]
        self.send(step_of(txn, number, keep=keep, incarnation=incarnation, finish=Finish.PREPARE))
        self.end(txn, commit=self.rng.random() < 0.7)

    def in_order(self, sql: str) -> str:
        """Gives a query's rows an order. Otherwise those with discarded versions come last, from the history."""
        if not sql.startswith("SELECT * ") or " ORDER BY " in sql:
            return sql
        query, keyword, lock = sql.partition(" FOR ")
        return f"{query} ORDER BY {self.keys}{keyword}{lock}"

    def purge(self) -> None:
        """A shard refuses a write of a whole table until its purge is over. A gateway would write by keys instead."""
        machine: Any = self.shards[0].machine
        while machine.state.discarded:
            machine.leadership.participant.spiller.purger.purge(self.shards[0].table_def.id)
            self.shards[0].apply()

    def end(self, txn: bytes, commit: bool) -> None:
        """Replicas are compared at closed timestamps, whether or not they have applied the end."""
        closed = self.ts
        digest = self.digest(self.ts)
        self.ts += 1
        self.send(Outcome(txn, commit, self.ts if commit else 0, "c1"))
        for _ in range(self.rng.choice((0, 0, 30))):  # the next transactions mostly meet the discarded rows
            self.shards[0].advance(1)
            self.shards[0].apply()
        assert self.digest(closed) == digest

    def digest(self, ts: int) -> Any:
        shard = self.shards[0]
        table = self.shards[0].table_def
        shard.machine.flush()
        keys = [table.columns[at].name for at in table.primary_key]
        return shard.engine.digest([TableRange(table.id, table.physical, [], keys, [])], ts)

    def snapshots(self, shard: SqlShard) -> list[list[str]]:
        shard.machine.flush()
        everything = shard.fragment("SELECT * FROM drawn")
        return [sorted(map(repr, shard.engine.read(everything, ts).rows)) for ts in range(2, self.ts + 2)]


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", [*range(8), *(pytest.param(each, marks=pytest.mark.long) for each in range(8, 30))])
def test_spills_change_no_answer_and_no_snapshot(seed: int, offset: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "MAX_BUFFERED_ROWS", offset % 2)
    monkeypatch.setattr(spilling, "SPILL_ROWS", offset // 2 % 2)
    pair = ShardPair(random.Random(seed + offset))
    for number in range(1, 200):
        pair.transaction(new_id(number, "c1"))
        if number >= 8 and pair.shards[0].slot > pair.shards[1].slot:  # with some seeds, the first ones spill nothing
            break
    assert pair.snapshots(pair.shards[0]) == pair.snapshots(pair.shards[1])
    assert pair.shards[0].slot > pair.shards[1].slot
