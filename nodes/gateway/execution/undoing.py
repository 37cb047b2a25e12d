"""Runs the two statements of an undo (txstore/protocol/undo.py, docs/architecture/features.md#undo)."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.gathering import GatherExecutor
from nodes.gateway.execution.shard_reads import TableScan
from nodes.gateway.failures.errors import StalePlan
from nodes.postgres.execution.evaluation import GatherResult
from nodes.postgres.execution.undoing import Draws, FindRivals, Judgement, JudgeRows, UndoRows
from nodes.sql.plan import PlanKind
from nodes.sql.schema import SequenceState
from nodes.sql.undo import CountRows, LocateChanged
from txstore.protocol.requests import Result


class UndoExecutor(GatherExecutor):
    """Runs a JUDGE_UNDO or an UNDO_ROWS."""

    async def _run_at_any_size(self) -> GatherResult:
        result = await (self._judge() if self._bound.kind == PlanKind.JUDGE_UNDO else self._undo())
        return GatherResult(msgspec.Raw(msgspec.msgpack.encode(result)), result.row_count)

    async def _judge(self) -> Result:
        """Reads the changed rows, and then those that their constraints concern. A transaction keeps their locks."""
        reads = self._reads
        gathered = self._gathered
        for_update = msgspec.structs.replace(self._context, writes=isinstance(reads.access, LockingAccess), max_rows=0)
        (present,) = await reads.fetch([await reads.compute(LocateChanged(for_update, gathered))])
        task = JudgeRows(self._context, gathered, present.packed, is_preview=not for_update.writes)
        judgement: Judgement | Draws = await self._in_postgres(task)
        if isinstance(judgement, Draws):
            task.sequence_starts = await self._draw(judgement)
            judgement = await self._in_postgres(task)
        assert isinstance(judgement, Judgement), "the task has got all that it asked for"
        findings = [judgement.findings]
        for query in judgement.count_queries:
            scan = TableScan(reads, query, self._context.max_rows)
            while not scan.is_done:
                if packed := (await scan.next_page()).packed:
                    findings.append(await reads.compute(CountRows(query, packed)))
        for search in judgement.searches:
            assert search.read.index is not None, "rivals are searched in their index"
            (candidates,) = await reads.fetch([search.read])
            if packed := candidates.packed:
                comparison = FindRivals(gathered, search.read.index, search.old_rows, packed)
                findings.append(await self._in_postgres(comparison))
        return Result(rows=[[encoded] for encoded in findings], row_count=len(findings))

    async def _draw(self, draws: Draws) -> dict[int, SequenceState]:
        """Returns the state of each column's sequence before the values that it takes. A preview takes none."""
        access = self._reads.access
        allocator = self._gateway.sequences
        deadline = self._reads.deadline
        if not isinstance(access, LockingAccess):
            return {at: await allocator.take(sequence, 0, deadline, 0) for at, sequence in draws.sequences.items()}
        with allocator.inherit_priority([sequence.id for sequence in draws.sequences.values()], access):
            return {
                at: await allocator.take(sequence, draws.count, deadline, 0) for at, sequence in draws.sequences.items()
            }

    async def _undo(self) -> Result:
        access = self._reads.access
        assert isinstance(access, LockingAccess), "a write runs under locks"
        outcome: GatherResult = await self._in_postgres(UndoRows(self._context, self._gathered))
        await self._reads.write(outcome.steps)
        access.defer_to_commit(outcome.checks)  # a later statement may bring back a parent, or remove a child
        return Result(row_count=outcome.row_count)

    async def _in_postgres(self, task: JudgeRows | FindRivals | UndoRows) -> Any:
        """Has a worker run the task, and returns its result. Raises StalePlan if the table has changed."""
        if (result := await self._reads.compute(task)) is None:
            raise StalePlan(0)
        return result
