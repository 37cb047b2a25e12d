"""Builds the fragments that read a table's changes, and merges them into a page.

A feed consists of *streams*, each of which reads one part of the changes of one entry of the catalog. Most feeds have
one stream. A table with a hidden key (`TableDef.has_hidden_key`) has one for its deletes, and one for its inserts and
updates. A TRUNCATE or a copy of the table makes a new entry, and so adds more. Changes are ordered by commit timestamp,
then by stream, and then by key. So a position does not depend on the shards, and stays valid when they split.

*Invariant*: consecutive pages have each change once. A page ends in the middle of a transaction only if all its changes
belong to that transaction.
See docs/architecture/features.md#change-feeds.
"""

from __future__ import annotations

import base64
import re
from bisect import bisect_right
from enum import StrEnum
from typing import Any, ClassVar, NamedTuple

import msgspec

from nodes.sql import schema
from nodes.sql.fragments import FeedPart, FeedScan, Fragment, ShardRows
from nodes.sql.locks import Lock, LockMode
from nodes.sql.schema import TableDef
from nodes.sql.values.engine_literals import literal
from nodes.sql.values.types import to_client
from txstore.errors import BadRequest, SnapshotTooOld
from txstore.protocol.feed import Changes, RowChange
from txstore.protocol.requests import Column, Value

PAGE_BYTES = 2 << 20

type Span = tuple[int, int]  # the timestamps from the first one on, and below the second

_POSITION = re.compile(r"([1-9][0-9]{0,18})_([0-9]{1,18})(?:_([ab])_([A-Za-z0-9_-]+))?", re.ASCII)
_decode_page = msgspec.msgpack.Decoder(tuple[msgspec.Raw, msgspec.Raw, int, str, bool, int]).decode
_decode_rows = msgspec.msgpack.Decoder(list[ShardRows]).decode


class FeedPhase(StrEnum):
    """Orders the streams that an entry has within one commit. The values are part of the positions that clients get."""

    NONE = ""  # the position is between two commits
    FIRST = "a"
    UPSERT = "b"


class FeedPosition(msgspec.Struct, array_like=True, frozen=True):
    """Marks how far a client has read a feed.

    The client has read all commits up to the timestamp `ts`, of the table whose entry has the id `table`. With a
    `phase`, it has also read the changes of the commit `ts + 1` up to the row `key` in that phase.
    """

    ts: int
    table: int
    phase: FeedPhase = FeedPhase.NONE
    key: list[Any] = []

    @property
    def text(self) -> str:
        """Returns the form that clients get, which `read_position` parses."""
        key = base64.urlsafe_b64encode(msgspec.msgpack.encode(self.key)).decode().rstrip("=")
        return f"{self.ts}_{self.table}_{self.phase}_{key}" if self.phase else f"{self.ts}_{self.table}"


def read_position(text: str) -> FeedPosition | None:
    """Parses `FeedPosition.text`. Returns None if the text does not look like one, and raises BadRequest if it is
    garbled.
    """
    if (match := _POSITION.fullmatch(text)) is None:
        return None
    try:
        key = msgspec.msgpack.decode(base64.urlsafe_b64decode(f"{match[4]}=="), type=list) if match[4] else []
    except ValueError, TypeError, OverflowError, RecursionError:
        raise invalid_position() from None
    if not all(type(value) in (str, bytes, float) or (type(value) is int and value < 1 << 63) for value in key):
        raise invalid_position()
    return FeedPosition(int(match[1]), int(match[2]), FeedPhase(match[3] or ""), key)


def after_empty(page: msgspec.Raw) -> FeedPosition | None:
    """Returns the position at which to read on, if an encoded `Changes` has no changes although more are ready.
    Otherwise returns None.

    The gateway skips such pages, like the one at the end of a replaced table.
    """
    _, changes, _, position, has_more, _ = _decode_page(page)
    # MessagePack encodes an empty list in one byte.
    return read_position(position) if has_more and memoryview(changes).nbytes == 1 else None


def invalid_position() -> BadRequest:
    return BadRequest("the position is garbled: send that of a page unchanged", sqlstate="22023")


def refuse_unreadable(unreadable: list[Span], first: int, last: int) -> None:
    """Raises BadRequest if a timestamp from `first` to `last` lies in a span in which the role could not read."""
    for start, end in unreadable:
        if start <= last and first < end:
            raise BadRequest(
                f"permission denied for the changes at {max(first, start)}, when the role could not read the table: "
                "read the whole table, and follow it from that snapshot",
                sqlstate="42501",
            )


class FeedStream(NamedTuple):
    """Describes one `part` of an entry's changes, with the commits above `after` and up to `until`. `values` has the
    engine's SQL for the `columns`, and `identity` is as in `FeedScan`."""

    table: TableDef
    part: FeedPart
    after: int
    until: int
    columns: list[Column]
    values: list[str]
    identity: list[int]

    @property
    def ts(self) -> int:
        """Returns the timestamp of the snapshot that reads it. The last rows of a replaced table exist only before the
        commit that has replaced it.
        """
        return self.after if self.part == FeedPart.LAST_ROWS else self.until

    @property
    def phase(self) -> FeedPhase:
        return FeedPhase.UPSERT if self.part == FeedPart.UPSERTS else FeedPhase.FIRST


class Lineage:
    """Knows which entries have held the rows of each table, as far as the history reaches."""

    def __init__(self, lifetimes: list[schema.TableLifetime]) -> None:
        self._lifetimes = {lifetime.table.id: lifetime for lifetime in lifetimes}
        # This maps the name of a table and the end of its lifetime to the columns of its declared primary key.
        self._primary_keys = {
            (lifetime.table.depends_on[0], lifetime.end): lifetime.table.detail.columns
            for lifetime in lifetimes
            if isinstance(lifetime.table.detail, schema.IndexDef)
            and lifetime.table.detail.is_primary
            and not lifetime.table.job_id
        }

    def since(self, table: TableDef, position: FeedPosition) -> list[schema.TableLifetime]:
        """Returns the table's entries back to the position, newest first. Raises SnapshotTooOld or BadRequest."""
        lifetimes = [self._lifetimes[table.id]]
        while lifetimes[-1].begin > position.ts or lifetimes[-1].table.id > position.table:
            if (origin := lifetimes[-1].table.origin) is None or origin.table not in self._lifetimes:
                break
            lifetimes.append(self._lifetimes[origin.table])
        matching = [lifetime.table for lifetime in lifetimes if lifetime.table.id == position.table]
        if not matching or lifetimes[-1].begin > position.ts:
            message = f"the position is older than {table.name} or its history, or it belongs to another table"
            raise SnapshotTooOld(f"{message}: read the whole table again, and follow it from that snapshot")
        if len(position.key) not in (0, len(matching[0].primary_key)):
            raise invalid_position()
        return lifetimes

    def streams(self, table: TableDef, position: FeedPosition, ts: int) -> list[FeedStream]:
        """Returns the streams between the position and `ts`, in order."""
        streams: list[FeedStream] = []
        # The loop goes back in time. Clients see the columns of `shown`. For each of them, `positions` says where the
        # current entry has it, or else has the SQL of its value (see `_in_origin`).
        shown = table
        positions = list[int | str](table.visible)
        newer: TableDef | None = None
        for lifetime in self.since(table, position):
            entry = lifetime.table
            parts = []  # the `part`, `after` and `until` of each stream, latest first
            if newer is not None and newer.origin is not None and newer.origin.columns is not None:
                # The copy has kept all values, so it shows no changes.
                positions = [_in_origin(newer, newer.origin.columns, column) for column in positions]
            elif newer is not None:
                # The newer entry has other rows, so the feed deletes all rows of this one at its end.
                shown = entry
                positions = list[int | str](entry.visible)
                parts.append((FeedPart.LAST_ROWS, lifetime.end - 1, lifetime.end))
            last = min(ts, lifetime.end - 1) if lifetime.end else ts
            kinds = (FeedPart.UPSERTS, FeedPart.DELETES) if entry.has_hidden_key else (FeedPart.ALL_CHANGES,)
            parts += [(part, lifetime.begin, last) for part in kinds]
            if entry.origin is not None and entry.origin.columns is None:
                parts.append((FeedPart.FIRST_ROWS, lifetime.begin - 1, lifetime.begin))
            values = [column if isinstance(column, str) else entry.columns[column].sql for column in positions]
            key = self._primary_keys.get((entry.name, lifetime.end), ())
            identity = [positions.index(column) for column in key] if all(column in positions for column in key) else []
            # A position within a commit has already passed that commit's streams of older entries.
            read_until = position.ts + int(position.phase != FeedPhase.NONE and entry.id < position.table)
            for part, after, until in parts:
                if max(after, read_until) < until <= ts:
                    streams.append(FeedStream(entry, part, after, until, columns_of(shown), values, identity))
            newer = entry
        return streams[::-1]


def _in_origin(copy: TableDef, origins: tuple[int, ...], position: int | str) -> int | str:
    """Returns the position that a column of `copy` had in the table from which it was copied. For a new column, it
    returns the SQL of the value that it has in older rows.

    `origins` is `TableOrigin.columns`. If `position` is already such SQL, it stays as it is.
    """
    if isinstance(position, str):
        return position
    if position < len(origins) and origins[position] >= 0:
        return origins[position]
    return literal(copy.columns[position].missing_value)


def fragment_for(stream: FeedStream, position: FeedPosition, limit: int, max_bytes: int) -> Fragment:
    """Returns the fragment that reads a stream from the position on. Each shard runs the same one.

    It names a lock on the whole table, so that its snapshot waits for the commits in flight.
    """
    table = stream.table
    source = (table.id, stream.phase)
    reached = (position.table, position.phase)
    # A position within the commit `ts + 1` has passed all of that commit in earlier streams, and up to its key in its
    # own.
    ts = max(stream.after, position.ts + int(position.phase != FeedPhase.NONE and source < reached))
    key = position.key if source == reached and ts == position.ts else []
    keys = [table.columns[position].sql for position in table.primary_key]
    since = FeedScan(ts, key, table.physical, keys, stream.values, limit, max_bytes, stream.part, stream.identity)
    entries = [(table.id, table.version)]
    locks = [Lock(table.id, b"", LockMode.S)]
    return Fragment(0, "", [], entries, locks, writes=False, is_narrow=True, since=since)


def columns_of(table: TableDef) -> list[Column]:
    """Returns the names and types of the columns that clients see."""
    return [Column(table.columns[position].name, table.columns[position].type) for position in table.visible]


class StreamChanges(msgspec.Struct, array_like=True):
    """Holds what each shard has of one stream. `table` and `phase` are as in `FeedPosition`."""

    table: int
    phase: FeedPhase
    identity: list[int]
    rows: list[msgspec.Raw]


class _RawChange(NamedTuple):
    """Holds one change as a shard has sent it, in the engine's form. `size` is its size in bytes."""

    source: int  # the number of its stream
    commit_ts: int
    key: list[Value]
    before: list[Value] | None
    after: list[Value] | None
    size: int


_Order = tuple[int, int, list[tuple[bool, Any]]]


def _order(change: _RawChange) -> _Order:
    """Returns the sort key of a change: its commit timestamp, its stream and its key.

    Keys compare as in SQLite. Only a column of floats mixes types, because NaN is a text.
    """
    return change.commit_ts, change.source, [(isinstance(value, str), value) for value in change.key]


class MergeChanges(msgspec.Struct, array_like=True, tag="merge changes"):
    """Turns the answers of all shards, which have read up to the snapshot `ts`, into an encoded `Changes`. The first
    stream that was not read begins at the position `unread`. During the `unreadable` spans, the client's role lacked
    the privileges for the feed. `privileges_ts` is passed on to the page."""

    result_type: ClassVar[Any] = msgspec.Raw

    table: int
    columns: list[Column]
    responses: list[StreamChanges]
    ts: int
    limit: int
    unread: FeedPosition | None = None
    unreadable: list[Span] = []
    privileges_ts: int = 0

    @property
    def size(self) -> int:
        return sum([memoryview(rows).nbytes for response in self.responses for rows in response.rows])

    def run(self, evaluator: object = None) -> msgspec.Raw:
        """Returns the encoded page. Unless a single transaction fills it, it ends with a whole transaction.

        Raises BadRequest if the role could not read the table just before or just after one of its changes.
        """
        selected, next_ts = self._first_changes()
        for commit_ts in sorted({change.commit_ts for change in selected}) if self.unreadable else ():
            refuse_unreadable(self.unreadable, commit_ts - 1, commit_ts)
        if not next_ts:
            end = FeedPosition(self.ts, self.table)
        elif not selected:
            assert self.unread is not None, "a shard that has more changes sends some"
            end = self.unread
        elif selected[0].commit_ts < next_ts:
            selected = [change for change in selected if change.commit_ts < next_ts]
            end = FeedPosition(next_ts - 1, self.table)
        else:
            # All selected changes belong to a transaction that has more, so the position lies within its commit.
            last = self.responses[selected[-1].source]
            end = FeedPosition(next_ts - 1, last.table, last.phase, selected[-1].key)
        page = Changes(self.columns, self._paired(selected), end.ts, end.text, next_ts > 0, self.privileges_ts)
        return msgspec.Raw(msgspec.msgpack.encode(page))

    def _first_changes(self) -> tuple[list[_RawChange], int]:
        """Returns the changes that certainly come next, and the commit timestamp of the one after them, or 0."""
        candidates = list[_RawChange]()
        # The frontier is the place in the order up to which all shards have sent all their changes.
        frontier: _Order = ((self.ts if self.unread is None else self.unread.ts) + 1, len(self.responses), [])
        for source, response in enumerate(self.responses):
            for rows in response.rows:
                # A shard answers with one row: its changes, and the commit timestamp of its next change or 0.
                ((changes, next_ts),) = _decode_rows(rows)[0].rows
                candidates += [_RawChange(source, *fields) for fields in changes]
                if next_ts:  # the shard's next change may be anywhere after its last one
                    frontier = min(frontier, max(_order(candidates[-1]), (next_ts, source, [])))
        candidates.sort(key=_order)
        del candidates[bisect_right(candidates, frontier, key=_order) :]
        count = size = 0
        for number, change in enumerate(candidates):
            if count == self.limit or size >= PAGE_BYTES:
                return candidates[:number], change.commit_ts
            if change.before is not None or change.after is not None:
                count += 1
                size += change.size
        return candidates, frontier[0] if frontier[0] <= self.ts else 0

    def _paired(self, selected: list[_RawChange]) -> list[RowChange]:
        """Returns the changes in the client's form.

        In a table with a hidden key, an update may be stored as a delete and an insert under different hidden keys. If
        these belong to one commit and have the same declared primary key (`identity`), they become one update again.
        """
        changes: dict[int, RowChange] = {}
        deleted: dict[tuple[Value, ...], int] = {}
        for number, change in enumerate(selected):
            response = self.responses[change.source]
            row = change.before if change.after is None else change.after
            if row is None:  # it belongs to another stream, or a large transaction has inserted and deleted it
                continue
            changes[number] = RowChange(change.commit_ts, self._row(change.before), self._row(change.after))
            if response.identity:
                key = (change.commit_ts, response.table, *[row[position] for position in response.identity])
                if change.after is None:
                    deleted[key] = number
                elif change.before is None and key in deleted:
                    changes[number].before = changes.pop(deleted.pop(key)).before
        return list(changes.values())

    def _row(self, values: list[Value] | None) -> dict[str, Value] | None:
        if values is None:
            return None
        return {column.name: to_client(column.type, value) for column, value in zip(self.columns, values, strict=True)}
