"""A shard that spills gives the same answers and snapshots as one that keeps all images in memory."""

from __future__ import annotations

import random
from typing import Any

import pytest

from nodes.core.digests import TablePart
from nodes.core.txn import spilling
from nodes.core.txn.messages import PREPARE, Held, Outcome
from tests.core.txn.scene import new_id, step_of
from tests.core.txn.sql_shard import SqlShard
from tests.sim.schemas import Author, draw_table


class Twins:
    """Sends the same messages to both shards. Only the first one may spill."""

    def __init__(self, rng: random.Random) -> None:
        table = draw_table(rng, "drawn", 1)
        self.rng, self.author, self.ts = rng, Author(rng, [table]), 10
        (rows,) = self.author.rows()
        self.shards = [SqlShard(table.sql, rows.sql) for _ in range(2)]
        self.shards[1].host.is_upgraded = False

    def send(self, message: Any) -> list[Held]:
        for shard in self.shards:
            shard.receive(message)
            while shard.apply() or shard.host.askers or shard.host.confirms:
                self.ts += 1
                if shard.host.askers:
                    shard.host.answer_timestamp(self.ts)
                elif shard.host.confirms:
                    shard.host.answer_confirm()
        spilled, kept = [shard.host.said(Held) for shard in self.shards]
        assert repr(spilled) == repr(kept)
        return kept

    def transaction(self, txn: bytes) -> None:
        keep, term, saved = 0, 0, [0]
        count = self.rng.randint(2, 12)
        for number in range(1, count):
            fragments = [self.shards[0].fragment(statement.sql) for statement in self.author.transaction()]
            (held,) = self.send(step_of(txn, number, *fragments, keep=keep, term=term, saved=tuple(saved)))
            keep, term = number if held.error is None else keep, held.term
            if self.rng.random() < 0.3:
                saved.append(keep)
            elif self.rng.random() < 0.2:
                del saved[self.rng.randint(1, len(saved)) :]
                keep = saved[-1]
        self.send(step_of(txn, count, keep=keep, term=term, finish=PREPARE))
        self.end(txn, commit=self.rng.random() < 0.7)

    def end(self, txn: bytes, commit: bool) -> None:
        """Replicas are compared at closed timestamps, whether or not they have applied the end."""
        closed, digest = self.ts, self.digest(self.ts)
        self.ts += 1
        self.send(Outcome(txn, commit, self.ts if commit else 0, "c1"))
        while self.shards[0].machine.state.spilled:
            self.shards[0].pass_ticks(1)
            self.shards[0].apply()
        assert self.digest(closed) == digest

    def digest(self, ts: int) -> Any:
        shard, table = self.shards[0], self.shards[0].table_def
        shard.machine.flush()
        keys = [table.columns[at].name for at in table.primary_key]
        return shard.engine.digest([TablePart(table.id, table.physical, [], keys, [])], ts)

    def snapshots(self, shard: SqlShard) -> list[list[str]]:
        shard.machine.flush()
        everything = shard.fragment("SELECT * FROM drawn")
        return [sorted(map(repr, shard.engine.read(everything, ts).rows)) for ts in range(2, self.ts + 2)]


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", [*range(8), *(pytest.param(each, marks=pytest.mark.long) for each in range(8, 30))])
def test_spills_change_no_answer_and_no_snapshot(seed: int, offset: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "KEPT_ROWS", offset % 2)
    monkeypatch.setattr(spilling, "SPILL_ROWS", offset // 2 % 2)
    twins = Twins(random.Random(seed + offset))
    for number in range(1, 9):
        twins.transaction(new_id(number, "c1"))
    assert twins.snapshots(twins.shards[0]) == twins.snapshots(twins.shards[1])
    assert twins.shards[0].slot > twins.shards[1].slot
