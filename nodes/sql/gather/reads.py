"""Plans the read of some rows: by primary key, by an index or by a scan, as costs.py chooses.

Start reading at `find`, which takes a `RowFilter` and returns a `ReadPlan` with its fragments (read_fragments.py). The
gateway runs that plan, for a scan of a gathered statement or for the check of a constraint.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.sql.gather import access_paths, costs, ordered_ranges
from nodes.sql.gather.costs import Choice
from nodes.sql.gather.estimates import UNKNOWN, TableStatistics, key_expressions
from nodes.sql.gather.ordered_ranges import Window
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.read_fragments import MAX_VALUES, read, together
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.pushdown.expressions import last_parameter
from nodes.sql.schema import TableDef
from txstore.protocol.requests import Value

MAX_WINDOW_FACTOR = 8  # a LIMIT of more than this many times `ReadContext.max_rows` on one shard is treated like none
MISESTIMATE_FACTOR = 4  # an index gives way to the next one if it finds this many times the entries of either estimate
VALUE_BYTES = 20  # each parameter, constant or array element adds this to the `size` of a computation (steps.py)


class BuildFragments(msgspec.Struct, array_like=True, tag="build fragments"):
    """Computes the fragments that `read` gives for each of the `filters`. It is a computation as in steps.py."""

    result_type: ClassVar[Any] = FragmentsByShard

    context: ReadContext
    table: TableDef
    keys: Tuples
    filters: list[RowFilter]
    window: Window | None = None

    @property
    def size(self) -> int:
        others = [len(tuples) for row_filter in self.filters for _, tuples in row_filter.equal]
        conjuncts = [len(conjunct) for row_filter in self.filters for conjunct in row_filter.conjuncts]
        return VALUE_BYTES * (len(self.keys) * len(self.keys[0]) + sum(others)) + sum(conjuncts)

    def run(self, _: object = None) -> FragmentsByShard:
        return together([read(self.context, self.table, self.keys, part, self.window) for part in self.filters])


class ReadPlan(msgspec.Struct, array_like=True):
    """Says how to read some rows of `table`.

    With an `index`, `parts` read its entries, and the lookup of their rows applies the `residual` conditions, which
    come with their parameters. If `limit` is not 0, each fragment returns at most so many rows or entries. They are the
    first ones of a `window`, if it has one. If it `gives_up`, reaching the limit means that the `fallback` must run,
    which also serves a snapshot that is older than the index. A fallback seldom runs, so its `parts` are still
    `unbuilt`.

    It `is_direct` if no index helps, so that the shards could as well run the whole statement. For EXPLAIN,
    `access_path` names the way. With statistics, `parts` return about `estimated_rows`, and a lookup
    `estimated_matches`.

    If it `finds_children` of a foreign key, no new one can appear while their parents are locked. They are locked
    already, or else by the read of the `parents` (nodes/gateway/execution/shard_reads.py).

    If it `finds_violations`, a row that it finds can only make the statement fail. It waits until a run has had all
    other rows, because a row that ON CONFLICT skips or updates after all must not wait for the writers of its keys.
    """

    context: ReadContext
    table: TableDef
    parts: FragmentsByShard
    access_path: str
    index: TableDef | None = None
    fallback: ReadPlan | None = None
    limit: int = 0
    window: Window | None = None
    gives_up: bool = False
    is_direct: bool = False
    projection: tuple[int, ...] = ()  # see `RowFilter`
    residual: tuple[list[str], list[Value]] | None = None
    estimated_rows: float | None = None
    estimated_matches: float | None = None
    is_index_only: bool = False  # the reader wants the entries of the index, and not their rows
    unbuilt: BuildFragments | None = None
    finds_children: bool = False
    finds_violations: bool = False
    parents: ReadPlan | None = None


def find(
    context: ReadContext, stored: IndexedTable, row_filter: RowFilter, statistics: TableStatistics = UNKNOWN
) -> ReadPlan:
    """Returns the read of the wanted rows by the cheapest path. The next cheapest ones are its fallbacks."""
    plan = _unbuilt_plan(context, stored, row_filter, statistics)
    if plan.unbuilt is not None:
        plan.parts = plan.unbuilt.run()
        plan.unbuilt = None
    return plan


def _unbuilt_plan(
    context: ReadContext, stored: IndexedTable, row_filter: RowFilter, statistics: TableStatistics
) -> ReadPlan:
    table = stored.table
    if row_filter.is_empty:
        return ReadPlan(context, table, {}, "nothing can match")
    if statistics is UNKNOWN and not row_filter.limit:  # nothing can then beat the whole primary key
        keys = row_filter.keys(key_expressions(table, None))
        if len(keys[0]) == len(table.primary_key):
            if _has_only_key(table, row_filter):
                row_filter = replace(row_filter, conjuncts=())
            return ReadPlan(context, table, read(context, table, keys, row_filter), "by key", is_direct=True)
    if len(row_filter.params) > MAX_VALUES and last_parameter(" ".join(row_filter.conjuncts)) > MAX_VALUES:
        row_filter = replace(row_filter, is_complete=False)  # the fragments leave out conditions
    if context.wait == WaitPolicy.SKIP_LOCKED:  # only the shard of a row knows whether it is locked
        path = access_paths.table_path(table, row_filter)
        choice = Choice(path, path.prefixes(row_filter), 0.0, 0.0, 0.0, row_filter.limit)
        return _table_plan(context, table, choice, replace(row_filter, tries=0))
    *by_index, direct = costs.choose(stored, row_filter, statistics)
    by_index = [choice for choice in by_index if not costs.is_slower_than_scan(choice, row_filter, statistics)]
    is_known = costs.is_known(statistics)
    plan = _table_plan(context, table, direct, row_filter)
    skips_many = direct.offset > max(costs.FEW_KEYS, direct.limit - direct.offset)
    finds_extreme = direct.limit > 0 and not row_filter.tries and direct.path.is_ordered
    is_later_page = row_filter.is_page and not stored.indexes  # see `TableScan.next_page`
    plan.is_direct = not (skips_many or finds_extreme or is_later_page)
    plan.estimated_rows = direct.returned if is_known else None
    max_entries = costs.max_entries(statistics)
    for choice in reversed(by_index[: 2 if is_known and by_index and not by_index[0].limit else 1]):
        fallback = plan
        plan = _index_plan(context, table, choice, row_filter, max_entries)
        plan.fallback = fallback
        plan.estimated_rows = choice.returned if is_known else None
        plan.estimated_matches = choice.matches if is_known else None
        max_entries = min(
            max_entries, costs.FEW_KEYS + int(MISESTIMATE_FACTOR * max(choice.returned, by_index[0].returned))
        )
    return plan


def _has_only_key(table: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the conjuncts of a filter on a whole primary key say nothing else."""
    has_others = row_filter.ranges or row_filter.other_conditions
    return not has_others and len(row_filter.equal) == len(table.primary_key)


def _table_plan(context: ReadContext, table: TableDef, choice: Choice, row_filter: RowFilter) -> ReadPlan:
    """Returns the read by primary key, or by a scan."""
    keys = choice.prefixes
    # Too many keys would need several fragments, so the shards scan instead.
    if row_filter.after is not None and len(keys) * len(keys[0]) > MAX_VALUES:
        keys = [()]  # a page is one fragment on each shard
    window = None
    if row_filter.limit and not row_filter.is_page:  # a page of a result is merged in another way (pages.py)
        window = _window(context, table, choice, row_filter, has_one_range=True)
        row_filter = replace(row_filter, limit=window.limit) if window else replace(row_filter, limit=0, order=())
    plan = ReadPlan(context, table, {}, "by key" if keys[0] else "scan", limit=row_filter.limit, window=window)
    plan.unbuilt = BuildFragments(context, table, keys, [row_filter], window)
    return plan


def _index_plan(
    context: ReadContext, table: TableDef, choice: Choice, row_filter: RowFilter, max_entries: int
) -> ReadPlan:
    """Returns the read of an index. Unless it needs only the first entries, it gives up after `max_entries`."""
    path = choice.path
    index = path.index
    assert index is not None, "the choice has an index"
    filters = access_paths.entry_filters(path, row_filter, is_limited=choice.limit > 0)
    window = _window(context, table, choice, row_filter, has_one_range=len(filters) == 1)
    limit = max_entries + 1 if window is None else window.limit  # one more entry shows that there are too many
    keys = access_paths.encoded_prefixes(path, choice.prefixes)
    plan = ReadPlan(context, table, {}, f"by index {index.local_name}", index, limit=limit, window=window)
    plan.unbuilt = BuildFragments(context, index, keys, [replace(part, limit=limit) for part in filters], window)
    plan.gives_up = window is None
    plan.projection = row_filter.projection
    if row_filter.conjuncts and not path.is_exact:
        plan.residual = list(row_filter.conjuncts), list(row_filter.params)
    return plan


def _window(
    context: ReadContext, table: TableDef, choice: Choice, row_filter: RowFilter, has_one_range: bool
) -> Window | None:
    """Returns the window of a choice that needs only its first rows, unless these are too many."""
    if not choice.limit:
        return None
    window = ordered_ranges.window_of(choice, table, context.shards, row_filter.tries, has_one_range)
    return None if 0 < MAX_WINDOW_FACTOR * context.max_rows < window.max_rows else window


def index_search(index: TableDef, table: TableDef, row_filter: RowFilter) -> tuple[Tuples, RowFilter]:
    """Returns the encoded key prefixes by which the index is searched, and the filter for its entries. That has an
    order if the index is read in it.
    """
    path = access_paths.index_path(index, table, row_filter)
    assert path is not None, "the index has all rows of the filter"
    entry_filter = access_paths.entry_filters(path, row_filter, row_filter.limit > 0 and path.is_ordered)[0]
    return access_paths.encoded_prefixes(path, path.prefixes(row_filter)), entry_filter
