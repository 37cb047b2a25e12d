"""Wraps the journal's system calls, so that tests and the simulator can replace them."""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

# `write` cuts its data into pieces of this size. Linux caches a write in units as large as that write, and a later sync
# of a few bytes walks over their whole unit. So one large write would slow down the following small syncs.
WRITE_BYTES = 64 << 10


class FileSystem:
    """Gives the journal the real disk and a real thread. Every method that touches the disk may raise OSError."""

    def start(self, run: Callable[[], None]) -> threading.Thread:
        """Starts the writer thread."""
        thread = threading.Thread(target=run, name="journal", daemon=True)
        thread.start()
        # The thread is scheduled as a batch job. Otherwise it would preempt the event loop that has woken it, only to
        # wait for the interpreter lock, which that loop holds.
        if thread.native_id is not None and os.sched_getscheduler(0) == os.SCHED_OTHER:
            with suppress(OSError):
                os.sched_setscheduler(thread.native_id, os.SCHED_BATCH, os.sched_param(0))
        return thread

    def lock(self, directory: Path) -> int:
        """Creates and locks the directory. Returns a descriptor to `close`, or raises BlockingIOError if it is held."""
        if not directory.is_dir():
            directory.mkdir(parents=True)
            self.sync_directory(directory.parent)
        fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(fd)
            raise
        return fd

    def names(self, directory: Path) -> list[str]:
        return os.listdir(directory)

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path) -> int:
        """Opens a file for writing, and creates it if necessary."""
        return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)

    def write(self, fd: int, data: bytes, offset: int) -> None:
        """Writes all of `data` at `offset`."""
        rest = memoryview(data)
        while rest:
            written = os.pwrite(fd, rest[:WRITE_BYTES], offset)
            rest = rest[written:]
            offset = offset + written

    def remove(self, path: Path) -> None:
        path.unlink()

    def truncate(self, fd: int, size: int) -> None:
        os.ftruncate(fd, size)

    def sync_data(self, fd: int) -> None:
        os.fdatasync(fd)

    def sync_file(self, fd: int) -> None:
        os.fsync(fd)

    def sync_directory(self, directory: Path) -> None:
        """Makes the creation, renaming and removal of the directory's files durable."""
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def close(self, fd: int) -> None:
        os.close(fd)

    def free_bytes(self, directory: Path) -> int:
        disk = os.statvfs(directory)
        return disk.f_bavail * disk.f_frsize
