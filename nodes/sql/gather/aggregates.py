"""Lets the shards compute the aggregates of a pushdown over only the rows that an index finds.

The pushdown's fragment is `SELECT … FROM table WHERE … GROUP BY …`. Only its table is replaced:

- by the entries of an index, if their search applies the whole WHERE, and the query uses no column but the primary
  key. That is an *index-only scan*, which takes one round however many rows it counts;
- or else by the rows with the keys that the entries name. The shards then apply the WHERE.

The new fragments have the locks of these searches. The gateway merges their rows like those of the pushdown. The
classes are computations like those in steps.py, which nodes/gateway/execution/index_aggregates.py runs.
"""

from __future__ import annotations

import re
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.sql.binding import snapshot_of
from nodes.sql.fragments import Fragment
from nodes.sql.gather import access_paths, costs, read_fragments
from nodes.sql.gather.estimates import UNKNOWN
from nodes.sql.gather.read_context import FragmentsByShard
from nodes.sql.gather.steps import IndexLookup, PlanRead
from nodes.sql.locks import Lock, LockMode
from nodes.sql.schema import TableDef

MAX_SHARE = 1 / 3  # more entries than this share of the table are slower than its scan, which all shards run at once

_QUOTED_OR_PARAMETER = re.compile(r"""'[^']*'|"[^"]*"|\?(\d+)""")

Fragments = dict[int, Fragment]  # as in `BoundStatement`


class AggregateEntries(msgspec.Struct, array_like=True, tag="aggregate entries"):
    """Computes an index and the fragments of its index-only scan, or None if there is none, or it is no gain.

    `read` describes the scan of the statement whose fragments are `pushed`.
    """

    result_type: ClassVar[Any] = tuple[TableDef, Fragments] | None

    read: PlanRead
    pushed: Fragments

    @property
    def size(self) -> int:
        return self.read.size

    def run(self, _: object = None) -> tuple[TableDef, Fragments] | None:
        read = self.read
        table = read.stored.table
        row_filter = read.row_filter()
        if row_filter.is_empty or len(read.values) > read_fragments.MAX_VALUES:
            return None
        statistics = read.statistics if costs.is_known(read.statistics) else UNKNOWN
        paths = access_paths.candidates(read.stored, row_filter)[1:]
        for path in [candidate for candidate in paths if candidate.is_exact and candidate.is_usable(row_filter)]:
            index = path.index
            assert index is not None, "only the first path has none"
            prefixes = path.prefixes(row_filter)
            entries = statistics.search_rows(table, index, prefixes, row_filter.ranges)
            if len(prefixes[0]) < path.depth or entries > max(costs.MAX_ENTRIES, MAX_SHARE * statistics.rows):
                continue
            (entry_filter,) = access_paths.entry_filters(path, row_filter, is_limited=False)
            searches = read_fragments.read(
                read.context, index, access_paths.encoded_prefixes(path, prefixes), entry_filter
            )
            # The pushdown of a single shard computes the whole result, and cannot be merged.
            if _has_single_fragments(searches) and (len(searches) == 1 or len(self.pushed) > 1):
                pushed = next(iter(self.pushed.values()))
                return index, {int(shard[1:]): _over(pushed, table, index, part[0]) for shard, part in searches.items()}
        return None


class AggregateRows(msgspec.Struct, array_like=True, tag="aggregate rows"):
    """Computes the `pushed` fragments for only the rows of the `lookup`, or None if these are too many."""

    result_type: ClassVar[Any] = Fragments | None

    lookup: IndexLookup
    pushed: Fragments

    @property
    def size(self) -> int:
        return self.lookup.size

    def run(self, _: object = None) -> Fragments | None:
        table = self.lookup.table
        searches = self.lookup.run()
        if not _has_single_fragments(searches):
            return None
        # The pushdown leaves out the shards on which its WHERE can find nothing.
        fragments = {
            shard: _over(pushed, table, table, searches[f"s{shard}"][0])
            for shard, pushed in self.pushed.items()
            if f"s{shard}" in searches
        }
        if fragments:
            return fragments
        # An aggregate over no rows has a result too.
        shard, pushed = next(iter(self.pushed.items()))
        condition = " WHERE 0"
        locks = [Lock(table.id, b"", LockMode.IS)]
        nothing = Fragment(pushed.statement, condition, [], pushed.tables, locks, False, condition=(0, len(condition)))
        return {shard: _over(pushed, table, table, nothing)}


def _has_single_fragments(searches: FragmentsByShard) -> bool:
    return all(len(part) == 1 for part in searches.values())


def _over(pushed: Fragment, table: TableDef, stored: TableDef, search: Fragment) -> Fragment:
    """Returns the fragment `pushed` for what the fragment `search` finds in `stored`: the table or an index."""
    begin, end = pushed.condition
    head = pushed.sql[:begin].removesuffix(table.physical)
    tail = pushed.sql[end if stored is not table else begin :]
    columns = "*"
    if stored is not table:
        pointers = zip(stored.columns[len(stored.primary_key) :], table.primary_key, strict=True)
        columns = ", ".join([f"{pointer.sql} AS {table.columns[position].sql}" for pointer, position in pointers])
    # The parameters of the search follow those of the statement.
    count = len(pushed.params)
    where = _QUOTED_OR_PARAMETER.sub(
        lambda match: match[0] if match[1] is None else f"?{int(match[1]) + count}",
        search.sql[search.condition[0] : search.condition[1]],
    )
    params = pushed.params + search.params
    # The engine takes as many values as the highest number says, so that must still occur.
    where += f"{' AND' if where else ' WHERE'} ?{len(params)} IS ?{len(params)}" if count and not search.params else ""
    start = f"{head}(SELECT {columns} FROM "
    return replace(
        pushed,
        sql=f"{start}{stored.physical}{where}){tail}",
        snapshot_sql=f"{start}{snapshot_of(stored, len(params) + 1)}{where}){tail}",
        condition=(len(start) + len(stored.physical), len(start) + len(stored.physical) + len(where)),
        params=params,
        tables=search.tables,
        locks=search.locks,
        point=False,
        is_narrow=search.is_narrow,
        is_scan=False,
    )
