"""Decides by the values of one run which unions of searches (unions.py) are read, and collects their keys.

A union is worth it if it costs less than each of its *rivals*: reading the scan by itself, through a join, or along the
order of a LIMIT until enough rows have matched. The costs are those of costs.py. The classes are computations like
those in steps.py, which nodes/gateway/execution/union_searches.py runs.
"""

from __future__ import annotations

from math import ceil
from typing import Any, ClassVar, NamedTuple

import msgspec
from msgspec.structs import replace

from nodes.sql.gather import costs, rows
from nodes.sql.gather.estimates import TableStatistics
from nodes.sql.gather.read_fragments import compared_of
from nodes.sql.gather.reads import VALUE_BYTES
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import ComputeValues, comparable_values, filter_of, fixed_values
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan, KeySearch, Scan, UnionFilter
from nodes.sql.schema import TableDef
from txstore.errors import StoreError

MAX_KEYS = 5_000  # a search that finds more rows on one shard is given up
MIN_TABLE_ROWS = 100  # a smaller table is scanned
ROUND_COST = 30  # of waiting for one more read
SEARCH_BYTES = 100  # each search adds this to the `size` of a `ChooseUnions`
WALK_RISK = 3  # a walk along an order counts this many times, because it reads all rows if too few match


class _Estimate(NamedTuple):
    """Holds the cost of a search, and the number of keys that it finds."""

    cost: float
    rows: float


class ChooseUnions(msgspec.Struct, array_like=True, tag="choose unions"):
    """Computes which scans of the plan get a union, each with one search for every branch.

    `values` are those of the statement's parameters, and `statistics` describe the plan's tables.
    """

    result_type: ClassVar[Any] = dict[int, list[KeySearch]]

    plan: GatherPlan
    values: list[Any]
    statistics: list[TableStatistics]

    @property
    def size(self) -> int:
        searches = sum([len(branch) for union in self.plan.unions for branch in [*union.branches, union.rivals]])
        elements = sum([len(value) for value in self.values if isinstance(value, list)])
        return SEARCH_BYTES * searches + VALUE_BYTES * elements

    def run(self, _: object = None) -> dict[int, list[KeySearch]]:
        try:
            offers = [(union.scan, *self._offer(union)) for union in self.plan.unions]
        except StoreError:  # a value such as `1 / $1` has failed, which PostgreSQL may never compute
            return {}
        chosen: dict[int, list[KeySearch]] = {}
        for number, saving, searches in sorted(offers, key=lambda offer: -offer[1]):
            # One union is enough for scans that are joined.
            sources = [equal.source[0] for equal in self.plan.scans[number].equal if equal.source is not None]
            if saving > 0 and chosen.keys().isdisjoint([number, *sources]):
                chosen[number] = searches
        return chosen

    def _offer(self, union: UnionFilter) -> tuple[float, list[KeySearch]]:
        """Returns how much the union saves, and the cheapest search of each branch."""
        statistics = self.statistics[self.plan.scans[union.scan].table]
        if costs.is_known(statistics) and statistics.rows < MIN_TABLE_ROWS:
            return 0.0, []
        alone = self._estimate(union.rivals[0])
        searches = []
        cost = 0.0
        key_count = 0.0
        for branch in union.branches:
            estimate, search = min([(self._estimate(option), option) for option in branch], key=lambda pair: pair[0])
            searches.append(search)
            cost += estimate.cost
            key_count += estimate.rows
            if cost + ROUND_COST >= alone.cost or key_count > MAX_KEYS:
                return 0.0, []
        joins = [self._estimate(search).cost for search in union.rivals[1:]]
        to_beat = min(alone.cost, self._walk_cost(union.scan, alone.rows / max(key_count, 1.0)), *joins)
        return to_beat - cost - ROUND_COST, searches

    def _estimate(self, search: KeySearch) -> _Estimate:
        """Estimates the search together with the lookup of its keys."""
        cost = 0.0
        row_count = 1.0
        for scan in search.scans:
            choice = costs.choose(self.plan.tables[scan.table], self._filter(scan), self.statistics[scan.table])[0]
            joined = [equal.compared for equal in scan.equal if equal.source is not None]
            is_searched_by_key = any(compared in choice.path.keys[: choice.path.depth] for compared in joined)
            cost += choice.cost * (row_count if is_searched_by_key else 1.0) + (ROUND_COST if joined else 0)
            row_count *= choice.matches
        return _Estimate(cost + row_count, row_count)

    def _walk_cost(self, number: int, rows_per_match: float) -> float:
        """Returns the cost of reading the scan's first rows until a LIMIT is full, which is infinite without one."""
        top_n = self.plan.top_n
        if top_n is None or top_n.scan != number:
            return float("inf")
        wanted, offset = [value or 0 for value in ComputeValues(top_n.limit, self.values).run()]
        if wanted <= 0 or offset < 0:
            return float("inf")
        scan = self.plan.scans[number]
        own = replace(scan, equal=[equal for equal in scan.equal if equal.source is None])
        limit = ceil((wanted + offset) * max(1.0, rows_per_match))
        walk = replace(self._filter(own), order=top_n.order, is_full_order=top_n.is_full_order, limit=limit, tries=1)
        return WALK_RISK * costs.choose(self.plan.tables[scan.table], walk, self.statistics[scan.table])[0].cost

    def _filter(self, scan: Scan) -> RowFilter:
        """Returns the filter of a scan, with one placeholder for the values of a join."""
        equal = []
        for equality in scan.equal:
            if equality.source is not None:
                equal.append((equality, [None]))
            elif values := comparable_values(equality, fixed_values(equality, self.values, self.plan.parameters) or ()):
                equal.append((equality, values))
        return filter_of(scan, equal, self.values)


class FoundKeys(msgspec.Struct, array_like=True):
    """Holds rows or index entries of the form `stored`, whose `columns` have the values of a primary key."""

    stored: TableDef
    packed: PackedRows
    columns: list[int]


class UniteKeys(msgspec.Struct, array_like=True, tag="unite keys"):
    """Computes the equalities that restrict a scan of `table` to the keys in the `results` of its searches."""

    result_type: ClassVar[Any] = list[EqualityFilter]

    table: TableDef
    results: list[FoundKeys]

    @property
    def size(self) -> int:
        return rows.cost([piece for keys in self.results for piece in keys.packed])

    def run(self, _: object = None) -> list[EqualityFilter]:
        table = self.table
        keys = [
            [row[column] for column in keys.columns]
            for keys in self.results
            for row in rows.unpack(keys.stored, keys.packed)
        ]
        return [
            EqualityFilter(
                compared_of(table, column),
                table.columns[column].type,
                column,
                list(dict.fromkeys([key[position] for key in keys])),
            )
            for position, column in enumerate(table.primary_key)
        ]
