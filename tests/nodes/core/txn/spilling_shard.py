"""Drives a shard whose transaction spills."""

from __future__ import annotations

from typing import Any

from nodes.sql.fragments import Fragment
from tests.nodes.core.txn.fakes import ShardReplica, new_id, step_of
from tests.nodes.storage.bank import history, rows_now

TXN = new_id(5, "c1")
OLDER = new_id(1, "c1")
YOUNGER = new_id(9, "c1")
BEFORE = [[1, 100, None], [2, 200, None]]
TABLE = (2, b"")


class SpillingShard(ShardReplica):
    """Runs the steps of TXN. The oracle counts up from 20."""

    ts = 20

    def drain(self) -> list[Any]:
        """Answers the oracle and applies entries until nothing is in flight. Returns the entries."""
        applied = self.apply()
        while self.host.timestamp_waiters:
            self.ts += 1
            self.host.answer_timestamp(self.ts)
            applied += self.apply()
        return applied

    def step(self, number: int, *fragments: Fragment, **options: Any) -> list[Any]:
        self.receive(step_of(TXN, number, *fragments, **options))
        return self.drain()

    def undo(self) -> None:
        while self.machine.state.spilled or self.machine.state.discarded:
            self.advance(1)
            self.drain()

    def successor(self) -> SpillingShard:
        return SpillingShard(self.engine, 2, True, self.log)


def assert_undone(shard: SpillingShard) -> None:
    shard.undo()
    assert (rows_now(shard.engine), history(shard.engine)) == ([[*row, 10] for row in BEFORE], [])
    assert (shard.engine.spilled(), shard.locks.held_by(TXN), shard.locks.spilled_tables(TXN)) == ({}, {}, [])
    assert not list(shard.engine._main.execute("SELECT 1 FROM engine_hidden UNION SELECT 1 FROM engine_spills"))
