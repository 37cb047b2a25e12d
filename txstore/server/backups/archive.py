"""Defines the files of an archive, and which timestamps they can restore. Each cluster has a folder of its own.

    CLUSTER/full/UNTIL-0          a full backup: the versions that a snapshot at UNTIL sees
    CLUSTER/log/UNTIL-AFTER       a segment of the log: the versions that begin above AFTER and up to UNTIL
    CLUSTER/rows/UNTIL-RANDOM     rows for which one of these has no room
    CLUSTER/head                  how far the log reaches
    CLUSTER/id                    tells this archive from others; the first archiver creates it

*Invariants*: a file is written after all that it refers to. A backup or a segment states facts about the past, so it
does not matter who writes it, how late, or whether it overlaps with others. Gaps show in the names.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import NamedTuple, TypeVar

import msgspec

from txstore.protocol import ids
from txstore.protocol.versions import DefinitionVersion, RowVersion
from txstore.server.backups import envelope
from txstore.server.backups.storage import open_storage

FULL = "full/"
LOG = "log/"
ROWS = "rows/"
HEAD = "head"
ID = "id"
SECOND = 1_000 << 16  # as a difference of timestamps
DAY = 86_400 * SECOND
READ_AHEAD = 8  # files

_CLUSTER = re.compile(r"[0-9a-f]{16,}")
_SPAN = re.compile(r"([0-9]{19})-([0-9]{1,19})")

T = TypeVar("T")


class BackupError(Exception):
    """The message says what is wrong and what to do."""


class Span(NamedTuple):
    """Has the timestamps above `after` and up to `until`. That of a full backup begins at 0."""

    after: int
    until: int

    @property
    def file(self) -> str:
        return f"{LOG if self.after else FULL}{self.until:019}-{self.after}"


class Range(NamedTuple):
    """Every timestamp from `first` to `last` can be restored."""

    first: int
    last: int

    @property
    def texts(self) -> tuple[str, str]:
        """Returns the first and the last time within it."""
        return time_text(min(self.last, self.first + SECOND // 1_000)), time_text(self.last)

    def __str__(self) -> str:
        if self.first == self.last:
            return f"the full backup of {time_text(self.first)} (--time {self.first})"
        return "from {} to {}".format(*self.texts)


class Segment(msgspec.Struct):
    """Is a full backup or a part of the log. `row_files` has the ids of the tables in each file of further rows.
    `counts` has the rows written and deleted, by commit timestamp and name of the table. `transactions` has ids by
    commit timestamp, also of earlier segments."""

    definitions: list[DefinitionVersion]
    rows: list[RowVersion] = []
    row_files: dict[str, list[int]] = {}
    counts: dict[int, dict[str, list[int]]] = {}
    transactions: dict[int, str] = {}


class Head(msgspec.Struct, frozen=True):
    """The log ends where `idle` begins, and nothing changed within that. The other fields only inform: they say who
    archives, what that archiver has last found in the archive, and why its last full backup failed."""

    idle: Span
    host: str
    ranges: list[Range]
    full_backups: list[int]
    error: str = ""


class Archive:
    """Is a folder or a prefix in S3. An empty `key` means no encryption."""

    def __init__(self, location: str, key: str = "") -> None:
        self.location = location
        self.key = key
        self.storage = open_storage(location)
        self.writes = 0  # of this process

    def timelines(self) -> list["Timeline"]:
        return [Timeline(self, name) for name in sorted(self.storage.names("")) if _CLUSTER.fullmatch(name)]


class Timeline:
    """Holds one cluster's files in an archive. The methods raise BackupError or OSError."""

    def __init__(self, archive: Archive, cluster: str) -> None:
        self.archive = archive
        self.cluster = cluster

    def __str__(self) -> str:
        return f"{self.archive.location.rstrip('/')}/{self.cluster}"

    def write(self, file: str, content: object) -> None:
        name = f"{self.cluster}/{file}"
        self.archive.storage.write(name, envelope.seal(name, msgspec.msgpack.encode(content), self.archive.key))
        self.archive.writes += 1

    def find(self, file: str, kind: type[T]) -> T | None:
        """Returns None if the file is missing."""
        name = f"{self.cluster}/{file}"
        try:
            content = envelope.unseal(name, self.archive.storage.read(name), self.archive.key)
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise BackupError(f"{self}/{file} {error}") from error
        try:
            return msgspec.msgpack.decode(content, type=kind)
        except msgspec.DecodeError as error:
            raise BackupError(f"this version of txstore cannot read {self}/{file}: {error}") from error

    def read(self, file: str, kind: type[T]) -> T:
        if (found := self.find(file, kind)) is None:
            raise BackupError(f"the archive is incomplete, because {self}/{file} is missing")
        return found

    def read_all(self, files: Iterable[str], kind: type[T]) -> Iterator[T]:
        """Yields the contents in order, and fetches a few ahead."""
        with ThreadPoolExecutor(READ_AHEAD) as threads:
            ahead = deque[Future[T]]()
            for file in files:
                ahead.append(threads.submit(self.read, file, kind))
                if len(ahead) == READ_AHEAD:
                    yield ahead.popleft().result()
            yield from (each.result() for each in ahead)

    def full_backups(self) -> list[int]:
        """Returns their timestamps, oldest first."""
        return [each.until for each in self._spans(FULL)]

    def segments(self) -> list[Span]:
        return self._spans(LOG)

    def inventory(self) -> "Inventory":
        head = self.find(HEAD, Head)  # first, so that the listing has all segments before it
        return Inventory(self, self.full_backups(), self.segments(), head.idle if head else None)

    def delete_before(self, full_backup: int) -> None:
        """Deletes what ends before that backup. In this order, an interruption leaves no backup without its rows."""
        for folder in (FULL, LOG, ROWS):
            old = [name for name in self._names(folder) if name[:19].isdecimal() and int(name[:19]) < full_backup]
            self.delete(folder + name for name in old)

    def delete(self, files: Iterable[str]) -> None:
        self.archive.storage.delete([f"{self.cluster}/{file}" for file in files])

    def _names(self, folder: str) -> list[str]:
        return self.archive.storage.names(f"{self.cluster}/{folder}")

    def _spans(self, folder: str) -> list[Span]:
        return sorted(Span(int(each[2]), int(each[1])) for each in map(_SPAN.fullmatch, self._names(folder)) if each)


class Inventory(NamedTuple):
    """Lists the files of a timeline. `idle` is that of the head, if there is one."""

    timeline: Timeline
    full_backups: list[int]
    log: list[Span]
    idle: Span | None

    @property
    def end(self) -> int:
        """Returns the newest timestamp that any file speaks of."""
        return max([0, *self.full_backups, *(each.until for each in self._covered())])

    def ranges(self) -> list[Range]:
        return ranges_of(self.full_backups, self._covered())

    def has(self, ts: int) -> bool:
        return any(first <= ts <= last for first, last in self.ranges())

    def describe(self) -> str:
        return ", and ".join(map(str, self.ranges())) or "nothing, because it has no full backup"

    def files_for(self, ts: int) -> list[str]:
        """Returns the full backup and the segments that give the state at `ts`. Raises BackupError at a gap."""
        if not self.has(ts):
            is_within = bool(self.full_backups) and self.full_backups[0] < ts <= self.end
            problem = "is incomplete: it has a gap before" if is_within else "does not reach"
            raise BackupError(f"{self.timeline} {problem} {time_text(ts)}. It can restore {self.describe()}")
        start = max(each for each in self.full_backups if each <= ts)
        return [Span(0, start).file, *(self.log_between(start, ts) if start < ts else ())]

    def log_between(self, after: int, until: int) -> list[str]:
        return [each.file for each in self.log if each.until > after and each.after < until]

    def _covered(self) -> list[Span]:
        return [*self.log, self.idle] if self.idle else self.log


def ranges_of(full_backups: Iterable[int], covered: Iterable[Span]) -> list[Range]:
    """Each range begins at a full backup, and lasts as long as the spans have no gap."""
    ranges: list[Range] = []
    reached = 0
    events = [*((after, False, until) for after, until in covered), *((ts, True, ts) for ts in full_backups)]
    for start, is_full, end in sorted(events):
        reached = max(reached, end)
        if ranges and start <= ranges[-1].last:
            ranges[-1] = Range(ranges[-1].first, reached)
        elif is_full:
            ranges.append(Range(start, reached))
    return ranges


def time_text(ts: int) -> str:
    """Returns the beginning of the timestamp's millisecond, as `--time` takes it."""
    return (ids.time_at(ts) - timedelta(milliseconds=1)).isoformat(timespec="milliseconds").replace("+00:00", "Z")
