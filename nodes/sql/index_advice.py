"""Finds the indexes that a plan would use if they existed, and writes their DDL.

Whether one is worth having depends on the data. So the statistics count the rows that the statement reads of that
table, and monitoring/advice/statements.py compares these with the rows that it returns.

*Invariant*: an index is wanted only if `best_index` prefers it to the primary key and to all existing indexes.
*Left out*: indexes on expressions, and reads whose result does not show how many rows have matched, such as those
below an aggregate. An index on a condition that most rows meet would not help them.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.gather.reads import RowFilter, best_index, compared_of, index_search
from nodes.sql.outline import generic_filter, usable_equalities
from nodes.sql.plan import EqualityFilter, GatherPlan, IndexedTable, WantedIndex
from nodes.sql.schema import CATALOG_TABLE, EntryKind, IndexDef, IndexKey, TableDef, WaitPolicy, quote
from nodes.sql.tree import Node
from txstore.protocol import temporary

MAX_INDEXES = 3  # for one plan
MAX_COLUMNS = 6


def wanted_indexes(plan: GatherPlan, query: Node) -> tuple[WantedIndex, ...]:
    """Returns at most one index for each table of the plan. `query` is the statement's parse tree."""
    queries = [node for node in tree.walk(query) if node[""] == "QUERY"]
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
            # The first rows of an order are few, however many match. Only an index with that order is sure to help.
            is_joined = any(equality.source is not None for equality in equal)
            needs_order = is_summary or (is_cut and not is_joined)
            if scan.wait != WaitPolicy.SKIP_LOCKED and _may_get_advice(stored.table):
                columns = _columns(stored.table, equal, row_filter)
                if columns and _would_be_used(stored, columns, row_filter, needs_order):
                    wanted.setdefault(stored.table.id, _describe(stored.table, columns))
        earlier.update(numbers)
    return tuple(list(wanted.values())[:MAX_INDEXES])


def _summarizes(query: Node) -> bool:
    """Returns whether a row of the query's result may stand for many."""
    return query["hasAggs"] == "true" or bool(query["groupClause"] or query["distinctClause"])


def _may_get_advice(table: TableDef) -> bool:
    return table.id != CATALOG_TABLE and not temporary.schema_of(table.name)


def _columns(table: TableDef, equal: list[EqualityFilter], row_filter: RowFilter) -> list[int]:
    """Returns the positions of the index's columns: those with equalities, and then those of the order or one range.

    A search uses nothing after a range. The columns of a join come first, so that the order of the reads stays.
    """
    positions = {compared_of(table, position): position for position in table.visible}
    joined_first = sorted(equal, key=lambda equality: equality.source is None)
    fixed = [positions[equality.compared] for equality in joined_first if equality.compared in positions]
    ranged = [positions[compared] for compared, _, _ in row_filter.ranges if compared in positions]
    ordered = [sort_key.column for sort_key in row_filter.order]
    # Along an order, the search for the few rows in a range of another column could take longer than a scan.
    if ordered and (fixed or not ranged or ordered[0] in ranged):
        following = ordered
    else:
        following = [position for position in ranged if position not in fixed][:1]
    return list(dict.fromkeys(fixed + following))[:MAX_COLUMNS]


def _would_be_used(stored: IndexedTable, columns: list[int], row_filter: RowFilter, needs_order: bool) -> bool:
    """Returns whether a search would choose an index on these columns, and get its order from it if it must."""
    table = stored.table
    keys = [IndexKey("", table.columns[position].type, compared_of(table, position), position) for position in columns]
    index = replace(table, kind=EntryKind.INDEX, detail=IndexDef(tuple(keys)))
    if needs_order and not index_search(index, table, row_filter)[1].order:
        return False
    return best_index(IndexedTable(table, [*stored.indexes, index]), row_filter) is index


def _describe(table: TableDef, columns: list[int]) -> WantedIndex:
    names = [table.columns[position].name for position in columns]
    schema = table.local_name.removesuffix(table.short_name).removesuffix(".") or "public"
    # Every name is quoted, because it might be a keyword.
    ddl = f"CREATE INDEX CONCURRENTLY ON {quote(schema)}.{quote(table.short_name)} ({', '.join(map(quote, names))});"
    return WantedIndex(table.id, table.local_name, table.version, ", ".join(names), ddl)
