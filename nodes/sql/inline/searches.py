"""Runs the inline plan of a SELECT on the event loop (docs/architecture/sql.md#inline-plans).

Its operators are built once for each plan, so that a run only fills in keys:

    SELECT … FROM line JOIN product ON … WHERE line.order_id = $1 ORDER BY … LIMIT 10

    round 1   ScanOperator(line)      Lookup(index on order_id) ──> Lookup(line, by the entries' keys)
    round 2   ScanOperator(product)   Lookup(product, by the lines' product_id)
    last      SQLite joins, sorts and limits these rows (evaluation.py)

Each operator has chosen its index, and has its SQL and its encoders ready. It knows no shard and no store, and does no
I/O: it returns fragments, which work at a snapshot as well as under locks.

*Invariant*: the operators find every row that the general search of gather/reads.py finds, and take the same locks.
With too many rows they raise one of the FALLBACKS, and that search runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain, product
from math import prod

from nodes.sql import sizes
from nodes.sql.binding import KeyLocator, column_list, snapshot_of
from nodes.sql.fragments import Fragment
from nodes.sql.gather import indexes, reads
from nodes.sql.gather.reads import FragmentsByShard, ReadContext, RowFilter, Tuples
from nodes.sql.gather.rows import Row
from nodes.sql.gather.steps import ComputeValues, comparable_values, fixed_values, top_rows
from nodes.sql.inline import evaluation
from nodes.sql.inline.evaluation import MAX_RESULT_BYTES, Answers, NeedsPostgres, PlanRun, Rounds, operators_of
from nodes.sql.locks import RowLocks, WaitPolicy
from nodes.sql.plan import EqualityFilter, GatherPlan, GatherStatement, InlineSelect, SortKey
from nodes.sql.pushdown.expressions import joined, last_parameter
from nodes.sql.schema import TableDef
from nodes.sql.time_budget import check_copies
from txstore.protocol.requests import Value

MAX_ROWS = 500  # a statement reads at most this many rows
MAX_VALUES = 10_000  # one fragment returns at most this many values
MAX_TEXTS = 8  # the SQL of a lookup depends on its number of keys, and it caches this many variants


class Lookup:
    """Reads the rows of a table or an index whose keys begin with one of some prefixes of `depth` values. With the
    depth 0, that is a scan, or an ordered range. `row_filter` has its further conditions and its order."""

    def __init__(self, table: TableDef, depth: int, row_filter: RowFilter) -> None:
        self.table = table
        self.order = list(row_filter.order)
        self.max_rows = min(MAX_ROWS, MAX_VALUES // len(table.columns))
        self.value_count = last_parameter(
            " ".join([*row_filter.conjuncts, *[equal[0][0] for equal in row_filter.equal]])
        )
        self._conjuncts = list(row_filter.conjuncts)
        self._lists = [compared for compared, _ in row_filter.equal]
        self._keyed = [table.columns[position].sql for position in table.primary_key[:depth]]
        self._locator = KeyLocator(table, table.primary_key[:depth], depth)
        self._is_routed = set(table.shard_by) <= set(table.primary_key[:depth])
        self._stops_early = reads.reads_first_keys(table, row_filter)
        self._is_scan = not (self._keyed or self._stops_early or reads.has_key_range(table, row_filter))
        self._texts: dict[tuple[int, ...], tuple[str, str, tuple[int, int]]] = {}

    def fragments(
        self, context: ReadContext, keys: Tuples, values: list[Value], lists: list[list[Value]], limit: int
    ) -> dict[str, Fragment]:
        """Returns one fragment for each shard that may have rows with these key prefixes.

        `values` are the parameters of the conditions, and `lists` has the values of each further equality. A `limit` of
        0 asks for all rows.
        """
        by_shard: dict[int, Tuples] = {}
        if self._is_routed:
            for key in keys:
                by_shard.setdefault(self._locator.locate(key, context.shards)[1], []).append(key)
        elif keys:
            by_shard = dict.fromkeys(context.shards.live, keys)
        values = values[: self.value_count] + [value for listed in lists for value in listed]
        lengths = [len(listed) for listed in lists]
        return {
            f"s{shard}": self._fragment(context, shard_keys, values, lengths, limit)
            for shard, shard_keys in by_shard.items()
        }

    def _fragment(
        self, context: ReadContext, keys: Tuples, values: list[Value], lengths: list[int], limit: int
    ) -> Fragment:
        table = self.table
        shape = (len(keys), *lengths)
        if shape not in self._texts:
            if len(self._texts) >= MAX_TEXTS:
                self._texts.clear()
            self._texts[shape] = self._text(len(keys), lengths)
        sql, snapshot_sql, condition = self._texts[shape]
        # One more row than `max_rows` shows that the shard has too many.
        params = values + [value for key in keys for value in key] + [limit or self.max_rows + 1]
        locks = reads.locks_of(context, table, self._locator, keys)
        fragment = Fragment(context.statement, sql, params, [(table.id, table.version)], locks, False, snapshot_sql)
        fragment.condition = condition
        has_few_keys = bool(self._keyed) and len(params) <= reads.MAX_KEYS_ON_LOOP
        fragment.point = has_few_keys and len(self._keyed) == len(table.primary_key)
        fragment.is_narrow = has_few_keys or (self._stops_early and 0 < limit <= reads.MAX_KEYS_ON_LOOP)
        fragment.is_scan = self._is_scan
        if context.wait != WaitPolicy.WAIT:
            fragment.rows = RowLocks(context.mode, context.wait, 0)
        return fragment

    def _text(self, key_count: int, lengths: list[int]) -> tuple[str, str, tuple[int, int]]:
        """Returns a fragment's `sql`, `snapshot_sql` and `condition`."""
        table = self.table
        conjuncts = list(self._conjuncts)
        count = self.value_count
        for compared, length in zip([*self._lists, self._keyed], [*lengths, key_count], strict=True):
            if compared:
                conjuncts.append(reads.one_of(compared, length, count))
                count += length * len(compared)
        where = f" WHERE {joined('AND', conjuncts)}" if conjuncts else ""
        order = f" ORDER BY {', '.join([reads.sort_key_sql(table, key) for key in self.order])}" if self.order else ""
        head = f"SELECT * FROM (SELECT {column_list(table)} FROM "
        tail = f"{where}{order} LIMIT ?{count + 1}) WHERE {sizes.byte_limit_sql(table.columns, MAX_RESULT_BYTES)}"
        start = len(head) + len(table.physical)
        return head + table.physical + tail, head + snapshot_of(table, count + 2) + tail, (start, start + len(where))


class ScanOperator:
    """Finds the rows of the scan `number`. The scans in `done` have run before it, and may give it keys. If it has an
    `order`, its first rows are enough."""

    def __init__(self, plan: GatherPlan, number: int, done: set[int], order: list[SortKey] | None) -> None:
        self.number = number
        self.scan = scan = plan.scans[number]
        stored = plan.tables[scan.table]
        table = stored.table
        self._parameters = plan.parameters
        self._equal = [equal for equal in scan.equal if equal.source is None or equal.source[0] in done]
        # The choice of an index depends on which expressions have values, and not on these values. So a filter with
        # placeholders serves for all runs.
        shape = RowFilter([([equal.compared], [(None,)]) for equal in self._equal], scan.conjuncts)
        shape.ranges = [(bound.compared, bound.operator, None) for bound in scan.ranges]
        shape.order = order or []
        shape.limit = int(order is not None)
        self.index = reads.best_index(stored, shape)
        if self.index is None:
            key_parts = [table.columns[position].sql for position in table.primary_key]
            depth = len(shape.keys(key_parts)[0])
            shape.equal = [equal for equal in shape.equal if equal[0][0] not in key_parts[:depth]]
        else:
            key_parts = [key.compared for key in indexes.detail_of(self.index).keys]
            (entry,), shape = reads.index_search(self.index, table, shape)
            depth = len(entry)
        self._keyed = key_parts[:depth]
        self._ranges = [bound for bound in scan.ranges if bound.compared in key_parts[depth : depth + 1]]
        self.is_limited = shape.limit == 1
        self.search = Lookup(self.index or table, depth, shape)
        self.by_key = Lookup(table, len(table.primary_key), RowFilter())

    def context(self, base: ReadContext) -> ReadContext:
        """Returns `base` with the locks that this scan needs. A read at a snapshot takes none."""
        if base.at_snapshot:
            return base
        return ReadContext(base.statement, base.shards, self.scan.writes, self.scan.wait, row_mode=self.scan.row_mode)

    def fragments(
        self, base: ReadContext, values: list[Value], rows_by_scan: dict[int, list[Row]], limit: int
    ) -> dict[str, Fragment]:
        """Returns the first read, which is that of the index if it has one. It is empty if no row can match.

        `values` are the statement's parameters, and `rows_by_scan` has the rows of the earlier scans. Raises
        NeedsPostgres.
        """
        # Each part of the key takes the shortest list of values that an equality gives it. Other equalities become
        # conditions.
        choices: dict[str, list[Value]] = {}
        lists = []
        for equal in self._equal:
            wanted = self._values_of(equal, values, rows_by_scan)
            if not wanted:
                return {}
            if equal.compared not in self._keyed:
                lists.append(wanted)
            elif len(wanted) <= len(choices.get(equal.compared, wanted)):
                choices[equal.compared] = wanted
        parts = [choices[compared] for compared in self._keyed]
        if prod(map(len, parts)) + sum(map(len, lists)) > MAX_ROWS:
            raise NeedsPostgres("it names too many keys")
        if self.index is not None:
            # An index has encoded keys. Its only conditions are the ranges on the next key.
            index_keys = indexes.detail_of(self.index).keys
            parts = [
                [indexes.encode(index_keys[position].type, value) for value in part]
                for position, part in enumerate(parts)
            ]
            bounds = [ComputeValues(bound.computed, values).run()[0] for bound in self._ranges]
            values = [indexes.encode(index_keys[len(parts)].type, bound) for bound in bounds]
            lists = []
        keys = list(product(*parts))
        if len(keys) > 1:
            check_copies(chain.from_iterable(keys))
        return self.search.fragments(self.context(base), keys, values, lists, limit)

    def _values_of(self, equal: EqualityFilter, values: list[Value], rows_by_scan: dict[int, list[Row]]) -> list[Value]:
        """Returns the distinct values that an equality allows, in comparable form."""
        wanted: Sequence[Value] | None
        if equal.source is None:
            wanted = fixed_values(equal, values, self._parameters)
        else:
            scan, column = equal.source
            wanted = equal.constants + [row[column] for row in rows_by_scan[scan]]
        if wanted is None:
            raise NeedsPostgres("only PostgreSQL can read its keys")
        return comparable_values(equal, wanted)


class SearchOperators:
    """Holds the scan operators of a plan, grouped into the rounds in which they run.

    `fallbacks` counts the runs in a row that were left to PostgreSQL, so that the gateway can stop trying the inline
    plan.
    """

    def __init__(self, plan: GatherPlan) -> None:
        self.fallbacks = 0
        self.rounds: list[list[ScanOperator]] = []
        earlier: set[int] = set()
        for scans in plan.rounds:
            self.rounds.append([ScanOperator(plan, number, earlier, _order_of(plan, number)) for number in scans])
            earlier.update(scans)


def _order_of(plan: GatherPlan, scan: int) -> list[SortKey] | None:
    """Returns the order in which the scan's first rows are enough, or None if all are needed."""
    if plan.top_n is not None and plan.top_n.scan == scan:
        return plan.top_n.order
    return plan.scans[scan].first_by


def search_operators(plan: GatherPlan, inline_plan: InlineSelect) -> SearchOperators:
    """Returns the plan's operators, which its first run builds."""
    return operators_of(inline_plan, partial(SearchOperators, plan))


class SelectRun(PlanRun):
    """Runs a SELECT, or the search of a write."""

    def __init__(self, inline_plan: InlineSelect, gathered: GatherStatement, context: ReadContext) -> None:
        super().__init__(gathered, context)
        self.values: list[Value] = []  # of the parameters, as the engine stores them
        self.is_searching = True
        self._inline_plan = inline_plan
        self._top_limit = 0  # of the scan that gives the order for a LIMIT; 0 means all its rows
        self._is_truncated = False  # that scan has more rows

    def rounds(self) -> Rounds:
        """Yields up to two reads for each round of scans: their searches, and then the rows to which index entries
        point.

        If a LIMIT has read too few rows for a full result, it begins again with more.
        """
        plan = self.gathered.plan
        values = evaluation.stored_values(self.gathered)
        self.values = values
        wanted = self._choose_limit(values)
        while True:
            self._is_truncated = False
            rows_by_scan: dict[int, list[Row]] = {}
            for operators in search_operators(plan, self._inline_plan).rounds:
                searches = [
                    scan_operator.fragments(self.context, values, rows_by_scan, self._limit(scan_operator))
                    for scan_operator in operators
                ]
                answers = (yield _together(searches)) if any(searches) else {}
                lookups = [
                    self._on_searched(*pair, answers, rows_by_scan) for pair in zip(operators, searches, strict=True)
                ]
                answers = (yield _together(lookups)) if any(lookups) else {}
                for operator, lookup in zip(operators, lookups, strict=True):
                    rows_by_scan[operator.number] += self._take(operator.by_key, lookup, answers)
                if sum(map(len, rows_by_scan.values())) > min(MAX_ROWS, self.context.max_rows):
                    raise NeedsPostgres("it finds too many rows")
            by_table: dict[int, list[Row]] = {}
            for scan, scanned in rows_by_scan.items():
                by_table.setdefault(plan.scans[scan].table, []).extend(scanned)
            self.result = evaluation.select(plan, self._inline_plan, values, by_table)
            self.row_count = len(self.result)
            if not self._is_truncated or len(self.result) >= wanted:
                break
            self._top_limit *= reads.LIMIT_GROWTH
        yield {}

    def _choose_limit(self, values: list[Value]) -> int:
        """Returns the statement's LIMIT or 0, and sets how many rows the scan that gives its order reads first.

        That is LIMIT + OFFSET + 1, because one more row shows whether the last one has ties.
        """
        if (top_n := self.gathered.plan.top_n) is None:
            return 0
        wanted, offset = [int(value or 0) for value in ComputeValues(top_n.limit, values).run()]
        self._top_limit = wanted + offset + 1 if wanted > 0 and offset >= 0 else 0
        return wanted

    def _is_top_n(self, operator: ScanOperator) -> bool:
        top_n = self.gathered.plan.top_n
        return top_n is not None and top_n.scan == operator.number

    def _limit(self, operator: ScanOperator) -> int:
        """Returns how many first rows the operator's scan needs, or 0 for all."""
        if not operator.is_limited:
            return 0
        limit = self._top_limit if self._is_top_n(operator) else operator.scan.first_count
        return limit if limit <= operator.search.max_rows else 0

    def _on_searched(
        self, operator: ScanOperator, search: dict[str, Fragment], answers: Answers, rows_by_scan: dict[int, list[Row]]
    ) -> dict[str, Fragment]:
        """Takes the answers to a search. Stores the rows, or returns the read of those to which the entries of an index
        point.
        """
        rows = self._take(operator.search, search, answers)
        if 0 < (limit := self._limit(operator)) <= len(rows):
            top_n = self.gathered.plan.top_n if self._is_top_n(operator) else None
            self._is_truncated |= top_n is not None
            if operator.search.order:
                is_full_order = top_n is None or top_n.is_full_order
                rows = top_rows(operator.search.table, rows, operator.search.order, is_full_order, limit)
        if len(rows) > MAX_ROWS:
            raise NeedsPostgres("it finds too many rows")
        rows_by_scan[operator.number] = rows if operator.index is None else []
        if operator.index is None:
            return {}
        keys = [indexes.row_key(operator.index, entry) for entry in rows]
        return operator.by_key.fragments(operator.context(self.context), keys, [], [], 0)

    def _take(self, lookup: Lookup, fragments: dict[str, Fragment], answers: Answers) -> list[Row]:
        """Returns the rows of these fragments, and removes their answers, which come next on their shards."""
        rows: list[Row] = []
        for shard in fragments:
            answer = answers[shard][0]
            answers[shard] = answers[shard][1:]  # a copy, because a shard on this node may still use the same list
            self.scanned_rows += max(len(answer.rows), answer.scanned)
            if len(answer.rows) > lookup.max_rows:
                raise NeedsPostgres("a shard has more rows than it has sent")
            rows += answer.rows
        return rows


def _together(searches: list[dict[str, Fragment]]) -> FragmentsByShard:
    parts: FragmentsByShard = {}
    for search in searches:
        for shard, fragment in search.items():
            parts.setdefault(shard, []).append(fragment)
    return parts
