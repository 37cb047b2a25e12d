"""Keeps some disk space in reserve for the time when other programs fill the disk.

A node refuses writes while its disk is nearly full. But it still needs a little space for elections, outcomes of
prepared transactions, the oracle and compaction, and for flushing recent writes so that they can be read. So it keeps a
placeholder file next to the journal, and deletes it when almost no other space is left.

*Invariant*: even if five nodes on one disk release their reserves, the freed space does not admit new writes. A node
releases its reserve when less than one reserve is free, so less than six are free afterwards, and writes need eight.
*Left out*: quotas and other write errors, which the writer detects (`Journal.write_error`, `Store.write_error`).
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

LOW_BYTES = 512 << 20  # a node refuses writes when less than this is free
LOW_DIVISOR = 4  # on a small disk, a node refuses writes when less than a quarter is free
RESERVE_BYTES = 32 << 20  # the size of the placeholder file
RESERVE_DIVISOR = 8  # the reserve is at most an eighth of the low-space threshold

MIB = 1 << 20


class DiskReserve:
    """Manages the placeholder file in a directory, and decides whether the disk has room for new writes.

    It checks the disk on construction, because the node may need the reserve in order to start. `low_bytes` is the
    threshold of free space for this disk, as of the last `check`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file = directory / "reserve"
        self._is_low = False
        self.low_bytes = 0
        self.check()

    def check(self) -> str:
        """Releases or restores the reserve as needed. Returns why new writes are refused, or "" if there is room."""
        disk = os.statvfs(self._directory)
        if disk.f_flag & os.ST_RDONLY:
            return f"the disk of {self._directory} is read-only"
        free = disk.f_bavail * disk.f_frsize
        size = disk.f_blocks * disk.f_frsize
        low = self.low_bytes = min(LOW_BYTES, size // LOW_DIVISOR)
        reserve = min(RESERVE_BYTES, low // RESERVE_DIVISOR)
        is_held = self._file.exists()
        if is_held and free < reserve:
            self._release()
        elif not is_held and free >= low + reserve:
            self._allocate(reserve)
        # Without the file, the space that it should take does not count as free.
        threshold = low if is_held else low + reserve
        resume_at = threshold + reserve  # the margin keeps a compaction from lifting the refusal for just a moment
        self._is_low = free < (resume_at if self._is_low else threshold)
        if not self._is_low:
            return ""
        message = f"the disk of {self._directory} has {free / MIB:,.0f} MiB free"
        return f"{message}; make room there: from {resume_at / MIB:,.0f} MiB on, the node takes writes again"

    def _allocate(self, size: int) -> None:
        try:
            with self._file.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, size)
        except OSError:  # another process took the space first
            self._release()

    def _release(self) -> None:
        with suppress(OSError):
            self._file.unlink()
