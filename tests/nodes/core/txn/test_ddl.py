"""A shard orders DDL between earlier and later writers, and checks its existing rows before it votes."""

from __future__ import annotations

import msgspec

from nodes.core.locks import Mode
from nodes.core.txn.messages import Outcome, RefusalCause, Refused, Voted
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from nodes.sql.schema import ColumnDef
from tests.nodes.core.txn.fakes import ShardReplica, execute, update
from tests.nodes.core.txn.shard_cases import COMMITTED, OLD, TXN, YOUNG, prepared
from tests.nodes.storage.bank import ACCOUNTS
from tests.support.schema_changes import dropping, putting


def add_column(version: int = 2, catalog: int = -1) -> Fragment:
    """Returns ALTER TABLE accounts ADD COLUMN credit, planned with version 1."""
    columns = (*ACCOUNTS.columns, ColumnDef("credit", "INT", has_default=True, default=5))
    ddl = putting(msgspec.structs.replace(ACCOUNTS, version=version, columns=columns))
    return Fragment(0, "", [], [(2, 1)], [Lock(2, b"", "X")], True, ddl=ddl, catalog=catalog)


def test_an_image_of_the_old_definition_cannot_follow_the_ddl() -> None:
    """An earlier writer ends before the DDL. A later one is evaluated after it, and finds its plan stale."""
    shard = prepared()
    shard.receive(execute(OLD, add_column()))
    shard.receive(execute(YOUNG, update(2, 1)))
    shard.apply()
    assert shard.host.take_sent(Voted) == []
    shard.receive(COMMITTED)
    shard.apply()
    assert [vote.txn for vote in shard.host.take_sent(Voted)] == [OLD]
    assert shard.engine.table(2) == ACCOUNTS
    shard.receive(Outcome(OLD, True, 60, "c2"))
    shard.apply()
    assert len(shard.engine.table(2).columns) == 4  # type: ignore[union-attr]
    shard.host.answer_confirm()
    assert [(refusal.txn, refusal.cause) for refusal in shard.host.take_sent(Refused)] == [(YOUNG, RefusalCause.STALE)]
    assert (shard.balance(1), shard.balance(2)) == (90, 200)


def test_a_definition_planned_with_another_catalog_is_refused() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, add_column(catalog=7)))
    shard.host.answer_confirm()
    assert [(refusal.cause, refusal.version) for refusal in shard.host.take_sent(Refused)] == [(RefusalCause.STALE, 1)]


def test_a_new_leader_applies_ddl_that_the_old_one_prepared() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, add_column()))
    shard.apply()
    recovered = shard.restarted()
    assert recovered.locks.held_by(TXN) == {(2, b""): Mode.X}
    recovered.receive(COMMITTED)
    recovered.apply()
    assert (recovered.engine.catalog_version, len(recovered.locks)) == (2, 0)
    recovered.receive(execute(YOUNG, Fragment(0, "", [], [(2, 2)], [Lock(2, b"", "X")], True, ddl=dropping(2, 3))))
    recovered.apply()
    recovered.receive(Outcome(YOUNG, True, 90, "c2"))
    recovered.apply()
    assert recovered.engine.tables() == []
