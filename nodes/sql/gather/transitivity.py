"""Passes restrictions on along the equalities between scans: if `a.x = b.y` and `b.y IN (1, 2)`, then `a.x IN (1, 2)`.

PostgreSQL does that only for single values, and joins each table to just one of its equals. With these consequences,
the order of the reads does not depend on PostgreSQL's order of the joins.

The rule follows from the invariant of scans.py. Restricting b changes no answer, and then b has only these values, so
restricting a to them changes none either. That holds whether or not b is restricted in the end. It holds for outer
joins too, because an equality restricts only the side whose unmatched rows are discarded.

But b may then have rows whose partners in a are missing. So the rule does not apply if that could cause an error, as in
a division by their count.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.lineage import Lineage
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan
from nodes.sql.tree import Node

MAX_IMPLIED = 4  # equalities for one scan


def add_implied_equalities(plan: GatherPlan, lineage: Lineage, nodes: list[Node]) -> None:
    """Adds to the plan's scans what follows from their equalities. `nodes` are the operations of PostgreSQL's plan.

    Each equality costs time in every run. So it adds only those by which a key or an index can search, and bypasses a
    scan only if none can search that.
    """
    if len(plan.scans) < 2 or lineage.may_fail_on_fewer_rows(nodes):
        return
    given = [list(scan.equal) for scan in plan.scans]
    leading = [_leading_columns(plan, scan.table) for scan in plan.scans]
    for number, scan in enumerate(plan.scans):
        fixed = {equal.column for equal in scan.equal if equal.source is None}
        added: list[EqualityFilter] = []
        for link in scan.equal:
            if link.source is None or link.is_cast or link.column not in leading[number] - fixed:
                continue
            is_bypassed = link.source[1] not in leading[link.source[0]]
            for equal in _equalities_of(given, link.source, number):
                values = equal.constants, equal.computed, equal.array, equal.source
                implied = EqualityFilter(link.compared, link.type, link.column, *values)
                if (equal.source is None or is_bypassed) and implied not in scan.equal + added:
                    added.append(implied)
        if added:
            added = sorted(added, key=lambda equal: equal.source is not None)[:MAX_IMPLIED]
            plan.scans[number] = replace(scan, equal=scan.equal + added, is_narrowed=True)


def _equalities_of(given: list[list[EqualityFilter]], start: tuple[int, int], avoided: int) -> list[EqualityFilter]:
    """Returns the equalities of the column `start`, of the columns from which these take their values, and so on. It
    does not go through the scan `avoided`.
    """
    equalities = []
    columns = [start]
    for scan, column in columns:  # the list grows
        for equal in [equality for equality in given[scan] if equality.column == column and not equality.is_cast]:
            if equal.source is None:
                equalities.append(equal)
            elif equal.source[0] != avoided and equal.source not in columns:
                equalities.append(equal)
                columns.append(equal.source)
    return equalities


def _leading_columns(plan: GatherPlan, table: int) -> set[int]:
    """Returns the positions of the columns with which the table's primary key or one of its indexes begins."""
    stored = plan.tables[table]
    indexed = {key.column for index in stored.indexes for key in detail_of(index).keys[:1] if key.column >= 0}
    return indexed | {stored.table.primary_key[0]}
