"""Builds the fragments that read a table's changes, and merges them into a page (docs/architecture/17-change-feeds.md).

A feed consists of streams. Most have one, but a hidden key, a TRUNCATE and a copy of the table add more. Changes are
ordered by commit timestamp, then by stream, and then by key. So a position does not depend on the shards, which split.

*Invariant*: consecutive pages have each change once. A page ends within a transaction only if it has no other.
"""

from __future__ import annotations

import base64
import re
from bisect import bisect_right
from typing import Any, ClassVar, NamedTuple

import msgspec

from nodes.sql import schema
from nodes.sql.schema import Lock, TableDef
from nodes.sql.values.types import to_client
from txstore.errors import BadRequest, SnapshotTooOld
from txstore.protocol.feed import Changes, RowChange
from txstore.protocol.requests import Column, Value

PAGE_BYTES = 2 << 20
# order the streams that an entry has within one commit
FIRST_PHASE = "a"
UPSERT_PHASE = "b"

_POSITION = re.compile(r"([1-9][0-9]{0,18})_([0-9]{1,18})(?:_([ab])_([A-Za-z0-9_-]+))?", re.ASCII)
_decode_page = msgspec.msgpack.Decoder(tuple[msgspec.Raw, msgspec.Raw, int, str, bool]).decode
_decode_rows = msgspec.msgpack.Decoder(list[schema.ShardRows]).decode


class FeedPosition(msgspec.Struct, array_like=True, frozen=True):
    """Follows all commits to the table with this id up to `ts`. With a `phase`, it also follows the changes of the
    commit `ts + 1` up to the row `key` in that phase."""

    ts: int
    table: int
    phase: str = ""
    key: list[Any] = []

    @property
    def text(self) -> str:
        key = base64.urlsafe_b64encode(msgspec.msgpack.encode(self.key)).decode().rstrip("=")
        return f"{self.ts}_{self.table}_{self.phase}_{key}" if self.phase else f"{self.ts}_{self.table}"


def read_position(text: str) -> FeedPosition | None:
    """Returns None if the text does not look like a position. Raises BadRequest for a garbled one."""
    if (found := _POSITION.fullmatch(text)) is None:
        return None
    try:
        key = msgspec.msgpack.decode(base64.urlsafe_b64decode(f"{found[4]}=="), type=list) if found[4] else []
    except (ValueError, TypeError, OverflowError, RecursionError):
        raise invalid_position() from None
    if not all(type(each) in (str, bytes, float) or (type(each) is int and each < 1 << 63) for each in key):
        raise invalid_position()
    return FeedPosition(int(found[1]), int(found[2]), found[3] or "", key)


def after_empty(page: msgspec.Raw) -> FeedPosition | None:
    """Returns the position of an encoded `Changes` that has no changes, although more are ready."""
    _, changes, _, position, has_more = _decode_page(page)
    return read_position(position) if has_more and memoryview(changes).nbytes == 1 else None


def invalid_position() -> BadRequest:
    return BadRequest("the position is garbled: send that of a page unchanged", sqlstate="22023")


class FeedStream(NamedTuple):
    """Describes one `part` of an entry's changes, with the commits above `after` and up to `until`. `values` has the
    engine's SQL for the `columns`, and `identity` is as in `FeedScan`."""

    table: TableDef
    part: int
    after: int
    until: int
    columns: list[Column]
    values: list[str]
    identity: list[int]

    @property
    def ts(self) -> int:
        """Returns the timestamp of the snapshot that reads it."""
        return self.after if self.part == schema.LAST_ROWS else self.until

    @property
    def phase(self) -> str:
        return UPSERT_PHASE if self.part == schema.UPSERTS else FIRST_PHASE


class Lineage:
    """Knows which entries have held the rows of each table, as far as the history reaches."""

    def __init__(self, lifetimes: list[schema.TableLifetime]) -> None:
        self._lifetimes = {each.table.id: each for each in lifetimes}
        self._primary_keys = {
            (each.table.depends_on[0], each.end): each.table.detail.columns
            for each in lifetimes
            if isinstance(each.table.detail, schema.IndexDef) and each.table.detail.is_primary and not each.table.job_id
        }

    def since(self, table: TableDef, position: FeedPosition) -> list[schema.TableLifetime]:
        """Returns the table's entries back to the position, newest first. Raises SnapshotTooOld or BadRequest."""
        found = [self._lifetimes[table.id]]
        while found[-1].begin > position.ts or found[-1].table.id > position.table:
            if (origin := found[-1].table.origin) is None or origin.table not in self._lifetimes:
                break
            found.append(self._lifetimes[origin.table])
        matching = [each.table for each in found if each.table.id == position.table]
        if not matching or found[-1].begin > position.ts:
            message = f"the position is older than {table.name} or its history, or it belongs to another table"
            raise SnapshotTooOld(f"{message}: read the whole table again, and follow it from that snapshot")
        if len(position.key) not in (0, len(matching[0].primary_key)):
            raise invalid_position()
        return found

    def streams(self, table: TableDef, position: FeedPosition, ts: int) -> list[FeedStream]:
        """Returns the streams between the position and `ts`, in order."""
        found: list[FeedStream] = []
        shown = table
        positions = list[int | str](table.visible)
        newer: TableDef | None = None
        for lifetime in self.since(table, position):
            entry = lifetime.table
            parts = []
            if newer is not None and newer.origin is not None and newer.origin.columns is not None:
                positions = [_in_origin(newer, newer.origin.columns, each) for each in positions]
            elif newer is not None:
                shown = entry
                positions = list[int | str](entry.visible)
                parts.append((schema.LAST_ROWS, lifetime.end - 1, lifetime.end))
            last = min(ts, lifetime.end - 1) if lifetime.end else ts
            kinds = (schema.UPSERTS, schema.DELETES) if entry.has_hidden_key else (schema.ALL_CHANGES,)
            parts += [(part, lifetime.begin, last) for part in kinds]
            if entry.origin is not None and entry.origin.columns is None:
                parts.append((schema.FIRST_ROWS, lifetime.begin - 1, lifetime.begin))
            values = [each if isinstance(each, str) else entry.columns[each].sql for each in positions]
            key = self._primary_keys.get((entry.name, lifetime.end), ())
            identity = [positions.index(at) for at in key] if all(at in positions for at in key) else []
            done = position.ts + int(position.phase != "" and entry.id < position.table)
            for part, after, until in parts:
                if max(after, done) < until <= ts:
                    found.append(FeedStream(entry, part, after, until, columns_of(shown), values, identity))
            newer = entry
        return found[::-1]


def _in_origin(copy: TableDef, origins: tuple[int, ...], position: int | str) -> int | str:
    """Returns a column's position before the copy, or else the SQL of the value that it has in older rows."""
    if isinstance(position, str):
        return position
    if position < len(origins) and origins[position] >= 0:
        return origins[position]
    return schema.literal(copy.columns[position].missing_value)


def fragment_for(stream: FeedStream, position: FeedPosition, limit: int, max_bytes: int) -> schema.Fragment:
    """It names a lock on the whole table, so that its snapshot waits for the commits in flight."""
    table = stream.table
    source = (table.id, stream.phase)
    reached = (position.table, position.phase)
    ts = max(stream.after, position.ts + int(position.phase != "" and source < reached))
    key = position.key if source == reached and ts == position.ts else []
    keys = [table.columns[at].sql for at in table.primary_key]
    since = schema.FeedScan(
        ts, key, table.physical, keys, stream.values, limit, max_bytes, stream.part, stream.identity
    )
    entries = [(table.id, table.version)]
    locks = [Lock(table.id, b"", "S")]
    return schema.Fragment(0, "", [], entries, locks, writes=False, is_narrow=True, since=since)


def columns_of(table: TableDef) -> list[Column]:
    return [Column(table.columns[at].name, table.columns[at].type) for at in table.visible]


class StreamChanges(msgspec.Struct, array_like=True):
    """Holds what each shard has of one stream. `table` and `phase` are as in `FeedPosition`."""

    table: int
    phase: str
    identity: list[int]
    rows: list[msgspec.Raw]


class _RawChange(NamedTuple):
    source: int  # the number of its stream
    commit_ts: int
    key: list[Value]
    before: list[Value] | None
    after: list[Value] | None
    size: int


_Order = tuple[int, int, list[tuple[bool, Any]]]


def _order(change: _RawChange) -> _Order:
    """Keys compare as in SQLite. Only a column of floats mixes types, because NaN is a text."""
    return change.commit_ts, change.source, [(isinstance(each, str), each) for each in change.key]


class MergeChanges(msgspec.Struct, array_like=True, tag="merge changes"):
    """Turns the answers of all shards, which have read up to the snapshot `ts`, into an encoded `Changes`. The first
    stream that was not read begins at the position `unread`."""

    result_type: ClassVar[Any] = msgspec.Raw

    table: int
    columns: list[Column]
    responses: list[StreamChanges]
    ts: int
    limit: int
    unread: FeedPosition | None = None

    @property
    def size(self) -> int:
        return sum([memoryview(rows).nbytes for each in self.responses for rows in each.rows])

    def run(self, evaluator: object = None) -> msgspec.Raw:
        selected, next_ts = self._first_changes()
        if not next_ts:
            end = FeedPosition(self.ts, self.table)
        elif not selected:
            assert self.unread is not None, "a shard that has more changes sends some"
            end = self.unread
        elif selected[0].commit_ts < next_ts:
            selected = [each for each in selected if each.commit_ts < next_ts]
            end = FeedPosition(next_ts - 1, self.table)
        else:
            last = self.responses[selected[-1].source]
            end = FeedPosition(next_ts - 1, last.table, last.phase, selected[-1].key)
        page = Changes(self.columns, self._paired(selected), end.ts, end.text, next_ts > 0)
        return msgspec.Raw(msgspec.msgpack.encode(page))

    def _first_changes(self) -> tuple[list[_RawChange], int]:
        """Returns the changes that certainly come next, and the commit timestamp of the one after them, or 0."""
        found = list[_RawChange]()
        frontier: _Order = ((self.ts if self.unread is None else self.unread.ts) + 1, len(self.responses), [])
        for source, response in enumerate(self.responses):
            for rows in response.rows:
                ((changes, next_ts),) = _decode_rows(rows)[0].rows
                found += [_RawChange(source, *each) for each in changes]
                if next_ts:  # the shard's next change may be anywhere after its last one
                    frontier = min(frontier, max(_order(found[-1]), (next_ts, source, [])))
        found.sort(key=_order)
        del found[bisect_right(found, frontier, key=_order) :]
        count = size = 0
        for at, each in enumerate(found):
            if count == self.limit or size >= PAGE_BYTES:
                return found[:at], each.commit_ts
            if each.before is not None or each.after is not None:
                count += 1
                size += each.size
        return found, frontier[0] if frontier[0] <= self.ts else 0

    def _paired(self, selected: list[_RawChange]) -> list[RowChange]:
        """Makes one change of a commit's delete and insert that have the same primary key, but other hidden keys."""
        changes: dict[int, RowChange] = {}
        deleted: dict[tuple[Value, ...], int] = {}
        for number, each in enumerate(selected):
            response = self.responses[each.source]
            row = each.before if each.after is None else each.after
            if row is None:  # it belongs to another stream, or a large transaction has inserted and deleted it
                continue
            changes[number] = RowChange(each.commit_ts, self._row(each.before), self._row(each.after))
            if response.identity:
                key = (each.commit_ts, response.table, *[row[at] for at in response.identity])
                if each.after is None:
                    deleted[key] = number
                elif each.before is None and key in deleted:
                    changes[number].before = changes.pop(deleted.pop(key)).before
        return list(changes.values())

    def _row(self, values: list[Value] | None) -> dict[str, Value] | None:
        if values is None:
            return None
        return {each.name: to_client(each.type, value) for each, value in zip(self.columns, values, strict=True)}
