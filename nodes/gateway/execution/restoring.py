"""Writes the rows of a backup, which need no other rows (nodes/postgres/execution/restoring.py)."""

from __future__ import annotations

from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.supply_loop import evaluate
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.restoring import RestoreRows
from txstore.protocol.requests import Result


async def restore_rows(execution: Execution) -> GatherResult:
    task = RestoreRows(execution.context, execution.gathered, execution.gateway.statements.seed())
    outcome: GatherResult = await evaluate(execution.reads, task)
    await execution.write(outcome)
    outcome.result = GatherResult.of(Result(row_count=outcome.row_count)).result
    return outcome
