"""Chooses among the access paths of a filter by their estimated costs (docs/architecture/sql.md#access-paths).

A *cost* counts the rows that the shards scan. Start reading at `choose`. The general search (reads.py) and the inline
plans both use it, and scan_order.py compares its costs for the scans of a join.

Without statistics, the defaults of estimates.py make the form decide: a longer prefix wins, and any index beats a scan.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, inf, prod, sqrt
from typing import Protocol

from msgspec.structs import replace

from nodes.sql.binding import MAX_LOCKED_KEYS
from nodes.sql.gather import access_paths
from nodes.sql.gather.access_paths import AccessPath
from nodes.sql.gather.estimates import UNKNOWN, TableStatistics
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import TableDef
from txstore.protocol.requests import StatementContext

LOOKUP_COST = 2  # of reading the row to which an entry points, or of sending a row to the gateway
ENTRY_COST = 1 + LOOKUP_COST
SCAN_COST = 300  # a scan costs this much more, because it asks all shards and may lock the whole table
# A read without a key prefix locks a whole table or index. That is as bad as the most keys that are locked one by one.
LOCK_COST = ENTRY_COST * MAX_LOCKED_KEYS
FEW_KEYS = 100  # a unique key with at most this many values is taken without an estimate
# The gateway handles each entry, which takes much longer than a shard needs to scan a row. So an index serves at most
# MAX_ENTRIES rows, or one in MAX_ENTRY_RATIO of a large table.
MAX_ENTRIES = 5_000
MAX_ENTRY_RATIO = 25
# A read without locks turns to a scan sooner (`is_slower_than_scan`), if that has at most SCANNED_PER_ENTRY rows for
# each entry, which is the factor by which we may exceed PostgreSQL's rows. Up to FEW_ENTRIES always count as faster.
FEW_ENTRIES = 1_000
SCANNED_PER_ENTRY = 3
SORTED_AGAIN_ROWS = 500.0  # see `_Estimate._limit`
UNKNOWN_SELECTIVITY = 0.9  # of the conditions that no statistics describe; it is high, because a reader can try again
_LAST_CHARACTER = "\U0010ffff"


class StatisticsSource(Protocol):
    """Has a node's statistics of tables (nodes/gateway/execution/table_statistics.py)."""

    def of(self, table: TableDef) -> TableStatistics: ...
    def shown_to(self, table: TableDef, user: int, context: StatementContext) -> TableStatistics: ...
    def report(self, table: TableDef, estimated_rows: float, found_rows: int) -> None: ...


class Estimator:
    """Gives one statement of `user` its statistics. An EXPLAIN has a `context`, and gets only what its role may see.

    It `is_locking` if the statement's reads take locks, unless they are `ReadContext.at_snapshot`.
    """

    def __init__(self, source: StatisticsSource | None = None, user: int = 0, is_locking: bool = False) -> None:
        self.is_locking = is_locking
        self.context: StatementContext | None = None
        self.has_guessed = False  # a table was not sampled yet
        self._source = source
        self._user = user

    def of(self, table: TableDef) -> TableStatistics:
        """Returns the table's statistics. The node then keeps them fresh, so call it only if there is a choice."""
        if self._source is None:
            return UNKNOWN
        if self.context is None:
            statistics = self._source.of(table)
            self.has_guessed |= statistics is UNKNOWN
            return statistics
        return self._source.shown_to(table, self._user, self.context)

    def report(self, table: TableDef, estimated_rows: float | None, found_rows: int) -> None:
        """Tells how many rows a search without a limit has found, so that wrong statistics are renewed."""
        if self._source is not None and self.context is None and estimated_rows is not None:
            self._source.report(table, estimated_rows, found_rows)


NO_ESTIMATOR = Estimator()


@dataclass
class Choice:
    """Holds an access path with its key `prefixes`, and the estimates for one filter.

    Unless `limit` is 0, the search stops after that many rows or entries, of which it may skip `offset`. About
    `returned` of them come back, and `matches` rows satisfy the whole filter. In its order, `tie_rows` have the
    same values. `cluster_rows` neighbours are on the same shard, and so are the `null_rows` with which it begins.
    """

    path: AccessPath
    prefixes: Tuples
    cost: float
    returned: float
    matches: float
    limit: int = 0
    offset: int = 0
    tie_rows: float = 0.0
    cluster_rows: float = 1.0
    null_rows: float = 0.0


def is_known(statistics: TableStatistics) -> bool:
    """Returns whether the statistics describe values, and not just a number of rows."""
    return bool(statistics.frequencies)


def max_entries(statistics: TableStatistics) -> int:
    """Returns the number of entries beyond which a scan is faster than their lookups."""
    return max(MAX_ENTRIES, statistics.rows // MAX_ENTRY_RATIO if is_known(statistics) else 0)


def is_slower_than_scan(choice: Choice, row_filter: RowFilter, statistics: TableStatistics) -> bool:
    """Returns whether the gateway would need longer for the entries of an index than the shards for a scan.

    With a limit, only the entries of unwanted rows count, because a scan would send the first rows of each shard.
    """
    if row_filter.is_locking or not is_known(statistics):
        return False
    entries = choice.returned - (choice.matches if choice.limit else 0)
    return entries > max(FEW_ENTRIES, statistics.rows / SCANNED_PER_ENTRY)


def choose(
    stored: IndexedTable, row_filter: RowFilter, statistics: TableStatistics, paths: Sequence[AccessPath] = ()
) -> list[Choice]:
    """Returns the paths that are cheaper than the table itself, the cheapest first, and then that of the table.

    `paths` are the filter's `candidates`, if the caller has them.
    """
    if not all(tuples for _, tuples in row_filter.equal):  # no row can match, and there is no key to search by
        return [Choice(AccessPath(None, ()), [()], 0.0, 0.0, 0.0)]
    estimate = _Estimate(stored.table, row_filter, statistics)
    paths = paths or access_paths.candidates(stored, row_filter)
    direct = estimate.of(paths[0]) if paths[0].depth or row_filter.limit else None
    if direct is not None and direct.path.is_unique and len(direct.prefixes) <= FEW_KEYS:
        return [direct]
    by_index = [estimate.of(path) for path in paths[1:] if path.is_usable(row_filter)]
    if len(by_index) > 1:
        by_index.sort(key=lambda choice: (choice.cost, -choice.path.depth, not choice.path.is_ordered))
    if direct is None and by_index and by_index[-1].cost < SCAN_COST:  # no scan is as cheap, so it needs no estimate
        matches = by_index[0].matches
        return [*by_index, Choice(paths[0], [()], SCAN_COST, matches, matches)]
    direct = direct or estimate.of(paths[0])
    cost_to_beat = estimate.cost_to_beat(direct)
    return [*[choice for choice in by_index if choice.cost < cost_to_beat], direct]


def best_index(stored: IndexedTable, row_filter: RowFilter) -> TableDef | None:
    """Returns the index that the form of a filter suggests, or None if the table itself is at least as good.

    The filter's values may be placeholders.
    """
    return choose(stored, replace(row_filter, tries=1), UNKNOWN)[0].path.index


class _Estimate:
    """Estimates the access paths of one filter."""

    def __init__(self, table: TableDef, row_filter: RowFilter, statistics: TableStatistics) -> None:
        self._table = table
        self._filter = row_filter
        self._is_known = is_known(statistics)
        self._statistics = statistics if self._is_known else UNKNOWN
        self._equal: dict[str, float] = {}
        self._others = row_filter.other_conditions
        # Only statistics can show that IS NOT NULL leaves few rows.
        self._not_null = [name for name in map(access_paths.not_null_column, self._others) if name and self._is_known]
        # These expressions have a range, a pattern with a fixed start, or IS NOT NULL.
        bounded = [compared for compared, _, _ in row_filter.ranges] + self._not_null
        self._bounded = list(dict.fromkeys(bounded + [compared for compared, start in row_filter.patterns if start]))

    def cost_to_beat(self, direct: Choice) -> float:
        """Returns the cost below which an index is preferred. Only statistics can show that a full scan is better."""
        path = direct.path
        is_full_scan = not (path.depth or path.is_bounded or (direct.limit and path.order and path.is_ordered))
        return inf if is_full_scan and not self._is_known else direct.cost

    def of(self, path: AccessPath) -> Choice:
        """Returns the estimates for a path. The cost of an index is infinite if it would find too many rows."""
        row_filter = self._filter
        prefixes = path.prefixes(row_filter)
        searched = self._searched_rows(path, prefixes)
        passing = self._passing(path)
        choice = Choice(path, prefixes, searched, searched, searched * passing)
        if path.may_stop(row_filter):
            self._limit(choice, passing)
        if row_filter.is_locking and not path.depth:
            choice.cost += LOCK_COST
        if path.index is None:
            choice.cost += 0 if path.depth else SCAN_COST
            choice.returned = choice.matches
            return choice
        choice.cost += LOOKUP_COST * choice.returned
        is_narrowed = path.depth > 0 or path.is_partial or (path.is_bounded and path.keys[0] in self._bounded)
        choice.cost += 0 if is_narrowed else SCAN_COST
        is_too_large = self._is_known and choice.returned > max_entries(self._statistics)
        if not (is_narrowed or (choice.limit and path.order)) or is_too_large or len(prefixes[0]) < path.depth:
            choice.cost = inf
        return choice

    def _limit(self, choice: Choice, passing: float) -> None:
        """Lets the search stop early, and adapts its estimates. The fraction `passing` of its rows is wanted."""
        path = choice.path
        row_filter = self._filter
        wanted = float(row_filter.limit)
        if row_filter.tries and not path.is_exact:
            # The conditions that follow the search leave only some rows, and chance may leave fewer.
            is_estimated = self._is_known and path.index is not None
            wanted = (wanted + 1.5 * sqrt(wanted)) / (passing if is_estimated else UNKNOWN_SELECTIVITY)
        if row_filter.tries and not path.is_full_order and self._is_known:
            wanted += (tie_rows := self._tie_rows(path))
            choice.tie_rows = tie_rows
        elif not path.is_full_order and row_filter.is_full_order:
            wanted += 1  # one more row shows whether the last one has ties
        offset = row_filter.offset if path.is_exact and path.order else 0
        if row_filter.tries > 1 and self._is_known and not (path.is_ordered or offset):
            # Each try sorts all rows again, so it takes enough of them to be worth that.
            least = min(choice.returned / MAX_ENTRY_RATIO, SORTED_AGAIN_ROWS)
            wanted = max(wanted, least * MAX_ENTRY_RATIO ** min(row_filter.tries - 2, 10))
            if 2 * wanted > choice.returned:
                return
        if path.index is not None and wanted - offset > max_entries(self._statistics):
            return
        choice.limit = ceil(wanted)
        choice.offset = offset
        choice.cluster_rows = self._cluster_rows(path)
        # A descending order begins with the NULLs, which may be far more than the rows of any value.
        if path.index is not None and path.order and path.order[0].is_descending and not path.is_bounded:
            statistics = self._statistics
            choice.null_rows = statistics.rows * statistics.null_selectivity(path.keys[0]) if self._is_known else 0.0
        walked = min(choice.returned, max(wanted, row_filter.limit / passing))
        choice.cost = walked if path.is_ordered else choice.returned
        choice.returned = max(0.0, walked - offset)
        choice.matches = max(0.0, min(choice.matches, wanted) - offset)

    def _searched_rows(self, path: AccessPath, prefixes: Tuples) -> float:
        """Returns how many rows are within the path's prefixes and bounds."""
        statistics = self._statistics
        # Without statistics, a long list of keys is no reason to prefer another index.
        count = len(prefixes) if self._is_known else 1
        if path.is_unique:
            return float(count)
        keys = path.keys[: len(prefixes[0])]
        nulls = [compared for compared, value in path.tested.items() if value is None]
        if nulls:
            prefixes = [tuple([value for value in prefix if value is not None]) for prefix in prefixes]
            keys = tuple([compared for compared in keys if compared not in nulls])
        selectivity = statistics.equal_selectivity(keys, prefixes[:count])
        selectivity *= prod([statistics.null_selectivity(compared) for compared in nulls])
        # The condition of a partial index may be what the keys say once more.
        selectivity = min(selectivity, statistics.index_selectivity(path.index))
        if path.is_bounded:
            selectivity *= self._range_selectivity(path.keys[path.depth], path.index is not None)
        return 1 + statistics.rows * selectivity  # the 1 lets a unique key win against any other

    def _passing(self, path: AccessPath) -> float:
        """Returns the fraction of the searched rows that satisfy the other conditions too."""
        statistics = self._statistics
        bounded = path.keys[path.depth] if path.is_bounded else ""
        passing = prod(self._equalities(path.served))
        passing *= prod([self._range_selectivity(compared, True) for compared in self._bounded if compared != bounded])
        others = [condition for condition in self._others if condition not in path.applied]
        tests = [access_paths.tested_column(condition) for condition in others]
        for column, value in [test for test in tests if test is not None] if self._is_known else ():
            is_null = value is None
            passing *= (
                statistics.null_selectivity(column) if is_null else statistics.equal_selectivity((column,), [(value,)])
            )
        return max(passing * (UNKNOWN_SELECTIVITY if None in tests else 1.0), 1 / (1 + statistics.rows))

    def _equalities(self, served: set[str]) -> list[float]:
        """Returns the selectivity of the strictest equality on each expression that is not `served`."""
        known = self._equal
        skipped = served.union(known)
        for exprs, tuples in [equal for equal in self._filter.equal if equal[0][0] not in skipped]:
            share = self._statistics.equal_selectivity(tuple(exprs), tuples if self._is_known else tuples[:1])
            known[exprs[0]] = min(share, known.get(exprs[0], 1.0))
        return [share for compared, share in known.items() if compared not in served]

    def _range_selectivity(self, compared: str, with_patterns: bool) -> float:
        ranges = list(self._filter.ranges)
        for expression, start in self._filter.patterns if with_patterns else ():
            ranges += [(expression, ">=", start), (expression, "<", start + _LAST_CHARACTER)] if start else []
        if not self._is_known:  # a placeholder is no NULL
            ranges = [(expression, operator, 0) for expression, operator, _ in ranges]
        values = 1 - self._statistics.null_selectivity(compared) if compared in self._not_null else 1.0
        return min(values, self._statistics.range_selectivity(compared, ranges))

    def _tie_rows(self, path: AccessPath) -> float:
        """Returns how many of the searched rows have the same values in the path's order, on average."""
        if path.index is None:
            sorted_by = [self._table.columns[sort_key.column].sql for sort_key in path.order]
        else:
            sorted_by = [path.keys[sort_key.column] for sort_key in path.order if sort_key.column < len(path.keys)]
        expressions = tuple(dict.fromkeys([*path.keys[: path.depth], *sorted_by]))
        return max(1.0, self._statistics.rows * self._statistics.average_selectivity(expressions))

    def _cluster_rows(self, path: AccessPath) -> float:
        """Returns how many rows or entries have the same shard key, on average."""
        table = self._table
        if path.index is not None:
            return max(1.0, self._statistics.rows_per_prefix(table, path.index, 1))
        if len(table.shard_by) == len(table.primary_key):
            return 1.0
        shard_key = tuple([table.columns[position].sql for position in table.shard_by])
        return max(1.0, self._statistics.rows * self._statistics.average_selectivity(shard_key))
