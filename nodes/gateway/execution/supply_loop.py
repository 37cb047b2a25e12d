"""The one loop in which the gateway has PostgreSQL evaluate something: evaluate, supply what is missing, repeat.

PostgreSQL cannot ask the shards while it runs. So a worker gets a *task* with all that is known so far, makes one
*run*, rolls it back, and reports what that has lacked: rows, locks, or values of sequences.

*Invariant*: a run has no effect. Only the caller writes, and only the changes of the last run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.failures.errors import StalePlan
from nodes.postgres.execution.evaluation import GatherResult
from nodes.postgres.routines.discovery import CodeResult

Supply = Callable[[Any], Awaitable[Any]]
"""Gets what the outcome of a run lacks. Returns the task of the next run, or None if this one counts."""


async def evaluate(reads: ShardReads, task: Any, supply: Supply | None = None) -> Any:
    """Has workers run the `task`, and then those that `supply` returns. Returns the outcome of the last one.

    Raises StalePlan if the catalog has changed since the statement was planned.
    """
    while True:
        outcome = await reads.compute(task)
        result = outcome.result if isinstance(outcome, CodeResult) else outcome
        if result is None or (isinstance(result, GatherResult) and result.is_stale):
            raise StalePlan(0)
        task = None if supply is None else await supply(outcome)
        if task is None:
            return outcome
