"""Provides the transactions and statements that several tests of a shard share."""

from __future__ import annotations

from nodes.core.txn.messages import Outcome, Voted
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock, RowLocks, WaitPolicy
from tests.nodes.core.txn.fakes import ShardReplica, execute, new_id, row, update


def point(account: int, wait: WaitPolicy) -> Fragment:
    locks = [Lock(2, b"", "IX"), Lock(2, row(account), "X")]
    rows = RowLocks("X", wait, 0)
    sql = "SELECT balance FROM t2_1 WHERE id = ?1"
    return Fragment(0, sql, [account], [(2, 1)], locks, False, point=True, rows=rows)


OLD = new_id(1)
TXN = new_id(2)
YOUNG = new_id(3)
COMMITTED = Outcome(TXN, True, 50, "c2")
ABORTED = Outcome(TXN, False, 0, "c2")


def prepared(*fragments: object) -> ShardReplica:
    """Returns a leader on which TXN is prepared."""
    shard = ShardReplica()
    shard.receive(execute(TXN, *(fragments or (update(1, -10),))))  # type: ignore[arg-type]
    shard.apply()
    assert len(shard.host.take_sent(Voted)) == 1
    return shard
