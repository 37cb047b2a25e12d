"""Drops log entries that the stores hold durably, and releases journal segments that are no longer needed.

A log is compacted when it is long or idle, or when it keeps old journal segments alive. First a thread syncs the store,
one store at a time. Then the log drops its entries, except some for replicas that are slightly behind. A leader keeps
more, within limits, for a replica that is further behind.

The logs of all groups share the journal, whose files are *segments*. A segment is released once all logs have dropped
its entries, and have journalled their remaining state again (term, promise, first slot). A small log, or one that has
blocked the release for too long, is instead *rewritten*: it journals its entries again too.

A *boundary* records how far each log reached when a segment began. A log *pins* a boundary while it still has an entry
up to that slot. Boundaries are journalled, so they survive a restart.

*Invariants*: an entry leaves the log and the journal only after the store has confirmed its slot as durable. A segment
is released only after the records that replace it are durable. See docs/architecture/replication.md#compaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from nodes.core.txn.participant.state_machine import Shard
from nodes.messages import NODE_CODE, LogReset, SegmentBoundaries, SegmentBoundary, decode_record, encode_record
from nodes.replicas.interfaces import LocalNode, Replica
from txstore.errors import Corrupt, SyncFailed

CHECK_TICKS = 20
IDLE_TICKS = 200  # a log that has not grown for this long is compacted early
IDLE_ENTRIES = 50  # such a log keeps this many entries
LAGGING_FACTOR = 3  # a leader's log may grow to this multiple of the usual length for a lagging replica
SNAPSHOT_FACTOR = 30  # the same limit for a replica that is receiving a store and needs the entries after it
GRACE_CHECKS = 10  # a log that blocks a segment gets this many checks to compact before it is rewritten
SMALL_LOG_ENTRIES = 100  # a log with fewer entries is rewritten at once, if they are small


class Compaction:
    """Compacts the logs of one node, and releases the old segments of its journal.

    The driver calls `tick` every tick, and `records` in every turn after draining the logs. `boundaries` come from the
    journal. Without them, no segment could be released until the logs had dropped all recovered entries.
    """

    def __init__(
        self, driver: LocalNode, node_records: Callable[[], list[bytes]], boundaries: list[SegmentBoundary]
    ) -> None:
        self.driver = driver
        self.released = 0  # the number of the last released segment
        self._node_records = node_records  # the node's own records, which the journal must always contain
        self._boundaries = boundaries
        self._seen_segment = driver.journal.segment
        self._is_syncing = False
        # The segments before this boundary are released once their replacement records are durable.
        self._releasing: SegmentBoundary | None = None
        self._is_written = False  # `records` has returned those records
        self._checks = 0  # checks of the oldest boundary since the journal became too long
        # The journal may have begun a segment for which no boundary was recorded.
        if self._seen_segment > (boundaries[-1].segment if boundaries else 1):
            self._record_boundary()

    def tick(self) -> None:
        if self.driver.now % CHECK_TICKS:
            return
        if self.driver.journal.segment != self._seen_segment:
            self._record_boundary()
        self._choose_segments()
        self._check_logs()

    # -- logs

    def _check_logs(self) -> None:
        """Compacts the logs that are ready, and syncs the store that has waited longest."""
        running = [group for group in self.driver.groups.values() if not group.stopped]
        waiting = [group for group in running if not self._try_compact(group) or self._has_many_unsynced_pages(group)]
        if waiting and not self._is_syncing:
            self._sync(min(waiting, key=lambda group: group.sync_begun_at))

    def _try_compact(self, group: Replica) -> bool:
        """Compacts the log if that is due. Returns False if the store has to be synced first."""
        retained = group.applied_slot - group.log.first_slot + 1
        keep_count = self._entries_to_keep(group, retained)
        if keep_count is None:
            return True
        slot = min(group.applied_slot - keep_count, self._slowest_slot(group, retained))
        if slot < group.log.first_slot:
            return True
        if group.synced_slot >= slot:
            group.compact(slot)
            group.grown_bytes = 0
            self.driver.wake()
        return group.synced_slot >= slot

    def _has_many_unsynced_pages(self, group: Replica) -> bool:
        """Returns whether the store needs a sync because much is written to it, as by a large transaction's spills.

        The sync runs in a thread. Without it, SQLite would checkpoint those many pages on the event loop (measured: 80
        ms for each shard, and all shards at about the same time).
        """
        machine = group.machine
        has_spills = isinstance(machine, Shard) and bool(machine.state.spilled or machine.state.discarded)
        if not has_spills and not group.store.wants_sync:
            return False
        return group.applied_slot > group.synced_slot and self.driver.now - group.sync_begun_at >= CHECK_TICKS

    def _entries_to_keep(self, group: Replica, retained: int) -> int | None:
        """Returns how many applied entries the log should keep, or None if no compaction is due."""
        constants = self.driver.constants
        if self._blocks_journal(group):
            # Drop the entries of the oldest segments, and those that the store already has durably. A target nearer to
            # the applied slot might never be met, because under load the synced slot always lags a little.
            return max(0, group.applied_slot - max(group.synced_slot, self._boundaries[0].slots[group.code]))
        if retained >= constants.compact_entries:
            return constants.kept_entries
        if group.grown_bytes >= constants.compact_bytes:
            return min(constants.kept_entries, retained // 4)
        if retained > 2 * IDLE_ENTRIES and self.driver.now - group.applied_at >= IDLE_TICKS:
            return IDLE_ENTRIES
        return None

    def _slowest_slot(self, group: Replica, retained: int) -> int:
        """Returns the last slot that may be dropped without leaving a peer behind.

        A leader keeps the entries after a store copy in transit, or else those that its slowest replica lacks. It gives
        up on that replica, and returns the applied slot, if the journal needs the space or the log is too long.
        `retained` counts the applied entries in the log.
        """
        threshold = self.driver.constants.compact_entries
        if (snapshot_slot := self._snapshot_slot(group)) is not None:
            return snapshot_slot
        if self._blocks_journal(group) or retained >= LAGGING_FACTOR * threshold:
            return group.applied_slot
        return min(group.log.progress().values(), default=group.applied_slot)

    def _snapshot_slot(self, group: Replica) -> int | None:
        """Returns the slot of the oldest store copy in transit, as long as the log keeps the entries after it."""
        retained = group.applied_slot - group.log.first_slot + 1
        return (
            group.transfer.oldest_slot() if retained < SNAPSHOT_FACTOR * self.driver.constants.compact_entries else None
        )

    def _sync(self, group: Replica) -> None:
        """Makes the group's store durable in a thread, and then checks the logs again."""
        group.flush()
        if group.stopped:
            return
        self._is_syncing = True
        group.sync_begun_at = self.driver.now
        store = group.store

        def synced(slot: int | None, error: BaseException | None) -> None:
            self._is_syncing = False
            if isinstance(error, SyncFailed):
                raise error  # this ends the process
            if error is not None:
                self.driver.log.error("the store of %s could not be made durable: %s", group.group, error)
                group.fail_if_damaged(store, error)
            elif store is group.store and not group.stopped:
                group.synced_slot = max(group.synced_slot, slot or 0)
            # Another store may be waiting for its sync. After a failure, the next regular check tries again.
            if slot:
                self._check_logs()

        self.driver.in_thread(store.sync, synced)

    # -- segments

    def _record_boundary(self) -> None:
        """Journals how far each log reaches, because the journal has begun a new segment."""
        self._seen_segment = self.driver.journal.segment
        slots = {code: group.log.highest_slot for code, group in self.driver.groups.items()}
        self._boundaries.append(SegmentBoundary(self._seen_segment, slots))
        self.driver.persist(_record_of(self._boundaries))

    def _pins(self, group: Replica, boundary: SegmentBoundary) -> bool:
        """Returns whether the log still has entries that may lie in the segments before `boundary`."""
        return group.log.first_slot <= boundary.slots.get(group.code, 0)

    def _blocks_journal(self, group: Replica) -> bool:
        """Returns whether the journal is too long and this log needs its oldest segments."""
        return self._is_long() and self._pins(group, self._boundaries[0])

    def _is_long(self) -> bool:
        """Returns whether the journal has more full segments than `journal_segments`."""
        return len(self._boundaries) > self.driver.constants.journal_segments

    def _choose_segments(self) -> None:
        """Chooses the newest boundary that no large log pins, for release.

        If there is none and the journal stays too long, it chooses the oldest one, and the logs that pin it are
        rewritten.
        """
        if self._releasing is not None:
            return
        groups = self.driver.groups.values()
        large = [group for group in groups if not self._is_small(group)] if self._boundaries else []
        free = [boundary for boundary in self._boundaries if not any(self._pins(group, boundary) for group in large)]
        if free:
            self._releasing = free[-1]
        elif self._is_long() and all(self._snapshot_slot(group) is None for group in large):
            self._checks += 1
            if self._checks > GRACE_CHECKS:
                self._releasing = self._boundaries[0]
        if self._releasing is not None:
            self._is_written = False
            self.driver.wake()

    def _is_small(self, group: Replica) -> bool:
        """Returns whether the log is so small that rewriting it is better than waiting for its compaction."""
        is_short = group.log.last_slot - group.log.first_slot < SMALL_LOG_ENTRIES
        return is_short and group.log.size_bytes() < self.driver.constants.light_bytes

    def records(self) -> list[bytes]:
        """Returns the replacement records to journal now. All logs must be drained, and `on_durable` must follow."""
        if self._releasing is None or self._is_written:
            return []
        self._is_written = True
        replacements = [*self._node_records(), _record_of(self._after(self._releasing))]
        replacements += self.driver.placement.records() + self.driver.recovery_points.records()
        for code, group in self.driver.groups.items():
            is_rewritten = self._pins(group, self._releasing)
            records: list[Any] = group.log.state_records(entries=is_rewritten)
            if is_rewritten:
                records.insert(0, LogReset())
            replacements += [encode_record((code, record)) for record in records]
        return replacements

    def on_durable(self) -> None:
        """Releases the chosen segments, because the journal has synced the records that replace them."""
        boundary = self._releasing
        self._releasing = None
        assert boundary is not None, "no replacement records were being written"
        self._boundaries = self._after(boundary)
        self._checks = 0
        self.driver.journal.release(boundary.segment)
        self.released = boundary.segment - 1

    def _after(self, boundary: SegmentBoundary) -> list[SegmentBoundary]:
        return [later for later in self._boundaries if later.segment > boundary.segment]


def read_records(journal: Iterable[bytes]) -> dict[int, list[Any]]:
    """Groups the journal's records by group code, oldest first. A rewritten log discards its earlier records."""
    by_group: dict[int, list[Any]] = {}
    for data in journal:
        try:
            code, record = decode_record(data)
        except msgspec.ValidationError as error:
            advice = "start the version of txstore that wrote it"
            raise Corrupt(f"the journal has a record that this version does not know ({error}): {advice}") from error
        if type(record) is LogReset:
            by_group[code] = []
        else:
            by_group.setdefault(code, []).append(record)
    return by_group


def _record_of(boundaries: list[SegmentBoundary]) -> bytes:
    return encode_record((NODE_CODE, SegmentBoundaries(boundaries)))
