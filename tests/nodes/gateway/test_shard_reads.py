"""Tests that a statement's plan counts as checked only after a shard has answered the check."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodes.gateway.execution.access import NO_OP, ShardAccess
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import Rows
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.tasks import Task
from nodes.sql.fragments import ShardRows
from nodes.sql.gather.read_context import FragmentsByShard
from txstore.errors import SnapshotTooOld, StoreError, TooLarge


class ChangedCatalog(ShardAccess):
    """Shards that refuse every plan. But in the first round, one of them answers with `error` before the others."""

    def __init__(self, error: StoreError) -> None:
        self._errors = [error]

    async def run(self, parts: FragmentsByShard, deadline: int) -> Rows:
        if self._errors:
            raise self._errors.pop()
        if any(fragment.dependencies for fragments in parts.values() for fragment in fragments):
            raise StalePlan(2)
        return {shard: [ShardRows([], 0) for _ in fragments] for shard, fragments in parts.items()}


@pytest.mark.parametrize("kind", [TooLarge, SnapshotTooOld])
def test_an_error_after_which_the_statement_goes_on_does_not_hide_a_stale_plan(kind: type[StoreError]) -> None:
    reads = ShardReads(Mock(), ChangedCatalog(kind("another shard has failed")), user=1, deadline=0)
    reads.rely_on([(7, 1)])

    async def read_again() -> None:
        with pytest.raises(kind):
            await reads.run({"s1": [NO_OP], "s2": [NO_OP]})
        await reads.run({"s1": [NO_OP], "s2": [NO_OP]})

    with pytest.raises(StalePlan):
        Task(read_again(), lambda result: None)
