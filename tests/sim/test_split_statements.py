"""A shard splits between two rounds of a request, and the gateway learns that at once or only from a refusal."""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from nodes.gateway.execution import table_cache
from nodes.gateway.execution.ddl import template_copy
from nodes.gateway.tasks import Future
from tests.sim.env.timeline import SECOND
from tests.sim.inspection import cached_tables
from tests.sim.lockstep import Client, lockstep
from tests.sim.splitting import ROWS, SUM, TABLE, TOTAL, forget_splits, rows, start
from tests.sim.workloads.operations import as_received
from txstore.protocol.requests import Reply, Request, Statement, StatementContext

pytestmark = pytest.mark.long

JOIN = "SELECT count(*), sum(b.n) FROM t AS a JOIN t AS b ON a.n + 0 = b.n"


def run_with_split(client: Client, sql: str, reads: int, is_outdated: bool) -> Any:
    """Splits `s1` after this many snapshot reads, and returns the rows."""
    router = client.driver.gateway.reads
    counter = itertools.count()
    paused = list[Future[None]]()
    read = router.read
    read_at_once = router.read_at_once

    async def pausing(*arguments: Any) -> Any:
        if next(counter) == reads:
            paused.append(Future())
            await paused[0]
        return await read(*arguments)

    def at_once_after_the_split(*arguments: Any) -> Any:
        """The node's own replicas would else answer the later reads, which then could not be paused."""
        return read_at_once(*arguments) if paused else {}

    with patch.multiple(router, read=pausing, read_at_once=at_once_after_the_split):
        responses = start(client, sql)
        client.cluster.run_until(lambda: paused)
        client.cluster.split("s1")
        if is_outdated:
            forget_splits(client)
        paused[0].resolve(None)
        client.cluster.run_until(lambda: responses)
    assert isinstance(responses[0], Reply), responses
    return as_received(responses[0]).results[0].rows


def submit(client: Client, request: Request, ids: list[str] | None = None) -> Any:
    """With a list for its `ids`, the request has a single attempt."""
    on_started = ([] if ids is None else ids).append
    client.call(partial(client.driver.gateway.submit, request, 0, ids is not None, b"", on_started))
    return client.response


@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.parametrize("reads", [0, 2, 6])
def test_a_copy_of_a_database_has_each_row_and_index_entry(reads: int, is_outdated: bool) -> None:
    with (
        lockstep(*TABLE, "CREATE UNIQUE INDEX ON t (n)") as cluster,
        patch.multiple(template_copy, PAGE_ROWS=6, TXN_STEPS=2),
    ):
        client = Client(cluster, 1)
        shop = StatementContext(database="shop")
        run_with_split(client, "CREATE DATABASE shop TEMPLATE txstore", reads, is_outdated)
        duplicates = Statement("INSERT INTO t SELECT id + 100, n FROM t ON CONFLICT DO NOTHING", context=shop)
        assert submit(client, Request([duplicates, Statement(TOTAL, context=shop)])).results[1].rows == [[ROWS, SUM]]


@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.parametrize("reads", [0, 2, 7])
def test_spilled_and_cached_tables_have_each_row(reads: int, is_outdated: bool) -> None:
    with (
        lockstep(*TABLE, gather_rows=6, table_cache_rows=1) as cluster,
        patch.object(table_cache, "MIN_LARGE_READS", 1),
    ):
        client = Client(cluster, 1)
        assert run_with_split(client, JOIN, reads, is_outdated) == [[ROWS, SUM]]
        vars(client.driver.placement).pop("on_retired", None)  # it hears of splits again
        assert rows(client, JOIN) == [[ROWS, SUM]]
        cluster.run(SECOND)
        client.rounds("UPDATE t SET id = id + 100, n = n + 1")
        cluster.split("s2")
        forget_splits(client)
        assert cached_tables(client.driver) == 1
        assert rows(client, JOIN) == [[ROWS, SUM + ROWS]]


def test_a_refused_request_keeps_to_its_single_attempt_and_to_its_key() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        commits = 0
        for shard in ("s1", "s2"):
            cluster.split(shard)
        for at, where in enumerate(("id = 1", "id + 0 = 1", "id = (SELECT min(id) + 1 FROM t)")):
            statements = [Statement(f"UPDATE t SET n = n + 1 WHERE {where}")]
            ids = list[str]()
            forget_splits(client)
            response = submit(client, Request(statements), ids)
            assert len(ids) == 1
            assert isinstance(response, Reply) or response.info.retryable
            commits += 1 + isinstance(response, Reply)
            for _ in range(2):
                forget_splits(client)
                key = f"00000000-0000-4000-8000-00000000000{at}"
                assert isinstance(submit(client, Request(statements, key=key)), Reply), client.response
        assert rows(client, TOTAL) == [[ROWS, SUM + commits]]
