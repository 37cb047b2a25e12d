"""Defines the computations between two reads of a gathered statement.

Each is plain data with a `run` method, whose result has the type `result_type`. Most have a `size`, which estimates the
work in bytes. The gateway runs a computation on its event loop if that is small, and in a worker process otherwise
(nodes/gateway/execution/gathering.py). Rows come and go in packed form (rows.py).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec

from nodes.sql.binding import MAX_LOCKED_KEYS, KeyLocator
from nodes.sql.gather import changes, indexes, ordered_ranges, read_fragments, reads, rows, scan_order
from nodes.sql.gather.estimates import UNKNOWN, TableStatistics
from nodes.sql.gather.ordered_ranges import Window
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.reads import VALUE_BYTES, ReadPlan
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.token_searches import Candidates, max_candidates
from nodes.sql.plans.gathered import EqualityFilter, IndexedTable, Scan, SortKey, TopN
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.schema import TableDef
from nodes.sql.values import collations, key_casts, types
from nodes.sql.values.functions import evaluate
from txstore.protocol.requests import Result, Value

# This matches the characters before the first wildcard of a LIKE pattern, or enough of them to bound an index.
_FIXED_START = re.compile(r"(?:[^\\%_]|\\.){0,200}", re.DOTALL)
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
_PARAMETERS = re.compile(r"\?\d+(?:, \?\d+)*+")
_UNCHANGED_TYPES = frozenset((int, str, bytes))  # the engine returns such a parameter as it is


class PlanRead(msgspec.Struct, array_like=True, tag="locate"):
    """Computes the `ReadPlan` for a scan, from the `values` of the statement's parameters, whose types are
    `parameters`.

    `sources` has the table and the rows of each scan that restricts this one. The next nine fields are as in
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
    offset: int = 0
    tries: int = 0
    is_locking: bool = False
    shards: list[str] = []
    statistics: TableStatistics = UNKNOWN
    candidates: Candidates | None = None  # the rows are among these

    @property
    def size(self) -> int:
        lists = [
            self.values,
            *(equal.constants for equal in self.scan.equal),
            *(value for value in self.values if isinstance(value, list)),
        ]
        packed = [piece for _, packed in self.sources.values() for piece in packed]
        packed += [] if self.candidates is None else self.candidates.packed
        return VALUE_BYTES * sum(map(len, lists)) + rows.cost(packed) + sum(map(len, self.scan.conjuncts))

    def run(self, _: object = None) -> ReadPlan:
        row_filter = self.row_filter()
        if not self.shards:
            cheapest = reads.find(self.context, self.stored, row_filter, self.statistics)
            cheapest.is_direct = cheapest.is_direct and self.candidates is None
            return cheapest
        read_plan = reads.find(self.context, IndexedTable(self.stored.table), row_filter)
        read_plan.parts = {shard: fragments for shard, fragments in read_plan.parts.items() if shard in self.shards}
        return read_plan

    def row_filter(self) -> RowFilter:
        equal = []
        is_complete = self.scan.is_complete
        for equality in self.scan.equal:
            if (values := self.values_of(equality)) is not None:
                equal.append((equality, comparable_values(equality, values)))
            elif equality.source is None:
                is_complete = False  # an index cannot apply this equality, whose conjunct counts as restated
        row_filter = filter_of(self.scan, equal, self.values)
        for bound in self.scan.joined_ranges:
            if (source := self.sources.get(bound.source[0])) is not None:
                joined = [row[bound.source[1]] for row in rows.unpack(*source) if row[bound.source[1]] is not None]
                widest = min(joined, default=None) if bound.operator[0] == ">" else max(joined, default=None)
                row_filter.add_range(bound.compared, bound.operator, widest)
        if self.candidates is not None:
            row_filter.equal.append(self.candidates.equality(self.stored.table))
        row_filter.is_complete = is_complete
        row_filter.order = self.order
        row_filter.limit = self.limit
        row_filter.is_full_order = self.is_full_order
        row_filter.after = self.after
        row_filter.last = self.last
        row_filter.projection = self.projection
        row_filter.offset = self.offset
        row_filter.tries = self.tries
        row_filter.is_locking = self.is_locking
        return row_filter

    def values_of(self, equal: EqualityFilter) -> Sequence[Value] | None:
        """Returns the values that an equality allows, or None if they are not known."""
        if equal.source is not None:
            source = self.sources.get(equal.source[0])
            return None if source is None else equal.constants + [row[equal.source[1]] for row in rows.unpack(*source)]
        return fixed_values(equal, self.values, self.parameters)


class EstimateScans(msgspec.Struct, array_like=True, tag="estimate"):
    """Computes the cost of each of these reads, by the number of its scan (scan_order.py)."""

    result_type: ClassVar[Any] = dict[int, float | None]

    planned: dict[int, PlanRead]

    @property
    def size(self) -> int:
        return sum([read.size for read in self.planned.values()])

    def run(self, _: object = None) -> dict[int, float | None]:
        return {
            number: scan_order.cost_of(read.stored, read.row_filter(), read.statistics, len(read.context.shards.live))
            for number, read in self.planned.items()
        }


class LimitCandidates(msgspec.Struct, array_like=True, tag="limit candidates"):
    """Computes how many candidates a token search for the scan of `read` is worth. It is worth no more than reading
    one of its `rivals` first.
    """

    result_type: ClassVar[Any] = int

    read: PlanRead
    rivals: list[PlanRead]

    @property
    def size(self) -> int:
        return sum([read.size for read in (self.read, *self.rivals)])

    def run(self, _: object = None) -> int:
        return min(
            [max_candidates(read.stored, read.row_filter(), read.statistics) for read in (self.read, *self.rivals)]
        )


def filter_of(scan: Scan, equal: Sequence[tuple[EqualityFilter, list[Value]]], values: list[Any]) -> RowFilter:
    """Returns the filter of a scan for the `values` of the parameters. `equal` has the comparable values."""
    tuples = [([equality.compared], [(value,) for value in allowed]) for equality, allowed in equal]
    row_filter = RowFilter(tuples, scan.conjuncts, values, restated=scan.restated, is_complete=scan.is_complete)
    row_filter.ranges = [
        (bound.compared, bound.operator, ComputeValues(bound.computed, values).run()[0]) for bound in scan.ranges
    ]
    row_filter.patterns = [
        (like.compared, _fixed_start(ComputeValues(like.computed, values).run()[0] or "")) for like in scan.patterns
    ]
    return row_filter


def _fixed_start(pattern: str) -> str:
    """Returns the text with which every match of a LIKE pattern begins."""
    match = _FIXED_START.match(pattern)
    return "" if match is None else _ESCAPED.sub(r"\1", match[0])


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
    if equal.is_cast:
        values = key_casts.converted(values, equal.type)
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
        if (positions := _parameters_in(self.texts.current)) is not None:
            chosen = [self.values[position] for position in positions]
            if _UNCHANGED_TYPES.issuperset(map(type, chosen)):
                return chosen
        scalars = [None if isinstance(value, list) else value for value in self.values[: self.texts.values]]
        return evaluate(self.texts.current, scalars)


def _parameters_in(expressions: str) -> list[int] | None:
    """Returns the positions of the parameters that are listed, or None if there is any other expression."""
    if _PARAMETERS.fullmatch(expressions) is None:
        return None
    return [int(number) - 1 for number in expressions[1:].split(", ?")]


class IndexLookup(msgspec.Struct, array_like=True, tag="follow"):
    """Computes the fragments that read the rows to which some entries of an index point."""

    result_type: ClassVar[Any] = FragmentsByShard

    context: ReadContext
    table: TableDef
    index: TableDef
    entries: PackedRows
    projection: tuple[int, ...] = ()  # see `RowFilter`
    residual: tuple[list[str], list[Any]] | None = None  # see `ReadPlan`

    @property
    def size(self) -> int:
        return rows.cost(self.entries)

    def run(self, _: object = None) -> FragmentsByShard:
        keys = [indexes.row_key(self.index, entry) for entry in rows.unpack(self.index, self.entries)]
        conjuncts, params = self.residual or ([], [])
        row_filter = RowFilter([], conjuncts, params, projection=self.projection)
        return read_fragments.read(self.context, self.table, keys, row_filter) if keys else {}


class RereadRows(msgspec.Struct, array_like=True, tag="again"):
    """Computes the fragments that read these rows again by their keys, with the columns of the `projection`.

    If it has the encoded `steps` of a write, it reads only the rows that these change, or with `is_written` False only
    the others.
    """

    result_type: ClassVar[Any] = FragmentsByShard

    context: ReadContext
    table: TableDef
    packed: PackedRows
    projection: tuple[int, ...] = ()
    steps: list[msgspec.Raw] = []
    is_written: bool = False

    @property
    def size(self) -> int:
        return sum(map(len, self.packed)) + sum(map(len, self.steps))

    def run(self, _: object = None) -> FragmentsByShard:
        keys = [rows.key_of(self.table, row) for row in rows.unpack(self.table, self.packed)]
        if self.steps or self.is_written:
            written = self._written_keys()
            path_of = KeyLocator(self.table, self.table.primary_key, len(self.table.primary_key)).path
            keys = [key for key in keys if (path_of(key)[-1] in written) == self.is_written]
        return read_fragments.in_locked_groups(self.context, self.table, keys, RowFilter(projection=self.projection))

    def _written_keys(self) -> set[bytes]:
        steps = [msgspec.msgpack.decode(step, type=FragmentsByShard) for step in self.steps]
        fragments = [fragment for step in steps for part in step.values() for fragment in part]
        return {key for fragment in fragments for key in fragment.locked_keys(self.table.id)}


class NewRows(msgspec.Struct, array_like=True, tag="new"):
    """Computes whether any of the `read_rows` is not among the `known` ones, or has other values there.

    If it has the positions of some `columns`, it compares only these.
    """

    result_type: ClassVar[Any] = bool

    table: TableDef
    known: PackedRows
    read_rows: PackedRows
    columns: list[int] = []

    @property
    def size(self) -> int:
        return rows.cost(2 * self.known + self.read_rows)

    def run(self, _: object = None) -> bool:
        if self.columns:
            return not self._values_in(self.known).issuperset(self._values_in(self.read_rows))
        together = rows.unpack(self.table, self.known + self.read_rows)
        return rows.pack(together) != rows.pack(rows.unpack(self.table, self.known))

    def _values_in(self, packed: PackedRows) -> set[tuple[Any, ...]]:
        return {tuple([row[column] for column in self.columns]) for row in rows.unpack(self.table, packed)}


class TakeTopN(msgspec.Struct, array_like=True, tag="cut"):
    """Merges the answers to a window, each of which has a shard's name and packed rows (ordered_ranges.py).

    It returns the fields of `Merged`, with the rows packed. If it `has_all_rows`, there is only one answer.
    """

    result_type: ClassVar[Any] = tuple[bytes, int, bool]

    table: TableDef
    answers: list[tuple[str, PackedRows]]
    window: Window
    has_all_rows: bool = False

    @property
    def size(self) -> int:
        return rows.cost([piece for _, packed in self.answers for piece in packed])

    def run(self, _: object = None) -> tuple[bytes, int, bool]:
        answers = [(shard, rows.unpack(self.table, packed)) for shard, packed in self.answers]
        if self.has_all_rows:
            merged = ordered_ranges.first_with_ties(self.table, self.window, answers[0][1])
        else:
            merged = ordered_ranges.merge(self.table, self.window, answers)
        return rows.pack(merged.rows), merged.skipped, merged.is_truncated


class CountOwnResults(msgspec.Struct, array_like=True, tag="own results"):
    """Computes `ordered_ranges.count_own_results` for packed rows and an encoded Result, or reads the number from a
    Result that `TopN.is_counted`.
    """

    result_type: ClassVar[Any] = int | None

    table: TableDef
    top_n: TopN
    own: PackedRows
    others: PackedRows
    result: bytes

    @property
    def size(self) -> int:
        return rows.cost([*self.own, *self.others]) + len(self.result) // 8

    def run(self, _: object = None) -> int | None:
        result = msgspec.msgpack.decode(self.result, type=Result)
        if result.next or result.json:  # some rows are in files, or in JSON
            return None
        if self.top_n.is_counted:
            ((value,),) = result.rows
            return int(value == "t") if value in ("t", "f") else int(value)  # the client may have asked for texts
        own = rows.unpack(self.table, self.own)
        others = rows.unpack(self.table, self.others)
        return ordered_ranges.count_own_results(self.table, self.top_n, own, others, result.rows)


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
