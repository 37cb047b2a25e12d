"""Runs the real journal code for one simulated process, with its writer thread played by the timeline.

The thread takes the submitted records at one moment. It writes and syncs them later, at the moment when the sync
returns. A crash in between may come before or after any of the disk calls.

*Invariants checked* at every step:
- Everything is synced when the journal reports it as durable.
- The journal stops at its first failure.
- A start finds all durable records bit for bit, finds only appended records, and leaves only zeros after them.
- After segments are deleted, the remaining ones suffice for the next start.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import TYPE_CHECKING

from nodes.core.replicated_log import LogPosition, Timing
from nodes.replicas.compaction import read_records
from nodes.replicas.loader import with_child_base
from nodes.storage.journal import MAX_OBSOLETE_SEGMENTS, RETRY_S, Journal
from nodes.storage.segments import Segment
from tests.sim.checks.reference_model import Violation, require
from tests.sim.coverage import count
from tests.sim.env.disk import Crashed, SimDisk
from tests.sim.env.timeline import MS, SECOND
from txstore.errors import Corrupt

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimProcess

JOURNAL_DIR = Path("journal")
PREALLOCATE_BYTES = (256, 2_048)
LARGE_BYTES = 400  # a batch above this size is "large"
NEW_SEGMENT_CALLS = 11  # disk calls for a batch that begins a segment
BEFORE_FIRST_CALL = -1  # the process dies before the batch's first disk call
RETRY = int(RETRY_S * SECOND)


class WriteHistory:
    """Lists a node's writes as (segment, record), oldest first. The first `durable_count` were reported as durable."""

    def __init__(self) -> None:
        self.written: list[tuple[int, bytes]] = []
        self.durable_count = 0

    def on_start(self, found: list[bytes], first: int) -> None:
        """Checks the records that a start found in the segments from `first` on."""
        retained = [(segment, record) for segment, record in self.written if segment >= first]
        durable = self.durable_count - (len(self.written) - len(retained))
        lost = durable - len(found)
        require(lost <= 0, "7 durable journal", f"{lost} records were reported as durable but are lost")
        is_same = found == [record for _, record in retained[: len(found)]]
        require(is_same, "7 durable journal", "a start read records that were never written, or out of order")
        self.written = retained[: len(found)]
        self.durable_count = len(found)


class SimJournal(Journal):
    """Implements the driver's `JournalWriter`. The constructor and `read` may raise Corrupt or OSError."""

    def __init__(self, process: SimProcess, disk: SimDisk, history: WriteHistory, rng: random.Random) -> None:
        self._process = process
        self._disk = disk
        self._history = history
        self._rng = rng
        self._waiting: tuple[list[bytes], int] | None = None  # the batch that the thread has taken
        self._due: tuple[list[bytes], int] | None = None
        self._is_crashing = False
        self._must_repeat = False  # the disk had no room for the batch
        self._error: BaseException | None = None
        self._checked_oldest = 0  # the oldest segment at the last check for readability
        super().__init__(
            JOURNAL_DIR,
            on_durable=self._on_reported_durable,
            on_failure=self._note_failure,
            segment_bytes=process.node.cluster.constants.segment_bytes,
            preallocate_bytes=rng.choice(PREALLOCATE_BYTES),
            files=disk,
        )

    def on_batch(self, calls: int) -> None:
        """Lets tests observe that a batch with at most `calls` disk calls is about to be written."""

    def max_calls(self) -> int:
        return NEW_SEGMENT_CALLS + self._count_obsolete() if self._begins_segment() else 2

    def read(self) -> list[bytes]:
        """Returns and checks all records that a start finds."""
        found = list(self.replay())
        self._history.on_start(found, self._needed)
        rest = self._disk.read(self._path(self._number))[self._end :]
        require(not any(rest), "7 readable journal", "a start left nonzero bytes after the last batch")
        self._checked_oldest = self._oldest
        return found

    def submit(self) -> int:
        ticket = super().submit()
        self._begin()
        return ticket

    # -- the thread

    def _begin(self) -> None:
        if self._waiting is None and not self._submitted.empty():
            self._waiting = super()._take()
            self.on_batch(self.max_calls())
            duration = self._sync_duration()
            self._process.later(duration, self._finish_write)
            if self._triggers_power_loss():
                self._disk.power_loss_at = ""
                self._disk.is_power_loss_due = True
                self._process.later(self._rng.randrange(duration), self._cut_power)

    def _triggers_power_loss(self) -> bool:
        power_loss_at = self._disk.power_loss_at
        if power_loss_at in ("", "batch"):
            return bool(power_loss_at)
        if power_loss_at == "large":
            return self._bytes_taken() > LARGE_BYTES
        return self._begins_segment() and (power_loss_at == "segment" or self._count_obsolete() > 0)

    def _begins_segment(self) -> bool:
        """Predicts whether the batch will begin a new segment."""
        return self._end + self._bytes_taken() > self._segment_bytes or self._count_obsolete() >= MAX_OBSOLETE_SEGMENTS

    def _bytes_taken(self) -> int:
        assert self._waiting is not None, "no batch was taken"
        return sum(map(len, self._waiting[0]))

    def _cut_power(self) -> None:
        node = self._process.node
        if not self._disk.is_power_loss_due:
            return  # the faults were healed in the meantime
        self._disk.is_power_loss_due = False
        node.cluster.crash(node.number, power=True)
        node.cluster.start_later(node, self._rng.uniform(0.01, 1))

    def _sync_duration(self) -> int:
        rng = self._rng
        if self._disk.max_sync_delay:
            count("slow sync")
            return rng.randint(200 * MS, max(200 * MS, self._disk.max_sync_delay))
        slow = rng.random() < self._process.node.cluster.network_faults.slow_disk
        return rng.randint(20 * MS, 400 * MS) if slow else rng.randint(200, 2 * MS)

    def _take(self) -> tuple[list[bytes], int] | None:
        """Returns the due batch once, and then None."""
        work = self._due
        self._due = None
        return work

    def _wait(self) -> bool:
        self._must_repeat = True
        return True

    def _write_taken(self) -> list[bytes]:
        assert self._waiting is not None, "no batch was taken"
        records, _ = self._due = self._waiting
        if self._must_repeat:
            del self._history.written[-len(records) :]
        self._must_repeat = False
        self._run()
        self._history.written += [(self._number, record) for record in records]  # a start may find a failed write too
        if not self._must_repeat:
            self._waiting = None
        return records

    def _finish_write(self) -> None:
        """Writes the batch at the moment when its sync returns or fails."""
        records = self._write_taken()
        if self._error is not None:
            self._fail(self._error)
            return
        if self._must_repeat:
            self._process.later(RETRY, self._finish_write)
            return
        node = self._process.node
        node.cluster.log_sync(node.number, records)
        node.cluster.hash_event(b"sync", node.number, b"".join(records))
        if self._oldest != self._checked_oldest:
            self._checked_oldest = self._oldest
            self._check_readable()
        driver = self._process.driver
        assert driver is not None, "a journal belongs to a running driver"
        driver.outbox.on_durable(self.durable)
        self._begin()

    def _on_reported_durable(self, ticket: int) -> None:
        """Checks a report of durability. It is called from `_run`, which treats any exception as a journal failure."""
        require(
            self._error is None,
            "2 durable before it is acknowledged",
            "the journal reported durability after a failure",
        )
        require(self._disk.is_synced(), "2 durable before it is acknowledged", "some writes are not synced yet")
        if not self._is_crashing:
            self._history.durable_count = len(self._history.written) + len(self._waiting[0] if self._waiting else ())

    def _note_failure(self, error: BaseException) -> None:
        self._error = self._error or error

    def _fail(self, error: BaseException) -> None:
        """Ends the process at once, as a real node does (nodes/runtime/node.py)."""
        if not isinstance(error, OSError):
            raise error
        self._process.node.cluster.end(self._process, f"the journal failed: {error}")

    def crash(self) -> None:
        """Writes the current batch up to a random disk call."""
        self._is_crashing = True
        last = self.last_call() if self._waiting is not None else BEFORE_FIRST_CALL
        if last == BEFORE_FIRST_CALL:
            return
        self._disk.crash_after = last
        self._write_taken()
        self._disk.crash_after = -1
        if self._error is not None and not isinstance(self._error, Crashed | OSError):
            raise self._error

    def last_call(self) -> int:
        """Draws the disk call in which the process dies. Old segments are deleted from the seventh call on."""
        if self._rng.random() < 0.2:
            return BEFORE_FIRST_CALL
        if not self._begins_segment():
            return self._rng.randint(0, 2)
        if self._count_obsolete() and self._rng.random() < 0.6:
            return self._rng.randint(6, 8 + self._count_obsolete())
        return self._rng.randint(0, NEW_SEGMENT_CALLS)

    # -- checks

    def _check_readable(self) -> None:
        """Checks that every log can still be recovered after segments were deleted."""
        driver = self._process.driver
        assert driver is not None, "a journal belongs to a running driver"
        records = read_records(_read(self._disk.copy()))
        for code, group in driver.groups.items():
            applied = LogPosition(group.store.applied, group.store.epoch)
            core = type(group.log)
            logs = with_child_base(records.get(code, []))
            try:
                config = driver.placement.configuration_of(group.group, group.store, logs)
                core(driver.node, config, logs, random.Random(0), Timing(), False, applied)
            except (Corrupt, AssertionError) as error:
                raise Violation("7 readable journal", f"n{driver.node}, {group.group}: {error}") from error


def _read(disk: SimDisk) -> list[bytes]:
    """Reads the journal as a start would."""
    try:
        return list(Journal(JOURNAL_DIR, on_durable=print, on_failure=print, files=disk).replay())
    except Corrupt as error:
        raise Violation("7 readable journal", str(error)) from error


def draw_flip(disk: SimDisk, rng: random.Random) -> tuple[str, int] | None:
    """Draws a (file, offset) at which damage is distinguishable from a torn write, or None if there is none.

    Any position in a needed segment before the last batch qualifies.
    """
    names = sorted(disk.names(JOURNAL_DIR))
    if not names:
        return None
    last = names[-1]
    journal = Journal(JOURNAL_DIR, on_durable=print, on_failure=print, files=disk.copy())
    try:
        for _ in journal.replay():
            pass
    except Corrupt:
        return None  # the journal is already damaged
    places = [
        (name, len(disk.read(JOURNAL_DIR / name))) for name in names if name >= journal._path(journal._needed).name
    ]
    segment = Segment(disk.read(JOURNAL_DIR / last), journal._number, 0, is_last=True)
    for _ in segment.batches():
        pass
    places[-1] = (last, segment.last_start)
    name, size = rng.choice([place for place in places if place[1] > 0] or [("", 0)])
    return (name, rng.randrange(size)) if name else None


def draw_segment(disk: SimDisk, rng: random.Random) -> str:
    """Draws the name of a needed segment, often the newest. Returns "" if there is none."""
    journal = Journal(JOURNAL_DIR, on_durable=print, on_failure=print, files=disk.copy())
    begun = [name.removeprefix("begun-") for name in disk.names(JOURNAL_DIR) if name.startswith("begun-")]
    newest = max(begun, default="")
    numbers = journal._segment_numbers()
    needed = [name for number in numbers if (name := journal._path(number).name) <= f"segment-{newest}"]
    return rng.choice((*needed, *needed[-1:] * len(needed))) if needed else ""
