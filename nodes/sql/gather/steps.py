"""Defines the computations between two reads of a gathered statement.

Each is plain data with a `run` method, whose result has the type `result_type`. Most have a `size`, which estimates the
work in bytes. The gateway runs a computation on its event loop if that is small, and in a worker process otherwise
(nodes/gateway/execution/gathering.py). Rows come and go in packed form (rows.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, ClassVar

import msgspec

from nodes.sql.binding import MAX_LOCKED_KEYS
from nodes.sql.gather import changes, indexes, reads, rows
from nodes.sql.gather.reads import FragmentsByShard, ReadContext, ReadPlan, RowFilter
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.plan import EqualityFilter, IndexedTable, Scan, ShardSql, SortKey
from nodes.sql.schema import TableDef
from nodes.sql.values import collations, types
from nodes.sql.values.functions import evaluate
from txstore.protocol.requests import Value

VALUE_BYTES = 20  # each parameter, constant or array element adds this to the `size` of a `PlanRead`


class PlanRead(msgspec.Struct, array_like=True, tag="locate"):
    """Computes the `ReadPlan` for a scan, from the `values` of the statement's parameters, whose types are
    `parameters`.

    `sources` has the table and the rows of each scan that restricts this one. The next six fields are as in
    `RowFilter`. With `shards`, it reads only there, and uses no index, because the entries of an index are on other
    shards than their rows.
    """

    result_type: ClassVar[Any] = ReadPlan

    context: ReadContext
    stored: IndexedTable
    scan: Scan
    values: list[Any]
    parameters: list[str]
    sources: dict[int, tuple[TableDef, PackedRows]] = {}
    order: list[SortKey] = []
    limit: int = 0
    is_full_order: bool = True
    after: dict[str, list[Any]] | None = None
    last: list[Any] | None = None
    projection: tuple[int, ...] = ()
    shards: list[str] = []

    @property
    def size(self) -> int:
        lists = [
            self.values,
            *(equal.constants for equal in self.scan.equal),
            *(value for value in self.values if isinstance(value, list)),
        ]
        packed = [piece for _, packed in self.sources.values() for piece in packed]
        return VALUE_BYTES * sum(map(len, lists)) + rows.cost(packed) + sum(map(len, self.scan.conjuncts))

    def run(self, _: object = None) -> ReadPlan:
        scan = self.scan
        equal = []
        for equality in scan.equal:
            if (values := self._values(equality)) is not None:
                comparable = comparable_values(equality, values)
                equal.append(([equality.compared], [(value,) for value in comparable]))
        ranges = [(bound.compared, bound.operator, self._compute(bound.computed)[0]) for bound in scan.ranges]
        row_filter = RowFilter(
            equal, scan.conjuncts, self.values, ranges, self.order, self.limit, self.is_full_order, self.after
        )
        row_filter.last = self.last
        row_filter.projection = self.projection
        if not self.shards:
            return reads.find(self.context, self.stored, row_filter)
        read_plan = reads.find(self.context, IndexedTable(self.stored.table), row_filter)
        read_plan.parts = {shard: fragments for shard, fragments in read_plan.parts.items() if shard in self.shards}
        return read_plan

    def _values(self, equal: EqualityFilter) -> Sequence[Value] | None:
        """Returns the values that an equality allows, or None if they are not known."""
        if equal.source is not None:
            source = self.sources.get(equal.source[0])
            return None if source is None else equal.constants + [row[equal.source[1]] for row in rows.unpack(*source)]
        return fixed_values(equal, self.values, self.parameters)

    def _compute(self, texts: ShardSql) -> list[Value]:
        return ComputeValues(texts, self.values).run()


def fixed_values(equal: EqualityFilter, values: list[Any], parameters: list[str]) -> Sequence[Value] | None:
    """Returns the values of an equality that depends on no other scan, or None if they are not known.

    `values` are those of the statement's parameters, and `parameters` their types.
    """
    if equal.array >= 0:
        elements = values[equal.array]
        is_flat = isinstance(elements, list) and not any(isinstance(element, list) for element in elements)
        is_usable = is_flat and types.family(parameters[equal.array][:-2]) == types.family(equal.type)
        return elements if is_usable else None
    if equal.computed is None:
        return equal.constants
    # The commas estimate the number of expressions. Too long a list restricts nothing.
    if equal.computed.current.count(",") > MAX_LOCKED_KEYS:
        return None
    return equal.constants + ComputeValues(equal.computed, values).run()


def comparable_values(equal: EqualityFilter, values: Sequence[Value]) -> list[Value]:
    """Returns each value once, in the form that the engine compares. NULL equals nothing."""
    if equal.folding:
        values = [collations.fold(equal.folding, value) for value in values]
    return list(dict.fromkeys([types.comparable(equal.type, value) for value in values if value is not None]))


class ComputeValues(msgspec.Struct, array_like=True, tag="compute"):
    """Evaluates expressions over the parameters of a statement."""

    result_type: ClassVar[Any] = list[Any]

    texts: ShardSql
    values: list[Any]

    @property
    def size(self) -> int:
        return len(self.texts.current)

    def run(self, _: object = None) -> list[Value]:
        scalars = [None if isinstance(value, list) else value for value in self.values[: self.texts.values]]
        return evaluate(self.texts.current, scalars)


class IndexLookup(msgspec.Struct, array_like=True, tag="follow"):
    """Computes the fragments that read the rows to which some entries of an index point."""

    result_type: ClassVar[Any] = FragmentsByShard

    context: ReadContext
    table: TableDef
    index: TableDef
    entries: PackedRows
    projection: tuple[int, ...] = ()  # see `RowFilter`

    @property
    def size(self) -> int:
        return sum(map(len, self.entries))

    def run(self, _: object = None) -> FragmentsByShard:
        keys = [indexes.row_key(self.index, entry) for entry in rows.unpack(self.index, self.entries)]
        return reads.by_keys(self.context, self.table, keys, self.projection)


class RereadRows(msgspec.Struct, array_like=True, tag="again"):
    """Computes the fragments that read these rows again by their keys."""

    result_type: ClassVar[Any] = FragmentsByShard

    context: ReadContext
    table: TableDef
    packed: PackedRows

    @property
    def size(self) -> int:
        return sum(map(len, self.packed))

    def run(self, _: object = None) -> FragmentsByShard:
        return reads.by_keys(
            self.context, self.table, [rows.key_of(self.table, row) for row in rows.unpack(self.table, self.packed)]
        )


class SameRows(msgspec.Struct, array_like=True, tag="same"):
    """Computes whether two reads have found the same rows with the same values."""

    result_type: ClassVar[Any] = bool

    table: TableDef
    first: PackedRows
    second: PackedRows

    def run(self, _: object = None) -> bool:
        return rows.pack(rows.unpack(self.table, self.first)) == rows.pack(rows.unpack(self.table, self.second))


class NewRows(msgspec.Struct, array_like=True, tag="new"):
    """Computes whether any of the `read_rows` is not among the `known` ones, or has other values there."""

    result_type: ClassVar[Any] = bool

    table: TableDef
    known: PackedRows
    read_rows: PackedRows

    @property
    def size(self) -> int:
        return rows.cost(2 * self.known + self.read_rows)

    def run(self, _: object = None) -> bool:
        return not SameRows(self.table, self.known, self.known + self.read_rows).run()


class TakeTopN(msgspec.Struct, array_like=True, tag="cut"):
    """Keeps only the rows that certainly come first, when each shard has sent its first `limit` rows. Unless the order
    `is_full_order`, the rows that equal the last one are dropped too, because others like them may be missing."""

    result_type: ClassVar[Any] = bytes

    table: TableDef
    packed: PackedRows
    order: list[SortKey]
    is_full_order: bool
    limit: int

    @property
    def size(self) -> int:
        return rows.cost(self.packed)

    def run(self, _: object = None) -> bytes:
        unpacked = rows.unpack(self.table, self.packed)
        return rows.pack(top_rows(self.table, unpacked, self.order, self.is_full_order, self.limit))


def top_rows(
    table: TableDef, candidates: list[Row], order: list[SortKey], is_full_order: bool, limit: int
) -> list[Row]:
    """Does the work of `TakeTopN` on unpacked rows. Ties come in the order of their keys."""
    sort_keys = [(key, _row_sort_key(table, key)) for key in order]
    candidates = rows.in_key_order(table, candidates)
    # Each sort is stable, so the first key decides if it is sorted last.
    for key, key_of in reversed(sort_keys):
        candidates.sort(key=key_of, reverse=key.is_descending)
    candidates = candidates[:limit]
    if not is_full_order and candidates:
        last = [key_of(candidates[-1]) for _, key_of in sort_keys]
        candidates = [row for row in candidates if [key_of(row) for _, key_of in sort_keys] != last]
    return candidates


def _row_sort_key(table: TableDef, order: SortKey) -> Callable[[Row], Any]:
    """Returns the function that gives a row's `sort_key` for one key of an order."""
    column = table.columns[order.column]
    if table.is_stored_index:  # its keys are such bytes already
        return itemgetter(order.column)
    return lambda row: sort_key(table, order, types.comparable(column.type, row[order.column]))


def sort_key(table: TableDef, order: SortKey, compared: Value) -> bytes:
    """Returns bytes that sort like a comparable value. The caller reverses a descending order."""
    is_least = compared is None and order.nulls_first != order.is_descending
    return b"" if is_least else indexes.encode(table.columns[order.column].type, compared)


class InsertRows(msgspec.Struct, array_like=True, tag="insert rows"):
    """Computes the encoded steps that add stored rows to a table or an index with the same columns."""

    result_type: ClassVar[Any] = list[msgspec.Raw]

    context: ReadContext
    table: TableDef
    packed: PackedRows

    @property
    def size(self) -> int:
        return sum(map(len, self.packed))

    def run(self, _: object = None) -> list[msgspec.Raw]:
        added = changes.TableDelta(self.table, added=rows.unpack(self.table, self.packed))
        return [msgspec.Raw(msgspec.msgpack.encode(step)) for step in changes.steps(self.context, [added])]
