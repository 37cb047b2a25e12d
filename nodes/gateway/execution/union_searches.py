"""Reads the keys of the unions of searches that serve a statement's OR (nodes/sql/gather/unions.py).

That happens before the scans. The result is a plan in which these keys are ordinary equalities, so all ways to run a
statement can use it. The searches belong to the transaction, and lock what they search like the scans that they serve.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.core.limits import is_overflow
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.sql.gather import union_choice
from nodes.sql.gather.read_context import ReadContext, context_of
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import PlanRead
from nodes.sql.gather.union_choice import ChooseUnions, FoundKeys, UniteKeys
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan, KeySearch
from nodes.sql.plans.inline import InlineChange, InlineSelect
from nodes.sql.schema import TableDef
from txstore.errors import SnapshotTooOld, TooLarge


async def with_unions(reads: ShardReads, context: ReadContext, gathered: GatherStatement) -> GatherPlan:
    """Returns the statement's plan with the keys of the unions that are worth it, or the same object if none is.

    The keys hold only for the snapshot or under the locks of this run.
    """
    plan = gathered.plan
    if not plan.unions:
        return plan
    statistics = [reads.estimator.of(stored.table) for stored in plan.tables]
    chosen: dict[int, list[KeySearch]] = await reads.compute(ChooseUnions(plan, gathered.values, statistics))
    narrowed = plan
    for number, searches in chosen.items():
        scans = list(narrowed.scans)
        table = plan.tables[scans[number].table].table
        results = await _try_searches(
            reads, replace(context, max_rows=union_choice.MAX_KEYS), gathered, table, searches
        )
        if results is not None:
            equal = await reads.compute(UniteKeys(table, results))
            scans[number] = replace(scans[number], equal=scans[number].equal + equal, is_narrowed=True)
            narrowed = replace(_without_operators(plan), scans=scans)
    return narrowed


def _without_operators(plan: GatherPlan) -> GatherPlan:
    """Returns the plan with a copy of its inline plan, which lacks the operators that were built for other scans."""
    inline_plan = plan.inline_plan
    if isinstance(inline_plan, InlineSelect):
        return replace(plan, inline_plan=replace(inline_plan))
    if isinstance(inline_plan, InlineChange):
        return replace(plan, inline_plan=replace(inline_plan, search=replace(inline_plan.search)))
    return plan


async def _try_searches(
    reads: ShardReads, context: ReadContext, gathered: GatherStatement, table: TableDef, searches: list[KeySearch]
) -> list[FoundKeys] | None:
    """Works like `_search`, but also returns None after an overflow, or if an index is younger than the snapshot."""
    try:
        return await _search(reads, context, gathered, table, searches)
    except SnapshotTooOld:
        return None
    except TooLarge as error:
        if not is_overflow(error.info):
            raise
        return None


async def _search(
    reads: ShardReads, context: ReadContext, gathered: GatherStatement, table: TableDef, searches: list[KeySearch]
) -> list[FoundKeys] | None:
    """Runs the searches for keys of the table side by side. Returns None if an index has too many entries."""
    results = [FoundKeys(table, [], []) for _ in searches]
    for step in range(max([len(search.scans) for search in searches])):
        numbers = [number for number, search in enumerate(searches) if step < len(search.scans)]
        plans = []
        for number in numbers:
            search = searches[number]
            read = _read_of(reads, context, gathered, search, step)
            read.sources = {step - 1: (results[number].stored, results[number].packed)} if step else {}
            read_plan: ReadPlan = await reads.compute(read)
            read_plan.fallback = None
            results[number] = FoundKeys(read_plan.table, [], search.columns)
            # The entries have the keys, and the scan itself applies the other conditions.
            is_last = step == len(search.scans) - 1 and tuple(search.columns) == read_plan.table.primary_key
            if is_last and (index := read_plan.index) is not None:
                read_plan.is_index_only = True
                results[number] = FoundKeys(index, [], list(range(len(index.primary_key), len(index.columns))))
            plans.append(read_plan)
        for number, fetched in zip(numbers, await reads.fetch(plans), strict=True):
            if fetched.is_truncated:
                return None
            results[number].packed = fetched.packed
    return results


def _read_of(
    reads: ShardReads, context: ReadContext, gathered: GatherStatement, search: KeySearch, step: int
) -> PlanRead:
    """Returns the task that plans one step of a search, with only the columns that the next one needs."""
    scan = search.scans[step]
    stored = gathered.plan.tables[scan.table]
    context = context_of(context, scan, reads.searches is not None)
    read = PlanRead(context, stored, scan, gathered.values, gathered.plan.parameters)
    following = [equal.source[1] for later in search.scans[step + 1 :][:1] for equal in later.equal if equal.source]
    read.projection = tuple(following or search.columns)
    read.statistics = reads.estimator.of(stored.table)
    read.is_locking = reads.estimator.is_locking and not context.at_snapshot
    return read
