"""Runs the statements with which a move writes what its source has (txstore/protocol/moved_rows.py)."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.gateway.execution.gathering import MAX_GATHERED_BYTES, GatherExecutor
from nodes.gateway.execution.shard_reads import TableScan, too_many_rows
from nodes.gateway.failures.errors import StalePlan
from nodes.postgres.execution.evaluation import GatherResult
from nodes.postgres.execution.moving import ClearRows, DescribeRemoved, MoveRows
from nodes.sql import sequences
from nodes.sql.gather.reads import FragmentsByShard, ReadContext
from nodes.sql.moving import Matches, MatchRows, RowSearch
from nodes.sql.plan import PlanKind
from nodes.sql.schema import SequenceState
from txstore.protocol.requests import Result

_decode_states = msgspec.msgpack.Decoder(list[SequenceState]).decode


class MoveExecutor(GatherExecutor):
    """Runs a MOVE_ROWS, a CLEAR_ROWS or a SET_SEQUENCES."""

    async def _run_at_any_size(self) -> GatherResult:
        if self._bound.kind == PlanKind.MOVE_ROWS:
            row_count = await self._move_rows()
        elif self._bound.kind == PlanKind.CLEAR_ROWS:
            row_count = await self._clear_rows()
        else:
            row_count = await self._set_sequences()
        return GatherResult(msgspec.Raw(msgspec.msgpack.encode(Result(row_count=row_count))), row_count)

    async def _move_rows(self) -> int:
        matches: list[Matches] = []
        if self._gathered.values[0]:
            matches = await self._find(await self._in_postgres(DescribeRemoved(self._for_update(), self._gathered)))
        return await self._write_rows(MoveRows(self._context, self._gathered, matches, self._gateway.statements.seed()))

    async def _find(self, search: RowSearch) -> list[Matches]:
        """Reads candidates until each wanted row has its match, or none are left. Raises TooLarge."""
        scan = TableScan(self._reads, search, self._context.max_rows)
        pages: list[Matches] = []
        matched: list[int] = []
        size = 0
        while not scan.is_done and len(matched) < search.wanted_count:
            candidates = (await scan.next_page()).packed
            if not candidates:
                continue
            matches: Matches = await self._reads.compute(MatchRows(search, matched, candidates))
            pages.append(matches)
            matched = matched + matches.numbers
            size += len(matches.rows)
            if size > MAX_GATHERED_BYTES:
                raise too_many_rows([search.stored.table])
        return pages

    async def _clear_rows(self) -> int:
        """Deletes the first page of the table that has any rows."""
        rows_per_shard = max(1, self._gathered.values[0] // len(self._context.shards.live))
        scan = TableScan(self._reads, RowSearch(self._for_update(), self._plan.tables[0]), rows_per_shard)
        while not scan.is_done:
            present = (await scan.next_page()).packed
            if present:
                return await self._write_rows(ClearRows(self._context, self._gathered, present))
        return 0

    async def _set_sequences(self) -> int:
        """Writes the rows of all sequences in one step.

        Their locks end the leaders' reservations, as those of setval do (nodes/core/txn/participant/sequences.py).
        """
        parts: FragmentsByShard = {}
        for stored, state in zip(self._plan.tables, _decode_states(self._gathered.values[0]), strict=True):
            fragments = sequences.fragments_of(stored.table, sequences.update_to_set(stored.table, state, False))
            parts.setdefault(sequences.shard_of(stored.table, self._context.shards), []).extend(fragments)
        await self._reads.run(parts)
        return len(self._plan.tables)

    def _for_update(self) -> ReadContext:
        return msgspec.structs.replace(self._context, writes=True)

    async def _write_rows(self, task: MoveRows | ClearRows) -> int:
        outcome: GatherResult = await self._in_postgres(task)
        await self._reads.write(outcome.steps)
        return outcome.row_count

    async def _in_postgres(self, task: DescribeRemoved | MoveRows | ClearRows) -> Any:
        """Has a worker run the task, and returns its result. Raises StalePlan if the table has changed."""
        result = await self._reads.compute(task)
        if result is None:
            raise StalePlan(0)
        return result
