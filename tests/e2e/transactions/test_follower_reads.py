"""Tests follower reads on real processes: one node's replicas answer while all other nodes are stopped."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

import pytest

from tests.support.cluster import LocalCluster
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, Unavailable
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.smoke


ROWS = range(1, 41)
ALL = "SELECT id, value FROM near ORDER BY id"


@pytest.fixture(scope="module")
def insert_ts(local_cluster: LocalCluster) -> int:
    """Inserts rows on all shards, and returns the session token of that write."""
    with local_cluster.client() as client:
        client.execute("CREATE TABLE near (id BIGINT PRIMARY KEY, value BIGINT NOT NULL)")
        rows = ", ".join(f"({id}, 0)" for id in ROWS)
        return client.execute_many([(f"INSERT INTO near (id, value) VALUES {rows}", ())]).session_token


def read(client: Cluster, staleness: float = 300, token: int = 0, timeout: float = TIMEOUT_S) -> Reply:
    return client.execute_many([(ALL, ())], timeout=timeout, max_staleness=staleness, session_token=token)


def until_served_locally(client: Cluster, token: int) -> Reply:
    """Reads until a timestamp repeats. Leaders always use a fresh one, so the local replicas must have answered."""

    def repeated() -> Reply | None:
        first = read(client, token=token)
        second = read(client, token=token)
        assert min(first.ts, second.ts) >= token
        return second if first.ts == second.ts else None

    return eventually(repeated, "no replica answers")


@contextmanager
def others_paused(cluster: LocalCluster, node: int) -> Iterator[None]:
    """Stops all other nodes with SIGSTOP, so that no group has a majority."""
    others = [number for number in cluster.node_ids if number != node]
    for other in others:
        cluster.pause(other)
    try:
        yield
    finally:
        for other in others:
            cluster.resume(other)


@pytest.mark.long
@pytest.mark.parametrize("node", [1, 3])
def test_a_node_answers_from_its_replicas_while_all_others_are_stopped(
    local_cluster: LocalCluster, insert_ts: int, node: int
) -> None:
    with local_cluster.client(node) as client, local_cluster.client() as any_node:
        # Other tests change the rows too.
        local = until_served_locally(client, any_node.execute_many([(ALL, ())]).session_token)
        value = local.results[0].rows[0][1] + 1
        written = any_node.execute_many([("UPDATE near SET value = $1", [value])])
        with others_paused(local_cluster, node):
            reply = read(client)
            assert reply.ts >= local.ts
            assert reply.results[0].rows in ([[id, each] for id in ROWS] for each in (value - 1, value))
            with pytest.raises(Unavailable):
                client.query(ALL, timeout=1)
            if reply.ts < written.session_token:  # nothing below the token is served
                with pytest.raises(Unavailable):
                    read(client, token=written.session_token, timeout=1)
        after = read(client, token=written.session_token)
        assert after.ts >= written.session_token
        assert after.results[0].rows == [[id, value] for id in ROWS]


@pytest.mark.long
@pytest.mark.parametrize("node", [1, 3])
def test_a_node_rereads_a_closed_timestamp_while_all_others_are_stopped(
    local_cluster: LocalCluster, insert_ts: int, node: int
) -> None:
    with local_cluster.client(node) as client, local_cluster.client() as any_node:
        local = until_served_locally(client, insert_ts)
        later = any_node.execute_many([("UPDATE near SET value = value + 1", ())]).commit_ts
        with others_paused(local_cluster, node):
            again = client.execute_many([(ALL, ())], as_of=local.ts)
            assert (again.ts, again.results) == (local.ts, local.results)
            with pytest.raises(Unavailable):
                client.query(ALL, timeout=1, as_of=later + (1 << 20))


@pytest.mark.long
def test_a_replica_that_is_too_stale_does_not_answer(local_cluster: LocalCluster, insert_ts: int) -> None:
    with local_cluster.client(2) as client:
        until_served_locally(client, insert_ts)
        with others_paused(local_cluster, 2):
            time.sleep(1)  # the replicas become at least this stale
            with pytest.raises(Unavailable):
                read(client, staleness=0.5, timeout=1)


def test_a_session_sees_its_own_writes_at_every_node(local_cluster: LocalCluster, insert_ts: int) -> None:
    clients = [local_cluster.client(node) for node in local_cluster.node_ids]
    clients[0].execute("CREATE TABLE own (id BIGINT PRIMARY KEY, value BIGINT NOT NULL)")
    clients[0].execute("INSERT INTO own (id, value) VALUES (7, 0), (8, 0)")
    for turn in range(30):
        writer = clients[turn % 3]
        reader = clients[(turn + 1) % 3]
        token = writer.execute_many([("UPDATE own SET value = $1", [turn])]).session_token
        seen = reader.query("SELECT value FROM own", max_staleness=300, session_token=token)
        assert seen[:] == [[turn], [turn]]
        assert seen.session_token >= token
        now = clients[(turn + 2) % 3].query("SELECT value FROM own WHERE id = 7", session_token=token)
        assert now[0] == [turn]
    for client in clients:
        client.close()


@pytest.mark.long
def test_conflicting_or_invalid_options_are_refused(local_cluster: LocalCluster, insert_ts: int) -> None:
    with local_cluster.client() as client:
        with pytest.raises(BadRequest, match="max_staleness_ms reads the past"):
            client.execute_many([("UPDATE near SET value = 9", ())], max_staleness=5)
        with pytest.raises(BadRequest, match="leave one of them out"):
            client.query(ALL, as_of="-1s", max_staleness=5)
        with pytest.raises(BadRequest, match="leave one of them out"):
            client.query(ALL, as_of=insert_ts - 1, session_token=insert_ts)
        with pytest.raises(BadRequest, match="max_staleness_ms must lie"):
            client.query(ALL, max_staleness=7_200)
        for sql in (ALL, "UPDATE near SET value = 9"):
            with pytest.raises(BadRequest, match="not a token of this cluster"):
                client.execute_many([(sql, ())], session_token=2**63 - 1)
        assert client.query(ALL, as_of=insert_ts, session_token=insert_ts).session_token == insert_ts


@pytest.mark.long
def test_a_token_never_goes_back(local_cluster: LocalCluster) -> None:
    """This also holds for a write that changes nothing on a quiet shard, and for the repeat of an old key."""
    key = str(uuid4())
    with local_cluster.client() as client:
        client.execute("CREATE TABLE tokens (id BIGINT PRIMARY KEY, value BIGINT NOT NULL)")
        client.execute("INSERT INTO tokens VALUES (1, 0), (2, 0)")
        first = client.execute_many([("UPDATE tokens SET value = value + 1 WHERE id = 1", ())], idempotency_key=key)
        token = client.execute_many([("UPDATE tokens SET value = value + 1 WHERE id = 2", ())]).session_token
        for id in ROWS:
            nothing = client.execute_many(
                [("UPDATE tokens SET value = 0 WHERE id = $1 AND value < 0", [id])], session_token=token
            )
            assert nothing.session_token >= token
        again = client.execute_many(
            [("UPDATE tokens SET value = value + 1 WHERE id = 1", ())], idempotency_key=key, session_token=token
        )
        assert (again.repeated, again.commit_ts) == (True, first.commit_ts)
        assert again.session_token >= token
