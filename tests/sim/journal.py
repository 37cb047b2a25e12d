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

from nodes.core.replicated_log import Point, Timing
from nodes.replicas.compaction import read_records
from nodes.storage.journal import GONE_SEGMENTS, RETRY_S, Journal
from nodes.storage.segments import Segment
from tests.sim.coverage import count
from tests.sim.disk import Died, SimDisk
from tests.sim.timeline import MS, SECOND
from tests.sim.truth import Violation, demand
from txstore.errors import Corrupt

if TYPE_CHECKING:
    from tests.sim.cluster import Life

HOME = Path("journal")
AHEAD_BYTES = (256, 2_048)
LARGE_BYTES = 400  # a batch above this size is "large"
CALLS = 11  # disk calls for a batch that begins a segment
NONE = -1  # the process dies before the batch's first disk call
RETRY = int(RETRY_S * SECOND)


class Ledger:
    """Lists a node's writes as (segment, record), oldest first. The first `told` were reported as durable."""

    def __init__(self) -> None:
        self.written: list[tuple[int, bytes]] = []
        self.told = 0

    def on_start(self, found: list[bytes], first: int) -> None:
        """Checks the records that a start found in the segments from `first` on."""
        kept = [(segment, record) for segment, record in self.written if segment >= first]
        told = self.told - (len(self.written) - len(kept))
        lost = told - len(found)
        demand(lost <= 0, "7 durable journal", f"{lost} records were reported as durable but are lost")
        is_same = found == [record for _, record in kept[: len(found)]]
        demand(is_same, "7 durable journal", "a start read records that were never written, or out of order")
        self.written, self.told = kept[: len(found)], len(found)


class SimJournal(Journal):
    """Implements the driver's `JournalWriter`. The constructor and `read` may raise Corrupt or OSError."""

    def __init__(self, life: Life, disk: SimDisk, ledger: Ledger, rng: random.Random) -> None:
        self._life, self._disk, self._ledger, self._rng = life, disk, ledger, rng
        self._waiting: tuple[list[bytes], int] | None = None  # the batch that the thread has taken
        self._due: tuple[list[bytes], int] | None = None
        self._is_dying = False
        self._must_repeat = False  # the disk had no room for the batch
        self._error: BaseException | None = None
        self._demanded = 0  # the oldest segment at the last check for readability
        super().__init__(
            HOME,
            on_durable=self._tell,
            on_failure=self._note_failure,
            segment_bytes=life.node.cluster.constants.segment_bytes,
            ahead_bytes=rng.choice(AHEAD_BYTES),
            files=disk,
        )

    def on_batch(self, calls: int) -> None:
        """Lets tests observe that a batch with at most `calls` disk calls is about to be written."""

    def most_calls(self) -> int:
        return CALLS + self._count_obsolete() if self._begins_segment() else 2

    def read(self) -> list[bytes]:
        """Returns and checks all records that a start finds."""
        found = list(self.replay())
        self._ledger.on_start(found, self._needed)
        rest = self._disk.read(self._path(self._number))[self._end :]
        demand(not any(rest), "7 readable journal", "a start left nonzero bytes after the last batch")
        self._demanded = self._oldest
        return found

    def submit(self) -> int:
        ticket = super().submit()
        self._begin()
        return ticket

    # -- the thread

    def _begin(self) -> None:
        if self._waiting is None and not self._submitted.empty():
            self._waiting = super()._take()
            self.on_batch(self.most_calls())
            duration = self._sync_takes()
            self._life.later(duration, self._carry_out)
            if self._is_aimed_at():
                self._disk.aim, self._disk.is_hit = "", True
                self._life.later(self._rng.randrange(duration), self._cut_power)

    def _is_aimed_at(self) -> bool:
        aim = self._disk.aim
        if aim in ("", "batch"):
            return bool(aim)
        if aim == "large":
            return self._bytes_taken() > LARGE_BYTES
        return self._begins_segment() and (aim == "segment" or self._count_obsolete() > 0)

    def _begins_segment(self) -> bool:
        """Predicts whether the batch will begin a new segment."""
        return self._end + self._bytes_taken() > self._segment_bytes or self._count_obsolete() >= GONE_SEGMENTS

    def _bytes_taken(self) -> int:
        assert self._waiting is not None, "no batch was taken"
        return sum(map(len, self._waiting[0]))

    def _cut_power(self) -> None:
        node = self._life.node
        if not self._disk.is_hit:
            return  # the faults were healed in the meantime
        self._disk.is_hit = False
        node.cluster.crash(node.number, power=True)
        node.cluster.start_later(node, self._rng.uniform(0.01, 1))

    def _sync_takes(self) -> int:
        rng = self._rng
        if self._disk.sluggish:
            count("slow sync")
            return rng.randint(200 * MS, max(200 * MS, self._disk.sluggish))
        slow = rng.random() < self._life.node.cluster.weather.slow_disk
        return rng.randint(20 * MS, 400 * MS) if slow else rng.randint(200, 2 * MS)

    def _take(self) -> tuple[list[bytes], int] | None:
        """Returns the due batch once, and then None."""
        work, self._due = self._due, None
        return work

    def _wait(self) -> bool:
        self._must_repeat = True
        return True

    def _write_taken(self) -> list[bytes]:
        assert self._waiting is not None, "no batch was taken"
        records, _ = self._due = self._waiting
        if self._must_repeat:
            del self._ledger.written[-len(records) :]
        self._must_repeat = False
        self._run()
        self._ledger.written += [(self._number, record) for record in records]  # a start may find a failed write too
        if not self._must_repeat:
            self._waiting = None
        return records

    def _carry_out(self) -> None:
        """Writes the batch at the moment when its sync returns or fails."""
        records = self._write_taken()
        if self._error is not None:
            self._fail(self._error)
            return
        if self._must_repeat:
            self._life.later(RETRY, self._carry_out)
            return
        node = self._life.node
        node.cluster.say_synced(node.number, records)
        node.cluster.note(b"sync", node.number, b"".join(records))
        if self._oldest != self._demanded:
            self._demanded = self._oldest
            self._demand_readable()
        driver = self._life.driver
        assert driver is not None, "a journal belongs to a running driver"
        driver.on_durable(self.durable)
        self._begin()

    def _tell(self, ticket: int) -> None:
        """Checks a report of durability. It is called from `_run`, which treats any exception as a journal failure."""
        demand(self._error is None, "2 durable before it is told", "the journal reported durability after a failure")
        demand(self._disk.is_synced(), "2 durable before it is told", "some writes are not synced yet")
        if not self._is_dying:
            self._ledger.told = len(self._ledger.written) + len(self._waiting[0] if self._waiting else ())

    def _note_failure(self, error: BaseException) -> None:
        self._error = self._error or error

    def _fail(self, error: BaseException) -> None:
        """Ends the process at once, as a real node does (nodes/runtime/node.py)."""
        if not isinstance(error, OSError):
            raise error
        self._life.node.cluster.end(self._life, f"the journal failed: {error}")

    def crash(self) -> None:
        """Writes the current batch up to a random disk call."""
        self._is_dying = True
        last = self.last_call() if self._waiting is not None else NONE
        if last == NONE:
            return
        self._disk.dies_in = last
        self._write_taken()
        self._disk.dies_in = -1
        if self._error is not None and not isinstance(self._error, Died | OSError):
            raise self._error

    def last_call(self) -> int:
        """Draws the disk call in which the process dies. Old segments are deleted from the seventh call on."""
        if self._rng.random() < 0.2:
            return NONE
        if not self._begins_segment():
            return self._rng.randint(0, 2)
        if self._count_obsolete() and self._rng.random() < 0.6:
            return self._rng.randint(6, 8 + self._count_obsolete())
        return self._rng.randint(0, CALLS)

    # -- checks

    def _demand_readable(self) -> None:
        """Checks that every log can still be recovered after segments were deleted."""
        driver = self._life.driver
        assert driver is not None, "a journal belongs to a running driver"
        records = read_records(_read(self._disk.copy()))
        for code, group in driver.groups.items():
            applied = Point(group.store.applied, group.store.epoch)
            core, logs = type(group.log), records.get(code, [])
            try:
                known = driver.placement.configuration_of(group.group, group.store, logs)
                core(driver.node, known, logs, random.Random(0), Timing(), False, applied)
            except (Corrupt, AssertionError) as error:
                raise Violation("7 readable journal", f"n{driver.node}, {group.group}: {error}") from error


def _read(disk: SimDisk) -> list[bytes]:
    """Reads the journal as a start would."""
    try:
        return list(Journal(HOME, on_durable=print, on_failure=print, files=disk).replay())
    except Corrupt as error:
        raise Violation("7 readable journal", str(error)) from error


def draw_flip(disk: SimDisk, rng: random.Random) -> tuple[str, int] | None:
    """Draws a (file, offset) at which damage is distinguishable from a torn write, or None if there is none.

    Any position in a needed segment before the last batch qualifies.
    """
    names = sorted(disk.names(HOME))
    if not names:
        return None
    last = names[-1]
    journal = Journal(HOME, on_durable=print, on_failure=print, files=disk.copy())
    try:
        for _ in journal.replay():
            pass
    except Corrupt:
        return None  # the journal is already damaged
    places = [(name, len(disk.read(HOME / name))) for name in names if name >= journal._path(journal._needed).name]
    segment = Segment(disk.read(HOME / last), journal._number, 0, is_last=True)
    for _ in segment.batches():
        pass
    places[-1] = (last, segment.last_start)
    name, size = rng.choice([place for place in places if place[1] > 0] or [("", 0)])
    return (name, rng.randrange(size)) if name else None


def draw_segment(disk: SimDisk, rng: random.Random) -> str:
    """Draws the name of a needed segment, often the newest. Returns "" if there is none."""
    journal = Journal(HOME, on_durable=print, on_failure=print, files=disk.copy())
    begun = [name.removeprefix("begun-") for name in disk.names(HOME) if name.startswith("begun-")]
    newest = max(begun, default="")
    numbers = journal._segment_numbers()
    needed = [name for number in numbers if (name := journal._path(number).name) <= f"segment-{newest}"]
    return rng.choice((*needed, *needed[-1:] * len(needed))) if needed else ""
