"""Defines the files of an archive, and which timestamps they can restore.

An archive holds *versions*: rows and definitions, each with the timestamp at which it begins. Each cluster has a folder
of its own there, its *timeline*. AFTER and UNTIL are timestamps.

    CLUSTER/full/UNTIL-0-N        a full backup: the versions that a snapshot at UNTIL sees
    CLUSTER/log/UNTIL-AFTER-N     a segment of the log: the versions that begin above AFTER and up to UNTIL
    CLUSTER/rows/UNTIL-RANDOM     further rows of a full backup or a segment that has too many to hold them itself
    CLUSTER/head                  how far the log reaches
    CLUSTER/stall                 that the cluster still ran when the log last stood still (stalls.py)
    CLUSTER/id                    tells this archive from others; the first archiver creates it
    CLUSTER/counts                N for the files of 0.4.0 and 0.5.0, whose names lack it
    plain-DIGEST                  until when each timeline was written without the key that has this digest

N is the number of row files that a full backup or a segment has.

*Invariants*: a file is written after all that it refers to. A backup or a segment states facts about the past, so it
does not matter who writes it, how late, or whether it overlaps with others. Missing files show in the names. No
plain file has a part in the state at a timestamp after its timeline's `plain_until`.
"""

import hashlib
import os
import re
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from typing import NamedTuple, TypeVar

import msgspec

from monitoring.server.backups import envelope
from monitoring.server.backups.storage import TEMPORARY, open_storage
from txstore.protocol import ids
from txstore.protocol.versions import DefinitionVersion, RowVersion

FULL = "full/"
LOG = "log/"
ROWS = "rows/"
HEAD = "head"
STALL = "stall"
ID = "id"
COUNTS = "counts"
SECOND = 1_000 << 16  # as a difference of timestamps, which have milliseconds above their lowest 16 bits
DAY = 86_400 * SECOND
READ_AHEAD = 8  # files
MAX_COUNTED = 200  # a listing reads this many files whose number of row files is not recorded

_CLUSTER = re.compile(r"[0-9a-f]{16,}")
_SPAN = re.compile(r"([0-9]{19})-([0-9]{1,19})(?:-([0-9]{1,9}))?")

T = TypeVar("T")


class BackupError(Exception):
    """A backup or a restore cannot go on. The message says what is wrong and what to do."""


class Span(NamedTuple):
    """The timestamps above `after` and up to `until`. The span of a full backup begins at 0."""

    after: int
    until: int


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


class RowFileCounts(msgspec.Struct):
    """The content of the file `counts`. It covers the files up to the timestamp `until` whose names lack their number
    of row files. `by_file` has the numbers that are not 0.
    """

    until: int = 0
    by_file: dict[str, int] = {}


class Archive:
    """The place of the backups: a folder, or a prefix in S3. An empty `key` means no encryption."""

    def __init__(self, location: str, key: str = "") -> None:
        self.location = location
        self.key = key
        self.storage = open_storage(location)
        self.writes = 0  # counts the files that this process has written, by which the archiver notices a stall
        self.on_write: Callable[[], None] = lambda: None  # is called after each of them
        # This gets the timestamp UNTIL and the size of each file with versions, and may refuse it (quota.py).
        self.admit: Callable[[int, int], None] = lambda until, size: None

    def timelines(self) -> list[Timeline]:
        """Returns the timeline of each cluster that has files here."""
        return [Timeline(self, name) for name in sorted(self.storage.names("")) if _CLUSTER.fullmatch(name)]

    @cached_property
    def plain_ends(self) -> dict[str, int]:
        """Has the last timestamp that each cluster had archived when the archive got its key."""
        if not self.key:
            return {}
        try:
            content = envelope.unseal(self._plain_file, self.storage.read(self._plain_file), self.key)
        except FileNotFoundError:
            return {}
        except ValueError as error:
            raise BackupError(f"{self.location.rstrip('/')}/{self._plain_file} {error}") from error
        return msgspec.msgpack.decode(content, type=dict[str, int])

    def record_plain_ends(self, ends: dict[str, int]) -> None:
        """Lets this key open the plain files up to these timestamps. Only a key that is new may get that consent."""
        self.storage.write(self._plain_file, envelope.seal(self._plain_file, msgspec.msgpack.encode(ends), self.key))

    @property
    def _plain_file(self) -> str:
        # Two processes may each generate a key. The one that loses must not replace the other's file.
        return f"plain-{hashlib.sha256(os.fsencode(self.key)).hexdigest()[:16]}"


class Timeline:
    """Holds one cluster's files in an archive. The methods raise BackupError or OSError."""

    def __init__(self, archive: Archive, cluster: str) -> None:
        self.archive = archive
        self.cluster = cluster

    def __str__(self) -> str:
        return f"{self.archive.location.rstrip('/')}/{self.cluster}"

    @property
    def plain_until(self) -> int:
        """Returns the timestamp up to which the files may be plain although the archive has a key, or 0."""
        return self.archive.plain_ends.get(self.cluster, 0)

    def write(self, file: str, content: object) -> None:
        """Encodes and seals the content, and creates or replaces the file with it."""
        name = f"{self.cluster}/{file}"
        data = envelope.seal(name, msgspec.msgpack.encode(content), self.archive.key)
        if until := until_of(file):
            self.archive.admit(until, len(data))
        self.archive.storage.write(name, data)
        self.archive.writes += 1
        self.archive.on_write()

    def write_segment(self, span: Span, segment: Segment) -> None:
        """Writes a full backup or a segment of the log, after its row files."""
        try:
            self.write(f"{LOG if span.after else FULL}{span.until:019}-{span.after}-{len(segment.row_files)}", segment)
        except BackupError:  # it was not admitted; after an OSError, it may have been written
            self.delete(segment.row_files)
            raise

    def find(self, file: str, kind: type[T]) -> T | None:
        """Returns the content of the file as a `kind`, or None if the file is missing."""
        name = f"{self.cluster}/{file}"
        try:
            data = self.archive.storage.read(name)
        except FileNotFoundError:
            return None
        is_before_key = data.startswith(envelope.PLAIN) and self.plain_until >= max(1, until_of(file))
        if is_before_key and file == ID:
            return None  # so the archiver writes an encrypted one, which stops all writers without the key
        try:
            encoded = envelope.unseal(name, data, "" if is_before_key else self.archive.key)
        except ValueError as error:
            raise BackupError(f"{self}/{file} {error}") from error
        try:
            content = msgspec.msgpack.decode(encoded, type=kind)
        except msgspec.DecodeError as error:
            raise BackupError(f"this version of txstore cannot read {self}/{file}: {error}") from error
        # The next segment begins where `idle` does, and one that began at 0 would pass for a full backup.
        if is_before_key and isinstance(content, Head) and not all(0 < ts <= self.plain_until for ts in content.idle):
            raise BackupError(f"{self}/{file} {envelope.NOT_ENCRYPTED}")
        return content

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

    def files(self, folders: Iterable[str] = (FULL, LOG)) -> dict[Span, str]:
        """Returns the file of each full backup and segment."""
        matches = ((folder, _SPAN.fullmatch(name)) for folder in folders for name in self._names(folder))
        return {Span(int(match[2]), int(match[1])): folder + match[0] for folder, match in matches if match}

    def full_backups(self) -> list[int]:
        """Returns the timestamps of the complete full backups, oldest first."""
        return self._checked(self.files([FULL]), None).full_backups

    def inventory(self) -> Inventory:
        # The files are listed in the reverse order of their writing, so that none seems to be missing.
        head = self.find(HEAD, Head)
        return self._checked(self.files(), head.idle if head else None)

    def _checked(self, files: dict[Span, str], idle: Span | None) -> Inventory:
        """Returns an inventory that relies on those `files` that are not known to have lost a row file."""
        needed = self._known_counts(files.values())
        # The newest ones come first, because most restores need them.
        unknown = sorted((file for file in files.values() if file not in needed), key=until_of, reverse=True)
        needed |= self._count_row_files(unknown[:MAX_COUNTED])
        present = Counter(until_of(name) for name in self._names(ROWS) if not name.endswith(TEMPORARY))
        spans = sorted(span for span, file in files.items() if present[span.until] >= needed.get(file, 0))
        return Inventory(self, files, [], [], idle, len(unknown)).with_spans(spans)

    def record_counts(self, files: Collection[str]) -> None:
        """Writes the file `counts` for all full backups and segments, so that no listing has to read them again."""
        known = self._known_counts(files)
        old = [file for file in files if _count_in(file) is None]
        counts = known | self._count_row_files([file for file in old if file not in known])
        by_file = {file: counts[file] for file in old if counts[file]}
        self.write(COUNTS, RowFileCounts(max(map(until_of, old), default=0), by_file))

    def _known_counts(self, files: Iterable[str]) -> dict[str, int]:
        """Returns the numbers of row files that the names of the files tell, or that the file `counts` has."""
        named = {file: _count_in(file) for file in files}
        recorded = RowFileCounts()
        if None in named.values():
            with suppress(BackupError):  # the archiver replaces a damaged one
                recorded = self.find(COUNTS, RowFileCounts) or recorded
        return {
            file: recorded.by_file.get(file, 0) if count is None else count
            for file, count in named.items()
            if count is not None or until_of(file) <= recorded.until
        }

    def _count_row_files(self, files: list[str]) -> dict[str, int]:
        """Reads how many row files each of these files has. One that cannot be read is left to a restore to report."""

        def count(file: str) -> int:
            try:
                return len(self.read(file, Segment).row_files)
            except BackupError:
                return 0

        with ThreadPoolExecutor(READ_AHEAD) as threads:
            return dict(zip(files, threads.map(count, files, buffersize=READ_AHEAD), strict=True))

    def delete_before(self, full_backup: int) -> None:
        """Deletes the files that end before the full backup with this timestamp.

        The row files go last, so that an interruption leaves no backup without its rows.
        """
        for folder in (FULL, LOG, ROWS):
            self.delete(folder + name for name in self._names(folder) if 0 < until_of(name) < full_backup)

    def delete(self, files: Iterable[str]) -> None:
        self.archive.storage.delete([f"{self.cluster}/{file}" for file in files])

    def delete_old_heads(self) -> None:
        """Deletes the old versions of the files that are rewritten every few seconds, which a bucket may keep."""
        for file in (HEAD, STALL):
            self.archive.storage.delete_old_versions([f"{self.cluster}/{file}"])

    def _names(self, folder: str) -> list[str]:
        return self.archive.storage.names(f"{self.cluster}/{folder}")


class Inventory(NamedTuple):
    """A listing of a timeline's files, which tells what can be restored.

    `full_backups` has their timestamps, oldest first, and `log` the spans of the segments. `idle` is the span without
    changes after the last segment (see `Head`), or None if the head is missing. `files` has the file of each span,
    also of those that are left out of the other fields because they have lost a row file. Of the files,
    `unrecorded` have no record of their number of row files, and only MAX_COUNTED of these were checked.
    """

    timeline: Timeline
    files: dict[Span, str]
    full_backups: list[int]
    log: list[Span]
    idle: Span | None
    unrecorded: int = 0

    @property
    def end(self) -> int:
        """Returns the newest timestamp that any file speaks of."""
        return max([self.idle.until if self.idle else 0, *(span.until for span in self.files)])

    def with_spans(self, spans: list[Span]) -> Inventory:
        """Returns an inventory that relies on the files of these sorted spans."""
        full_backups = [span.until for span in spans if not span.after]
        return self._replace(full_backups=full_backups, log=[span for span in spans if span.after])

    def ranges(self) -> list[Range]:
        """Returns what can be restored. A plain full backup serves no timestamp after the archive has got its key."""
        end = self.timeline.plain_until
        plain = ranges_of([ts for ts in self.full_backups if ts <= end], self._covered())
        later = ranges_of([ts for ts in self.full_backups if ts > end], self._covered())
        return [Range(first, min(last, end)) for first, last in plain] + later

    def log_end(self, ts: int) -> int:
        """Returns how far the log reaches from this timestamp on without a gap."""
        return ranges_of([ts], self._covered())[0].last

    def has(self, ts: int) -> bool:
        """Returns whether the state at this timestamp can be restored."""
        return any(first <= ts <= last for first, last in self.ranges())

    def describe(self) -> str:
        """Returns the words that complete "It can restore …"."""
        if not (ranges := ", and ".join(map(str, self.ranges()))):
            return "nothing, because it has no full backup that is complete"
        if (unchecked := self.unrecorded - MAX_COUNTED) > 0:
            return f"{ranges}, unless one of {unchecked:,} unchecked files of an earlier version has lost rows"
        return ranges

    def files_for(self, ts: int) -> list[str]:
        """Returns the full backup and the segments that give the state at `ts`. Raises BackupError at a gap."""
        if not self.has(ts):
            is_within = bool(self.full_backups) and self.full_backups[0] < ts <= self.end
            problem = "is incomplete: it has a gap before" if is_within else "does not reach"
            raise BackupError(f"{self.timeline} {problem} {time_text(ts)}. It can restore {self.describe()}")
        start = max(backup_ts for backup_ts in self.full_backups if backup_ts <= ts)
        return [self.files[Span(0, start)], *(self.log_between(start, ts) if start < ts else ())]

    def log_between(self, after: int, until: int) -> list[str]:
        """Returns the files of the segments that overlap with this span."""
        return [self.files[span] for span in self.log if span.until > after and span.after < until]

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


def _count_in(file: str) -> int | None:
    """Returns the number N with which the name of a full backup or a segment ends, or None if it has none."""
    numbers = file.split("-")
    return int(numbers[2]) if numbers[2:] else None


def until_of(file: str) -> int:
    """Returns the timestamp UNTIL with which the name of a file begins, or 0 if it holds no versions."""
    digits = file.rpartition("/")[2][:19]
    return int(digits) if digits.isdecimal() else 0


def time_text(ts: int) -> str:
    """Returns the beginning of the timestamp's millisecond, as `--time` takes it."""
    # `time_at` gives the end of that millisecond.
    return (ids.time_at(ts) - timedelta(milliseconds=1)).isoformat(timespec="milliseconds").replace("+00:00", "Z")
