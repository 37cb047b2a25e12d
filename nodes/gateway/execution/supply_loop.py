"""The one loop in which the gateway has PostgreSQL evaluate something: evaluate, supply what is missing, repeat.

PostgreSQL cannot ask the shards while it runs. So a worker gets a *task* with all that is known so far, makes one
*run*, rolls it back, and reports what that has lacked: rows, locks, or values of sequences.

*Invariant*: a run has no effect. Only the caller writes, and only the changes of the last run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.failures.errors import StalePlan
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.tasks import EvaluationTask
from nodes.postgres.routines.discovery import CodeResult


async def evaluate[T](
    reads: ShardReads, task: EvaluationTask[T], supply: Callable[[T], Awaitable[EvaluationTask[T] | None]] | None = None
) -> T:
    """Has workers run the `task`, and returns the outcome of the run that counts.

    `supply` gets what an outcome lacks, and returns the task of the next run, or None if it lacks nothing. Raises
    StalePlan if the catalog has changed since the statement was planned.
    """
    while True:
        outcome: T | None = await reads.compute(task)
        result = outcome.result if isinstance(outcome, CodeResult) else outcome
        if outcome is None or (isinstance(result, GatherResult) and result.is_stale):
            raise StalePlan(0)
        next_task = None if supply is None else await supply(outcome)
        if next_task is None:
            return outcome
        task = next_task
