"""Tests which transactions a snapshot read waits for on a shard's leader (cases O08, O09, O10, O13)."""

from __future__ import annotations

from unittest.mock import patch

import msgspec
import pytest

from nodes.core import limits
from nodes.core.txn.entries import AdvanceWatermarks, encode
from nodes.core.txn.messages import (
    CatalogVersionRequest,
    CatalogVersionResponse,
    Outcome,
    RefusalCause,
    SnapshotRead,
    SnapshotRefused,
    SnapshotRows,
)
from nodes.core.txn.participant import snapshot_reads
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from nodes.sql.schema import ColumnDef
from nodes.workers.tasks import decode_rows
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, execute, new_id, one_shard, select, update
from tests.nodes.storage.bank import ACCOUNTS
from tests.support.schema_changes import putting

TXN = new_id(2)
NEXT = new_id(3)


def send_read(shard: ShardReplica, ts: int, *fragments: Fragment, number: int = 1, timeout_ms: int = 10_000) -> None:
    shard.receive(SnapshotRead(number, GATEWAY_NODE, ts, list(fragments or (select(1),)), timeout_ms))


def results(shard: ShardReplica) -> list[list[list[int]]]:
    shard.host.run_jobs()
    return [decode_rows(answer.rows)[0].rows for answer in shard.host.take_sent(SnapshotRows)]


def read(shard: ShardReplica, ts: int, *fragments: Fragment) -> list[list[list[int]]]:
    send_read(shard, ts, *fragments)
    if shard.host.confirms:
        shard.host.answer_confirm()
    return results(shard)


def prepared(min_commit_ts: int = 0) -> ShardReplica:
    """Returns a leader on which TXN is prepared with this min_commit_ts."""
    shard = ShardReplica()
    if min_commit_ts:
        shard.receive(one_shard(new_id(1, "s1"), update(2, 1)))
        shard.host.answer_timestamp(min_commit_ts)
        shard.apply()
    shard.receive(execute(TXN, update(1, -10)))
    shard.apply()
    return shard


def end(shard: ShardReplica, commit: bool, ts: int) -> None:
    shard.receive(Outcome(TXN, commit, ts if commit else 0, "c2"))
    shard.apply()


# -- in flight


def test_o08_a_read_waits_for_a_prepared_transaction_and_then_sees_its_outcome() -> None:
    """O08: the read neither skips the transaction nor sees it undecided."""
    for commit, balance in ((True, 90), (False, 100)):
        shard = prepared()
        assert read(shard, 100) == []
        end(shard, commit, 80)
        assert results(shard) == [[[1, balance]]]


def test_o08_a_read_below_the_commit_does_not_see_it() -> None:
    """O08: the old row is read from the history."""
    shard = prepared()
    assert read(shard, 100) == []
    end(shard, True, 120)
    assert results(shard) == [[[1, 100]]]


def test_o09_a_read_waits_for_a_one_shard_commit_that_asks_or_is_appended() -> None:
    """O09: the same read repeated gives the same rows."""
    shard = ShardReplica()
    shard.receive(one_shard(new_id(1, "s1"), update(1, -10)))
    assert read(shard, 100) == []
    shard.host.answer_timestamp(90)
    send_read(shard, 100, number=2)
    assert results(shard) == []
    shard.apply()
    assert results(shard) == 2 * [[[1, 90]]]
    assert read(shard, 100) == [[[1, 90]]]
    assert read(shard, 89) == [[[1, 100]]]


def test_a_read_ignores_a_transaction_whose_min_commit_ts_is_at_or_above_it() -> None:
    """A transaction commits above its min_commit_ts, and so above the read."""
    shard = prepared(min_commit_ts=100)
    assert read(shard, 100) == [[[1, 100]]]
    assert read(shard, 101) == []


def test_a_min_commit_ts_outlives_the_leader() -> None:
    shard = prepared(min_commit_ts=100).restarted()
    assert read(shard, 100) == [[[1, 100]]]
    assert read(shard, 101) == []


def test_a_read_ignores_a_transaction_on_other_rows() -> None:
    shard = prepared()
    assert read(shard, 100, select(2)) == [[[2, 200]]]


def test_a_read_ignores_a_transaction_that_only_reads() -> None:
    shard = ShardReplica()
    shard.receive(execute(TXN, select(1)))
    shard.apply()
    assert read(shard, 100) == [[[1, 100]]]


def test_a_read_ignores_a_transaction_that_still_waits_for_locks() -> None:
    """That transaction draws its timestamp only when it has its locks, so it commits above the read."""
    shard = prepared(min_commit_ts=100)
    shard.receive(execute(NEXT, update(1, 5)))
    assert read(shard, 100) == [[[1, 100]]]


def test_a_read_waits_only_for_transactions_in_flight_on_its_arrival() -> None:
    shard = prepared()
    send_read(shard, 100)
    shard.receive(execute(NEXT, update(1, 5)))
    end(shard, True, 80)
    assert NEXT in shard.machine.state.prepared
    shard.host.answer_confirm()
    assert results(shard) == [[[1, 90]]]


def test_a_wounded_one_shard_commit_is_waited_for_until_its_abort_is_applied() -> None:
    shard = ShardReplica()
    shard.receive(one_shard(new_id(3, "s1"), update(1, -10)))
    assert read(shard, 100) == []
    shard.receive(one_shard(new_id(1, "s1"), update(1, 5)))
    assert results(shard) == []
    shard.apply()
    assert results(shard) == [[[1, 100]]]


# -- confirming the leadership


def test_o10_a_read_is_answered_only_after_a_round_begun_after_it_came() -> None:
    """O10: a deposed leader must not answer below a commit of its successor."""
    shard = ShardReplica()
    send_read(shard, 100)
    assert results(shard) == []
    shard.host.answer_confirm(False)
    shard.host.leader = 3
    shard.machine.step_down()
    assert results(shard) == []
    (refused,) = shard.host.take_sent(SnapshotRefused)
    assert (refused.cause, refused.leader) == (RefusalCause.NOT_LEADER, 3)


def test_a_follower_refuses_the_read() -> None:
    shard = ShardReplica(become_leader=False)
    send_read(shard, 100)
    assert [refused.cause for refused in shard.host.take_sent(SnapshotRefused)] == [RefusalCause.NOT_LEADER]


def test_a_duplicate_read_runs_once() -> None:
    shard = ShardReplica()
    send_read(shard, 100)
    send_read(shard, 100)
    shard.host.answer_confirm()
    assert (len(results(shard)), shard.host.confirms) == (1, [])


def test_a_read_waits_no_longer_than_its_deadline() -> None:
    shard = prepared()
    send_read(shard, 100, timeout_ms=200)
    shard.host.answer_confirm()
    shard.advance(4)
    assert [refused.cause for refused in shard.host.take_sent(SnapshotRefused)] == [RefusalCause.TIMED_OUT]
    end(shard, True, 80)
    assert results(shard) == []


def test_a_blocked_read_tells_its_gateway_and_goes_on_waiting() -> None:
    shard = prepared()
    send_read(shard, 100, timeout_ms=5_000)
    shard.host.answer_confirm()
    shard.advance(10)
    assert [refused.cause for refused in shard.host.take_sent(SnapshotRefused)] == [RefusalCause.BUSY]
    end(shard, True, 80)
    assert results(shard) != []


def test_a_plan_for_another_version_of_a_table_is_stale() -> None:
    shard = ShardReplica()
    assert read(shard, 100, select(1, version=9)) == []
    assert shard.host.take_sent(SnapshotRefused) == [SnapshotRefused(1, "s1", RefusalCause.STALE, version=1)]


def test_the_catalog_version_is_reported_after_a_round() -> None:
    shard = ShardReplica()
    shard.receive(CatalogVersionRequest(4, GATEWAY_NODE))
    assert shard.host.is_silent
    shard.host.answer_confirm()
    assert shard.host.take_sent(CatalogVersionResponse) == [CatalogVersionResponse(4, 1)]


def test_an_old_plan_reads_only_below_a_ddl_and_a_new_plan_at_any_time() -> None:
    shard = ShardReplica()
    columns = (*ACCOUNTS.columns, ColumnDef("credit", "INT"))
    ddl = putting(msgspec.structs.replace(ACCOUNTS, version=2, columns=columns))
    shard.receive(execute(TXN, Fragment(0, "", [], [(2, 1)], [Lock(2, b"", "X")], True, ddl=ddl)))
    shard.apply()
    assert read(shard, 100) == []
    end(shard, True, 80)
    assert results(shard) == []
    assert [refusal.cause for refusal in shard.host.take_sent(SnapshotRefused)] == [RefusalCause.STALE]
    assert read(shard, 79) == [[[1, 100]]]
    newer = msgspec.structs.replace(select(1), tables=[(2, 2)])
    assert read(shard, 80, newer) == [[[1, 100]]]
    assert read(shard, 79, newer) == [[[1, 100]]]


def test_o13_a_new_leader_also_refuses_a_pruned_snapshot() -> None:
    """O13: the horizon moves between two pages. The old rows are gone, so the read returns no rows at all."""
    shard = prepared()
    end(shard, True, 110)
    assert read(shard, 100) == [[[1, 100]]]
    shard.append(encode(AdvanceWatermarks(0, 0, 120)))
    for leader in (shard, shard.restarted()):
        assert read(leader, 100) == []
        (refusal,) = leader.host.take_sent(SnapshotRefused)
        assert refusal.error is not None
        assert refusal.error.code == "snapshot_too_old"
        assert read(leader, 120) == [[[1, 90]]]


@patch.object(limits, "MAX_INLINE_SCANS", 0)  # the table counts as large
def test_a_repeated_message_does_not_restart_a_long_read() -> None:
    shard = ShardReplica()
    scan = msgspec.structs.replace(select(1), point=False)
    shard.host.is_slow = True
    for _ in range(3):
        read(shard, 50, scan)
    assert len(shard.host.queued_work) == 1
    shard.host.run_queued_work()
    assert len(results(shard)) == 1


# -- fewer round trips


def test_one_confirmation_serves_all_reads_up_to_its_timestamp() -> None:
    shard = ShardReplica()
    read(shard, 100)
    for ts, rounds in ((100, 0), (99, 0), (101, 1), (0, 2)):
        send_read(shard, ts, number=ts)
        assert len(shard.host.confirms) == rounds


def test_the_latest_rows_are_read_at_the_largest_timestamp_or_the_horizon() -> None:
    shard = prepared(min_commit_ts=100)
    assert read(shard, 0) == []
    end(shard, True, 110)
    assert [each.ts for each in shard.host.take_sent(SnapshotRows)] == [110]
    shard.append(encode(AdvanceWatermarks(0, 0, 120)))
    assert read(shard, 0) == [[[1, 90]]]


def test_the_latest_rows_are_refused_if_another_writer_is_in_flight_by_then() -> None:
    shard = prepared()
    send_read(shard, 0)
    shard.receive(execute(NEXT, update(1, 5)))
    end(shard, True, 80)
    shard.host.answer_confirm()
    assert [each.cause for each in shard.host.take_sent(SnapshotRefused)] == [RefusalCause.BUSY]


def test_a_read_index_says_when_the_locks_are_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_reads, "MAX_REPORTED_LOCKS", 1)
    shard = prepared(min_commit_ts=100)
    for ts, locks in ((100, []), (101, None)):
        assert shard.machine.leader_state(ts).locks == locks
