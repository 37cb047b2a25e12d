"""Finds the indexes that a plan would use if they existed, and writes their DDL.

Whether one is worth having depends on the data. So the statistics count the rows that the statement reads of that
table, and monitoring/advice/statements.py compares these with the rows that match.

*Invariants*: an index is wanted only if neither the primary key nor an existing index serves its search, and
`best_index` prefers it to them. Its DDL has only printable characters, because a terminal into which it is pasted may
obey the others.
*Left out*: indexes on other expressions than `upper` and `lower` of a column, and searches with LIKE. That may be what
makes their rows few, and an index on a condition that most rows meet would not help.
"""

from __future__ import annotations

from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.gather import access_paths
from nodes.sql.gather.access_paths import AccessPath
from nodes.sql.gather.costs import best_index
from nodes.sql.gather.read_fragments import compared_of
from nodes.sql.gather.reads import index_search
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.locks import WaitPolicy
from nodes.sql.outline import generic_filter, usable_equalities
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan, IndexedTable, Scan
from nodes.sql.plans.kinds import IndexGain, WantedIndex
from nodes.sql.pushdown.operators import case_template
from nodes.sql.schema import CATALOG_TABLE, TEXT, EntryKind, IndexDef, IndexKey, TableDef
from nodes.sql.tree import Node
from nodes.sql.values.collations import Casing
from txstore.protocol import temporary
from txstore.protocol.quoting import quote

MAX_INDEXES = 3  # for one plan
MAX_COLUMNS = 6


class _Key(NamedTuple):
    """Names a key of a wanted index: the column at `position`, or its `function`. The engine calls it `compared`."""

    position: int
    compared: str
    function: str = ""


def wanted_indexes(plan: GatherPlan, query: Node) -> tuple[WantedIndex, ...]:
    """Returns at most one index for each table of the plan. `query` is the statement's parse tree."""
    queries = [node for node in tree.operations(query) if node[""] == "QUERY"]
    is_summary = any(map(_summarizes, queries))
    is_cut = any(node["sortClause"] and node["limitCount"] for node in queries)
    wanted: dict[int, WantedIndex] = {}
    earlier: set[int] = set()
    narrowed: set[int] = set()  # the scans that may find few rows
    for numbers in plan.rounds:
        for number in numbers:
            scan = plan.scans[number]
            stored = plan.tables[scan.table]
            row_filter = generic_filter(plan, number, earlier)
            # A join with all rows of another table gains nothing from an index.
            equal = usable_equalities(scan, narrowed & earlier)
            if equal or scan.ranges or row_filter.limit:
                narrowed.add(number)
            if not (keys := _missing_keys(stored, scan, equal, row_filter)):
                continue
            # The first rows of an order are few, however many match. Only an index with that order is sure to help.
            gives_order = bool(index_search(_index_on(stored.table, keys), stored.table, row_filter)[1].order)
            is_joined = any(equality.source is not None for equality in equal)
            if gives_order or is_summary or is_joined or not is_cut:
                gain = IndexGain.SUMMARIZED if is_summary and not gives_order else IndexGain.RETURNED
                wanted.setdefault(stored.table.id, _describe(stored.table, keys, gain))
        earlier.update(numbers)
    if not is_summary:
        for described in _other_starts(plan):
            wanted.setdefault(described.table_id, described)
    return tuple([index for index in wanted.values() if index.ddl.isprintable()][:MAX_INDEXES])


def _other_starts(plan: GatherPlan) -> list[WantedIndex]:
    """Returns the indexes by which a join could start at its filtered table, if it now follows the order of another.

    For the newest orders of the customer with some name, it now looks up the customer of each order.
    """
    if plan.top_n is None or plan.rounds[:1] != [[plan.top_n.scan]]:
        return []
    first = plan.scans[plan.top_n.scan]
    if usable_equalities(first, set()):
        return []
    starts = []
    for number in sorted({equality.source[0] for equality in first.equal if equality.source is not None}):
        scan = plan.scans[number]
        stored = plan.tables[scan.table]
        equal = usable_equalities(scan, set())
        row_filter = generic_filter(plan, number, set())
        if equal and (keys := _missing_keys(stored, scan, equal, row_filter)):
            starts.append(_describe(stored.table, keys, IndexGain.OTHER_START))
    return starts


def _missing_keys(stored: IndexedTable, scan: Scan, equal: list[EqualityFilter], row_filter: RowFilter) -> list[_Key]:
    """Returns the keys of an index that the scan would choose, or []."""
    if not _may_get_advice(stored.table, scan) or not (keys := _keys(stored.table, equal, row_filter)):
        return []
    index = _index_on(stored.table, keys)
    # A partial index serves only some values, so the filter gets those that the plan knows.
    known = [([equality.compared], [(value,) for value in equality.constants or [None]]) for equality in equal]
    if _is_served(stored, index, replace(row_filter, equal=known)):
        return []
    return keys if best_index(IndexedTable(stored.table, [*stored.indexes, index]), row_filter) == index else []


def _is_served(stored: IndexedTable, wanted: TableDef, row_filter: RowFilter) -> bool:
    """Returns whether the primary key or an index, even one that is still being built, does what `wanted` would do.

    It must take the same equalities. If `wanted` goes on with an order or a range, it must give the start of that order
    or take some range.
    """
    new = access_paths.index_path(wanted, stored.table, row_filter)
    assert new is not None, "a wanted index is not partial"
    ordinary = [index for index in stored.indexes if not index.is_inverted]
    paths = (access_paths.index_path(index, stored.table, row_filter) for index in ordinary)
    for path in chain([access_paths.table_path(stored.table, row_filter)], paths):
        if path is None or not path.is_usable(row_filter):
            continue
        has_rest = _gives_order(path) if _gives_order(new) else path.is_bounded or not new.is_bounded
        if path.is_unique or (has_rest and path.served.issuperset(new.keys[: new.depth])):
            return True
    return False


def _gives_order(path: AccessPath) -> bool:
    return bool(path.order) and path.is_ordered


def _summarizes(query: Node) -> bool:
    """Returns whether a row of the query's result may stand for many."""
    return query["hasAggs"] == "true" or bool(query["groupClause"] or query["distinctClause"])


def _may_get_advice(table: TableDef, scan: Scan) -> bool:
    if table.id == CATALOG_TABLE or temporary.schema_of(table.name) or scan.wait == WaitPolicy.SKIP_LOCKED:
        return False
    # NOT LIKE keeps most rows, like the other conditions that no index serves.
    # With `tokens`, an inverted index serves the search.
    return not scan.has_like and scan.tokens is None


def _keys(table: TableDef, equal: list[EqualityFilter], row_filter: RowFilter) -> list[_Key]:
    """Returns the keys of the index: those with equalities, and then those of the order or one range.

    A search uses nothing after a range. The columns of a join come first, so that the order of the reads stays.
    """
    tested = " ".join([equality.compared for equality in equal] + [compared for compared, _, _ in row_filter.ranges])
    positions = [position for position in table.visible if table.columns[position].sql in tested]
    possible = {key.compared: key for position in positions for key in _keys_on(table, position)}
    joined_first = sorted(equal, key=lambda equality: equality.source is None)
    fixed = [possible[equality.compared] for equality in joined_first if equality.compared in possible]
    ranged = [possible[compared] for compared, _, _ in row_filter.ranges if compared in possible]
    ordered = [_Key(sort_key.column, compared_of(table, sort_key.column)) for sort_key in row_filter.order]
    # The entries of equal keys are in the order of the primary key anyway.
    if tuple([key.position for key in ordered[-len(table.primary_key) :]]) == table.primary_key:
        ordered = ordered[: -len(table.primary_key)]
    # Along an order, the search for the few rows in a range of another column could take longer than a scan.
    if ordered and (fixed or not ranged or ordered[0] in ranged):
        following = ordered
    else:
        following = [key for key in ranged if key not in fixed][:1]
    return list(dict.fromkeys(fixed + following))[:MAX_COLUMNS]


def _keys_on(table: TableDef, position: int) -> list[_Key]:
    """Returns the keys that an index could make of a column. Django's `iexact` compares by `upper`."""
    compared = compared_of(table, position)
    keys = [_Key(position, compared)]
    for function in ("upper", "lower"):
        templates = [case_template(function, casing) for casing in Casing]
        keys += [_Key(position, template.format(compared), function) for template in templates if template]
    return keys


def _index_on(table: TableDef, keys: list[_Key]) -> TableDef:
    """Returns as much of an index's entry as the choice of a search needs."""
    index_keys = [
        IndexKey("", TEXT, key.compared)
        if key.function
        else IndexKey("", table.columns[key.position].type, key.compared, key.position)
        for key in keys
    ]
    return replace(table, kind=EntryKind.INDEX, detail=IndexDef(tuple(index_keys)))


def _describe(table: TableDef, keys: list[_Key], gain: IndexGain) -> WantedIndex:
    shown = []
    written = []
    for key in keys:
        name = table.columns[key.position].name
        shown.append(f"{key.function}({name})" if key.function else name)
        # Every name is quoted, because it might be a keyword. Without its schema, a function might be a user's.
        written.append(f"pg_catalog.{key.function}({quote(name)})" if key.function else quote(name))
    schema = table.local_name.removesuffix(table.short_name).removesuffix(".") or "public"
    ddl = f"CREATE INDEX CONCURRENTLY ON {quote(schema)}.{quote(table.short_name)} ({', '.join(written)});"
    return WantedIndex(table.id, table.local_name, table.version, tuple(shown), ddl, gain)
