"""Tests idempotency keys on real processes, with races, killed gateways and clusters, reused keys, and fences.

Most requests increment counters on two shards, so a second commit would show on both (case P28).
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from uuid import uuid4

import pytest

from tests.support import bank
from tests.support.cluster import LocalCluster
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS, TIMEOUT_S
from txstore.client import Cluster
from txstore.client.connection import Connection
from txstore.client.threads import BlockingEnvironment, run
from txstore.errors import ConstraintViolation, KeyReused, NotFound, StoreError, TransactionAborted, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import load_credential
from txstore.protocol.messages import (
    AttemptStarted,
    ErrorResponse,
    ExecuteRequest,
    ExecuteResponse,
    FromClient,
    ToClient,
)
from txstore.protocol.requests import Reply, Request, Statement, TxnState

pytestmark = pytest.mark.smoke


RACES = 20
INSERT = "INSERT INTO notes (id, body) VALUES ($1, $2)"

codec: Codec[ToClient] = Codec(ToClient)
requests: Codec[FromClient] = Codec(FromClient)


@pytest.fixture(scope="module", autouse=True)
def tables(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        bank.create(client, local_cluster.shards)
        client.execute("CREATE TABLE notes (id BIGINT PRIMARY KEY, body TEXT NOT NULL)")


@contextmanager
def clients(cluster: LocalCluster) -> Iterator[list[Cluster]]:
    """Yields a separate client for each node."""
    connected = [cluster.client(node) for node in cluster.node_ids]
    try:
        yield connected
    finally:
        for each in connected:
            each.close()


def increment(cluster: LocalCluster, key: str, timeout_ms: int = TIMEOUT_MS) -> Request:
    """Returns a request that increments the counters of two shards."""
    rows = sorted(bank.counter_ids(cluster.shards).values())[:2]
    return Request([Statement(bank.INCREMENT, [row], 1) for row in rows], timeout_ms, key=key)


def counters(client: Cluster) -> list[int]:
    return [value for _, value in client.query(f"{bank.READ_COUNTERS} ORDER BY id")][:2]


def new_key() -> str:
    return str(uuid4())


def assert_applied_once(client: Cluster, before: list[int], replies: list[Reply]) -> None:
    """Asserts that all replies agree with each other and with the rows."""
    assert counters(client) == [value + 1 for value in before]
    assert len({(reply.id, reply.commit_ts) for reply in replies}) == 1
    for reply in replies:
        assert reply.results_lost or [result.rows[0][0] for result in reply.results] == [v + 1 for v in before]


def submit_retrying(client: Cluster, request: Request) -> Reply:
    """Retries the request with its key until the result is final."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return client.submit(request)
        except StoreError as error:
            is_final = not error.info.retryable and error.info.outcome != TxnOutcome.UNKNOWN
            if is_final or time.monotonic() > deadline:
                raise


# -- one request, sent more than once


def test_a_repeat_gets_the_first_reply(local_cluster: LocalCluster, client: Cluster) -> None:
    before = counters(client)
    request = increment(local_cluster, new_key())
    first = client.submit(request)
    second = client.submit(request)
    assert (first.repeated, second.repeated, second.shards) == (False, True, first.shards)
    assert_applied_once(client, before, [first, second])


@pytest.mark.long
def test_a_race_on_three_nodes_is_won_by_one(local_cluster: LocalCluster, client: Cluster) -> None:
    with clients(local_cluster) as each:
        for _ in range(RACES):
            before = counters(client)
            request = increment(local_cluster, new_key())
            with ThreadPoolExecutor(len(each)) as threads:
                replies = list(threads.map(partial(submit_retrying, request=request), each))
            assert [reply.repeated for reply in replies].count(False) == 1, replies
            assert_applied_once(client, before, replies)


def test_a_repeated_insert_does_not_violate_its_own_primary_key(client: Cluster) -> None:
    key = new_key()
    client.execute(INSERT, [1, "first"], idempotency_key=key)
    reply = client.execute_many([(INSERT, [1, "first"])], idempotency_key=key)
    assert (reply.repeated, reply.results[0].row_count) == (True, 1)
    with pytest.raises(ConstraintViolation):
        client.execute(INSERT, [1, "first"], idempotency_key=new_key())


def test_a_refusal_does_not_use_up_the_key(client: Cluster) -> None:
    key = new_key()
    request = [("UPDATE notes SET body = $1 WHERE id = 7", ["seen"], 1)]
    with pytest.raises(StoreError):
        client.execute_many(request, idempotency_key=key)
    with pytest.raises(NotFound):
        client.txn_status(key)
    client.execute(INSERT, [7, "now it is there"])
    assert not client.execute_many(request, idempotency_key=key).repeated


def test_a_repeated_read_gets_the_original_rows(client: Cluster) -> None:
    key = new_key()
    query = [("SELECT body FROM notes WHERE id = 8", [])]
    client.execute(INSERT, [8, "old"])
    first = client.execute_many(query, idempotency_key=key)
    client.execute("UPDATE notes SET body = 'new' WHERE id = 8")
    second = client.execute_many(query, idempotency_key=key)
    assert [reply.results[0].rows for reply in (first, second)] == [[["old"]], [["old"]]]
    assert client.txn_status(key).state == TxnState.COMMITTED


def test_a_result_too_large_to_keep_is_reported_as_lost(client: Cluster) -> None:
    key = new_key()
    message = "w" * 40_000
    request = [("INSERT INTO notes (id, body) VALUES (9, $1) RETURNING body", [message])]
    assert client.execute_many(request, idempotency_key=key).results[0].rows == [[message]]
    repeat = client.execute_many(request, idempotency_key=key)
    assert (repeat.repeated, repeat.results_lost, repeat.results) == (True, True, [])


# -- another request


@pytest.mark.parametrize(
    "other", [(INSERT, [21, "first"]), (INSERT, [20, "other"]), ("DELETE FROM notes", []), (INSERT, [20, "first"], 1),
              ("SELECT FROM WHERE", []), ("SELECT nothing FROM nowhere", [])]
)  # fmt: skip
def test_another_request_under_the_same_key_is_refused_and_nothing_happens(client: Cluster, other: tuple) -> None:  # type: ignore[type-arg]
    key = new_key()
    client.execute("DELETE FROM notes WHERE id >= 20")
    client.execute(INSERT, [20, "first"], idempotency_key=key)
    with pytest.raises(KeyReused) as caught:
        client.execute_many([other], idempotency_key=key)
    assert (caught.value.info.outcome, caught.value.info.retryable) == ("did_not_happen", False)
    assert list(client.query("SELECT id, body FROM notes WHERE id >= 20")) == [[20, "first"]]


# -- status and fence


def test_a_key_has_a_status_when_its_request_is_committed(local_cluster: LocalCluster, client: Cluster) -> None:
    key = new_key()
    with pytest.raises(NotFound) as caught:
        client.txn_status(key)
    assert 0 <= caught.value.info.detail["known_since"] < ids.timestamp_at(datetime.now(UTC))
    reply = client.submit(increment(local_cluster, key))
    for status in (client.txn_status(key), client.fence(key)):
        assert (status.id, status.state, status.transaction, status.commit_ts) == (
            key,
            TxnState.COMMITTED,
            reply.id,
            reply.commit_ts,
        )


def test_a_fenced_key_never_commits(local_cluster: LocalCluster, client: Cluster) -> None:
    before = counters(client)
    key = new_key()
    assert client.fence(key).state == TxnState.ABORTED
    assert (client.txn_status(key).state, client.fence(key).state) == (TxnState.ABORTED, TxnState.ABORTED)
    with pytest.raises(TransactionAborted):
        client.submit(increment(local_cluster, key))
    assert counters(client) == before


def test_a_fence_that_races_with_its_request_agrees_with_it(local_cluster: LocalCluster, client: Cluster) -> None:
    with clients(local_cluster) as each:
        for turn in range(RACES):
            before = counters(client)
            key = new_key()
            with ThreadPoolExecutor(1) as thread:
                response = thread.submit(submit_retrying, each[turn % 3], increment(local_cluster, key))
                time.sleep(0.002 * (turn % 7))
                state = each[(turn + 1) % 3].fence(key).state
            if state == TxnState.COMMITTED:
                assert response.result().state == TxnState.COMMITTED
            else:
                assert isinstance(response.exception(), TransactionAborted)
            assert counters(client) == [value + (state == TxnState.COMMITTED) for value in before]


# -- crashes


class RawRequest:
    """Makes one call to one node, and lets the test read its messages one by one."""

    def __init__(self, cluster: LocalCluster, node: int, request: Request) -> None:
        host, _, port = cluster.addresses[node].rpartition(":")
        self.connection = run(
            Connection.open(BlockingEnvironment(), (host, int(port)), load_credential(cluster.secret)(), TIMEOUT_S)
        )
        run(self.connection.send(requests.encode(ExecuteRequest(1, request, True)), TIMEOUT_S))

    def until(self, *kinds: type) -> ToClient:
        while True:
            message = codec.decode(run(self.connection.receive(TIMEOUT_S)))
            if isinstance(message, kinds):
                return message


@pytest.mark.parametrize(
    ("step", "delay_ms"),
    [
        ("named", 0),
        ("answered", 0),
        *(long("sent", ms) for ms in (0, 1, 3)),
        *(long("named", ms) for ms in (1, 2, 3, 5, 8, 13)),
    ],
)
def test_a_request_whose_gateway_is_killed_is_sent_again(local_cluster: LocalCluster, step: str, delay_ms: int) -> None:
    """The kill comes before or after the id is sent, during the votes or the decision, or after the reply."""
    victim = 1 + delay_ms % 3
    survivors = [node for node in local_cluster.node_ids if node != victim]
    with local_cluster.client(*survivors) as client:
        local_cluster.wait_ready(caught_up=True)
        before = counters(client)
        request = increment(local_cluster, new_key())
        raw_request = RawRequest(local_cluster, victim, request)
        response = list[Reply]()
        if step != "sent":
            raw_request.until(AttemptStarted)
        if step == "answered":
            end = raw_request.until(ExecuteResponse, ErrorResponse)
            assert isinstance(end, ExecuteResponse), end
            response.append(end.reply)
        time.sleep(delay_ms / 1000)
        local_cluster.kill(victim)
        raw_request.connection.close()
        response.append(submit_retrying(client, request))
        assert_applied_once(client, before, response)
        assert response[-1].repeated or len(response) == 1


@pytest.mark.long
def test_a_fence_is_final_even_if_the_gateway_was_killed_before_it(local_cluster: LocalCluster) -> None:
    """Messages of the request may still be in transit when its key is fenced."""
    local_cluster.wait_ready(caught_up=True)
    with local_cluster.client(2, 3) as client:
        before = counters(client)
        key = new_key()
        raw_request = RawRequest(local_cluster, 1, increment(local_cluster, key))
        raw_request.until(AttemptStarted)
        local_cluster.kill(1)
        raw_request.connection.close()
        state = client.fence(key).state
        local_cluster.wait_ready(caught_up=True)
        assert counters(client) == [value + (state == TxnState.COMMITTED) for value in before]


@pytest.mark.long
def test_a_repeat_gets_the_first_reply_after_all_nodes_were_killed(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        local_cluster.wait_ready(caught_up=True)
        before = counters(client)
        requests = [increment(local_cluster, new_key()) for _ in range(5)]
        fenced = new_key()
        first = [client.submit(request) for request in requests]
        client.fence(fenced)
        local_cluster.kill(*local_cluster.node_ids)
        local_cluster.wait_ready(caught_up=True)
        for reply, request in zip(first, requests, strict=True):
            repeat = submit_retrying(client, request)
            assert (repeat.id, repeat.repeated, repeat.results) == (reply.id, True, reply.results)
        with pytest.raises(TransactionAborted):
            client.submit(increment(local_cluster, fenced))
        assert counters(client) == [value + 5 for value in before]
