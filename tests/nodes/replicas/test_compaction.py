"""Tests which journal segments are released, including after a restart."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from nodes.constants import Constants
from nodes.core.entry import Entry
from nodes.core.paxos.messages import AcceptRecord, ChosenRecord, LearntRecord, PromiseRecord, Trimmed
from nodes.core.raft.messages import Compacted, HardState, LogSuffix
from nodes.messages import LogReset, SegmentBoundaries, SegmentBoundary, decode_record, encode_record
from nodes.replicas.compaction import CHECK_TICKS, GRACE_CHECKS, SMALL_LOG_ENTRIES, Compaction, read_records

BUSY = 1
IDLE = 2


class Driver:
    """A fake driver with two groups and a journal in its sixth segment."""

    def __init__(self, first: dict[int, int], last: dict[int, int], bytes_each: int = 100) -> None:
        self.now = 0
        self.constants = Constants()
        self.journal = SimpleNamespace(segment=6, release=self._release)
        self.placement = self.recovery_points = SimpleNamespace(records=list)
        self.groups = {code: _group(code, first[code], last[code], bytes_each) for code in (BUSY, IDLE)}
        self.released: list[int] = []
        self.persisted: list[bytes] = []

    def _release(self, first: int) -> None:
        self.released.append(first)

    def persist(self, record: bytes) -> None:
        self.persisted.append(record)

    def wake(self) -> None:
        pass

    def in_thread(self, job: Any, callback: Any) -> None:
        callback(job(), None)


def _group(code: int, first: int, last: int, bytes_each: int) -> Any:
    def state_records(entries: bool) -> list[Any]:
        return [bytes(bytes_each) for _ in range(first, last + 1)] if entries else []

    log = SimpleNamespace(
        first_slot=first, last_slot=last, highest_slot=last, state_records=state_records, progress=dict,
        size_bytes=lambda: bytes_each * (last - first + 1),
    )  # fmt: skip
    return SimpleNamespace(
        code=code, stopped="", log=log, applied_slot=last, synced_slot=last, sync_begun_at=0, applied_at=0,
        grown_bytes=0, machine=None,
        transfer=SimpleNamespace(oldest_slot=lambda: None), store=SimpleNamespace(sync=lambda: last, wants_sync=False),
        flush=lambda: None,
    )  # fmt: skip


def run_check(driver: Driver, boundaries: list[SegmentBoundary]) -> Compaction:
    compaction = Compaction(driver, list, boundaries)  # type: ignore[arg-type]
    driver.now += CHECK_TICKS
    compaction.tick()
    if compaction.records():
        compaction.on_durable()
    return compaction


def test_boundaries_from_before_the_restart_are_used() -> None:
    """The busy log has compacted its entries in the oldest segments, but not all that it had at the restart."""
    driver = Driver({BUSY: 4_000, IDLE: 10}, {BUSY: 5_000, IDLE: 9})
    known = [SegmentBoundary(segment, {BUSY: 1_000 * (segment - 1), IDLE: 9}) for segment in (2, 3, 4, 5)]
    run_check(driver, known)
    assert driver.released == [4]
    recorded = decode_record(driver.persisted[0])[1]
    assert isinstance(recorded, SegmentBoundaries)
    assert [boundary.segment for boundary in recorded.boundaries] == [2, 3, 4, 5, 6]
    assert recorded.boundaries[-1].slots == {BUSY: 5_000, IDLE: 9}


def test_nothing_is_released_without_known_boundaries() -> None:
    driver = Driver({BUSY: 4_000, IDLE: 10}, {BUSY: 5_000, IDLE: 9})
    run_check(driver, [])
    assert driver.released == []


def test_a_few_small_entries_are_rewritten_to_free_a_segment() -> None:
    driver = Driver({BUSY: 4_000, IDLE: 1}, {BUSY: 5_000, IDLE: 40})
    compaction = Compaction(driver, list, [SegmentBoundary(2, {BUSY: 1_000, IDLE: 40})])  # type: ignore[arg-type]
    driver.now += CHECK_TICKS
    compaction.tick()
    written = [decode for decode in compaction.records() if len(decode) > 100]
    assert len(written) == 40
    compaction.on_durable()
    assert driver.released == [2]


def test_many_or_large_entries_keep_their_segment() -> None:
    many = Driver({BUSY: 4_000, IDLE: 1}, {BUSY: 5_000, IDLE: SMALL_LOG_ENTRIES + 1})
    large = Driver({BUSY: 4_000, IDLE: 1}, {BUSY: 5_000, IDLE: 40}, bytes_each=100_000)
    for driver in (many, large):
        run_check(driver, [SegmentBoundary(2, {BUSY: 1_000, IDLE: 40})])
        assert driver.released == []


def test_a_boundary_covers_entries_that_were_truncated_before_it_was_recorded() -> None:
    """A suffix reached into the sixth segment and was truncated to 5,000 before the check. The log then grew again."""
    driver = Driver({BUSY: 5_001, IDLE: 10}, {BUSY: 5_200, IDLE: 9})
    driver.groups[BUSY].log.highest_slot = 5_400
    compaction = run_check(driver, [])
    assert driver.released == []
    recorded = decode_record(driver.persisted[0])[1]
    assert recorded.boundaries == [SegmentBoundary(6, {BUSY: 5_400, IDLE: 9})]
    driver.groups[BUSY].log.first_slot = 5_401
    driver.now += CHECK_TICKS
    compaction.tick()
    assert compaction.records()


def test_a_log_is_not_rewritten_during_a_store_transfer() -> None:
    driver = Driver({BUSY: 1, IDLE: 10}, {BUSY: 5_000, IDLE: 9})
    driver.groups[BUSY].stopped = "it cannot apply, so it cannot compact"
    driver.groups[BUSY].transfer.oldest_slot = lambda: 1
    known = [SegmentBoundary(segment, {BUSY: segment, IDLE: 9}) for segment in range(2, 20)]
    compaction = Compaction(driver, list, known)  # type: ignore[arg-type]
    for _ in range(3 * GRACE_CHECKS):
        driver.now += CHECK_TICKS
        compaction.tick()
        assert not compaction.records()
    driver.groups[BUSY].transfer.oldest_slot = lambda: None
    for _ in range(2 * GRACE_CHECKS):
        driver.now += CHECK_TICKS
        compaction.tick()
        if compaction.records():
            compaction.on_durable()
    assert driver.released


def test_under_load_a_log_compacts_to_free_the_oldest_segment() -> None:
    """The journal is long and the store always lags a little, so the log compacts up to the store's durable slot."""
    driver = Driver({BUSY: 1_000, IDLE: 10}, {BUSY: 5_000, IDLE: 9})
    compacted: list[int] = []
    driver.groups[BUSY].compact = compacted.append
    driver.groups[BUSY].synced_slot = 4_990
    driver.in_thread = lambda job, callback: None  # type: ignore[method-assign]  # a sync is under way
    run_check(driver, [SegmentBoundary(segment, {BUSY: 1_000 + 100 * segment, IDLE: 9}) for segment in range(2, 12)])
    assert compacted == [4_990]


def entries(first: int, last: int) -> list[Entry]:
    return [Entry(slot, 1, b"x") for slot in range(first, last + 1)]


def test_a_store_with_many_written_pages_is_synced_although_its_log_is_short() -> None:
    driver = Driver({BUSY: 1, IDLE: 1}, {BUSY: 10, IDLE: 10})
    for group in driver.groups.values():
        group.synced_slot = 0
    driver.groups[BUSY].store.wants_sync = True
    run_check(driver, [])
    assert [group.synced_slot for group in driver.groups.values()] == [10, 0]


def test_records_from_before_a_rewrite_are_ignored() -> None:
    """The older records follow a deleted segment, so they do not connect to the rewritten log."""
    raft = [HardState(1, 1), Compacted(5, 1), LogSuffix(entries(6, 12))]
    paxos = [PromiseRecord(1), Trimmed(5, 1), LearntRecord(entries(6, 12)), ChosenRecord(12)]
    journal = [(BUSY, LogSuffix(entries(11, 12))), (IDLE, AcceptRecord(1, entries(11, 12))), (IDLE, ChosenRecord(11))]
    journal += [(BUSY, LogReset()), *((BUSY, record) for record in raft)]
    journal += [(IDLE, LogReset()), *((IDLE, record) for record in paxos), (BUSY, HardState(2, 3))]
    assert read_records(map(encode_record, journal)) == {BUSY: [*raft, HardState(2, 3)], IDLE: paxos}
