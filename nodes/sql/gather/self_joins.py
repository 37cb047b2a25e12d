"""Spares the second scan of a table that is joined with itself by its primary key.

ORMs write `WHERE id IN (SELECT id FROM the_same_table WHERE …)` to combine filters. All scans of a table see the same
gathered rows. So a scan that needs only the keys of another one's rows has them already, and is *covered*. The other
one is then the table's only scan, so that a LIMIT can restrict it.

If each of the two scans needs only the keys of the other, a row must pass both filters. So the remaining scan takes
over the restrictions of the covered one.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.sql.gather.scans import ScanCollector
from nodes.sql.plans.gathered import GatherPlan, Scan


def cover_self_joins(plan: GatherPlan, collector: ScanCollector) -> None:
    """Adds the scans that need not be read to the collector's `covered`."""
    covered = collector.covered
    # The tables of subqueries come last in the range table. They go first, because an ORDER BY names the others.
    for number in sorted(range(len(plan.scans)), key=lambda position: -int(collector.nodes[position]["scanrelid"])):
        scan = plan.scans[number]
        if scan.writes or scan.has_row_mark or scan.first_by is not None:
            continue
        for other in _key_sources(plan, scan):
            remaining = plan.scans[other]
            is_mutual = number in _key_sources(plan, remaining)
            # The remaining scan could not take over these searches, which may be the only good ones.
            has_searches = not scan.is_complete or any(union.scan == number for union in plan.unions)
            if other != number and other not in covered and not (is_mutual and has_searches):
                if is_mutual:
                    plan.scans[other] = _taken_over(remaining, scan)
                collector.redirect({number}, other)
                equalities = plan.scans[other].equal
                collector.amend(
                    other, equal=[equal for equal in equalities if not equal.source or equal.source[0] != other]
                )
                covered.add(number)
                plan.unions[:] = [union for union in plan.unions if union.scan != number]
                break


def _key_sources(plan: GatherPlan, scan: Scan) -> list[int]:
    """Returns the scans of the same table to whose primary keys the scan is restricted. That must be one column."""
    key = plan.tables[scan.table].table.primary_key
    return [
        equal.source[0]
        for equal in scan.equal
        if equal.source is not None and (equal.column,) == (equal.source[1],) == key
        if plan.scans[equal.source[0]].table == scan.table
    ]


def _taken_over(remaining: Scan, scan: Scan) -> Scan:
    # The engine searches an index by only one pair of bounds, which might be the wider one.
    bounded = {pattern.compared for pattern in remaining.patterns}
    return replace(
        remaining,
        equal=remaining.equal + [equal for equal in scan.equal if equal not in remaining.equal],
        conjuncts=list(dict.fromkeys(remaining.conjuncts + scan.conjuncts)),
        restated=remaining.restated + scan.restated,
        ranges=remaining.ranges + scan.ranges,
        patterns=remaining.patterns + [pattern for pattern in scan.patterns if pattern.compared not in bounded],
        has_like=remaining.has_like or scan.has_like,
        is_complete=remaining.is_complete and scan.is_complete,
    )
