"""No reader can observe that a shard delays writing its applied entries (nodes/core/txn/participant/state.py)."""

from __future__ import annotations

import random
from itertools import pairwise
from unittest.mock import patch

import msgspec
import pytest

from nodes.core import limits
from nodes.core.engine import Evaluation, StoreBlocked
from nodes.core.entry import Entry
from nodes.core.locks import Mode
from nodes.core.txn.entries import AbortTxn, AdvanceWatermarks, CommitTxn, EndTxn, PrepareTxn, encode
from nodes.core.txn.messages import SnapshotRead, SnapshotRefused, SnapshotRows
from nodes.core.txn.participant import state
from nodes.core.txn.participant.state import FLUSH_TICKS, MAX_IMAGES, ShardState
from nodes.sql.images import Image
from nodes.workers.tasks import decode_rows
from tests.nodes.core.txn.fakes import GATEWAY_NODE, ShardReplica, new_id, select
from tests.nodes.core.txn.random_tables import RandomTable
from tests.nodes.core.txn.sql_shard import SqlShard
from tests.nodes.storage.bank import apply, without_estimates
from txstore.errors import ErrorInfo, ReplicaStopped

TRANSFER = [Image(2, [1], 10, [1, 70, None])]


class BufferedShard:
    """Pairs a state that flushes only when necessary with a reference engine that writes at once."""

    def __init__(self, rng: random.Random) -> None:
        self.sample = RandomTable(rng)
        self.reference = self.sample.engine
        self.state = ShardState("s1", SqlShard(self.sample.table.sql, self.sample.rows).engine)
        self.number = 0

    def write(self, sql: str) -> None:
        found = self.reference.evaluate([self.sample.shard.fragment(sql)])
        if found.error is not None or not found.images:
            return
        self.sample.ts += 1
        self.number += 1
        locks = [(*node, mode) for node, mode in self.sample.locked({}, found.images).items()]
        apply(self.reference, found.images, self.sample.ts)
        commit = CommitTxn(new_id(self.number), found.images, locks, [], self.sample.ts)
        self.state.apply([Entry(self.state.applied + 1, 1, encode(commit))])

    def answers(self, sql: str) -> tuple[str, str]:
        fragments = [self.sample.shard.fragment(sql)]
        return summary(self.state.evaluate(fragments, [], 0)), summary(self.reference.evaluate(fragments))

    @property
    def is_dirty(self) -> bool:
        return self.state.applied > self.state.engine.applied


def summary(found: Evaluation) -> str:
    return repr((found.error, without_estimates(found.rows), found.images))


@pytest.mark.parametrize("tables", [15, pytest.param(60, marks=[pytest.mark.long, pytest.mark.fuzz])])
def test_an_evaluation_finds_what_was_applied(seed: int, tables: int) -> None:
    rng = random.Random(seed)
    unflushed = written = 0
    for number in range(tables):
        shard = BufferedShard(rng)
        statements = [shard.sample.statement("2 / " if number % 2 else ""), *shard.sample.writes()]
        for write in shard.sample.writes():
            shard.write(write)
            sql = rng.choice(statements)
            was_dirty = shard.is_dirty
            actual, reference = shard.answers(sql)
            assert actual == reference, f"{shard.sample.table.sql}: {sql} after {write}"
            unflushed += shard.is_dirty
            written += was_dirty and not shard.is_dirty
    assert min(unflushed, written) > tables, f"{unflushed} evaluations needed no flush, and {written} needed one"


# -- flushing


def committed(replica: ShardReplica) -> None:
    replica.append(encode(PrepareTxn(new_id(9), b"priority", 1, TRANSFER, [(2, b"", 2), (2, b"k", Mode.X)], [], 0)))
    replica.append(encode(EndTxn(new_id(9), True, 50)))


def test_the_store_is_written_once_a_second() -> None:
    replica = ShardReplica()
    engine = replica.engine
    committed(replica)
    before = engine.applied
    ticks = 0
    while engine.applied == before:
        replica.host.now += 1
        replica.machine.tick()
        ticks += 1
    assert engine.applied == replica.machine.state.applied
    assert ticks <= FLUSH_TICKS
    assert list(engine.prepared()) == [], "the transaction ended before its prepare was written"


@pytest.mark.parametrize(("bound", "limit"), [("FLUSH_ENTRIES", 3), ("FLUSH_BYTES", 300)])
def test_the_store_is_written_early_when_the_buffer_is_full(
    monkeypatch: pytest.MonkeyPatch, bound: str, limit: int
) -> None:
    monkeypatch.setattr(state, bound, limit)
    replica = ShardReplica()
    written = [replica.engine.applied]
    for number in range(30):
        replica.append(entry := encode(PrepareTxn(new_id(10 + number), b"priority", 1, [], [], [], 0)))
        if replica.engine.applied != written[-1]:
            written.append(replica.engine.applied)
    assert len(written) > 2
    wait = limit if bound == "FLUSH_ENTRIES" else -(-limit // len(entry))
    assert {later - earlier for earlier, later in pairwise(written[1:])} == {wait}


def test_many_rows_are_written_at_once() -> None:
    """The byte limit does not catch these rows, because their entry was counted before the last flush."""
    replica = ShardReplica()
    images = [Image(2, None, 0, [100 + row, 0, None]) for row in range(MAX_IMAGES)]
    replica.append(encode(PrepareTxn(new_id(9), b"priority", 1, images, [], [], 0)))
    replica.machine.flush()
    replica.append(encode(EndTxn(new_id(9), True, 50)))
    assert replica.engine.applied == replica.machine.state.applied


def test_changing_a_returned_outcome_does_not_change_the_stored_one() -> None:
    replica = ShardReplica()
    replica.append(encode(AbortTxn(new_id(9), "failed", ErrorInfo("conflict", "words", "40001"))))
    for _ in range(2):
        outcome = replica.machine.state.outcome(new_id(9))
        assert outcome is not None
        assert outcome.error is not None
        assert outcome.error.message == "words"
        outcome.error.message = "mine"
    replica.machine.flush()
    outcome = replica.machine.state.outcome(new_id(9))
    assert outcome is not None
    assert outcome.error is not None
    assert outcome.error.message == "words"


def test_the_store_is_written_before_a_snapshot_is_read() -> None:
    shard = SqlShard()
    shard.run_sql(new_id(9), "UPDATE lines SET d = 7 WHERE a = 1 AND b = 1 AND c = 'x'")
    shard.apply()
    shard.append(encode(EndTxn(new_id(9), True, 50)))
    shard.receive(SnapshotRead(1, GATEWAY_NODE, 1 << 62, [shard.fragment("SELECT d FROM lines WHERE a = 1")], 10_000))
    while shard.host.confirms:
        shard.host.answer_confirm()
    shard.host.run_jobs()
    (answer,) = shard.host.take_sent(SnapshotRows)
    assert [7] in decode_rows(answer.rows)[0].rows


def test_a_read_of_a_key_prefix_flushes_only_for_a_change_below_that_prefix() -> None:
    shard = SqlShard()
    shard.run_sql(new_id(9), "UPDATE lines SET d = 7 WHERE a = 1 AND b = 1 AND c = 'x'")
    shard.apply()
    shard.append(encode(EndTxn(new_id(9), True, 50)))
    for condition, flushes in (("a = 2", False), ("a = 1 AND b = 2", False), ("a = 1", True)):
        shard.machine.state.flush_for([shard.fragment(f"SELECT d FROM lines WHERE {condition}")])
        assert (shard.engine.applied == shard.machine.state.applied) == flushes


@patch.object(limits, "MAX_INLINE_SCANS", 0)  # the table counts as large
def test_a_blocked_store_refuses_reads_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def blocked() -> None:
        raise StoreBlocked("database or disk is full")

    replica = ShardReplica()
    with monkeypatch.context() as full:
        full.setattr(replica.engine, "begin", blocked)
        committed(replica)
        for _ in range(FLUSH_TICKS):
            replica.host.now += 1
            replica.machine.tick()
        scan = msgspec.structs.replace(select(1), point=False)
        replica.receive(SnapshotRead(1, GATEWAY_NODE, 1 << 62, [scan], 10_000))
        replica.host.answer_confirm()
        (refused,) = replica.host.take_sent(SnapshotRefused)
        assert refused.error is not None
        assert (refused.error.code, refused.error.outcome) == ("unavailable", "did_not_happen")
    assert replica.balance(1) != 70
    replica.machine.flush()
    assert replica.balance(1) == 70


def test_an_image_that_does_not_fit_stops_the_replica_when_it_is_written() -> None:
    replica = ShardReplica()
    wrong = [Image(2, [1], 9, [1, 70, None])]
    replica.append(encode(PrepareTxn(new_id(9), b"priority", 1, wrong, [], [], 0)))
    replica.append(encode(EndTxn(new_id(9), True, 50)))
    before = replica.engine.applied
    with pytest.raises(ReplicaStopped, match="expected version 9, found version 10"):
        replica.machine.flush()
    assert replica.engine.applied == before


def test_expired_data_is_deleted_once_the_watermarks_are_written() -> None:
    """Watermarks take effect when their entry is applied, but the store deletes only below its written watermarks."""
    replica = ShardReplica(become_leader=False)
    committed(replica)
    replica.machine.flush()
    replica.machine.tick()
    assert replica.engine.outcome(new_id(9), False) is not None
    late = (1 << 62) - 1
    replica.append(encode(AdvanceWatermarks(late, late, late)))
    assert replica.machine.state.is_too_old(new_id(9))
    while replica.engine.outcome(new_id(9), False) is not None:
        replica.host.now += 1
        replica.machine.tick()
        assert replica.host.now <= 2 * FLUSH_TICKS, "the outcome was not deleted"
