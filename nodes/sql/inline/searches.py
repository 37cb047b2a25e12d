"""Runs the inline plan of a SELECT on the event loop (docs/architecture/sql.md#inline-plans).

Its operators are built once for each plan, so that a run only fills in keys:

    SELECT … FROM line JOIN product ON … WHERE line.order_id = $1 ORDER BY … LIMIT 10

    round 1   ScanOperator(line)      Lookup(index on order_id) ──> Lookup(line, by the entries' keys)
    round 2   ScanOperator(product)   Lookup(product, by the lines' product_id)
    last      SQLite joins, sorts and limits these rows (evaluation.py)

Each operator has listed its access paths, and keeps the SQL of those that it has used. If it has a choice, the costs of
gather/costs.py decide at each run. It knows no shard and no store, and does no I/O: it returns fragments, which work at
a snapshot as well as under locks.

*Invariant*: the operators find every row that the general search of gather/reads.py finds, and take the same locks.
With too many rows they raise one of the FALLBACKS, and that search runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain, product, takewhile
from math import prod

from msgspec.structs import replace

from nodes.sql import sizes
from nodes.sql.binding import column_list
from nodes.sql.fragments import Fragment
from nodes.sql.gather import access_paths, costs, indexes, ordered_ranges, read_fragments, scan_order
from nodes.sql.gather.access_paths import AccessPath
from nodes.sql.gather.costs import NO_ESTIMATOR, Choice
from nodes.sql.gather.ordered_ranges import FirstRows, Window
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.row_filters import RowFilter, Tuples, shape_of
from nodes.sql.gather.rows import Row
from nodes.sql.gather.search_sql import SearchSql
from nodes.sql.gather.steps import ComputeValues, comparable_values, filter_of, fixed_values
from nodes.sql.inline import evaluation
from nodes.sql.inline.evaluation import MAX_RESULT_BYTES, Answers, NeedsPostgres, PlanRun, Rounds, operators_of
from nodes.sql.locks import Lock, RowLocks, WaitPolicy
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan
from nodes.sql.plans.inline import InlineSelect
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.pushdown.expressions import last_parameter
from nodes.sql.schema import TableDef
from nodes.sql.time_budget import check_copies
from txstore.protocol.requests import Value

MAX_ROWS = 500  # a statement reads at most this many rows
MAX_VALUES = 10_000  # one fragment returns at most this many values
MAX_ROUNDS = 64  # a plan caches this many of the rounds that its runs have taken


class Lookup:
    """Reads the rows of a table or an index whose keys begin with one of some prefixes of `depth` values. With the
    depth 0, that is a scan, or an ordered range. `row_filter` has its further conditions and its order."""

    def __init__(self, table: TableDef, depth: int, row_filter: RowFilter) -> None:
        self.table = table
        self.max_rows = min(MAX_ROWS, MAX_VALUES // len(table.columns))
        self.value_count = last_parameter(
            " ".join([*row_filter.conjuncts, *[equal[0][0] for equal in row_filter.equal]])
        )
        self._keyed = [table.columns[position].sql for position in table.primary_key[:depth]]
        self._stops_early = read_fragments.reads_first_keys(table, row_filter)
        self._is_index_range = not depth and read_fragments.reads_index_range(table, row_filter)
        self._is_scan = not (self._keyed or self._stops_early or read_fragments.has_key_range(table, row_filter))
        head = f"SELECT * FROM (SELECT {column_list(table)} FROM "
        lists = [*[compared for compared, _ in row_filter.equal], self._keyed]
        order = ", ".join([read_fragments.sort_key_sql(table, key) for key in row_filter.order])
        tail = f") WHERE {sizes.byte_limit_sql(table.columns, MAX_RESULT_BYTES)}"
        self._sql = SearchSql(table, head, row_filter.conjuncts, self.value_count, lists, order, True, tail)

    def fragments(
        self,
        context: ReadContext,
        keys: Tuples,
        values: list[Value],
        lists: list[list[Value]],
        window: Window | None = None,
    ) -> dict[str, Fragment]:
        """Returns one fragment for each shard that may have rows with these key prefixes.

        `values` are the parameters of the conditions, and `lists` has the values of each further equality. Without a
        `window`, it asks for all rows.
        """
        if not keys:
            return {}
        values = values[: self.value_count] + [value for listed in lists for value in listed]
        lengths = [len(listed) for listed in lists]
        fragments = {}
        for name, (shard_keys, locks) in read_fragments.route(context, self.table, keys).items():
            # One more row than `max_rows` shows that the shard has too many.
            skipped, count = (0, self.max_rows + 1) if window is None else window.share_of(name)
            fragments[name] = self._fragment(context, shard_keys, locks, values, lengths, skipped, count)
        return fragments

    def _fragment(
        self,
        context: ReadContext,
        keys: Tuples,
        locks: list[Lock],
        values: list[Value],
        lengths: list[int],
        skipped: int,
        count: int,
    ) -> Fragment:
        table = self.table
        has_few_keys = (
            bool(self._keyed) and len(values) + len(keys) * len(self._keyed) < read_fragments.MAX_KEYS_ON_LOOP
        )
        keys = read_fragments.padded(context, keys)
        sql, snapshot_sql, condition = self._sql.text((*lengths, len(keys)))
        params = values + [value for key in keys for value in key] + [count, skipped]
        fragment = Fragment(context.statement, sql, params, [(table.id, table.version)], locks, False, snapshot_sql)
        fragment.condition = condition
        fragment.point = has_few_keys and len(self._keyed) == len(table.primary_key)
        stops_early = self._stops_early and skipped + count <= read_fragments.MAX_KEYS_ON_LOOP
        fragment.is_narrow = has_few_keys or stops_early or (self._is_index_range and not skipped)
        fragment.is_scan = self._is_scan
        if context.wait != WaitPolicy.WAIT:
            fragment.rows = RowLocks(context.mode, context.wait, 0)
        return fragment


class PathReader:
    """Holds the lookups of one access path of a scan, whose filter has the form `shape`."""

    def __init__(self, table: TableDef, path: AccessPath, shape: RowFilter) -> None:
        self.path = path
        self._table = table
        self._shape = shape
        self._keyed = path.keys[: path.depth]
        self._compared = [exprs[0] for exprs, _ in shape.equal]
        self.unlimited = self._lookups(is_limited=False)
        self.limited = self._lookups(is_limited=True) if shape.limit else []
        # The lookup of the rows applies the conditions that the index lacks, so that later scans get fewer keys.
        self.by_key = Lookup(table, len(table.primary_key), RowFilter([], () if path.is_exact else shape.conjuncts))

    def _lookups(self, is_limited: bool) -> list[Lookup]:
        """Returns the lookups that together make the search."""
        path = self.path
        shape = self._shape
        if path.index is None:
            others = [equal for equal in shape.equal if equal[0][0] not in self._keyed]
            filters = [replace(shape, equal=others, order=shape.order if is_limited else [])]
        else:
            filters = access_paths.entry_filters(path, shape, is_limited)
        return [Lookup(path.index or self._table, path.depth, replace(part, limit=int(is_limited))) for part in filters]

    def keys(self, wanted: list[list[Value]]) -> tuple[Tuples, list[list[Value]]]:
        """Returns the key prefixes, and the values of the other equalities. `wanted` has the values of all equalities.
        Raises NeedsPostgres.
        """
        # Each part of the key takes the shortest list of values that an equality gives it.
        choices: dict[str, list[Value]] = {compared: [value] for compared, value in self.path.tested.items()}
        lists = []
        for compared, values in zip(self._compared, wanted, strict=True):
            if compared not in self._keyed:
                lists.append(values)
            elif len(values) <= len(choices.get(compared, values)):
                choices[compared] = values
        parts = [choices[compared] for compared in self._keyed]
        if prod(map(len, parts)) + sum(map(len, lists)) > MAX_ROWS:
            raise NeedsPostgres("it names too many keys")
        keys = list(product(*parts))
        if len(keys) > 1:
            check_copies(chain.from_iterable(keys))
        return keys, lists


class Search:
    """Holds the first read of a scan in one run: the `fragments` of each of its `lookups`.

    It is that of the index, if the path has one. With a `window`, it reads only the first rows.
    """

    def __init__(
        self,
        operator: ScanOperator,
        reader: PathReader,
        window: Window | None,
        run: SelectRun,
        keys: Tuples,
        lists: list[list[Value]],
        values: list[Value],
    ) -> None:
        """Builds the fragments. The last three parameters are as in `Lookup.fragments`."""
        self.operator = operator
        self.reader = reader
        self.window = window
        self.context = context = operator.context(run.context)
        self.lookups = reader.unlimited if window is None else reader.limited
        if reader.path.index is not None:  # it has encoded keys, and no other conditions than its bounds
            keys = access_paths.encoded_prefixes(reader.path, keys)
            lists = []
        self.fragments = [lookup.fragments(context, keys, values, lists, window) for lookup in self.lookups]
        self.choice: Choice | None = None  # only if statistics have estimated it


class ScanOperator:
    """Finds the rows of the scan `number`. The scans in `done` have run before it, and may give it keys."""

    def __init__(self, plan: GatherPlan, number: int, done: frozenset[int]) -> None:
        self.number = number
        self.scan = scan = plan.scans[number]
        self.stored = plan.tables[scan.table]
        self.top_n = plan.top_n if plan.top_n is not None and plan.top_n.scan == number else None
        self._parameters = plan.parameters
        self._is_only_scan = len(plan.scans) == 1 and isinstance(plan.inline_plan, InlineSelect)
        self._equal = [equal for equal in scan.equal if equal.source is None or equal.source[0] in done]
        self._shape = shape_of(scan, self._equal, scan.first_by if self.top_n is None else self.top_n.order)
        self._shape.is_full_order = self.top_n is None or self.top_n.is_full_order
        self._paths = access_paths.candidates(self.stored, self._shape)
        self._readers: dict[int, PathReader] = {}  # by the id of the index, or 0
        obvious = _obvious_path(self._paths)
        self._obvious = None if obvious is None else self._reader(obvious)

    def _reader(self, path: AccessPath) -> PathReader:
        id = 0 if path.index is None else path.index.id
        if id not in self._readers:
            self._readers[id] = PathReader(self.stored.table, path, self._shape)
        return self._readers[id]

    def context(self, base: ReadContext) -> ReadContext:
        """Returns `base` with the locks that this scan needs. A read at a snapshot takes none."""
        if base.at_snapshot:
            return base
        return ReadContext(base.statement, base.shards, self.scan.writes, self.scan.wait, row_mode=self.scan.row_mode)

    def search(self, run: SelectRun) -> Search | None:
        """Returns the first read, or None if no row can match. Raises NeedsPostgres."""
        wanted = [self._values_of(equal, run) for equal in self._equal]
        if not all(wanted):
            return None
        limit = self._limit(run) if self._shape.limit else 0
        if (reader := self._obvious) is not None and run.estimator.context is None:  # EXPLAIN shows the estimates
            keys, lists = reader.keys(wanted)
            if (reader.path.is_unique and len(keys) == 1) or self._needs_no_estimate(reader.path, keys, limit, run):
                return Search(self, reader, None, run, keys, lists, run.values if reader.path.index is None else [])
        row_filter = self._filter(wanted, run)
        if row_filter.is_empty:
            return None
        reader, window, choice = self._cheapest(row_filter, run)
        keys, lists = reader.keys(wanted)
        bounds = [value for _, value in access_paths.entry_bounds(reader.path, row_filter)]
        search = Search(self, reader, window, run, keys, lists, run.values if reader.path.index is None else bounds)
        search.choice = choice
        return search

    def cost(self, run: SelectRun) -> float | None:
        """Returns the cost of reading the scan now, as scan_order.py needs it."""
        row_filter = self._filter([self._values_of(equal, run) for equal in self._equal], run)
        statistics = run.estimator.of(self.stored.table)
        return scan_order.cost_of(self.stored, row_filter, statistics, len(run.context.shards.live))

    def _needs_no_estimate(self, path: AccessPath, keys: Tuples, limit: int, run: SelectRun) -> bool:
        """Returns whether the obvious path is certainly good enough for these keys."""
        if path.is_unique:
            return (len(keys) <= costs.FEW_KEYS or len(self._paths) == 1) and not 0 < limit < len(keys)
        if limit or path.index is None:
            return not limit
        statistics = run.estimator.of(self.stored.table)
        entries = statistics.rows * statistics.equal_selectivity(path.keys[: path.depth], keys)
        return entries * costs.ENTRY_COST < costs.SCAN_COST or not costs.is_known(statistics)

    def _limit(self, run: SelectRun) -> int:
        """Returns how many first rows the scan needs, or 0 for all."""
        if self.top_n is not None and run.first_rows is not None:
            return run.first_rows.limit
        return 0 if self.scan.first_by is None else self.scan.first_count

    def _filter(self, wanted: list[list[Value]], run: SelectRun) -> RowFilter:
        row_filter = filter_of(self.scan, list(zip(self._equal, wanted, strict=True)), run.values)
        row_filter.order = self._shape.order
        row_filter.is_full_order = self._shape.is_full_order
        row_filter.limit = self._limit(run)
        row_filter.is_locking = run.estimator.is_locking and not run.context.at_snapshot
        if self.top_n is not None and run.first_rows is not None:
            row_filter.offset = run.first_rows.skippable
            row_filter.tries = run.first_rows.tries
        return row_filter

    def _cheapest(self, row_filter: RowFilter, run: SelectRun) -> tuple[PathReader, Window | None, Choice | None]:
        """Chooses the path, and returns the fields of its `Search`.

        Raises NeedsPostgres before any read if that would probably find too many rows.
        """
        table = self.stored.table
        statistics = run.estimator.of(table)
        choice = costs.choose(self.stored, row_filter, statistics, self._paths)[0]
        path = choice.path
        reader = self._reader(path)
        expected = choice.returned
        window = None
        if choice.limit:
            lookups = reader.limited
            window = ordered_ranges.window_of(choice, table, run.context.shards, row_filter.tries, len(lookups) == 1)
            if window.max_rows > lookups[0].max_rows:  # the filter may still leave few rows
                window = None
                expected += choice.offset
        is_known = costs.is_known(statistics)
        is_reliable = is_known and (path.index is not None or not row_filter.other_conditions)
        is_whole_index = path.index is not None and not (window or path.depth or path.is_bounded or path.is_partial)
        if is_whole_index or (is_reliable and expected > MAX_ROWS):
            raise NeedsPostgres("it would find too many rows")
        if self._is_only_scan and len(self._paths) > 1 and path.index is None and not (window or path.depth):
            raise NeedsPostgres("no index helps, so the shards should run the statement")
        return reader, window, choice if is_known else None

    def _values_of(self, equal: EqualityFilter, run: SelectRun) -> list[Value]:
        """Returns the distinct values that an equality allows, in comparable form."""
        wanted: Sequence[Value] | None
        if equal.source is None:
            wanted = fixed_values(equal, run.values, self._parameters)
        else:
            scan, column = equal.source
            wanted = equal.constants + [row[column] for row in run.rows_by_scan[scan]]
        if wanted is None:
            raise NeedsPostgres("only PostgreSQL can read its keys")
        return comparable_values(equal, wanted)


def _obvious_path(paths: Sequence[AccessPath]) -> AccessPath | None:
    """Returns the path by a unique key, or the only one that has nothing but values for its keys, or else None."""
    if len(paths) == 1:
        return paths[0]
    plain = [path for path in paths if path.depth and not (path.is_bounded or path.allowed or path.tested)]
    is_only = len(paths) == 2 and plain == paths[1:] and not paths[0].is_bounded
    return next((path for path in plain if path.is_unique or is_only), None)


class SearchOperators:
    """Holds the scan operators of a plan, for each of the rounds that its runs have taken.

    `fallbacks` counts the runs in a row that were left to PostgreSQL, so that the gateway can stop trying the inline
    plan. The gateway sets the `estimator` for the run that it begins next.
    """

    def __init__(self, plan: GatherPlan) -> None:
        self.fallbacks = 0
        self.estimator = NO_ESTIMATOR
        self.scan_count = sum(map(len, plan.rounds))
        self._plan = plan
        self._rounds: dict[tuple[frozenset[int], int], tuple[scan_order.Round, dict[int, ScanOperator]]] = {}

    def next_round(self, run: SelectRun, leading: int) -> list[ScanOperator]:
        """Returns the operators that the run reads with next. `leading` is as in scan_order.py."""
        plan = self._plan
        done = frozenset(run.rows_by_scan)
        if (known := self._rounds.get((done, leading))) is None:
            if len(self._rounds) >= MAX_ROUNDS:
                self._rounds.clear()
            by_form = scan_order.by_form(plan, done, leading)
            known = by_form, {number: ScanOperator(plan, number, done) for number in [*by_form.ready, *by_form.rivals]}
            self._rounds[done, leading] = known
        next_round, operators = known
        numbers = next_round.ready
        if next_round.rivals:
            scan_costs = {number: operators[number].cost(run) for number in next_round.rivals}
            numbers = scan_order.by_cost(plan, next_round, scan_costs)
        return [operators[number] for number in numbers]


def search_operators(plan: GatherPlan, inline_plan: InlineSelect) -> SearchOperators:
    """Returns the plan's operators, which its first run builds."""
    return operators_of(inline_plan, partial(SearchOperators, plan))


class SelectRun(PlanRun):
    """Runs a SELECT, or the search of a write."""

    def __init__(self, inline_plan: InlineSelect, gathered: GatherStatement, context: ReadContext) -> None:
        super().__init__(gathered, context)
        self.values: list[Value] = []  # of the parameters, as the engine stores them
        self.rows_by_scan: dict[int, list[Row]] = {}  # in the order of their reads
        self.first_rows: FirstRows | None = None  # of a LIMIT
        self.is_searching = True
        self._inline_plan = inline_plan
        self._operators = search_operators(gathered.plan, inline_plan)
        self.estimator = NO_ESTIMATOR
        # These three describe the latest read of the scan that gives the order for a LIMIT.
        self._is_truncated = False
        self._is_skipping = False
        self._skipped = 0

    def rounds(self) -> Rounds:
        """Yields up to two reads for each round of scans: their searches, and then the rows to which index entries
        point.

        If a LIMIT has read too few rows for a full result, it reads that scan and the later ones again.
        """
        plan = self.gathered.plan
        self.estimator = self._operators.estimator
        self.values = values = evaluation.stored_values(self.gathered)
        limited = -1
        if plan.top_n is not None:
            wanted, offset = [int(value or 0) for value in ComputeValues(plan.top_n.limit, values).run()]
            self.first_rows = FirstRows(plan, wanted, offset)
            limited = plan.top_n.scan
        leading = limited
        is_explained = self.estimator.context is not None
        while True:
            while len(self.rows_by_scan) < self._operators.scan_count:
                operators = self._operators.next_round(self, leading)
                searches = [search for operator in operators if (search := operator.search(self)) is not None]
                parts = _together([fragments for search in searches for fragments in search.fragments])
                if is_explained:
                    self._note_estimates(searches, is_lookup=False)
                answers = (yield parts) if parts else {}
                self.rows_by_scan.update({operator.number: [] for operator in operators})
                lookups = [self._on_searched(search, answers) for search in searches]
                if any(lookups):
                    if is_explained:
                        self._note_estimates(searches, is_lookup=True)
                    answers = yield _together(lookups)
                    for search, lookup in zip(searches, lookups, strict=True):
                        for _, rows in self._take(search.reader.by_key, lookup, answers):
                            self.rows_by_scan[search.operator.number] += rows
                if sum(map(len, self.rows_by_scan.values())) > min(MAX_ROWS, self.context.max_rows):
                    raise NeedsPostgres("it finds too many rows")
            self._evaluate()
            if self.first_rows is None or not self._is_truncated:
                break
            own_count = self._count_own_results()
            if own_count is not None and own_count >= self.first_rows.wanted:
                break
            self.first_rows.grow(own_count, self._is_skipping)
            self.rows_by_scan = dict(takewhile(lambda item: item[0] != limited, self.rows_by_scan.items()))
            self._is_truncated = False
            self._skipped = 0
            leading = -1
        yield {}

    def _count_own_results(self) -> int | None:
        """Works like `ordered_ranges.count_own_results`, also if the scan of the LIMIT is not shared."""
        plan = self.gathered.plan
        top_n = plan.top_n
        if top_n is None or not top_n.is_shared:
            return self.row_count
        table = plan.scans[top_n.scan].table
        others = [row for scan, rows in self.rows_by_scan.items() if plan.scans[scan].table == table for row in rows]
        own = self.rows_by_scan[top_n.scan]
        return ordered_ranges.count_own_results(plan.tables[table].table, top_n, own, others, self.result)

    def _evaluate(self) -> None:
        """Computes the result from the rows of all scans."""
        plan = self.gathered.plan
        by_table: dict[int, list[Row]] = {}
        for scan, scanned in self.rows_by_scan.items():
            by_table.setdefault(plan.scans[scan].table, []).extend(scanned)
        inline_plan = self._inline_plan
        values = self.values
        if self._skipped:  # the query ends with its OFFSET
            values = [*values, self._skipped]
            query = ShardSql(f"{inline_plan.query.current} - ?{len(values)}", values=len(values))
            inline_plan = InlineSelect(query, inline_plan.folded)
        self.result = evaluation.select(plan, inline_plan, values, by_table)
        self.row_count = len(self.result)

    def _note_estimates(self, searches: list[Search], is_lookup: bool) -> None:
        """Sets the `estimated_rows` of the next round, for EXPLAIN."""
        self.estimated_rows = {}
        for search in searches:
            choice = search.choice
            if choice is not None and (choice.path.index is not None or not is_lookup):
                id = (search.reader.by_key if is_lookup else search.lookups[0]).table.id
                self.estimated_rows[id] = self.estimated_rows.get(id, 0) + (
                    choice.matches if is_lookup else choice.returned
                )

    def _on_searched(self, search: Search, answers: Answers) -> dict[str, Fragment]:
        """Takes the answers to a search. Stores the rows, or returns the read of those to which the entries of an index
        point.
        """
        operator = search.operator
        index = search.reader.path.index
        window = search.window
        pieces: list[tuple[str, list[Row]]] = []
        for lookup, fragments in zip(search.lookups, search.fragments, strict=True):
            pieces += self._take(lookup, fragments, answers)
        if window is None:
            rows = [row for _, piece in pieces for row in piece]
        else:
            merged = ordered_ranges.merge(search.lookups[0].table, window, pieces)
            rows = merged.rows
            if operator.top_n is not None:
                self._is_truncated = merged.is_truncated
                self._is_skipping = window.offset > 0
                self._skipped = merged.skipped
        if len(rows) > MAX_ROWS:
            raise NeedsPostgres("it finds too many rows")
        if index is None:
            self.rows_by_scan[operator.number] = rows
            return {}
        keys = [indexes.row_key(index, entry) for entry in rows]
        return search.reader.by_key.fragments(search.context, keys, self.values, [])

    def _take(self, lookup: Lookup, fragments: dict[str, Fragment], answers: Answers) -> list[tuple[str, list[Row]]]:
        """Returns each fragment's shard and rows, and removes their answers, which come next on their shards."""
        pieces = []
        for shard in fragments:
            answer = answers[shard][0]
            answers[shard] = answers[shard][1:]  # a copy, because a shard on this node may still use the same list
            self.scanned_rows += max(len(answer.rows), answer.scanned)
            if len(answer.rows) > lookup.max_rows:
                raise NeedsPostgres("a shard has more rows than it has sent")
            pieces.append((shard, answer.rows))
        return pieces


def _together(searches: list[dict[str, Fragment]]) -> FragmentsByShard:
    parts: FragmentsByShard = {}
    for search in searches:
        for shard, fragment in search.items():
            parts.setdefault(shard, []).append(fragment)
    return parts
