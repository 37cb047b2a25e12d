"""Decides which scans of a gathered statement are read next (docs/architecture/sql.md#access-paths).

A scan's *rivals* are the unread scans whose rows could restrict it, directly or through others. It waits for a rival
only if that one is cheaper. The costs are estimated again after each round, with the keys that were really found. So a
wrong estimate misleads only one step.

The form of a statement usually decides (`by_form`), and only the remaining scans need estimates (`by_cost`).

*Invariant*: each round has a scan. Any order gives the same answer, because a restriction is only ever left out.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from nodes.sql.gather import costs, indexes
from nodes.sql.gather.estimates import TableStatistics, key_expressions
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan, IndexedTable, Scan
from nodes.sql.schema import TableDef

MAX_SCANS = 32  # a statement with more keeps the order of its plan, because this work grows with their cube
MAX_KNOWN_ROUNDS = 16  # of one plan
SMALL_COST = 60  # waiting for another round would cost more than such a scan
UNFILTERED_COST = 2_000  # the whole of a table seldom restricts its partners, so such a scan counts as this much dearer


class Round(NamedTuple):
    """Holds the scans that are `ready` to be read, and the `rivals` of each one whose turn depends on the costs."""

    ready: list[int]
    rivals: dict[int, list[int]]


def by_form(plan: GatherPlan, done: Collection[int], leading: int) -> Round:
    """Returns the next round after the scans that are `done`, which is empty at the end.

    The scan `leading`, unless that is -1, needs only its first few rows or one page. The plan keeps the answer, so
    nobody may change it.
    """
    known = plan.known_rounds
    key = frozenset(done), leading
    if key not in known:
        if len(known) >= MAX_KNOWN_ROUNDS:
            known.clear()
        known[key] = _by_form(plan, done, leading)
    next_round: Round = known[key]
    return next_round


def _by_form(plan: GatherPlan, done: Collection[int], leading: int) -> Round:
    pending = [number for numbers in plan.rounds for number in numbers if number not in done]
    if len(pending) < 2:
        return Round(pending, {})
    # SKIP LOCKED reads no snapshot, and its scans rely on their order (`ScanCollector.cover`).
    if len(plan.scans) > MAX_SCANS or plan.skip_locked_scans:
        return Round(next((numbers for numbers in plan.rounds if numbers[0] not in done), []), {})
    sources = {number: [other for other in _sources(plan.scans[number]) if other in pending] for number in pending}
    rivals = {number: _reachable(number, sources) for number in pending}
    led = {number for number in pending if number == leading or not _sources(plan.scans[number]).isdisjoint(done)}
    filtered = led | {number for number in pending if _has_filter(plan.scans[number])}
    ready = [
        number
        for number in pending
        if not rivals[number]
        or _finds_few_rows(plan, plan.scans[number], done)
        or (number in led and filtered.isdisjoint(rivals[number]))
    ]
    undecided = [number for number in pending if number not in ready and set(ready).isdisjoint(rivals[number])]
    return Round(ready, {number: rivals[number] for number in undecided})


def by_cost(plan: GatherPlan, next_round: Round, scan_costs: dict[int, float | None]) -> list[int]:
    """Returns all scans of the round. If a table has no statistics, the order of `GatherPlan.rounds` decides."""
    ranks = {number: cost for number, cost in scan_costs.items() if cost is not None}
    if len(ranks) < len(scan_costs):
        ranks = {number: SMALL_COST + 1.0 + turn for turn, numbers in enumerate(plan.rounds) for number in numbers}
    return next_round.ready + [
        number
        for number, rivals in next_round.rivals.items()
        if ranks[number] <= SMALL_COST or all(ranks[number] <= ranks[rival] for rival in rivals)
    ]


def cost_of(stored: IndexedTable, row_filter: RowFilter, statistics: TableStatistics, shard_count: int) -> float | None:
    """Returns the cost of reading a scan now and of sending its rows, or None without statistics."""
    if row_filter.is_empty:
        return 0.0
    if costs.is_known(statistics):
        choice = costs.choose(stored, row_filter, statistics)[0]
        cost = choice.cost + costs.LOOKUP_COST * choice.matches
    elif statistics.generation and not statistics.rows:  # the sample of an empty table has no values
        cost = float(costs.SCAN_COST)
    else:
        return None
    if row_filter.is_page:  # each page reads the scans before it again
        return min(cost, costs.SCAN_COST + costs.ENTRY_COST * row_filter.limit * shard_count)
    is_whole = not (row_filter.equal or row_filter.ranges or row_filter.other_conditions or row_filter.limit)
    # If the first rows of a LIMIT were not enough, an unfiltered partner may well be what has discarded them.
    return cost + (UNFILTERED_COST if is_whole or row_filter.tries > 1 else 0)


def has_choice(plan: GatherPlan, scan: Scan) -> bool:
    """Returns whether statistics may change how the scan is read. A search by its primary key alone needs none,
    and neither does one that names a single row.
    """
    stored = plan.tables[scan.table]
    is_by_key = {equal.column for equal in scan.equal} == set(stored.table.primary_key) and not scan.ranges
    return bool(stored.indexes) and not (is_by_key or names_one_row(stored.table, scan))


def names_one_row(table: TableDef, scan: Scan) -> bool:
    """Returns whether the scan has one value for each column of the primary key."""
    return set(table.primary_key).issubset([equal.column for equal in scan.equal if _has_one_value(equal)])


def _has_one_value(equal: EqualityFilter) -> bool:
    if equal.source is not None or equal.array >= 0:
        return False
    if equal.computed is None:
        return len(equal.constants) == 1
    return not equal.constants and "," not in equal.computed.current


def _sources(scan: Scan) -> set[int]:
    return {source for source, _ in scan.sources}


def _reachable(start: int, sources: dict[int, list[int]]) -> list[int]:
    """Returns the other scans to which the `sources` lead from `start`."""
    reached = [start]
    for number in reached:
        reached.extend([source for source in sources[number] if source not in reached])
    return reached[1:]


def _has_filter(scan: Scan) -> bool:
    has_values = any(equal.source is None for equal in scan.equal)
    return has_values or bool(scan.conjuncts) or not scan.is_complete or scan.first_by is not None


def _finds_few_rows(plan: GatherPlan, scan: Scan, done: Collection[int]) -> bool:
    """Returns whether the scan needs only its first rows, or has values for a whole unique key."""
    stored = plan.tables[scan.table]
    known = {equal.compared for equal in scan.equal if equal.source is None or equal.source[0] in done}
    details = [(index, indexes.detail_of(index)) for index in stored.indexes]
    unique = [index for index, detail in details if detail.is_unique and not detail.condition]
    return scan.first_by is not None or any(
        known.issuperset(key_expressions(stored.table, index)) for index in [None, *unique]
    )
