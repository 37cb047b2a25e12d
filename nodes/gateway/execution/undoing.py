"""Runs the two statements of an undo (txstore/protocol/undo.py, docs/architecture/features.md#undo)."""

from __future__ import annotations

from functools import partial

import msgspec

from nodes.gateway.execution.shard_reads import TableScan
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.supply_loop import evaluate
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.undoing import Draws, FindRivals, Judgement, JudgeRows, UndoRows
from nodes.sql.schema import SequenceState
from nodes.sql.undo import CountRows, LocateChanged
from txstore.protocol.requests import Result


async def judge_undo(execution: Execution) -> GatherResult:
    """Reads the changed rows, and then those that their constraints concern. A transaction keeps their locks."""
    reads = execution.reads
    gathered = execution.gathered
    for_update = msgspec.structs.replace(execution.context, writes=reads.access.takes_locks, max_rows=0)
    (present,) = await reads.fetch([await reads.compute(LocateChanged(for_update, gathered))])
    task = JudgeRows(execution.context, gathered, present.packed, is_preview=not for_update.writes)
    judgement = await evaluate(reads, task, partial(_supply_values, execution, task))
    assert isinstance(judgement, Judgement), "the last run has got its values"
    findings = [judgement.findings]
    for query in judgement.count_queries:
        scan = TableScan(reads, query, execution.context.max_rows)
        while not scan.is_done:
            if packed := (await scan.next_page()).packed:
                findings.append(await reads.compute(CountRows(query, packed)))
    for search in judgement.searches:
        assert search.read.index is not None, "rivals are searched in their index"
        (candidates,) = await reads.fetch([search.read])
        if packed := candidates.packed:
            comparison = FindRivals(gathered, search.read.index, search.old_rows, packed)
            findings.append(await evaluate(reads, comparison))
    return GatherResult.of(Result(rows=[[encoded] for encoded in findings], row_count=len(findings)))


async def _supply_values(execution: Execution, task: JudgeRows, outcome: Judgement | Draws) -> JudgeRows | None:
    if isinstance(outcome, Judgement):
        return None
    assert not task.sequence_starts, "the task has got all that it asked for"
    task.sequence_starts = await _draw(execution, outcome)
    return task


async def _draw(execution: Execution, draws: Draws) -> dict[int, SequenceState]:
    """Returns the state of each column's sequence before the values that it takes. A preview takes none."""
    access = execution.reads.access.writer
    allocator = execution.gateway.sequences
    deadline = execution.reads.deadline
    if access is None:
        return {at: await allocator.take(sequence, 0, deadline, 0) for at, sequence in draws.sequences.items()}
    with allocator.inherit_priority([sequence.id for sequence in draws.sequences.values()], access):
        return {
            at: await allocator.take(sequence, draws.count, deadline, 0) for at, sequence in draws.sequences.items()
        }


async def undo_rows(execution: Execution) -> GatherResult:
    """Writes the old versions of rows, and leaves the checks of their constraints to the commit."""
    access = execution.reads.access.writer
    assert access is not None, "a write runs under locks"
    outcome: GatherResult = await evaluate(execution.reads, UndoRows(execution.context, execution.gathered))
    await execution.reads.write(outcome.steps)
    access.defer_to_commit(outcome.checks)  # a later statement may bring back a parent, or remove a child
    return GatherResult.of(Result(row_count=outcome.row_count))
