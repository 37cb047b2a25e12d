"""Splits the result of a SELECT into pages, without keeping anything between them (docs/how-to/loading.md).

The plan names a scan whose rows give their results independently, and an order of them that ends with the primary key
(`PagedScan`). A page is the statement's result for the next rows in that order, and its cursor names the last of them.

*Invariant*: at one snapshot, the pages add up to the whole result, in the order of its ORDER BY. So do the results
of all shards, in no order, if the scan is restricted to one shard at a time.
"""

from __future__ import annotations

from collections import Counter
from typing import Annotated, Any, ClassVar

import msgspec

from nodes.sql.gather import rows
from nodes.sql.gather.ordered_ranges import sort_key
from nodes.sql.gather.rows import PackedRows
from nodes.sql.plans.gathered import GatherPlan, SortKey
from nodes.sql.schema import CATALOG_TABLE, TableDef
from nodes.sql.values import types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.requests import SPOOLED, Value


class PageCursor(msgspec.Struct, array_like=True):
    """Says where the next page of a result begins.

    That is after the row of `table` (an id) that has the comparable values `last` in this `order`. `rows` is how many
    rows the previous page could hold. `now_us` is the statement's time, which all its pages share.
    """

    table: int
    order: list[SortKey]
    last: list[Any]
    rows: int
    now_us: int


class SpoolCursor(msgspec.Struct, array_like=True):
    """Names a page of a *spooled* result: one that was computed as a whole, and that `node` keeps in files. That serves
    the results which no order of a scan can split cheaply.
    """

    node: Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)]
    directory: str
    page: int = 0

    @property
    def file(self) -> str:
        return f"{self.directory}/{self.page}"


def read_spool_cursor(encoded: bytes) -> SpoolCursor:
    """Decodes the cursor of a spooled result. Raises BadRequest."""
    try:
        return msgspec.msgpack.decode(encoded.removeprefix(SPOOLED), type=SpoolCursor)
    except ValueError, RecursionError:
        raise invalid_cursor() from None


def spool_lost(reason: str) -> BadRequest:
    return BadRequest(f"the rest of this result is gone, because {reason}: read it again", sqlstate="24000")


def check_divisible(plan: GatherPlan | None) -> None:
    """Raises NotSupported unless a client can ask for the result shard by shard, which needs a scan of a user's table
    whose rows give their results independently.
    """
    if plan is None or plan.stream is None or plan.tables[plan.scans[plan.stream.scan].table].table.id == CATALOG_TABLE:
        message = "this query cannot be split by shard: select the rows of a table, and combine them in your program"
        raise NotSupported(message)


def read_cursor(encoded: bytes, table: TableDef, order: list[SortKey]) -> PageCursor:
    """Decodes a cursor that the gateway has already unsealed (nodes/gateway/authorization/cursors.py).

    Raises BadRequest if it belongs to another table or order.
    """
    cursor = msgspec.msgpack.decode(encoded, type=PageCursor)
    if (cursor.table, cursor.order) != (table.id, order):
        raise invalid_cursor()
    return cursor


def invalid_cursor() -> BadRequest:
    return BadRequest("the cursor belongs to another query, or its table has changed: begin again", sqlstate="24000")


def _sort_keys(table: TableDef, order: list[SortKey], values: list[Value]) -> list[bytes]:
    return [sort_key(table, key, value) for key, value in zip(order, values, strict=True)]


class NextRows(msgspec.Struct, array_like=True, tag="next rows"):
    """Merges the shards' answers into one page. This is a computation like those in steps.py.

    It returns the packed rows that certainly come next after `last`, and the values of the final one ([] if no rows
    follow it). Each of the `pieces` is one answer. A shard that has sent `limit` rows may have more, which could come
    before the remaining rows of other shards. So the page ends as soon as it has used up such a piece.
    """

    result_type: ClassVar[Any] = tuple[bytes, list[Any]]

    table: TableDef
    pieces: PackedRows
    order: list[SortKey]
    last: list[Any]
    limit: int

    @property
    def size(self) -> int:
        return sum(map(len, self.pieces))

    def run(self, evaluator: object = None) -> tuple[bytes, list[Value]]:
        table = self.table
        order = self.order
        # Each candidate has the sort keys of a row, the number of its piece, and the row.
        candidates = [
            (_sort_keys(table, order, self._values(row)), piece, row)
            for piece, packed in enumerate(self.pieces)
            for row in rows.unpack(table, [packed])
        ]
        # The cursor is sorted along with the rows, as the piece -1, to show where the page begins.
        candidates += [(_sort_keys(table, order, self.last), -1, [])] if self.last else []
        # Each sort is stable, so the first key decides if it is sorted last.
        for i in reversed(range(len(order))):
            candidates.sort(key=lambda item, i=i: item[0][i], reverse=order[i].is_descending)  # type: ignore[misc]
        # The page begins after the cursor, because an index finds earlier rows too.
        first = [piece for _, piece, _ in candidates].index(-1) + 1 if self.last else 0
        page = []
        taken = Counter[int]()
        for _, piece, row in candidates[first:]:
            page.append(row)
            taken[piece] += 1
            if taken[piece] == self.limit:
                return rows.pack(page), self._values(row)
        return rows.pack(page), []

    def _values(self, row: rows.Row) -> list[Value]:
        return [types.comparable(self.table.columns[key.column].type, row[key.column]) for key in self.order]
