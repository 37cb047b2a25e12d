"""Reads a scan that needs only its first rows for each key (nodes/sql/gather/first_matches.py).

Each read locks all that it searches, and not just the rows that it returns.
"""

from __future__ import annotations

from typing import Any

from nodes.gateway.execution.shard_reads import Fetched, ShardReads
from nodes.sql.gather.match_plans import MIN_SAVED_ROWS, PlanMatches
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import PlanRead


def finds_few_rows(whole: ReadPlan) -> bool:
    """Returns whether the read of a `whole` scan has keys, and too few rows to be worth a read for each."""
    has_keys = whole.index is not None or whole.access_path == "by key"
    return has_keys and whole.estimated_rows is not None and whole.estimated_rows < MIN_SAVED_ROWS


async def first_matches(reads: ShardReads, read: PlanRead) -> Fetched | None:
    """Returns at least the first rows of each key, or None if the caller should `read` the whole scan."""
    work = PlanMatches(read)
    planned: list[tuple[Any, ReadPlan]] | None = await reads.compute(work)
    if planned is None:
        return None
    by_key: dict[Any, Fetched] = {}
    while planned:
        keys = [key for key, _ in planned]
        by_key.update(zip(keys, await reads.fetch([plan for _, plan in planned]), strict=True))
        unfinished = [(key, by_key[key].packed) for key in keys if by_key[key].is_truncated]
        work = PlanMatches(read, work.tries + 1, unfinished)
        planned = await reads.compute(work) if unfinished else []
    return Fetched([batch for fetched in by_key.values() for batch in fetched.batches])
