"""Builds the fragments that read a table's changes, and merges them into a page (docs/architecture/17-change-feeds.md).

Changes are ordered by commit timestamp, then by shard, and then by key. So only a shard compares keys.

*Invariant*: consecutive pages have each change once. A page ends within a transaction only if it has no other.
"""

from __future__ import annotations

import base64
import re
from typing import Any, ClassVar, NamedTuple

import msgspec

from nodes.errors import BadRequest
from nodes.feed import Changes, RowChange
from nodes.requests import Column, Value
from nodes.sql.schema import Fragment, Lock, ShardRows, Since, TableDef
from nodes.sql.types import to_client

PAGE_BYTES = 2 << 20

_POSITION = re.compile(r"([1-9][0-9]{0,18})_([0-9]{1,18})(?:_([0-9]{1,3})_([A-Za-z0-9_-]+))?", re.ASCII)
_decode_rows = msgspec.msgpack.Decoder(list[ShardRows]).decode


class Position(msgspec.Struct, array_like=True, frozen=True):
    """Follows all commits to the table with this id up to `ts`. With a `key`, it also follows the changes of the commit
    `ts + 1` up to that row of `shard`."""

    ts: int
    table: int
    shard: int = 0
    key: list[Any] = []

    @property
    def text(self) -> str:
        key = base64.urlsafe_b64encode(msgspec.msgpack.encode(self.key)).decode().rstrip("=")
        return f"{self.ts}_{self.table}_{self.shard}_{key}" if self.key else f"{self.ts}_{self.table}"


def read_position(text: str) -> Position | None:
    """Returns None if the text does not look like a position. Raises BadRequest for a garbled one."""
    if (found := _POSITION.fullmatch(text)) is None:
        return None
    try:
        key = msgspec.msgpack.decode(base64.urlsafe_b64decode(f"{found[4]}=="), type=list) if found[4] else []
    except (ValueError, TypeError, OverflowError, RecursionError):
        raise garbled() from None
    if not all(type(each) in (str, bytes, float) or (type(each) is int and each < 1 << 63) for each in key):
        raise garbled()
    return Position(int(found[1]), int(found[2]), int(found[3] or 0), key)


def garbled() -> BadRequest:
    return BadRequest("the position is garbled: send that of a page unchanged", sqlstate="22023")


def parts_for(table: TableDef, position: Position, shards: int, limit: int) -> dict[str, list[Fragment]]:
    """Each fragment names a lock on the whole table, so that its snapshot waits for the commits in flight."""
    keys, columns = ([table.columns[at].sql for at in each] for each in (table.primary_key, table.visible))
    entries, locks, parts = [(table.id, table.version)], [Lock(table.id, b"", "S")], {}
    for shard in range(1, shards + 1):
        ts = position.ts + int(bool(position.key) and shard < position.shard)
        key = position.key if shard == position.shard else []
        since = Since(ts, key, table.physical, keys, columns, limit, PAGE_BYTES // shards)
        parts[f"s{shard}"] = [Fragment(0, "", [], entries, locks, writes=False, is_narrow=True, since=since)]
    return parts


def columns_of(table: TableDef) -> list[Column]:
    return [Column(table.columns[at].name, table.columns[at].type) for at in table.visible]


class _Found(NamedTuple):
    shard: int
    commit_ts: int
    key: list[Value]
    before: list[Value] | None
    after: list[Value] | None
    size: int


class MergeChanges(msgspec.Struct, array_like=True, tag="merge changes"):
    """Turns the answers of all shards, which have read up to the snapshot `ts`, into an encoded `Changes`."""

    answer: ClassVar[Any] = msgspec.Raw

    table: int
    columns: list[Column]
    answers: list[msgspec.Raw]
    ts: int
    limit: int

    @property
    def size(self) -> int:
        return sum([memoryview(each).nbytes for each in self.answers])

    def run(self, evaluator: object = None) -> msgspec.Raw:
        taken, following = self._first_changes()
        if not following:
            end = Position(self.ts, self.table)
        elif taken[0].commit_ts < following:
            taken, end = [each for each in taken if each.commit_ts < following], Position(following - 1, self.table)
        else:
            end = Position(following - 1, self.table, taken[-1].shard, taken[-1].key)
        changes = [
            RowChange(each.commit_ts, self._row(each.before), self._row(each.after))
            for each in taken
            if each.before is not None or each.after is not None  # a large transaction may insert and delete a row
        ]
        return msgspec.Raw(msgspec.msgpack.encode(Changes(self.columns, changes, end.ts, end.text, following > 0)))

    def _first_changes(self) -> tuple[list[_Found], int]:
        """Returns the changes that certainly come next, and the commit timestamp of the one after them, or 0."""
        found, frontier = list[_Found](), (self.ts + 1, 0)
        for shard, answer in enumerate(self.answers, 1):
            ((changes, following),) = _decode_rows(answer)[0].rows
            found += [_Found(shard, *each) for each in changes]
            frontier = min(frontier, (following, shard)) if following else frontier
        found = [each for each in found if (each.commit_ts, each.shard) <= frontier]
        found.sort(key=lambda each: each.commit_ts)
        size = 0
        for count, each in enumerate(found):
            if count == self.limit or size >= PAGE_BYTES:
                return found[:count], each.commit_ts
            size += each.size
        return found, frontier[0] if frontier[1] else 0

    def _row(self, values: list[Value] | None) -> dict[str, Value] | None:
        if values is None:
            return None
        return {each.name: to_client(each.type, value) for each, value in zip(self.columns, values, strict=True)}
