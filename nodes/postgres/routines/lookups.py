"""Learns which rows the next execution of a statement will look up, so that its first run can already have them.

A *lookup* here is a scan for one primary key. The key mostly comes from a parameter, or from a row that was found
before, as when a trigger on order lines updates `orders WHERE id = NEW.order_id`. No plan shows that, so this module
compares the values. The gateway reads what it expects (nodes/gateway/execution/expected_rows.py).
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from nodes.sql.gather.nested import key_filters
from nodes.sql.gather.rows import Row
from nodes.sql.locks import WaitPolicy
from nodes.sql.plan import EqualityFilter, GatherPlan, Scan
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

    It `is_confirmed` if these have explained the keys of two executions in a row. It `locks` its row, or only reads it.
    """

    table_id: int
    equal: list[EqualityFilter]
    sources: list[KeySource]
    locks: bool
    is_confirmed: bool


def lookups_in(plan: GatherPlan) -> list[Scan]:
    """Returns the plan's scans for one primary key, without their other conditions."""
    lookups = []
    for scan in plan.scans:
        table = plan.tables[scan.table].table
        by_column = {equal.column: equal for equal in key_filters(scan) if len(equal.constants) == 1}
        if by_column.keys() >= set(table.primary_key) and scan.wait == WaitPolicy.WAIT:
            equal = [by_column[column] for column in table.primary_key]
            lookups.append(Scan(scan.table, equal=equal, writes=scan.writes or scan.has_row_mark))
    return lookups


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
        table_id = plan.tables[scan.table].table.id
        has_row = any(all(row[equal.column] in equal.constants for equal in scan.equal) for row in rows[scan.table])
        if scan.table == own_table or not has_row:
            continue
        candidates = [_sources_of(equal, plan, values, rows, scanned) for equal in scan.equal]
        if any(_explains(lookup, table_id, candidates) for lookup in expected):  # a trigger has fired for several rows
            continue
        before = earlier[len(expected)] if len(expected) < len(earlier) else None
        if before is not None and _explains(before, table_id, candidates):
            expected.append(replace(before, locks=scan.writes, is_confirmed=True))
        else:
            filters = [replace(equal, constants=[]) for equal in scan.equal]
            expected.append(ExpectedLookup(table_id, filters, [first for first, *_ in candidates], scan.writes, False))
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


def _explains(lookup: ExpectedLookup, table_id: int, candidates: list[list[KeySource]]) -> bool:
    return lookup.table_id == table_id and all(
        source in possible for source, possible in zip(lookup.sources, candidates, strict=True)
    )
