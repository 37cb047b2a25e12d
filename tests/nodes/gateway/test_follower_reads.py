"""Tests which closed timestamp a gateway picks for a stale read, and which replicas it asks."""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any

import pytest
from msgspec import Raw, msgpack

from nodes.core.oracle import at_ms
from nodes.core.txn.messages import (
    CancelRead,
    ClosedTimestampRequest,
    ClosedTimestampResponse,
    RefusalCause,
    SnapshotRead,
    SnapshotRefused,
    SnapshotRows,
)
from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.dispatch.follower_reads import (
    KEEP_POLLING_TICKS,
    MAX_POLL_TICKS,
    MIN_POLL_TICKS,
    REMOTE_TIMEOUT_TICKS,
    ClosedTimestamp,
    ClosedTimestamps,
    FollowerRead,
    StalenessBound,
)
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.tasks import Task
from nodes.sql.fragments import Fragment, ShardRows
from txstore.errors import BadRequest

TICK_MS = 50
SECOND = StalenessBound(1_000, 0)
BOTH = ("s1", "s2")


class FakeHost:
    """A fake node for a gateway."""

    node = 1
    now = 0

    def __init__(self) -> None:
        self.env = self
        self.ts_waiters: list[Callable[[int], None]] = []
        self.sent: list[tuple[int, str, Any]] = []
        self.to_leaders: list[tuple[str, Any]] = []
        self.applied = {"s1": 10, "s2": 10}
        self.connected = {1, 2, 3}
        self.paused_ms = 0

    def monotonic_ms(self) -> int:
        return self.now * TICK_MS + self.paused_ms

    def timestamp(self, callback: Callable[[int], None]) -> None:
        self.ts_waiters.append(callback)

    def applied_slot(self, group: str) -> int:
        return self.applied.get(group, -1)

    def epoch_of(self, group: str) -> int:
        return 0

    def leader_of(self, group: str) -> int:
        return 2

    def members_of(self, group: str) -> tuple[int, ...]:
        return (1, 2, 3)

    def is_connected(self, node: int) -> bool:
        return node in self.connected

    def send(self, node: int, target: str, message: Any) -> None:
        self.sent.append((node, target, message))

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        return self.now >= deadline

    def to_leader(self, group: str, message: Any) -> int:
        self.to_leaders.append((group, message))
        return 2


@pytest.fixture
def host() -> FakeHost:
    return FakeHost()


@pytest.fixture
def tracker(host: FakeHost) -> ClosedTimestamps:
    return ClosedTimestamps(host, lambda ts: None)  # type: ignore[arg-type]


def pass_ticks(host: FakeHost, tracker: ClosedTimestamps, count: int) -> None:
    for _ in range(count):
        host.now += 1
        tracker.tick()


def close(host: FakeHost, tracker: ClosedTimestamps, ts: int, slot: int, shards: tuple[str, ...] = BOTH) -> None:
    """Fetches the timestamp `ts`, and lets `shards` close it at `slot`."""
    while not host.ts_waiters:
        pass_ticks(host, tracker, 1)
    host.ts_waiters.pop()(ts)
    for shard in shards:
        tracker.on_closed(ClosedTimestampResponse(shard, ts, slot))


def ts_of(found: dict[str, ClosedTimestamp] | None) -> int:
    if found is None:
        return 0
    assert len({closed.ts for closed in found.values()}) == 1
    return next(iter(found.values())).ts


def test_closed_timestamps_are_requested_only_while_reads_need_them(host: FakeHost, tracker: ClosedTimestamps) -> None:
    pass_ticks(host, tracker, 100)
    assert host.ts_waiters == []
    assert tracker.find(BOTH, SECOND) is None
    pass_ticks(host, tracker, 1)
    host.ts_waiters.pop()(100)
    assert host.to_leaders == [(shard, ClosedTimestampRequest(1, 100)) for shard in BOTH]
    pass_ticks(host, tracker, KEEP_POLLING_TICKS)
    host.ts_waiters.pop()(200)
    pass_ticks(host, tracker, 100)
    assert host.ts_waiters == []


def test_all_shards_are_read_at_the_largest_timestamp_that_all_have_closed(
    host: FakeHost, tracker: ClosedTimestamps
) -> None:
    tracker.find(BOTH, SECOND)
    close(host, tracker, 100, slot=5)
    assert tracker.find(BOTH, SECOND) == {"s1": ClosedTimestamp(100, 5, 50), "s2": ClosedTimestamp(100, 5, 50)}
    close(host, tracker, 200, slot=6, shards=("s1",))
    assert ts_of(tracker.find(BOTH, SECOND)) == 100
    assert ts_of(tracker.find(("s1",), SECOND)) == 200
    tracker.on_closed(ClosedTimestampResponse("s2", 150, 7))
    assert ts_of(tracker.find(BOTH, SECOND)) == 150


def test_a_timestamp_is_used_only_after_the_local_replicas_applied_its_slot(
    host: FakeHost, tracker: ClosedTimestamps
) -> None:
    tracker.find(BOTH, SECOND)
    close(host, tracker, 100, slot=5)
    close(host, tracker, 200, slot=11)
    assert ts_of(tracker.find(BOTH, SECOND)) == 100
    host.applied["s1"] = 11
    assert ts_of(tracker.find(BOTH, SECOND)) == 100
    host.applied["s2"] = 11
    assert ts_of(tracker.find(BOTH, SECOND)) == 200


def test_staleness_counts_from_before_the_timestamp_was_requested(host: FakeHost, tracker: ClosedTimestamps) -> None:
    tracker.find(BOTH, SECOND)
    pass_ticks(host, tracker, 1)
    pass_ticks(host, tracker, 10)  # the oracle is slow
    close(host, tracker, 100, slot=5)
    pass_ticks(host, tracker, 10)
    assert ts_of(tracker.find(BOTH, SECOND)) == 100
    host.paused_ms = 1
    assert tracker.find(BOTH, SECOND) is None
    assert ts_of(tracker.find(BOTH, StalenessBound(1_001, 0))) == 100


def test_a_pause_of_the_process_counts_as_staleness(host: FakeHost, tracker: ClosedTimestamps) -> None:
    tracker.find(BOTH, SECOND)
    close(host, tracker, 100, slot=5)
    host.paused_ms = 60_000
    assert tracker.find(BOTH, SECOND) is None


def test_a_timestamp_below_the_last_fetch_is_as_stale_as_the_previous_fetch(
    host: FakeHost, tracker: ClosedTimestamps
) -> None:
    """The shard closes a lower timestamp because a transaction is in flight there."""
    tracker.find(("s1",), SECOND)
    close(host, tracker, 100, slot=5, shards=("s1",))
    host.ts_waiters.clear()
    pass_ticks(host, tracker, MIN_POLL_TICKS)
    close(host, tracker, 200, slot=5, shards=())
    tracker.on_closed(ClosedTimestampResponse("s1", 150, 6))
    (found,) = (tracker.find(("s1",), SECOND) or {}).values()
    assert (found.ts, found.slot, found.fetched_ms) == (150, 6, 50)
    tracker.on_closed(ClosedTimestampResponse("s1", 90, 7))
    assert ts_of(tracker.find(("s1",), SECOND)) == 150


def test_nothing_below_the_token_is_read(host: FakeHost, tracker: ClosedTimestamps) -> None:
    tracker.find(BOTH, SECOND)
    close(host, tracker, 100, slot=5)
    assert ts_of(tracker.find(BOTH, StalenessBound(1_000, 100))) == 100
    assert tracker.find(BOTH, StalenessBound(1_000, 101)) is None


# -- reads of the past


def test_a_past_timestamp_is_readable_once_all_shards_have_closed_it(host: FakeHost, tracker: ClosedTimestamps) -> None:
    assert tracker.find_past(BOTH, 100) is None
    close(host, tracker, 100, slot=5)
    close(host, tracker, 200, slot=6, shards=("s1",))
    assert tracker.find_past(BOTH, 100) == {"s1": ClosedTimestamp(100, 5, 50), "s2": ClosedTimestamp(100, 5, 50)}
    assert tracker.find_past(BOTH, 70) == {"s1": ClosedTimestamp(70, 5, 50), "s2": ClosedTimestamp(70, 5, 50)}
    assert tracker.find_past(BOTH, 101) is None
    found = tracker.find_past(("s1",), 101)
    assert found is not None
    assert found["s1"][:2] == (101, 6)
    host.applied["s1"] = 5
    assert tracker.find_past(("s1",), 101) is None


def test_past_reads_accept_any_staleness_and_keep_the_updates_running(
    host: FakeHost, tracker: ClosedTimestamps
) -> None:
    tracker.find_past(BOTH, 1)
    close(host, tracker, 100, slot=5)
    host.paused_ms = 3_600_000
    assert tracker.find_past(BOTH, 1) is not None
    before = len(host.to_leaders)
    pass_ticks(host, tracker, MAX_POLL_TICKS)
    host.ts_waiters.pop()(200)
    assert host.to_leaders[before:] == [(shard, ClosedTimestampRequest(1, 200)) for shard in BOTH]


NO_ROWS = Raw(msgpack.encode([]))


class ReadHarness:
    """A gateway's reads. `responses` collects their results."""

    def __init__(self, host: FakeHost) -> None:
        self.responses: list[Any] = []
        numbers = iter(range(1, 100))
        self.reads = ReadRouter(host, lambda: next(numbers), lambda: 500, lambda ts: None)  # type: ignore[arg-type]
        self.begin(AsOf(ts=1))  # the first read of the past starts the polling
        self.answer(host.to_leaders[0][1].request_id)
        host.now += 1
        self.reads.tick()
        host.ts_waiters.pop()(100)
        for shard in BOTH:
            self.reads.handlers[ClosedTimestampResponse](2, ClosedTimestampResponse(shard, 100, 5))
        host.to_leaders.clear()
        self.responses.clear()

    def begin(self, as_of: AsOf | None) -> None:
        parts: dict[str, list[Fragment]] = {shard: [] for shard in BOTH}
        Task(self.reads.read(parts, 1_000, as_of, None, 0), self.responses.append)

    def answer(self, number: int) -> None:
        for shard in BOTH:
            self.reads.handlers[SnapshotRows](2, SnapshotRows(number, shard, NO_ROWS))


def slots(sent: list[Any]) -> list[tuple[int, int]]:
    return [(message.ts, message.slot) for *_, message in sent]


def test_a_closed_timestamp_is_read_locally_without_a_leader(host: FakeHost) -> None:
    fixture = ReadHarness(host)
    fixture.begin(AsOf(ts=90))
    host.now += 1
    fixture.reads.tick()
    assert (slots(host.sent), host.to_leaders) == ([(90, 5), (90, 5)], [])
    fixture.answer(host.sent[0][2].request_id)
    assert fixture.responses == [(90, {"s1": NO_ROWS, "s2": NO_ROWS})]
    assert fixture.reads.running == {}


def test_a_relative_time_counts_from_a_fresh_timestamp(host: FakeHost) -> None:
    fixture = ReadHarness(host)
    fixture.begin(AsOf(ago_ms=1))
    host.ts_waiters.pop()(95 + at_ms(1))
    assert (slots(host.sent), host.to_leaders) == ([(95, 5), (95, 5)], [])


@pytest.mark.parametrize("as_of", [AsOf(ts=101), None])
def test_unclosed_and_current_timestamps_are_read_at_the_leaders(host: FakeHost, as_of: AsOf | None) -> None:
    fixture = ReadHarness(host)
    fixture.begin(as_of)
    if as_of is None:
        host.ts_waiters.pop()(101)
    assert host.sent == []
    assert [(shard, message.ts, message.slot) for shard, message in host.to_leaders] == [
        ("s1", 101, 0),
        ("s2", 101, 0),
    ]


def test_the_leaders_read_the_same_timestamp_if_a_replica_refuses(host: FakeHost) -> None:
    fixture = ReadHarness(host)
    fixture.begin(AsOf(ts=90))
    request_id = host.sent[0][2].request_id
    fixture.reads.handlers[SnapshotRefused](1, SnapshotRefused(request_id, "s1", RefusalCause.STALE, version=7))
    assert [(shard, message.ts, message.slot) for shard, message in host.to_leaders] == [
        ("s1", 90, 0),
        ("s2", 90, 0),
    ]
    fixture.answer(request_id)  # too late
    assert fixture.responses == []
    fixture.answer(host.to_leaders[0][1].request_id)
    assert fixture.responses == [(90, {"s1": NO_ROWS, "s2": NO_ROWS})]


def test_a_timestamp_below_the_token_is_refused_and_leaves_no_state(host: FakeHost) -> None:
    fixture = ReadHarness(host)
    fixture.begin(AsOf(ts=90, session_token=91))
    assert list(map(type, fixture.responses)) == [BadRequest]
    assert (host.sent, host.to_leaders, fixture.reads.running) == ([], [], {})


# -- the read itself


def read(host: FakeHost) -> tuple[FollowerRead, list[Any]]:
    results: list[Any] = []
    closed = {shard: ClosedTimestamp(100, slot, 50) for slot, shard in enumerate(BOTH, start=5)}
    parts: dict[str, list[Fragment]] = {shard: [] for shard in BOTH}
    return FollowerRead(host, 9, parts, closed, 1_000, results.append), results  # type: ignore[arg-type]


def test_a_shard_without_a_local_replica_is_read_on_another_node(host: FakeHost) -> None:
    del host.applied["s2"]
    read(host)
    (local, one, message), (remote, other, _) = host.sent
    assert (local, one, other) == (1, "s1", "s2")
    assert remote in (2, 3)
    assert message == SnapshotRead(9, 1, 100, [], 1_000 * TICK_MS, 5)
    host.connected = {1, remote ^ 1}
    read(host)
    assert host.sent[-1][0] == remote ^ 1


def test_a_read_ends_with_the_rows_of_all_shards(host: FakeHost) -> None:
    run, results = read(host)
    rows = Raw(msgpack.encode([ShardRows([[1]], 1)]))
    run.on_rows(SnapshotRows(9, "s1", rows))
    run.on_rows(SnapshotRows(9, "s1", rows))
    run.on_rows(SnapshotRows(9, "s7", rows))
    assert results == []
    run.on_rows(SnapshotRows(9, "s2", rows))
    assert results == [{"s1": rows, "s2": rows}]


def test_a_refused_or_unanswered_read_falls_back_to_the_leaders(host: FakeHost) -> None:
    run, results = read(host)
    run.on_refused(SnapshotRefused(9, "s1", RefusalCause.BEHIND))
    assert results == [None]
    del host.applied["s2"]
    run, results = read(host)
    host.now += REMOTE_TIMEOUT_TICKS - 1
    run.tick()
    assert results == []
    host.now += 1
    run.tick()
    assert results == [None]


def test_local_replicas_get_half_of_the_timeout(host: FakeHost) -> None:
    run, results = read(host)
    host.now += 499
    run.tick()
    assert results == []
    host.now += 1
    run.tick()
    assert results == [None]


def test_a_cancel_goes_only_to_the_replicas_that_have_not_answered(host: FakeHost) -> None:
    run, _ = read(host)
    run.on_rows(SnapshotRows(9, "s1", Raw(msgpack.encode([]))))
    host.sent.clear()
    run.cancel()
    assert host.sent == [(1, "s2", CancelRead(9, 1))]
