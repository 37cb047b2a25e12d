"""Has the shards compute aggregates behind an index (nodes/sql/gather/aggregates.py)."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from nodes.gateway.execution import explain
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import Rows, parts_of
from nodes.sql.gather.aggregates import AggregateEntries, AggregateRows, Fragments
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import IndexLookup, PlanRead
from nodes.sql.plans.bound import BoundStatement, GatherStatement
from nodes.sql.plans.pushdown import Aggregation
from nodes.sql.run_state import RunState
from nodes.sql.schema import TableDef
from txstore.protocol.requests import Results
from txstore.protocol.workload import EvaluatedBy


async def aggregate_behind_index(gateway: Services, reads: ShardReads, number: int, state: RunState) -> Results | None:
    """Runs or explains a statement with `GatherPlan.aggregation`, whose place in its request is `number`.

    Returns None if no index helps. Raises SnapshotTooOld if the index is younger than the snapshot.
    """
    bound = state.bound
    assert bound.gathered is not None, "its gathered plan describes the search"
    narrowed = await _behind_index(reads, ReadContext(number, gateway.host.shards), bound, bound.gathered)
    if narrowed is None:
        return None
    state.evaluator = EvaluatedBy.SHARDS
    direct = replace(state, bound=narrowed)
    if bound.is_explained:
        return [await explain.direct(gateway, reads, direct, partial(_run, reads))]
    results = await gateway.statements.merge([direct], await _run(reads, [direct]), reads.user, reads.deadline)
    reads.record(bound.caller.is_further_part)
    state.row_count = direct.row_count
    state.rows_read = reads.row_count + direct.rows_read
    state.matches_by_table = direct.matches_by_table
    return results


async def _run(reads: ShardReads, states: list[RunState]) -> Rows:
    return {**await reads.run(parts_of(states))}


async def _behind_index(
    reads: ShardReads, context: ReadContext, bound: BoundStatement, gathered: GatherStatement
) -> BoundStatement | None:
    """Returns a copy of the statement whose fragments read only what an index finds, or None."""
    plan = gathered.plan
    if not set(bound.fragments) <= set(context.shards.live):  # a shard has split since the statement was bound
        return None
    stored = plan.tables[0]
    read = PlanRead(context, stored, plan.scans[0], gathered.values, plan.parameters)
    read.statistics = reads.estimator.of(stored.table)
    read.is_locking = reads.estimator.is_locking and not context.at_snapshot
    if plan.aggregation is Aggregation.OF_KEYS:
        index_only = await reads.compute(AggregateEntries(read, bound.fragments))
        if index_only is not None:
            return _with_fragments(bound, *index_only)
    read_plan: ReadPlan = await reads.compute(read)
    if read_plan.index is None:
        return None
    read_plan.fallback = None
    read_plan.is_index_only = True
    (entries,) = await reads.fetch([read_plan])
    if entries.is_truncated:
        return None
    lookup = IndexLookup(context, stored.table, read_plan.index, entries.packed)
    fragments = await reads.compute(AggregateRows(lookup, bound.fragments))
    return None if fragments is None else _with_fragments(bound, stored.table, fragments)


def _with_fragments(bound: BoundStatement, searched: TableDef, fragments: Fragments) -> BoundStatement:
    merge = replace(bound.merge, is_partial=bool(bound.merge.sql))
    return replace(bound, fragments=fragments, merge=merge, gathered=None, searched_table=searched)
