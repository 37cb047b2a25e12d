"""Defines the files of an archive, and which timestamps they can restore.

An archive holds *versions*: rows and definitions, each with the timestamp at which it begins. Each cluster has a folder
of its own there, its *timeline*. AFTER and UNTIL are timestamps.

    CLUSTER/full/UNTIL-0          a full backup: the versions that a snapshot at UNTIL sees
    CLUSTER/log/UNTIL-AFTER       a segment of the log: the versions that begin above AFTER and up to UNTIL
    CLUSTER/rows/UNTIL-RANDOM     further rows of a full backup or a segment that has too many to hold them itself
    CLUSTER/head                  how far the log reaches
    CLUSTER/stall                 that the cluster still ran when the log last stood still (stalls.py)
    CLUSTER/id                    tells this archive from others; the first archiver creates it

*Invariants*: a file is written after all that it refers to. A backup or a segment states facts about the past, so it
does not matter who writes it, how late, or whether it overlaps with others. Gaps show in the names.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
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
STALL = "stall"
ID = "id"
SECOND = 1_000 << 16  # as a difference of timestamps, which have milliseconds above their lowest 16 bits
DAY = 86_400 * SECOND
READ_AHEAD = 8  # files

_CLUSTER = re.compile(r"[0-9a-f]{16,}")
_SPAN = re.compile(r"([0-9]{19})-([0-9]{1,19})")

T = TypeVar("T")


class BackupError(Exception):
    """A backup or a restore cannot go on. The message says what is wrong and what to do."""


class Span(NamedTuple):
    """The timestamps above `after` and up to `until`. The span of a full backup begins at 0."""

    after: int
    until: int

    @property
    def file(self) -> str:
        """Returns the name of the full backup or the segment for this span, within its timeline."""
        return f"{LOG if self.after else FULL}{self.until:019}-{self.after}"


class Range(NamedTuple):
    """A period that can be restored: every timestamp from `first` to `last`."""

    first: int
    last: int

    @property
    def texts(self) -> tuple[str, str]:
        """Returns the first and the last time within the range, as `--time` takes them."""
        # `time_text` rounds down, so the first time must be taken from the next millisecond.
        return time_text(min(self.last, self.first + SECOND // 1_000)), time_text(self.last)

    def __str__(self) -> str:
        if self.first == self.last:
            return f"the full backup of {time_text(self.first)} (--time {self.first})"
        return "from {} to {}".format(*self.texts)


class Segment(msgspec.Struct):
    """The content of a full backup, or of one file of the log.

    - `definitions` and `rows` are its versions.
    - `row_files` names the files with further rows, and has the ids of the tables in each.
    - `counts` has [rows written, rows deleted], by commit timestamp and then by the name of the table.
    - `transactions` has transaction ids by commit timestamp, also for the commits of earlier segments.
    - `databases` has the names of the databases that it changes, by their namespaces. Older segments lack them.
    """

    definitions: list[DefinitionVersion]
    rows: list[RowVersion] = []
    row_files: dict[str, list[int]] = {}
    counts: dict[int, dict[str, list[int]]] = {}
    transactions: dict[int, str] = {}
    databases: dict[str, str] = {}


class Head(msgspec.Struct, frozen=True):
    """The content of the file `head`, which says how far the log reaches.

    The last segment ends where the span `idle` begins, and nothing changed within that span. The other fields only
    inform the health check and the admin: `host` is the archiver, `ranges` and `full_backups` are what it knows the
    archive to have, and `error` says why its last full backup or deletion of old files failed.
    """

    idle: Span
    host: str
    ranges: list[Range]
    full_backups: list[int]
    error: str = ""


class Archive:
    """The place of the backups: a folder, or a prefix in S3. An empty `key` means no encryption."""

    def __init__(self, location: str, key: str = "") -> None:
        self.location = location
        self.key = key
        self.storage = open_storage(location)
        self.writes = 0  # counts the files that this process has written, by which the archiver notices a stall
        self.on_write: Callable[[], None] = lambda: None  # is called after each of them

    def timelines(self) -> list[Timeline]:
        """Returns the timeline of each cluster that has files here."""
        return [Timeline(self, name) for name in sorted(self.storage.names("")) if _CLUSTER.fullmatch(name)]


class Timeline:
    """Holds one cluster's files in an archive. The methods raise BackupError or OSError."""

    def __init__(self, archive: Archive, cluster: str) -> None:
        self.archive = archive
        self.cluster = cluster

    def __str__(self) -> str:
        return f"{self.archive.location.rstrip('/')}/{self.cluster}"

    def write(self, file: str, content: object) -> None:
        """Encodes and seals the content, and creates or replaces the file with it."""
        name = f"{self.cluster}/{file}"
        self.archive.storage.write(name, envelope.seal(name, msgspec.msgpack.encode(content), self.archive.key))
        self.archive.writes += 1
        self.archive.on_write()

    def find(self, file: str, kind: type[T]) -> T | None:
        """Returns the content of the file as a `kind`, or None if the file is missing."""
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
        """Returns the content of a file that must exist."""
        if (content := self.find(file, kind)) is None:
            raise BackupError(f"the archive is incomplete, because {self}/{file} is missing")
        return content

    def read_all(self, files: Iterable[str], kind: type[T]) -> Iterator[T]:
        """Yields the contents in order, and fetches a few ahead."""
        with ThreadPoolExecutor(READ_AHEAD) as threads:
            ahead = deque[Future[T]]()
            for file in files:
                ahead.append(threads.submit(self.read, file, kind))
                if len(ahead) == READ_AHEAD:
                    yield ahead.popleft().result()
            yield from (future.result() for future in ahead)

    def full_backups(self) -> list[int]:
        """Returns the timestamps of the full backups, oldest first."""
        return [span.until for span in self._spans(FULL)]

    def segments(self) -> list[Span]:
        """Returns the spans of the log's segments, sorted by their beginnings."""
        return self._spans(LOG)

    def inventory(self) -> Inventory:
        # The head is read first, so that the listing has all segments that were written before it.
        head = self.find(HEAD, Head)
        return Inventory(self, self.full_backups(), self.segments(), head.idle if head else None)

    def delete_before(self, full_backup: int) -> None:
        """Deletes the files that end before the full backup with this timestamp.

        The row files go last, so that an interruption leaves no backup without its rows.
        """
        for folder in (FULL, LOG, ROWS):
            # Each name begins with the 19 digits of the timestamp UNTIL.
            old = [name for name in self._names(folder) if name[:19].isdecimal() and int(name[:19]) < full_backup]
            self.delete(folder + name for name in old)

    def delete(self, files: Iterable[str]) -> None:
        self.archive.storage.delete([f"{self.cluster}/{file}" for file in files])

    def delete_old_heads(self) -> None:
        """Deletes the old versions of the files that are rewritten every few seconds, which a bucket may keep."""
        for file in (HEAD, STALL):
            self.archive.storage.delete_old_versions([f"{self.cluster}/{file}"])

    def _names(self, folder: str) -> list[str]:
        return self.archive.storage.names(f"{self.cluster}/{folder}")

    def _spans(self, folder: str) -> list[Span]:
        matches = map(_SPAN.fullmatch, self._names(folder))
        return sorted(Span(after=int(match[2]), until=int(match[1])) for match in matches if match)


class Inventory(NamedTuple):
    """A listing of a timeline's files, which tells what can be restored.

    `full_backups` has their timestamps, oldest first, and `log` the spans of the segments. `idle` is the span without
    changes after the last segment (see `Head`), or None if the head is missing.
    """

    timeline: Timeline
    full_backups: list[int]
    log: list[Span]
    idle: Span | None

    @property
    def end(self) -> int:
        """Returns the newest timestamp that any file speaks of."""
        return max([0, *self.full_backups, *(span.until for span in self._covered())])

    def ranges(self) -> list[Range]:
        return ranges_of(self.full_backups, self._covered())

    def has(self, ts: int) -> bool:
        """Returns whether the state at this timestamp can be restored."""
        return any(first <= ts <= last for first, last in self.ranges())

    def describe(self) -> str:
        """Returns the words that complete "It can restore …"."""
        return ", and ".join(map(str, self.ranges())) or "nothing, because it has no full backup"

    def files_for(self, ts: int) -> list[str]:
        """Returns the full backup and the segments that give the state at `ts`. Raises BackupError at a gap."""
        if not self.has(ts):
            is_within = bool(self.full_backups) and self.full_backups[0] < ts <= self.end
            problem = "is incomplete: it has a gap before" if is_within else "does not reach"
            raise BackupError(f"{self.timeline} {problem} {time_text(ts)}. It can restore {self.describe()}")
        start = max(backup_ts for backup_ts in self.full_backups if backup_ts <= ts)
        return [Span(0, start).file, *(self.log_between(start, ts) if start < ts else ())]

    def log_between(self, after: int, until: int) -> list[str]:
        """Returns the files of the segments that overlap with this span."""
        return [span.file for span in self.log if span.until > after and span.after < until]

    def _covered(self) -> list[Span]:
        """Returns the spans whose changes are known: the segments, and the idle span, which has none."""
        return [*self.log, self.idle] if self.idle else self.log


def ranges_of(full_backups: Iterable[int], covered: Iterable[Span]) -> list[Range]:
    """Returns the ranges that can be restored from these full backups and the `covered` spans of the log.

    Each range begins at a full backup, and lasts as long as the spans have no gap. For example, full backups at 10 and
    50 with the spans (5, 20], (20, 30] and (40, 60] give the ranges from 10 to 30 and from 50 to 60.
    """
    ranges: list[Range] = []
    reached = 0
    # This sweeps over the beginnings in order, and `reached` is the furthest end so far. At the same beginning, a span
    # comes before a full backup.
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
    # `time_at` gives the end of that millisecond.
    return (ids.time_at(ts) - timedelta(milliseconds=1)).isoformat(timespec="milliseconds").replace("+00:00", "Z")
