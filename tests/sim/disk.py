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

from nodes.storage.files import Files
from tests.sim.coverage import count
from tests.sim.truth import Violation

PLENTY = 1 << 40

# The unsynced data that survives a power loss: nothing, everything, a prefix, or random pieces.
LOSSES = ("nothing", "everything", "prefix", "prefix", "pieces", "pieces")


class Died(BaseException):
    """The process or its machine died in the middle of a call."""


class SimFile:
    """A file as `shown` by the kernel and as `held` by the disk.

    `between` lists the unsynced writes as (offset, bytes) and the unsynced truncations as (size, None).
    """

    def __init__(self, content: bytes = b"") -> None:
        self.shown = bytearray(content)
        self.held = bytearray(content)
        self.between: list[tuple[int, bytes | None]] = []

    def write(self, offset: int, data: bytes) -> None:
        _put(self.shown, offset, data)
        self.between.append((offset, data))

    def cut(self, size: int) -> None:
        del self.shown[size:]
        self.between.append((size, None))

    def sync(self) -> None:
        """Writes the pending changes. Changes that an earlier sync dropped are not retried."""
        for change in self.between:
            self._hold(*change)
        self.between.clear()

    def misses(self) -> bool:
        """Returns whether the kernel shows data that no later sync would write."""
        whole = SimFile(self.held)
        for change in self.between:
            whole._hold(*change)
        return whole.held != self.shown

    def lose(self, rng: random.Random, how: str) -> None:
        """Writes some of the pending changes and drops the rest. The kernel's view stays the same."""
        pieces = _pieces(self.between, rng.choice((1, 8, 64, 512, 1 << 20)))
        last = rng.randint(0, len(pieces)) if how == "prefix" else len(pieces)
        for number, change in enumerate(pieces):
            if how != "nothing" and number < last and not (how == "pieces" and rng.random() < 0.5):
                self._hold(*change)
        self.between.clear()

    def _hold(self, offset: int, data: bytes | None) -> None:
        if data is None:
            del self.held[offset:]
        else:
            _put(self.held, offset, data)


def _put(content: bytearray, offset: int, data: bytes) -> None:
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _pieces(between: list[tuple[int, bytes | None]], size: int) -> list[tuple[int, bytes | None]]:
    """Splits writes into pieces that reach the disk atomically. The zeros after a batch form one piece."""
    found: list[tuple[int, bytes | None]] = []
    for offset, data in between:
        if data is None:
            found.append((offset, None))
            continue
        filled = len(data.rstrip(b"\0"))
        found += [(offset + at, data[at : min(at + size, filled)]) for at in range(0, filled, size)]
        if filled < len(data):
            found.append((offset + filled, data[filled:]))
    return found


class SimDisk(Files):
    """Implements the journal's `Files` and survives restarts. These attributes inject faults:

    - `fails`: the next "write" or "sync" fails.
    - `room`: the files may grow by this many bytes.
    - `dies_in`: the process dies after this many more calls. `start_dies_in` does the same for the next process.
    - `sluggish`: a sync takes up to this many microseconds.
    - `aim`: the power fails during the next "batch", the next "large" batch, the next that begins a "segment", or
      the next that also deletes old segments ("release").
    """

    def __init__(self, rng: random.Random) -> None:
        self.fails = ""
        self.room = PLENTY
        self.free = PLENTY
        self.sluggish = 0
        self.dies_in = self.start_dies_in = -1
        self.aim = ""
        self.is_hit = False  # the batch matched `aim`, so the power fails before its sync returns
        self.flipped: list[tuple[SimFile, int, int]] = []  # file, byte, bit
        self.missing: dict[str, SimFile] = {}  # segments
        self._rng = rng
        self._shown: dict[str, SimFile] = {}
        self._held: dict[str, SimFile] = {}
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
        self.dies_in, self.start_dies_in = self.start_dies_in, -1
        return 0

    def names(self, directory: Path) -> list[str]:
        return list(self._shown)

    def read(self, path: Path) -> bytes:
        return bytes(self._shown[path.name].shown)

    def open(self, path: Path) -> int:
        if path.name not in self._shown:
            self._change(f"create {path.name}")
            if self.room <= 0:
                self._fail(errno.ENOSPC, f"create {path.name}", is_final=False)
            self._shown[path.name] = SimFile()
        self._next_fd += 1
        self._open[self._next_fd] = self._shown[path.name]
        return self._next_fd

    def write(self, fd: int, data: bytes, offset: int) -> None:
        file = self._open[fd]
        try:
            self._change("write")
        except Died:
            file.write(offset, data[: self._rng.randint(0, len(data))])
            raise
        growth = max(0, offset + len(data) - len(file.shown))
        if self.fails == "write" or growth > self.room:
            count("write failed for lack of space" if growth > self.room else "write failed")
            most = len(data) - growth + max(0, self.room) if growth > self.room else self._rng.randint(0, len(data))
            file.write(offset, data[:most])
            self._fail(errno.ENOSPC if growth > self.room else errno.EIO, "write", is_final=growth <= self.room)
        self.room -= growth if self.room < PLENTY else 0
        file.write(offset, data)

    def remove(self, path: Path) -> None:
        self._change(f"remove {path.name}")
        del self._shown[path.name]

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
        self._held = dict(self._shown)

    def close(self, fd: int) -> None:
        self._open.pop(fd, None)

    def free_bytes(self, directory: Path) -> int:
        return self.free

    def _change(self, what: str) -> None:
        if self._failed:
            raise Violation(
                "2 nothing is written after a failure", f"{what} was called after {self._failed} had failed"
            )
        if self.dies_in == 0:
            raise Died(what)
        self.dies_in -= 1

    def _fail(self, number: int, what: str, is_final: bool = True) -> None:
        self.fails = ""
        self._failed = what if is_final else ""
        raise OSError(number, f"simulated failure of {what}")

    # -- the simulator's interface

    def is_synced(self) -> bool:
        """Returns whether everything that the process wrote is on the disk."""
        return not self._failed and self._held == self._shown and not any(file.between for file in self._shown.values())

    def copy(self) -> SimDisk:
        """Returns a disk with the content that a new process would see now."""
        disk = SimDisk(random.Random(0))
        disk._shown = {name: SimFile(file.shown) for name, file in self._shown.items()}
        disk._held = dict(disk._shown)
        return disk

    def lose_power(self) -> None:
        rng, how = self._rng, self._rng.choice(LOSSES)
        left: dict[str, SimFile] = {}
        for name in sorted({*self._held, *self._shown}):
            shown, held = self._shown.get(name), self._held.get(name)
            if shown is None or held is None:
                count("new directory entry at risk" if held is None else "removed directory entry at risk")
                if rng.random() < 0.5:
                    count("directory entry lost" if held is None else "removed segment back")
                    shown = held
            file = shown or held
            if shown is not None and file is not None:
                left[name] = file
        for file in left.values():
            if file.misses():
                count("what a failed sync lost is missed")
            if file.between:
                self._tear(file, how)
            file.shown[:] = file.held
        self._shown, self._held = left, dict(left)

    def _tear(self, file: SimFile, how: str) -> None:
        before, wanted = file.held.rstrip(b"\0"), file.shown.rstrip(b"\0")
        start = file.between[0][0]
        is_new = not any(file.held[start:])  # otherwise the write overwrites earlier data
        file.lose(self._rng, how)
        found = file.held.rstrip(b"\0")
        count(f"unsynced write {'lost' if found == before else 'kept' if found == wanted else 'torn'}")
        if is_new and start < len(found) and found != wanted and self._rng.random() < 0.3:
            count("flip in a torn tail")
            _flip(file, self._rng.randrange(start, len(found)), self._rng.randrange(8))

    def flip(self, name: str, position: int) -> None:
        """Flips a bit while the node is down. `restore` undoes it."""
        file, bit = self._shown[name], self._rng.randrange(8)
        _flip(file, position, bit)
        self.flipped.append((file, position, bit))

    def take_away(self, name: str) -> None:
        """Removes a file while the node is down. `restore` brings it back."""
        self.missing[name] = self._shown.pop(name)
        self._held.pop(name, None)

    @property
    def is_damaged(self) -> bool:
        return bool(self.flipped or self.missing)

    def restore(self) -> None:
        while self.flipped:
            _flip(*self.flipped.pop())
        self._shown.update(self.missing)
        self._held.update(self.missing)
        self.missing.clear()

    def make_room(self) -> None:
        self.room = self.free = PLENTY

    def be_quick(self) -> None:
        self.sluggish = 0

    def is_well(self) -> bool:
        return self.room == self.free == PLENTY and not self.sluggish and not self.is_damaged

    def heal(self) -> None:
        self.restore()
        self.make_room()
        self.be_quick()
        self.fails, self.start_dies_in, self.aim, self.is_hit = "", -1, "", False


def _flip(file: SimFile, position: int, bit: int) -> None:
    for content in (file.shown, file.held):
        if position < len(content):
            content[position] ^= 1 << bit
