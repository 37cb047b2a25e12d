"""Finds the stored rows that a move's source has changed (txstore/protocol/moved_rows.py).

The source names a row by a key of its own, or by all its values. Neither has to be the store's key, which may be
hidden. So the shards return the *candidates* for these rows page by page, by key or by index where that is possible,
and `MatchRows` compares them exactly.

These tasks need no PostgreSQL. nodes/postgres/execution/moving.py has those that do.
"""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import msgspec

from nodes.sql.gather import indexes, reads, rows
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.values import foreign_keys
from txstore.protocol.requests import Value

MAX_SEARCHED_COLUMNS = 8  # a fragment leaves out a condition that has too many parameters
SEARCHED_PREFIX = 200  # the shards compare only this many characters of a value, unless an index needs all


class _Term(NamedTuple):
    """Holds an expression of the engine for one column, and the value that it has in each wanted row."""

    sql: str
    values: list[Value]
    is_indexed: bool


class RowSearch(msgspec.Struct, array_like=True, tag="row search"):
    """A task that returns the read of one page of the candidates for the `wanted` rows.

    `wanted` is an encoded list with each row's values in the columns at these `positions`. Without positions, all rows
    are candidates. `limit` and `after` are as in `RowFilter`.
    """

    result_type: ClassVar[Any] = ReadPlan

    context: ReadContext
    stored: IndexedTable
    positions: list[int] = []
    wanted: bytes = b""
    wanted_count: int = 0
    limit: int = 0
    after: dict[str, list[Any]] | None = None

    @property
    def size(self) -> int:
        """Estimates the work of `run`, as in gather/steps.py."""
        return 4 * len(self.wanted)

    def wanted_rows(self) -> list[list[Value]]:
        return msgspec.msgpack.decode(self.wanted, type=list[list[Any]])

    def run(self, _: object = None) -> ReadPlan:
        row_filter = RowFilter(limit=self.limit, after=self.after)
        if terms := self._terms():
            tuples = dict.fromkeys(zip(*[term.values for term in terms], strict=True))
            row_filter.equal = [([term.sql for term in terms], list(tuples))]
        return reads.find(self.context, self.stored, row_filter)

    def _terms(self) -> list[_Term]:
        """Returns what the shards compare: the primary key if it is known, and otherwise the most selective columns."""
        if not self.positions:
            return []
        table = self.stored.table
        by_position = dict(zip(self.positions, map(list, zip(*self.wanted_rows(), strict=True)), strict=True))
        if set(table.primary_key) <= by_position.keys():
            return [_Term(table.columns[at].sql, by_position[at], True) for at in table.primary_key]
        terms = [self._term(at, values) for at, values in by_position.items()]
        terms.sort(key=lambda term: (term.is_indexed, len(set(term.values))), reverse=True)
        return terms[:MAX_SEARCHED_COLUMNS]

    def _term(self, position: int, values: list[Value]) -> _Term:
        """Returns the term for one column, in the form that an index has it if there is one."""
        column = self.stored.table.columns[position]
        for index in self.stored.indexes if None not in values else ():
            detail = indexes.detail_of(index)
            for key in detail.keys if position in detail.columns else ():
                compared_as = key.folding or column.type
                if key.compared == foreign_keys.compared(column.sql, column.type, compared_as):
                    compared = [foreign_keys.key(column.type, compared_as, value) for value in values]
                    return _Term(key.compared, compared, True)
        sql = column.sql
        if any(isinstance(value, str | bytes) and len(value) > SEARCHED_PREFIX for value in values):
            sql = f"substr({sql}, 1, {SEARCHED_PREFIX})"
            values = [value and value[:SEARCHED_PREFIX] for value in values]
        if None in values or sql != column.sql:
            # NULL equals nothing, so the empty text stands for it. The engine's substr makes NULL of empty bytes.
            sql = f"ifnull(nullif({sql}, x''), '')"
            values = ["" if value is None or value == b"" else value for value in values]
        return _Term(sql, values, False)


class Matches(msgspec.Struct, array_like=True):
    """Holds the stored rows that one page has for the wanted ones with these `numbers`.

    `rows` is an encoded list in the same order, because the event loop only passes it on.
    """

    numbers: list[int]
    rows: bytes


def matched_rows(pages: list[Matches]) -> dict[int, Row]:
    """Returns the stored rows by the numbers of the wanted ones."""
    by_number: dict[int, Row] = {}
    for matches in pages:
        by_number.update(zip(matches.numbers, msgspec.msgpack.decode(matches.rows), strict=True))
    return by_number


class MatchRows(msgspec.Struct, array_like=True, tag="match rows"):
    """A task that finds one of the `candidates` for each wanted row whose number is not `matched` yet.

    Rows with the same values are interchangeable, and each candidate serves only one of them.
    """

    result_type: ClassVar[Any] = Matches

    search: RowSearch
    matched: list[int]
    candidates: PackedRows

    @property
    def size(self) -> int:
        return self.search.size + sum(map(len, self.candidates))

    def run(self, _: object = None) -> Matches:
        search = self.search
        matched = set(self.matched)
        waiting: dict[bytes, list[int]] = {}
        for number, values in enumerate(search.wanted_rows()):
            if number not in matched:
                waiting.setdefault(_identity(values), []).append(number)
        by_number = {}
        for row in rows.unpack(search.stored.table, self.candidates):
            if numbers := waiting.get(_identity([row[at] for at in search.positions])):
                by_number[numbers.pop()] = row
        return Matches(list(by_number), msgspec.msgpack.encode(list(by_number.values())))


def _identity(values: list[Value]) -> bytes:
    """Returns bytes that are equal only for the same values. They tell 0 from -0, but not True from 1."""
    return msgspec.msgpack.encode([int(value) if isinstance(value, bool) else value for value in values])
