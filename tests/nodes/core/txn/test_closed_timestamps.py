"""Tests how a leader closes timestamps, and how replicas read at them (case O12)."""

from __future__ import annotations

from unittest.mock import Mock, patch

import apsw
import msgspec
import pytest

from nodes.core import limits
from nodes.core.engine import StoreBlocked
from nodes.core.txn.entries import AdvanceWatermarks, CommitTxn, encode
from nodes.core.txn.messages import (
    ClosedTimestampRequest,
    ClosedTimestampResponse,
    LeaderRedirect,
    Outcome,
    RefusalCause,
    SnapshotRead,
    SnapshotRefused,
    SnapshotRows,
)
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from nodes.sql.schema import ColumnDef
from nodes.workers.tasks import decode_rows
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, execute, new_id, one_shard, select, update
from tests.nodes.storage.bank import ACCOUNTS
from tests.support.schema_changes import putting

FIRST = new_id(1, "s1")
TXN = new_id(2)
NEXT = new_id(3)


def request_closed(leader: ShardReplica, ts: int) -> None:
    leader.receive(ClosedTimestampRequest(GATEWAY_NODE, ts))


def closed(leader: ShardReplica, ts: int) -> ClosedTimestampResponse:
    request_closed(leader, ts)
    leader.host.answer_confirm()
    (answer,) = leader.host.take_sent(ClosedTimestampResponse)
    return answer


def follower_of(leader: ShardReplica, slot: int) -> ShardReplica:
    """Returns a follower that has applied the leader's log up to `slot`."""
    follower = ShardReplica(node=2, become_leader=False)
    follower.append(*[entry.data for entry in leader.log if entry.slot <= slot])
    return follower


def read(replica: ShardReplica, ts: int, slot: int, fragment: Fragment | None = None) -> list[list[list[int]]]:
    replica.receive(SnapshotRead(1, GATEWAY_NODE, ts, [fragment or select(1)], 10_000, slot))
    replica.host.run_jobs()
    assert replica.host.confirms == []
    return [decode_rows(answer.rows)[0].rows for answer in replica.host.take_sent(SnapshotRows)]


def causes(replica: ShardReplica) -> list[int]:
    return [refusal.cause for refusal in replica.host.take_sent(SnapshotRefused)]


def prepared(min_commit_ts: int) -> ShardReplica:
    """Returns a leader on which TXN is prepared with this min_commit_ts."""
    shard = ShardReplica()
    shard.receive(one_shard(FIRST, update(2, 1)))
    shard.host.answer_timestamp(min_commit_ts)
    shard.apply()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    return shard


# -- closing timestamps


def test_o12_a_prepared_transaction_holds_the_closed_timestamp_at_its_min_commit_ts() -> None:
    """O12: T is prepared with the min_commit_ts 80. A follower serves a read at 90 only after it has applied T's
    outcome."""
    leader = prepared(min_commit_ts=80)
    assert closed(leader, 95) == ClosedTimestampResponse("s1", 80, leader.slot)
    assert read(follower_of(leader, leader.slot), 80, leader.slot) == [[[1, 100]]]
    leader.receive(Outcome(TXN, True, 85, "c2"))
    behind = leader.slot
    leader.apply()
    now_closed = closed(leader, 95)
    assert (now_closed.ts, now_closed.slot) == (95, leader.slot)
    follower = follower_of(leader, behind)
    assert read(follower, 90, now_closed.slot) == []
    assert causes(follower) == [RefusalCause.BEHIND]
    follower.append(leader.log[-1].data)
    assert read(follower, 90, now_closed.slot) == [[[1, 90]]]
    assert read(follower, 84, now_closed.slot) == [[[1, 100]]]


def test_o12_a_timestamping_or_appended_commit_holds_the_closed_timestamp_at_its_min_commit_ts() -> None:
    shard = ShardReplica()
    shard.receive(one_shard(FIRST, update(1, -10)))
    assert closed(shard, 60).ts == 0
    shard.host.answer_timestamp(70)
    assert closed(shard, 90).ts == 0
    shard.apply()
    assert closed(shard, 90) == ClosedTimestampResponse("s1", 90, shard.slot)


def test_o12_a_min_commit_ts_outlives_the_leader() -> None:
    leader = prepared(min_commit_ts=80).restarted()
    assert closed(leader, 95).ts == 80


def test_closing_a_timestamp_raises_the_min_commit_ts_of_later_transactions() -> None:
    """The oracle issued the requested timestamp, so any transaction that prepares later commits above it."""
    shard = ShardReplica()
    request_closed(shard, 95)
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    assert shard.machine.state.prepared[TXN].min_commit_ts == 95
    shard.host.answer_confirm()
    assert shard.host.take_sent(ClosedTimestampResponse) == [ClosedTimestampResponse("s1", 95, shard.slot - 1)]
    assert closed(shard, 99).ts == 95


def test_a_closed_timestamp_is_reported_unchanged_after_a_new_round() -> None:
    shard = ShardReplica()
    request_closed(shard, 50)
    assert shard.host.take_sent(ClosedTimestampResponse) == []
    taken_at = shard.slot
    shard.append(encode(CommitTxn(FIRST, [], [], [], 0)))
    shard.host.answer_confirm()
    assert shard.host.take_sent(ClosedTimestampResponse) == [ClosedTimestampResponse("s1", 50, taken_at)]


def test_a_deposed_leader_closes_nothing() -> None:
    shard = ShardReplica()
    request_closed(shard, 50)
    shard.host.answer_confirm(False)
    shard.machine.step_down()
    assert shard.host.take_sent(ClosedTimestampResponse) == []
    request_closed(shard, 60)
    assert shard.host.confirms == []
    assert [refusal.group for refusal in shard.host.take_sent(LeaderRedirect)] == ["s1"]


# -- reading


def test_any_replica_that_has_applied_the_slot_answers_without_a_round() -> None:
    leader = prepared(min_commit_ts=80)
    slot = closed(leader, 70).slot
    for replica in (leader, follower_of(leader, slot), follower_of(leader, slot).restarted(become_leader=False)):
        assert read(replica, 70, slot) == [[[1, 100]]]


def test_a_replica_that_has_not_applied_the_slot_refuses() -> None:
    leader = prepared(min_commit_ts=80)
    follower = follower_of(leader, leader.slot - 1)
    assert read(follower, 70, leader.slot) == []
    assert causes(follower) == [RefusalCause.BEHIND]


def test_a_follower_reads_a_table_only_by_the_definition_that_held_then_or_a_newer_one() -> None:
    leader = prepared(min_commit_ts=80)
    leader.receive(Outcome(TXN, True, 85, "c2"))
    leader.apply()
    before = leader.slot
    columns = (*ACCOUNTS.columns, ColumnDef("credit", "INT"))
    ddl = putting(msgspec.structs.replace(ACCOUNTS, version=2, columns=columns))
    leader.receive(execute(NEXT, Fragment(0, "", [], [(2, 1)], [Lock(2, b"", "X")], True, ddl=ddl)))
    leader.apply()
    leader.receive(Outcome(NEXT, True, 100, "c2"))
    leader.apply()
    slot = closed(leader, 110).slot
    older = select(1)
    newer = select(1, version=2)

    behind = follower_of(leader, before)
    assert read(behind, 90, before, older) == [[[1, 90]]]
    assert read(behind, 90, before, newer) == []
    assert causes(behind) == [RefusalCause.STALE]

    follower = follower_of(leader, slot)
    assert read(follower, 99, slot, older) == [[[1, 90]]]
    assert read(follower, 100, slot, newer) == [[[1, 90]]]
    assert read(follower, 100, slot, older) == []
    assert causes(follower) == [RefusalCause.STALE]
    assert read(follower, 99, slot, newer) == [[[1, 90]]]


@patch.object(limits, "MAX_INLINE_SCANS", 0)  # the table counts as large
def test_a_read_whose_history_is_pruned_while_it_waits_for_a_worker_is_refused() -> None:
    leader = prepared(min_commit_ts=80)
    slot = leader.slot
    leader.receive(Outcome(TXN, True, 85, "c2"))
    leader.apply()
    follower = follower_of(leader, leader.slot)
    follower.host.is_slow = True
    scan = msgspec.structs.replace(select(1), point=False)
    follower.receive(SnapshotRead(1, GATEWAY_NODE, 80, [scan], 10_000, slot))
    follower.append(encode(AdvanceWatermarks(0, 0, 120)))
    follower.advance(3)
    follower.host.run_queued_work()
    assert follower.host.take_sent(SnapshotRows) == []
    (refusal,) = follower.host.take_sent(SnapshotRefused)
    assert refusal.error is not None
    assert refusal.error.code == "snapshot_too_old"


@pytest.mark.parametrize("fault", ["replaced", "blocked"])
@patch.object(limits, "MAX_INLINE_SCANS", 0)  # the table counts as large
def test_a_follower_refuses_rows_from_a_file_that_it_cannot_check(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = prepared(min_commit_ts=80)
    follower = follower_of(leader, leader.slot)
    follower.host.is_slow = True
    assert read(follower, 80, leader.slot, msgspec.structs.replace(select(1), point=False)) == []
    store = follower.host.store
    if fault == "replaced":
        follower.host.store = Mock(read=store.read)  # the worker has its own connection to the old file
    error = apsw.CursorClosedError() if fault == "replaced" else StoreBlocked("no descriptor is left")
    monkeypatch.setattr(store, "check_applied", Mock(side_effect=error))
    follower.host.run_queued_work()
    assert causes(follower) == [RefusalCause.BEHIND]
