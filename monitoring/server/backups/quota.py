"""Limits the size of the local archive, which shares its disk with the nodes.

To make room, it deletes the oldest full backup with its log, also those of former clusters. The log after the newest
full backup gets a third of the limit, so there is always room for the next one if a full backup needs at most a third.

*Invariants*: no file is admitted beyond the limit. The newest full backup and its log are never deleted.
"""

import os
import shutil
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from monitoring.server.backups.archive import FULL, LOG, ROWS, Archive, BackupError, until_of

MB = 1 << 20
BLOCK_BYTES = 4_096  # a file takes whole blocks
ROOM_SHARE = 1 / 4  # the default limit, as a share of what the other files leave of the disk
LOG_SHARE = 1 / 3
ABANDONED_S = 3_600  # a backup or a segment that has got no further file for this long will not be finished


class ArchiveFull(BackupError):
    """A file does not fit within the limit of the archive."""


class Quota:
    """Admits files to the archive in `folder`. A `limit_mb` of 0 means the default. Threads may share an instance.

    It counts the admitted bytes, and measures the folder again before it deletes or refuses anything.
    """

    def __init__(self, folder: Path, limit_mb: int = 0) -> None:
        self._folder = folder
        self._limit_mb = limit_mb
        self._lock = threading.Lock()
        self._limit = 0  # so the first file causes a measurement
        self._bytes = 0
        self._log_bytes = 0
        self._log_until = 0  # of the segment that is being written
        self._is_log_full = False

    @property
    def wants_full_backup(self) -> bool:
        """Returns whether the log has used half of its share. The other half is for the time of the next backup."""
        return self._log_bytes > self._limit * LOG_SHARE / 2

    def usage(self) -> tuple[int, int]:
        """Returns the size of the archive and its limit, in bytes. It deletes nothing. Raises OSError."""
        size = sum(_in_blocks(stat.st_size) for _, _, stat in self._files())
        return size, self._limit_beside(size)

    def refresh(self) -> None:
        """Measures the folder, and deletes old backups if it exceeds the limit, which shrinks as the disk fills."""
        with self._lock:
            self._make_room(0)
            self._is_log_full = False

    def admit_backup(self, until: int, size: int) -> None:
        """Makes room for a file of the full backup at the timestamp `until`. Raises ArchiveFull or OSError."""
        with self._lock:
            self._admit(_in_blocks(size), "a full backup does")

    def admit_log(self, until: int, size: int) -> None:
        """Makes room for a file of the segment that ends at `until`. Raises ArchiveFull or OSError."""
        size = _in_blocks(size)
        with self._lock:
            self._log_until = until
            if not self._is_log_full and self._log_bytes + size > self._limit * LOG_SHARE:
                self._make_room(0)
                self._is_log_full = self._log_bytes + size > self._limit * LOG_SHARE
            if self._is_log_full:
                raise self._refusal("the commits since the last full backup do")
            self._admit(size, "the commits since the last full backup do")
            self._log_bytes += size

    def _admit(self, size: int, subject: str) -> None:
        if self._bytes + size > self._limit:
            self._make_room(size)
        if self._bytes + size > self._limit:
            raise self._refusal(subject)
        self._bytes += size

    def _refusal(self, subject: str) -> ArchiveFull:
        advice = "set TXSTORE_BACKUPS to a larger place, or raise TXSTORE_LOCAL_BACKUPS_MB"
        return ArchiveFull(f"{subject} not fit into the {self._limit // MB:,} MB of {self._folder}: {advice}")

    def _make_room(self, size: int) -> None:
        """Measures the folder, and deletes the oldest backups until `size` further bytes fit, as far as it may."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        timelines = Archive(str(self._folder)).timelines()
        finished = {span.until for timeline in timelines for span in timeline.files()}
        full_backups = sorted(ts for timeline in timelines for ts in timeline.full_backups())
        sizes = self._measure(finished)
        self._bytes = sizes.total()
        self._limit = self._limit_beside(self._bytes)
        for ts in full_backups:
            if self._bytes + size <= self._limit:
                break
            for timeline in timelines:
                timeline.delete_before(ts)
            self._bytes = sum(taken for until, taken in sizes.items() if until >= ts)
        newest = max(full_backups, default=0)
        self._log_bytes = sum(sizes[until] for until in finished | {self._log_until} if until > newest)

    def _limit_beside(self, size: int) -> int:
        """Returns the limit while the archive has this size."""
        return self._limit_mb * MB or int((size + shutil.disk_usage(self._folder).free) * ROOM_SHARE)

    def _files(self) -> Iterator[tuple[int, str, os.stat_result]]:
        """Yields the timestamp UNTIL, the path and the status of each file with versions."""
        for folder in (path for name in (FULL, LOG, ROWS) for path in self._folder.glob(f"*/{name}")):
            for entry in os.scandir(folder):
                with suppress(FileNotFoundError):
                    if until := until_of(entry.name):
                        yield until, entry.path, entry.stat()

    def _measure(self, finished: set[int]) -> Counter[int]:
        """Returns the bytes of the files by their timestamps UNTIL. It first deletes those that a killed process has
        left behind, whose timestamps are not among the `finished` ones.
        """
        sizes = Counter[int]()
        unfinished = defaultdict[int, dict[str, float]](dict)
        for until, path, stat in self._files():
            sizes[until] += _in_blocks(stat.st_size)
            if until not in finished:
                unfinished[until][path] = stat.st_mtime
        for until, written_at in unfinished.items():
            if max(written_at.values()) < time.time() - ABANDONED_S:
                for path in written_at:
                    Path(path).unlink(missing_ok=True)
                del sizes[until]
        return sizes


def _in_blocks(size: int) -> int:
    return size + -size % BLOCK_BYTES
