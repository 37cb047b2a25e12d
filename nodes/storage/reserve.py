"""Keeps some disk space in reserve for the time when other programs fill the disk.

No rows are added while disks are *low* on space (nodes/replicas/disk_monitor.py). But a node still needs a little for
deleting rows, elections, outcomes of prepared transactions, the oracle and compaction, and for flushing recent writes
so that they can be read. So it keeps a placeholder file next to the journal, and deletes it when almost no other space
is left. Once half of that is gone too, the disk is *blocked*.

*Invariant*: even if five nodes on one disk release their reserves, the freed space does not admit new writes. A node
releases its reserve when less than one reserve is free, so less than six are free afterwards, and writes need eight.
*Left out*: quotas and other write errors, which the writer detects (`Journal.write_error`, `Store.write_error`).
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from nodes.core.disk_space import DiskSpace

LOW_BYTES = 512 << 20  # a node refuses writes when less than this is free
LOW_DIVISOR = 4  # on a small disk, a node refuses writes when less than a quarter is free
RESERVE_BYTES = 32 << 20  # the size of the placeholder file
RESERVE_DIVISOR = 8  # the reserve is at most an eighth of the low-space threshold
CUSHION_BYTES = 4 << 30  # a disk is filling when it is this close to the low-space threshold
CUSHION_DIVISOR = 10  # the cushion is at most a tenth of the disk

MIB = 1 << 20


class DiskReserve:
    """Manages the placeholder file in a directory, and decides whether the disk has room for new writes.

    It checks the disk on construction, because the node may need the reserve in order to start.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file = directory / "reserve"
        self._is_low = False
        self.check()

    def check(self, unused_bytes: int = 0) -> DiskSpace:
        """Releases or restores the reserve as needed, and returns the state of the disk.

        `unused_bytes` is the room within the stores' files, which new rows take before they need any free space.
        """
        disk = os.statvfs(self._directory)
        if disk.f_flag & os.ST_RDONLY:
            return DiskSpace(f"the disk of {self._directory} is read-only", is_blocked=True)
        free = disk.f_bavail * disk.f_frsize
        size = disk.f_blocks * disk.f_frsize
        low = min(LOW_BYTES, size // LOW_DIVISOR)
        reserve = min(RESERVE_BYTES, low // RESERVE_DIVISOR)
        is_held = self._file.exists()
        if is_held and free < reserve:
            self._release()
        elif not is_held and free >= low + reserve:
            self._allocate(reserve)
        # Without the file, the space that it should take does not count as free.
        threshold = low if is_held else low + reserve
        resume_at = threshold + reserve  # the margin keeps a compaction from lifting the refusal for just a moment
        room = free + unused_bytes if is_held and free >= reserve else free
        self._is_low = room < (resume_at if self._is_low else threshold)
        problem = ""
        if self._is_low:
            problem = f"the disk of {self._directory} has {free / MIB:,.0f} MiB free"
            problem += f"; make room there: from {resume_at / MIB:,.0f} MiB on, the node takes writes again"
        is_blocked = not is_held and free < reserve // 2
        cushion = min(CUSHION_BYTES, size // CUSHION_DIVISOR)
        return DiskSpace(problem, is_blocked, low, cushion, is_scarce=free < 2 * low)

    def _allocate(self, size: int) -> None:
        try:
            with self._file.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, size)
        except OSError:  # another process took the space first
            self._release()

    def _release(self) -> None:
        with suppress(OSError):
            self._file.unlink()
