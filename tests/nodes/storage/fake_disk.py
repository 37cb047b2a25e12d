"""Runs a journal on a fake disk, whose calls a test can delay or fail."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from nodes.storage.files import FileSystem
from nodes.storage.journal import Journal
from tests.support.waiting import TIMEOUT_S

JOURNAL_DIR = Path("journal")


class FakeDisk(FileSystem):
    """Keeps files in memory. Only synced data is sure to survive a crash, and directory entries need their own sync.

    `calls` records (call, file name). Clearing `gate` blocks every sync. `fail` maps a call to the error it raises.
    """

    def __init__(self) -> None:
        self.cached: dict[str, bytearray] = {}
        self.synced: dict[str, bytearray] = {}
        self.entries: set[str] = set()
        self.unsynced: dict[str, list[tuple[int, bytes]]] = {}
        self.calls: list[tuple[str, str]] = []
        self.fd_names: list[str] = []
        self.gate = threading.Event()
        self.gate.set()
        self.in_sync = threading.Semaphore(0)
        self.fail: dict[str, OSError] = {}

    def _record_call(self, call: str, fd: int) -> str:
        name = self.fd_names[fd]
        self.calls.append((call, name))
        if call in self.fail:
            raise self.fail[call]
        return name

    def lock(self, directory: Path) -> int:
        self.fd_names.append("lock")
        return len(self.fd_names) - 1

    def names(self, directory: Path) -> list[str]:
        return list(self.cached)

    def read(self, path: Path) -> bytes:
        return bytes(self.cached[path.name])

    def open(self, path: Path) -> int:
        self.cached.setdefault(path.name, bytearray())
        self.fd_names.append(path.name)
        return len(self.fd_names) - 1

    def write(self, fd: int, data: bytes, offset: int) -> None:
        name = self._record_call("write", fd)
        content = self.cached[name]
        content.extend(bytes(max(0, offset - len(content))))
        content[offset : offset + len(data)] = data
        self.unsynced.setdefault(name, []).append((offset, data))

    def remove(self, path: Path) -> None:
        """Removes a file. It reappears after a crash unless the directory was synced."""
        self.calls.append(("remove", path.name))
        del self.cached[path.name]

    def truncate(self, fd: int, size: int) -> None:
        del self.cached[self._record_call("truncate", fd)][size:]

    def _sync(self, call: str, fd: int) -> None:
        self.in_sync.release()
        assert self.gate.wait(TIMEOUT_S)
        name = self._record_call(call, fd)
        self.synced[name] = bytearray(self.cached[name])
        self.unsynced.pop(name, None)

    def sync_data(self, fd: int) -> None:
        self._sync("sync", fd)

    def sync_file(self, fd: int) -> None:
        self._sync("sync", fd)

    def sync_directory(self, directory: Path) -> None:
        self.calls.append(("sync directory", ""))
        self.entries = set(self.cached)

    def close(self, fd: int) -> None:
        pass

    def free_bytes(self, directory: Path) -> int:
        return 1 << 30

    def after_crash(self, keep: Callable[[int], int]) -> FakeDisk:
        """Returns the disk after a crash, with all synced data and `keep(length)` bytes of each other write."""
        disk = FakeDisk()
        for name in sorted(self.entries):
            content = bytearray(self.synced.get(name, b""))
            for offset, data in self.unsynced.get(name, []):
                kept = keep(len(data))
                content.extend(bytes(max(0, offset + kept - len(content))))
                content[offset : offset + kept] = data[:kept]
            disk.cached[name] = content
            disk.synced[name] = bytearray(content)
        disk.entries = set(disk.cached)
        return disk


class JournalRunner:
    """Runs a journal on a disk and records its callbacks."""

    def __init__(self, disk: FakeDisk, **options: Any) -> None:
        self.changed = threading.Condition()
        self.disk = disk
        self.tickets: list[int] = []
        self.failures: list[BaseException] = []
        options = {"segment_bytes": 2000, "preallocate_bytes": 256, **options}
        self.journal = Journal(
            JOURNAL_DIR, on_durable=self._on_durable, on_failure=self._on_failure, files=disk, **options
        )
        self.replayed = list(self.journal.replay())

    def _on_durable(self, ticket: int) -> None:
        assert not self.disk.unsynced, "unsynced data was reported as durable"
        with self.changed:
            self.tickets.append(ticket)
            self.changed.notify_all()

    def _on_failure(self, error: BaseException) -> None:
        with self.changed:
            self.failures.append(error)
            self.changed.notify_all()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, TIMEOUT_S)

    def put(self, *records: bytes) -> int:
        self.journal.append(list(records))
        return self.journal.submit()

    def put_durably(self, *records: bytes) -> None:
        ticket = self.put(*records)
        self.wait_until(lambda: self.journal.durable >= ticket and bool(self.tickets) and self.tickets[-1] >= ticket)


def replay_of(disk: FakeDisk) -> list[bytes]:
    run = JournalRunner(disk)
    run.journal.close()
    return run.replayed
