"""Learns which rows the next execution of a statement will look up, so that its first run can already have them.

A *lookup* here is a scan for one key of a table or an index. The key mostly comes from a parameter, or from a row that
was found before, as when a trigger on order lines updates `orders WHERE id = NEW.order_id`. No plan shows that, so this
module compares the values. The gateway reads what it expects (nodes/gateway/execution/expected_rows.py).
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from nodes.sql.gather.costs import best_index
from nodes.sql.gather.nested import key_filters
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import Row
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan, IndexedTable, Scan
from nodes.sql.schema import TableDef
from nodes.sql.values import types
from txstore.protocol.requests import Value

MAX_LOOKUPS = 8  # of one statement
MAX_ROWS = 100  # a run with more rows teaches nothing


class KeySource(msgspec.Struct, array_like=True, frozen=True):
    """Says where a lookup gets one column of its key: from a `parameter`, a `column` of other rows, or a `constant`.

    `column` has the number of an earlier lookup, and a position in its rows. The number 0 stands for
    `GatherPlan.own_scan`, and the lookups follow.
    """

    parameter: int | None = None
    column: tuple[int, int] | None = None
    constant: int | str | None = None


class ExpectedLookup(msgspec.Struct, array_like=True, frozen=True):
    """Describes a lookup that has found a row. Each of its `equal` filters takes its value from one of the `sources`.

    It `is_confirmed` if these have explained the keys of two executions in a row. It `locks` its rows, or only reads
    them. `index_id` is 0 if the primary key finds them.
    """

    table_id: int
    index_id: int
    equal: list[EqualityFilter]
    sources: list[KeySource]
    locks: bool
    is_confirmed: bool


def lookups_in(plan: GatherPlan) -> list[Scan]:
    """Returns the plan's scans for one primary key, without their other conditions, and those for one key of an index
    that have no others.
    """
    lookups = []
    for scan in plan.scans:
        stored = plan.tables[scan.table]
        equal = [equality for equality in key_filters(scan) if len(equality.constants) == 1]
        if _has_primary_key(stored, equal):
            equal = [equality for equality in equal if equality.column in stored.table.primary_key]
        elif not _has_only(scan, equal) or not _is_indexed(stored, equal):
            continue
        if scan.wait == WaitPolicy.WAIT:
            lookups.append(Scan(scan.table, equal=equal, writes=scan.writes or scan.has_row_mark))
    return lookups


def _has_primary_key(stored: IndexedTable, equal: list[EqualityFilter]) -> bool:
    return {equality.column for equality in equal}.issuperset(stored.table.primary_key)


def _has_only(scan: Scan, equal: list[EqualityFilter]) -> bool:
    """Returns whether the scan reads all rows that satisfy these equalities."""
    has_others = scan.ranges or scan.first_by is not None or len(scan.restated) < len(scan.conjuncts)
    return not has_others and len(equal) == len(scan.equal)


def _is_indexed(stored: IndexedTable, equal: list[EqualityFilter]) -> bool:
    has_prefix = any(equality.column == stored.table.primary_key[0] for equality in equal)
    return has_prefix or _index_for(stored, equal) is not None


def _index_for(stored: IndexedTable, equal: list[EqualityFilter]) -> TableDef | None:
    return best_index(stored, RowFilter([([equality.compared], [(None,)]) for equality in equal]))


def expect_lookups(
    plan: GatherPlan, values: Sequence[Value], rows: list[list[Row]], seen: list[Scan], earlier: list[ExpectedLookup]
) -> list[ExpectedLookup]:
    """Returns what the next execution should expect.

    This one has had these `values` and `rows`, has `seen` these lookups, and has expected the `earlier` ones.
    """
    if sum(map(len, rows)) > MAX_ROWS:
        return []
    own_table = None if plan.own_scan is None else plan.own_scan.table
    scanned = [own_table]  # the table of each number in `KeySource.column`
    expected = list[ExpectedLookup]()
    for scan in seen:
        stored = plan.tables[scan.table]
        table_id = stored.table.id
        has_row = any(all(row[equal.column] in equal.constants for equal in scan.equal) for row in rows[scan.table])
        if not has_row or (scan.table == own_table and _has_primary_key(stored, scan.equal)):
            continue
        candidates = [_sources_of(equal, plan, values, rows, scanned) for equal in scan.equal]
        if any(_explains(lookup, table_id, scan, candidates) for lookup in expected):
            continue  # a trigger has fired for several rows
        before = earlier[len(expected)] if len(expected) < len(earlier) else None
        if before is not None and _explains(before, table_id, scan, candidates):
            expected.append(replace(before, locks=scan.writes, is_confirmed=True))
        else:
            filters = [replace(equal, constants=[]) for equal in scan.equal]
            index = _index_for(stored, scan.equal)
            sources = [first for first, *_ in candidates]
            expected.append(ExpectedLookup(table_id, index.id if index else 0, filters, sources, scan.writes, False))
        scanned.append(scan.table)
    return expected


def _sources_of(
    equal: EqualityFilter, plan: GatherPlan, values: Sequence[Value], rows: list[list[Row]], scanned: list[int | None]
) -> list[KeySource]:
    """Returns all sources that have the filter's value, the most likely one first."""
    (wanted,) = equal.constants
    family = types.family(equal.type)
    sources = [
        KeySource(parameter=number)
        for number, type in enumerate(plan.parameters)
        if values[number] == wanted and types.family(type) == family
    ]
    sources += [
        KeySource(column=(number, position))
        for number, table in enumerate(scanned)
        if table is not None
        for position, column in enumerate(plan.tables[table].table.columns)
        if any(row[position] == wanted for row in rows[table]) and types.family(column.type) == family
    ]
    return [*sources, KeySource(constant=wanted)]


def _explains(lookup: ExpectedLookup, table_id: int, scan: Scan, candidates: list[list[KeySource]]) -> bool:
    expected, compared = ([equal.column for equal in filters] for filters in (lookup.equal, scan.equal))
    if lookup.table_id != table_id or expected != compared:
        return False
    return all(source in possible for source, possible in zip(lookup.sources, candidates, strict=True))
