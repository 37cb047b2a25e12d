"""A node's simulated disk: files in memory, used by the real journal code (nodes/storage/journal.py).

Each file has the content that the kernel shows, the content on the disk, and the unsynced writes between them. The
directory has both views too. After a process crash, the next process sees the kernel's view. A power loss may drop any
part of the unsynced writes, even from their middle, and may lose new names or bring removed ones back. A failed sync
drops the data that it could not write. The kernel still shows that data, and the next sync succeeds without it.

*Invariants*: synced data survives any crash, except for deliberate bit flips, which the journal must report. After a
failed call the process changes nothing more on the disk, unless the failure was a write that ran out of space.
"""

from __future__ import annotations

import errno
import random
import threading
from collections.abc import Callable
from pathlib import Path

from nodes.storage.files import FileSystem
from tests.sim.checks.reference_model import Violation
from tests.sim.coverage import count

UNLIMITED = 1 << 40

# The unsynced data that survives a power loss: nothing, everything, a prefix, or random pieces.
SURVIVALS = ("nothing", "everything", "prefix", "prefix", "pieces", "pieces")


class Crashed(BaseException):
    """The process or its machine died in the middle of a call."""


class SimFile:
    """A file as `cached` by the kernel and as `durable` by the disk.

    `unsynced` lists the unsynced writes as (offset, bytes) and the unsynced truncations as (size, None).
    """

    def __init__(self, content: bytes = b"") -> None:
        self.cached = bytearray(content)
        self.durable = bytearray(content)
        self.unsynced: list[tuple[int, bytes | None]] = []

    def write(self, offset: int, data: bytes) -> None:
        _put(self.cached, offset, data)
        self.unsynced.append((offset, data))

    def cut(self, size: int) -> None:
        del self.cached[size:]
        self.unsynced.append((size, None))

    def sync(self) -> None:
        """Writes the pending changes. Changes that an earlier sync dropped are not retried."""
        for change in self.unsynced:
            self._persist(*change)
        self.unsynced.clear()

    def has_lost_writes(self) -> bool:
        """Returns whether the kernel shows data that no later sync would write."""
        whole = SimFile(self.durable)
        for change in self.unsynced:
            whole._persist(*change)
        return whole.durable != self.cached

    def lose(self, rng: random.Random, survival: str) -> None:
        """Writes some of the pending changes and drops the rest. The kernel's view stays the same."""
        pieces = _pieces(self.unsynced, rng.choice((1, 8, 64, 512, 1 << 20)))
        last = rng.randint(0, len(pieces)) if survival == "prefix" else len(pieces)
        for number, change in enumerate(pieces):
            if survival != "nothing" and number < last and not (survival == "pieces" and rng.random() < 0.5):
                self._persist(*change)
        self.unsynced.clear()

    def _persist(self, offset: int, data: bytes | None) -> None:
        if data is None:
            del self.durable[offset:]
        else:
            _put(self.durable, offset, data)


def _put(content: bytearray, offset: int, data: bytes) -> None:
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _pieces(unsynced: list[tuple[int, bytes | None]], size: int) -> list[tuple[int, bytes | None]]:
    """Splits writes into pieces that reach the disk atomically. The zeros after a batch form one piece."""
    found: list[tuple[int, bytes | None]] = []
    for offset, data in unsynced:
        if data is None:
            found.append((offset, None))
            continue
        filled = len(data.rstrip(b"\0"))
        found += [(offset + at, data[at : min(at + size, filled)]) for at in range(0, filled, size)]
        if filled < len(data):
            found.append((offset + filled, data[filled:]))
    return found


class SimDisk(FileSystem):
    """Implements the journal's `FileSystem` and survives restarts. These attributes inject faults:

    - `fails`: the next "write" or "sync" fails.
    - `space_left`: the files may grow by this many bytes.
    - `crash_after`: the process dies after this many more calls. `startup_crash_after` applies to the next process.
    - `max_sync_delay`: a sync takes up to this many microseconds.
    - `power_loss_at`: the power fails during the next "batch", the next "large" batch, the next that begins a
      "segment", or the next that also deletes old segments ("release").
    """

    def __init__(self, rng: random.Random) -> None:
        self.fails = ""
        self.space_left = UNLIMITED
        self.free = UNLIMITED
        self.max_sync_delay = 0
        self.crash_after = self.startup_crash_after = -1
        self.power_loss_at = ""
        self.is_power_loss_due = False  # the batch matched `power_loss_at`, so the power fails before its sync returns
        self.flipped: list[tuple[SimFile, int, int]] = []  # file, byte, bit
        self.missing: dict[str, SimFile] = {}  # segments
        self._rng = rng
        self._cached: dict[str, SimFile] = {}
        self._durable: dict[str, SimFile] = {}
        self._open: dict[int, SimFile] = {}
        self._next_fd = 3
        self._failed = ""

    # -- Files

    def start(self, run: Callable[[], None]) -> threading.Thread:
        """Returns a thread that never starts, because SimJournal does its work on the timeline."""
        return threading.Thread(target=run)

    def lock(self, directory: Path) -> int:
        """Resets the state for a new process."""
        self._open.clear()
        self._failed = ""
        self.crash_after = self.startup_crash_after
        self.startup_crash_after = -1
        return 0

    def names(self, directory: Path) -> list[str]:
        return list(self._cached)

    def read(self, path: Path) -> bytes:
        return bytes(self._cached[path.name].cached)

    def open(self, path: Path) -> int:
        if path.name not in self._cached:
            self._change(f"create {path.name}")
            if self.space_left <= 0:
                self._fail(errno.ENOSPC, f"create {path.name}", is_final=False)
            self._cached[path.name] = SimFile()
        self._next_fd += 1
        self._open[self._next_fd] = self._cached[path.name]
        return self._next_fd

    def write(self, fd: int, data: bytes, offset: int) -> None:
        file = self._open[fd]
        try:
            self._change("write")
        except Crashed:
            file.write(offset, data[: self._rng.randint(0, len(data))])
            raise
        growth = max(0, offset + len(data) - len(file.cached))
        if self.fails == "write" or growth > self.space_left:
            count("write failed for lack of space" if growth > self.space_left else "write failed")
            limit = (
                len(data) - growth + max(0, self.space_left)
                if growth > self.space_left
                else self._rng.randint(0, len(data))
            )
            file.write(offset, data[:limit])
            self._fail(
                errno.ENOSPC if growth > self.space_left else errno.EIO, "write", is_final=growth <= self.space_left
            )
        self.space_left -= growth if self.space_left < UNLIMITED else 0
        file.write(offset, data)

    def remove(self, path: Path) -> None:
        self._change(f"remove {path.name}")
        del self._cached[path.name]

    def truncate(self, fd: int, size: int) -> None:
        self._change("truncate")
        count("torn tail cut")
        self._open[fd].cut(size)

    def sync_data(self, fd: int) -> None:
        self._change("sync")
        file = self._open[fd]
        if self.fails == "sync":
            count("sync failed")
            file.lose(self._rng, "pieces")
            self._fail(errno.ENOSPC, "sync")  # some file systems report a full disk only at the sync
        file.sync()

    def sync_file(self, fd: int) -> None:
        self.sync_data(fd)

    def sync_directory(self, directory: Path) -> None:
        self._change("sync directory")
        self._durable = dict(self._cached)

    def close(self, fd: int) -> None:
        self._open.pop(fd, None)

    def free_bytes(self, directory: Path) -> int:
        return self.free

    def _change(self, call: str) -> None:
        if self._failed:
            raise Violation(
                "2 nothing is written after a failure", f"{call} was called after {self._failed} had failed"
            )
        if self.crash_after == 0:
            raise Crashed(call)
        self.crash_after -= 1

    def _fail(self, number: int, call: str, is_final: bool = True) -> None:
        self.fails = ""
        self._failed = call if is_final else ""
        raise OSError(number, f"simulated failure of {call}")

    # -- the simulator's interface

    def is_synced(self) -> bool:
        """Returns whether everything that the process wrote is on the disk."""
        return (
            not self._failed
            and self._durable == self._cached
            and not any(file.unsynced for file in self._cached.values())
        )

    def copy(self) -> SimDisk:
        """Returns a disk with the content that a new process would see now."""
        disk = SimDisk(random.Random(0))
        disk._cached = {name: SimFile(file.cached) for name, file in self._cached.items()}
        disk._durable = dict(disk._cached)
        return disk

    def lose_power(self) -> None:
        rng = self._rng
        survival = self._rng.choice(SURVIVALS)
        surviving: dict[str, SimFile] = {}
        for name in sorted({*self._durable, *self._cached}):
            cached = self._cached.get(name)
            durable = self._durable.get(name)
            if cached is None or durable is None:
                count("new directory entry at risk" if durable is None else "removed directory entry at risk")
                if rng.random() < 0.5:
                    count("directory entry lost" if durable is None else "removed segment back")
                    cached = durable
            file = cached or durable
            if cached is not None and file is not None:
                surviving[name] = file
        for file in surviving.values():
            if file.has_lost_writes():
                count("data lost by a failed sync")
            if file.unsynced:
                self._tear(file, survival)
            file.cached[:] = file.durable
        self._cached = surviving
        self._durable = dict(surviving)

    def _tear(self, file: SimFile, survival: str) -> None:
        before = file.durable.rstrip(b"\0")
        wanted = file.cached.rstrip(b"\0")
        start = file.unsynced[0][0]
        is_new = not any(file.durable[start:])  # otherwise the write overwrites earlier data
        file.lose(self._rng, survival)
        found = file.durable.rstrip(b"\0")
        count(f"unsynced write {'lost' if found == before else 'kept' if found == wanted else 'torn'}")
        if is_new and start < len(found) and found != wanted and self._rng.random() < 0.3:
            count("flip in a torn tail")
            _flip(file, self._rng.randrange(start, len(found)), self._rng.randrange(8))

    def flip(self, name: str, position: int) -> None:
        """Flips a bit while the node is down. `restore` undoes it."""
        file = self._cached[name]
        bit = self._rng.randrange(8)
        _flip(file, position, bit)
        self.flipped.append((file, position, bit))

    def hide_file(self, name: str) -> None:
        """Removes a file while the node is down. `restore` brings it back."""
        self.missing[name] = self._cached.pop(name)
        self._durable.pop(name, None)

    @property
    def is_damaged(self) -> bool:
        return bool(self.flipped or self.missing)

    def restore(self) -> None:
        while self.flipped:
            _flip(*self.flipped.pop())
        self._cached.update(self.missing)
        self._durable.update(self.missing)
        self.missing.clear()

    def free_space(self) -> None:
        self.space_left = self.free = UNLIMITED

    def reset_sync_delay(self) -> None:
        self.max_sync_delay = 0

    def is_healthy(self) -> bool:
        return self.space_left == self.free == UNLIMITED and not self.max_sync_delay and not self.is_damaged

    def heal(self) -> None:
        self.restore()
        self.free_space()
        self.reset_sync_delay()
        self.fails = ""
        self.startup_crash_after = -1
        self.power_loss_at = ""
        self.is_power_loss_due = False


def _flip(file: SimFile, position: int, bit: int) -> None:
    for content in (file.cached, file.durable):
        if position < len(content):
            content[position] ^= 1 << bit
