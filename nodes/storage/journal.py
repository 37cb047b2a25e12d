"""The journal makes the records of all groups on a node durable (docs/architecture/replication.md#journal).

The caller appends records to a batch and submits it. A writer thread writes and syncs it while the next batch fills
(group commit). Each submitted batch gets a *ticket*, a rising number by which the caller learns that it is durable. The
journal is a series of numbered files, the *segments*, whose format segments.py defines. It does not interpret records.

*Invariants*: a batch is written only after the previous one is synced. `on_durable(ticket)` is called only when
everything that the ticket covers is synced. Nothing is written after a failed sync, because the kernel may have dropped
the dirty pages, and a second sync would succeed without them. For the same reason, startup rewrites and syncs the last
batch: the previous process may have ended before its sync. A full disk or a file that cannot be opened is not fatal.
The writer retries the same bytes at the same offset, and `write_error` explains the delay.

The caller names the first segment that it still needs (`release`). The next segment's header records that number, and
once it is durable the older segments are deleted. A new segment starts early if that frees several old ones, because
startup reads them all.

If the newest segment were lost, the older ones would still look like a complete journal, and the node would forget its
last votes and promises. So an empty *marker* file `begun-N` names the newest segment, and startup requires that
segment. The marker is created when the segment is durable, before its first batch.
"""

from __future__ import annotations

import errno
import queue
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from nodes.storage.files import FileSystem
from nodes.storage.segments import Segment, encode_batch, encode_header, oldest_needed
from txstore.errors import TRANSIENT_ERRNOS, Corrupt, SyncFailed, Unavailable
from txstore.protocol.samples import Histogram

SEGMENT_BYTES = 64 << 20
# The file is extended with zeros in steps of this size. Measured on ext4 with 16 kB batches, an fdatasync takes 0.2-0.3
# ms inside the file, and 0.4-0.65 ms if it moves the end or fills space from posix_fallocate.
PREALLOCATE_BYTES = 1 << 20

MISSING = (
    "has promises of this node, which cannot take part without them. Put the file back (after a repair of the file "
    "system it may be in lost+found), or replace the node: docs/how-to/troubleshooting.md, "
    "'A journal segment is missing'"
)

MAX_OBSOLETE_SEGMENTS = 2  # a new segment starts as soon as this many old ones can be deleted
RETRY_S = 0.1  # the pause after a write that found the disk full

_CLOSE: tuple[list[bytes], int] = ([], 0)  # in the writer's queue, this tells it to stop

_NAME = re.compile(r"segment-([0-9]{12})")
_MARKER = re.compile(r"begun-([0-9]{12})")


class Journal:
    """A node's write-ahead log, which one thread appends to and a writer thread syncs.

    The constructor locks the directory, and raises Unavailable if another process holds it. The caller first consumes
    all of `replay`, and then calls `append` and `submit` from a single thread. The writer thread calls
    `on_durable(ticket)` and `on_failure(error)`. A ticket covers all earlier ones, which may get no call of their own.
    After `on_failure` the process must exit. `write_error` explains why writes are blocked, or is "".
    """

    def __init__(
        self,
        directory: Path,
        *,
        on_durable: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        segment_bytes: int = SEGMENT_BYTES,
        preallocate_bytes: int = PREALLOCATE_BYTES,
        files: FileSystem | None = None,
    ) -> None:
        self.durable = 0  # the highest ticket that is durable
        self.syncs = 0  # how many batches were synced
        self.written_bytes = 0
        self.sync_times = Histogram()  # only metrics read the clock here, so the simulator stays deterministic
        self._writing_since = 0.0  # when the writer began its current write, or 0 between writes
        self.write_error = ""
        self._directory = directory
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._segment_bytes = segment_bytes
        self._preallocate_bytes = preallocate_bytes
        self._files = files or FileSystem()
        # The thread that calls `append` and `submit` owns these.
        self._batch: list[bytes] = []
        self._ticket = 0
        # This queue passes (records, ticket) to the writer. Ticket 0 stops the writer.
        self._submitted: queue.SimpleQueue[tuple[list[bytes], int]] = queue.SimpleQueue()
        # The writer owns these. They give the position of the next batch.
        self._number = 0  # of the current segment
        self._oldest = 1  # the first segment on the disk
        self._needed = 1  # the first segment that must be kept
        self._sequence = 0  # the sequence number of the next batch
        self._fd = -1
        self._end = 0  # the offset at which the next batch goes
        self._written = 0  # batches or zeros fill the file up to this offset
        self._is_partly_written = False  # part of the next batch may already be in the file
        self._is_closing = threading.Event()
        self._writer: threading.Thread | None = None
        self._lock_fd = self._lock_directory()

    def replay(self) -> Iterator[bytes]:
        """Yields all records, oldest first. Truncates a torn last batch, and raises Corrupt for any other damage."""
        assert self._number == 0, "a journal is replayed once"
        numbers = self._segment_numbers()
        segment = None
        for number in numbers:
            data = self._files.read(self._path(number))
            segment = Segment(data, number, self._sequence, is_last=number == numbers[-1])
            del data  # Only the segment holds the data now, until the next one is read.
            for records in segment.batches():
                yield from records
            self._sequence = segment.next_sequence
        # A new journal numbers its batches from 1.
        self._sequence = self._sequence or 1
        if segment is None or segment.is_blank:
            # The journal is new, or a crash interrupted the writing of the last segment's header.
            self._begin_segment(numbers[-1] if numbers else 1)
        else:
            self._resume(segment)
        self._remove_old(self._needed)
        self._writer = self._files.start(self._run)

    def append(self, records: list[bytes]) -> None:
        """Adds records to the current batch."""
        assert self._writer is not None, "the journal must be replayed before it is appended to"
        self._batch.extend(records)

    def submit(self) -> int:
        """Hands the batch to the writer and returns its ticket. For an empty batch it returns the previous ticket, for
        which `on_durable` may already have been called (see `durable`)."""
        if not self._batch:
            return self._ticket
        self._ticket += 1
        self._submitted.put((self._batch, self._ticket))
        self._batch = []
        return self._ticket

    @property
    def ticket(self) -> int:
        """Returns the last ticket that was issued."""
        return self._ticket

    @property
    def segment(self) -> int:
        """Returns the current segment's number. The older segments have only records that were submitted before this
        call.
        """
        return self._number

    def release(self, first: int) -> None:
        """Allows deleting the segments before `first`, which happens when the next segment begins. The records that
        replace theirs must be durable already.
        """
        assert first <= self._number, "the current segment cannot be released"
        self._needed = max(self._needed, first)

    def close(self) -> None:
        """Writes the submitted batches if the disk has room, and unlocks the directory. It may be called twice."""
        self._is_closing.set()
        self._submitted.put(_CLOSE)
        if self._writer is not None:
            self._writer.join()
        for fd in (self._fd, self._lock_fd):
            if fd >= 0:
                self._files.close(fd)
        self._fd = self._lock_fd = -1

    def free_bytes(self) -> int:
        """Returns the available space in the journal's file system."""
        return self._files.free_bytes(self._directory)

    def segment_sizes(self) -> list[int]:
        """Returns the size of each segment on the disk, in bytes."""
        sizes = []
        for number in range(self._oldest, self._number + 1):
            with suppress(OSError):  # The writer may just have removed it.
                sizes.append(self._path(number).stat().st_size)
        return sizes

    def sync_running_s(self) -> float:
        """Returns for how many seconds the current batch has been waiting for the disk, or 0 if the writer is idle."""
        since = self._writing_since
        return time.monotonic() - since if since else 0.0

    # -- startup
    def _lock_directory(self) -> int:
        try:
            return self._files.lock(self._directory)
        except BlockingIOError as error:
            raise Unavailable(f"another process uses the journal in {self._directory}") from error

    def _segment_numbers(self) -> list[int]:
        """Returns the numbers of the needed segments, ignoring older leftovers. Raises Corrupt if one is missing."""
        numbers = self._numbers(_NAME)
        self._needed = self._find_needed(numbers)
        self._oldest = min([*numbers, self._needed])
        last = numbers[-1] if numbers else 0
        newest = self._numbers(_MARKER)[-1:]  # checked first, because only the newest segment knows which are needed
        for number in (*newest, *range(self._needed, last + 1)):
            if number not in numbers:
                raise Corrupt(f"journal segment {number} is missing: {self._path(number)} {MISSING}")
        return list(range(self._needed, last + 1))

    def _numbers(self, pattern: re.Pattern[str]) -> list[int]:
        """Returns the sorted numbers of the segments (`_NAME`) or the markers (`_MARKER`) in the directory."""
        matches = (pattern.fullmatch(name) for name in self._files.names(self._directory))
        return sorted(int(match[1]) for match in matches if match)

    def _find_needed(self, numbers: list[int]) -> int:
        """Returns the first needed segment, according to the newest intact header."""
        for number in reversed(numbers):
            if oldest := oldest_needed(self._files.read(self._path(number))):
                return oldest
        return 1

    def _resume(self, segment: Segment) -> None:
        """Continues after the last batch, which it rewrites and syncs first (see the module docstring)."""
        self._number = segment.number
        self._end = segment.end
        self._written = segment.size
        self._fd = self._files.open(self._path(segment.number))
        if segment.is_torn:
            self._files.truncate(self._fd, segment.end)
            self._written = segment.end
        self._files.write(self._fd, segment.last_written(), segment.last_start)
        self._files.sync_file(self._fd)
        self._files.sync_directory(self._directory)
        self._write_marker(segment.number)

    # -- the writer
    def _run(self) -> None:
        """Writes, syncs and reports each batch in the writer thread, until the journal closes."""
        try:
            while work := self._take():
                records, ticket = work
                while not self._try_write(records):
                    if self._wait():
                        return
                self.durable = ticket
                self._on_durable(ticket)
        except BaseException as error:  # After any error this thread never writes again, and the node must know.
            self._on_failure(error)

    def _take(self) -> tuple[list[bytes], int] | None:
        """Waits for records, and returns all that are queued as one batch, with the newest of their tickets. Returns
        None when closing and none are left.
        """
        records, ticket = self._submitted.get()
        while ticket and not self._submitted.empty():
            more_records, newer_ticket = self._submitted.get()
            if not newer_ticket:
                self._submitted.put(_CLOSE)  # the next call handles it
                break
            records = records + more_records
            ticket = newer_ticket
        return (records, ticket) if ticket else None

    def _try_write(self, records: list[bytes]) -> bool:
        """Writes the batch. Returns False after a failure that can be retried."""
        self._writing_since = began = time.monotonic()
        try:
            self._write_batch(records)
        except OSError as error:
            if isinstance(error, SyncFailed) or error.errno not in TRANSIENT_ERRNOS:
                raise
            self.write_error = f"{error.strerror} ({self._directory})"
            return False
        finally:
            self._writing_since = 0.0
        self.sync_times.observe(time.monotonic() - began)
        self.write_error = ""
        return True

    def _wait(self) -> bool:
        """Pauses before a retry. Returns True if the journal is closing."""
        return self._is_closing.wait(RETRY_S)

    def _write_batch(self, records: list[bytes]) -> None:
        """Appends one batch and syncs it, in a new segment if one is due. Raises OSError or SyncFailed."""
        batch = encode_batch(records, self._sequence, self._number)
        if self._wants_segment(len(batch)):
            self._begin_segment(self._number + 1)
            batch = encode_batch(records, self._sequence, self._number)  # a batch names its segment
        self._is_partly_written = True
        self._written = self._write(self._fd, batch, self._end, self._written)
        self._sync(self._files.sync_data, self._fd)
        self._is_partly_written = False
        self._end += len(batch)
        self.syncs += 1
        self._sequence += 1
        self.written_bytes += len(batch)

    def _wants_segment(self, size: int) -> bool:
        """Returns whether a batch of `size` bytes should begin a new segment."""
        # A partly written batch must stay in its segment, or its remains would look like damage.
        if self._is_partly_written or not self._has_batches():
            return False
        # A new header is also the only way to record which segments may be deleted.
        return self._end + size > self._segment_bytes or self._count_obsolete() >= MAX_OBSOLETE_SEGMENTS

    def _count_obsolete(self) -> int:
        """Returns how many segments the next header would allow to be deleted."""
        return self._needed - self._oldest

    def _has_batches(self) -> bool:
        return self._end > len(encode_header(self._number, self._sequence))

    def _begin_segment(self, number: int) -> None:
        """Starts a new segment. The old one stays current until the new one is durable."""
        needed = self._needed  # `release` may raise it at any time, but deletion must match the header
        header = encode_header(number, self._sequence, needed)
        fd = self._files.open(self._path(number))
        try:
            written = self._write(fd, header, 0, 0)
            self._sync(self._files.sync_file, fd)
            self._sync(self._files.sync_directory, self._directory)
            self._write_marker(number)
        except OSError:
            self._files.close(fd)
            raise
        if self._fd >= 0:
            self._files.close(self._fd)
        self._fd = fd
        self._number = number
        self._end = len(header)
        self._written = written
        self._remove_old(needed)

    def _write_marker(self, newest: int) -> None:
        """Records that this segment is durable, so that a later start notices if it is missing."""
        markers = self._numbers(_MARKER)
        if markers == [newest]:
            return
        self._files.close(self._files.open(self._marker_path(newest)))
        for number in markers:
            if number != newest:
                self._files.remove(self._marker_path(number))
        self._sync(self._files.sync_directory, self._directory)

    def _remove_old(self, needed: int) -> None:
        """Deletes the segments before `needed`. The newest header must already record that number durably."""
        if self._oldest < needed:
            while self._oldest < needed:
                if self._path(self._oldest).name in self._files.names(self._directory):
                    self._files.remove(self._path(self._oldest))
                self._oldest += 1
            self._files.sync_directory(self._directory)

    def _write(self, fd: int, data: bytes, start: int, written: int) -> int:
        """Writes `data` at the offset `start` of a file that is filled up to `written`, and returns how far it is
        filled afterwards. Data that extends the file is padded with zeros to a multiple of `preallocate_bytes`.
        """
        end = start + len(data)
        if end > written:
            written = -(-end // self._preallocate_bytes) * self._preallocate_bytes  # rounds up
            data += bytes(written - end)
        self._files.write(fd, data, start)
        return written

    def _sync(self, sync: Callable[[Any], None], target: int | Path) -> None:
        """Calls `sync` on a descriptor or a directory. Raises SyncFailed, which is fatal, if data may be lost."""
        try:
            sync(target)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise  # The directory could not be opened: nothing was synced, so nothing was lost.
            raise SyncFailed(error.errno, error.strerror) from error

    def _marker_path(self, number: int) -> Path:
        return self._directory / f"begun-{number:012}"

    def _path(self, number: int) -> Path:
        return self._directory / f"segment-{number:012}"
