"""Runs the statements with which a move writes what its source has (txstore/protocol/moved_rows.py)."""

from __future__ import annotations

import msgspec

from nodes.gateway.execution.row_set import MAX_GATHERED_BYTES
from nodes.gateway.execution.shard_reads import ShardReads, TableScan, too_many_rows
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.supply_loop import evaluate
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.moving import ClearRows, DescribeRemoved, MoveRows
from nodes.sql import sequences
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.moving import Matches, MatchRows, RowSearch
from nodes.sql.schema import SequenceState
from txstore.protocol.requests import Result

_decode_states = msgspec.msgpack.Decoder(list[SequenceState]).decode


async def move_rows(execution: Execution) -> GatherResult:
    """Runs a MOVE_ROWS."""
    matches: list[Matches] = []
    if execution.gathered.values[0]:
        search = await evaluate(execution.reads, DescribeRemoved(_for_update(execution), execution.gathered))
        matches = await find_rows(execution.reads, search)
    seed = execution.gateway.statements.seed()
    return await _write_rows(execution, MoveRows(execution.context, execution.gathered, matches, seed))


async def find_rows(reads: ShardReads, search: RowSearch) -> list[Matches]:
    """Reads candidates until each wanted row has its match, or none are left. Raises TooLarge."""
    scan = TableScan(reads, search, search.context.max_rows)
    pages: list[Matches] = []
    matched: list[int] = []
    size = 0
    while not scan.is_done and len(matched) < search.wanted_count:
        candidates = (await scan.next_page()).packed
        if not candidates:
            continue
        matches: Matches = await reads.compute(MatchRows(search, matched, candidates))
        pages.append(matches)
        matched = matched + matches.numbers
        size += len(matches.rows)
        if size > MAX_GATHERED_BYTES:
            raise too_many_rows([search.stored.table])
    return pages


async def clear_rows(execution: Execution) -> GatherResult:
    """Deletes the first page of the table that has any rows."""
    rows_per_shard = max(1, execution.gathered.values[0] // len(execution.context.shards.live))
    scan = TableScan(execution.reads, RowSearch(_for_update(execution), execution.plan.tables[0]), rows_per_shard)
    while not scan.is_done:
        present = (await scan.next_page()).packed
        if present:
            return await _write_rows(execution, ClearRows(execution.context, execution.gathered, present))
    return GatherResult.of(Result(row_count=0))


async def set_sequences(execution: Execution) -> GatherResult:
    """Writes the rows of all sequences in one step.

    Their locks end the leaders' reservations, as those of setval do (nodes/core/txn/participant/sequences.py).
    """
    parts: FragmentsByShard = {}
    for stored, state in zip(execution.plan.tables, _decode_states(execution.gathered.values[0]), strict=True):
        fragments = sequences.fragments_of(stored.table, sequences.update_to_set(stored.table, state, False))
        parts.setdefault(sequences.shard_of(stored.table, execution.context.shards), []).extend(fragments)
    await execution.reads.run(parts)
    return GatherResult.of(Result(row_count=len(execution.plan.tables)))


def _for_update(execution: Execution) -> ReadContext:
    return msgspec.structs.replace(execution.context, writes=True)


async def _write_rows(execution: Execution, task: MoveRows | ClearRows) -> GatherResult:
    outcome: GatherResult = await evaluate(execution.reads, task)
    await execution.reads.write(outcome.steps)
    return GatherResult.of(Result(row_count=outcome.row_count))
