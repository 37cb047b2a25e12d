"""Keeps the temporary files of large statements, and enforces the node's quota for them.

Each statement has a directory beside the embedded PostgreSQL, which all workers of the node can reach. The gateway has
it deleted (nodes/gateway/execution/spool.py). Writing a file again replaces it, so a task can still be repeated.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from nodes.constants import Constants
from txstore.errors import DiskFull, TooLarge, Unavailable

# This database has the copies of execution/table_cache.py, and a quota of its own.
CACHE_DATABASE = "cache"
CACHE_DATABASE_ID = 1_000_000_000
CACHE_DATABASE_IDS = 100_000_000  # each database of the store has its own, with one of this many ids
_CACHES = "10????????"  # this pattern matches these ids
MIN_COUNTED_BYTES = 2 << 20  # smaller files of a database are mostly its catalogs
# This much of the disk must stay free, or a tenth of it if that is less, because the node's data may share the disk.
RESERVED_BYTES = 2 << 30
# Statements may still use this much of that, and at most a quarter of what is free, so that a DELETE can make room.
MODEST_BYTES = 64 << 20


class TempSpace:
    """The disk space that a node's statements use temporarily: their files, and the tables of the embedded databases.

    `root` is the directory of the embedded PostgreSQL. It is set before the first task, like the `constants`.
    """

    def __init__(self) -> None:
        self.root = Path()
        self.constants = Constants()

    def write(self, name: str, content: bytes) -> None:
        """Writes the file `name`, which is "directory/file" (see `directory_of`).

        Raises TooLarge if that would exceed the quota, of which one user gets half, and Unavailable if the disk fails.
        """
        self._check(len(content))
        user = name.partition("-")[0]
        if _bytes_in(self._glob(f"temp/{user}-*")) + len(content) > self.constants.temp_bytes // 2:
            raise self._exceeded("this user's rows in temporary files and unread results exceed half of")
        path = self.root / "temp" / name
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        except OSError as error:
            raise _unusable(error) from error

    def read(self, name: str) -> bytes:
        """Returns the content of a file that `write` has made. Raises Unavailable."""
        try:
            return (self.root / "temp" / name).read_bytes()
        except OSError as error:
            raise _unusable(error) from error

    def check_backend(self, database_id: int, pid: int) -> None:
        """Raises TooLarge if the quota is exceeded or the disk is almost full, and the PostgreSQL process `pid` is
        partly to blame: it has temporary files, or its database has large tables. The table cache's tables do not
        count.
        """
        has_tables = not fnmatch(str(database_id), _CACHES) and self.database_bytes(database_id)
        if has_tables or self._glob(f"data*/base/pgsql_tmp/pgsql_tmp{pid}.*"):
            self._check(0)

    def database_bytes(self, database_id: int) -> int:
        """Returns the size of the large files in one embedded database."""
        return _bytes_in(self._glob(f"data*/base/{database_id}"), MIN_COUNTED_BYTES)

    def cache_bytes(self) -> int:
        """Returns the size of the large files in the databases of the table cache."""
        return _bytes_in(self._glob(f"data*/base/{_CACHES}"), MIN_COUNTED_BYTES)

    def is_disk_low(self) -> bool:
        try:
            disk = shutil.disk_usage(self.root)
        except FileNotFoundError:  # someone has deleted the directory, and the server is about to create it again
            return False
        return disk.free < min(RESERVED_BYTES, disk.total // 10)

    def _check(self, added: int) -> None:
        """Raises TooLarge if `added` more bytes would exceed the node's quota, or if the disk is almost full."""
        databases = [directory for directory in self._glob("data*/base/*") if not directory.match(_CACHES)]
        used = _bytes_in(self._glob("temp/*")) + _bytes_in(databases, MIN_COUNTED_BYTES)
        if used + added > self.constants.temp_bytes:
            raise self._exceeded("this node's temporary files exceed")
        if self.is_disk_low() and used + added > min(MODEST_BYTES, shutil.disk_usage(self.root).free // 4):
            message = "the disk for this node's temporary files is almost full; the statement had no effect"
            raise TooLarge(f"{message}. Free some space, or set TMPDIR to another disk", sqlstate="53100")

    def _exceeded(self, subject: str) -> TooLarge:
        message = f"{subject} temp_bytes ({self.constants.temp_bytes} bytes); the statement had no effect"
        return TooLarge(f"{message}. Ask for fewer rows or columns, or raise that setting", sqlstate="53400")

    def _glob(self, pattern: str) -> list[Path]:
        try:
            return list(self.root.glob(pattern))
        except OSError:  # the server is starting again
            return []


space = TempSpace()


def directory_of(user: int, seed: bytes) -> str:
    """Returns the name of a statement's directory. It begins with the user's id, by which `write` finds that user's
    files.
    """
    return f"{user}-{seed.hex()}"


def _bytes_in(directories: Iterable[Path], min_bytes: int = 0) -> int:
    """Returns the total size of the files in these directories that have at least `min_bytes`."""
    sizes: list[int] = []
    for directory in directories:
        with suppress(OSError), os.scandir(directory) as files:  # others delete files meanwhile
            sizes.extend(file.stat().st_size for file in files)
    return sum([size for size in sizes if size >= min_bytes])


def _unusable(error: OSError) -> Unavailable:
    kind = DiskFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else Unavailable
    return kind(f"this node cannot use a temporary file ({error.strerror}); nothing happened")


class WriteTempFile(msgspec.Struct, array_like=True, tag="write temp"):
    """A task that writes a list of packed rows to the temporary file `name`."""

    result_type: ClassVar[Any] = None
    name: str
    packed: list[bytes]

    def run(self, _: object = None) -> None:
        space.write(self.name, msgspec.msgpack.encode(self.packed))


class ReadTempFile(msgspec.Struct, array_like=True, tag="read temp"):
    """A task that returns the content of the temporary file `name`."""

    result_type: ClassVar[Any] = bytes
    name: str

    def run(self, _: object = None) -> bytes:
        return space.read(self.name)


class DeleteTempFiles(msgspec.Struct, array_like=True, tag="delete temp"):
    """A task that deletes the directories of finished statements."""

    result_type: ClassVar[Any] = None
    directories: list[str]

    def run(self, _: object = None) -> None:
        for name in self.directories:
            shutil.rmtree(space.root / "temp" / name, ignore_errors=True)
