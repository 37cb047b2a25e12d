"""Tests that the session token of a transaction that logs nothing covers the snapshots that it has read."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from nodes.gateway.one_shot import OneShotRequest
from nodes.gateway.remote_requests import answer
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Isolation, Statement


@pytest.fixture(scope="module")
def cluster() -> Iterator[LockstepCluster]:
    tables = [f"CREATE TABLE {name} (id int PRIMARY KEY, n int)" for name in ("t", "copies")]
    with lockstep(*tables, "INSERT INTO t VALUES (1, 0), (2, 0), (3, 0), (4, 0)") as cluster:
        yield cluster


@pytest.fixture(params=[1, 2, 3, 4])
def commit_ts(cluster: LockstepCluster, request: pytest.FixtureRequest) -> int:
    """Changes a row, on each shard in turn, through another node than the one that the tests use."""
    writer = Client(cluster, 2)
    writer.rounds("UPDATE t SET n = n + 1 WHERE id = $1", request.param)
    return writer.response.commit_ts


def test_the_token_of_a_write_that_finds_no_row_covers_its_search(cluster: LockstepCluster, commit_ts: int) -> None:
    client = Client(cluster, 1)
    gateway = client.driver.gateway
    search = Statement("INSERT INTO copies SELECT * FROM t WHERE n < 0", isolation=Isolation.READ_COMMITTED)
    one_shot = OneShotRequest(gateway, [search], 0, 10_000, [])
    one_shot.is_local = True  # any other request would log its commit
    client.call(partial(gateway.start, one_shot, answer(gateway, one_shot)))
    assert client.response.commit_ts == 0
    assert client.response.ts >= commit_ts


def test_the_token_of_an_interactive_transaction_covers_its_queries(cluster: LockstepCluster, commit_ts: int) -> None:
    client = Client(cluster, 1)
    interactive = client.driver.gateway.interactive
    client.call(partial(interactive.begin, 0, b""))
    id = client.response.id
    query = Statement("SELECT n FROM t", isolation=Isolation.READ_COMMITTED)
    client.call(partial(interactive.handle, TxnRequest(0, id, TxnOp.RUN, 0, [query])))
    client.call(partial(interactive.handle, TxnRequest(0, id, TxnOp.COMMIT, 0, [])))
    assert client.response.commit_ts == 0
    assert client.response.ts >= commit_ts
