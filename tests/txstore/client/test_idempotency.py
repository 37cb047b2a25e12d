"""With an idempotency key, the client resends a request whose answer was lost, and never guesses the outcome."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest

from tests.support.waiting import TIMEOUT_MS
from tests.txstore.client.fake_node import (
    FakeConnection,
    FakeNode,
    aborted_status,
    closes_after_id,
    closes_before_id,
    failed,
    resets_before_id,
    responds,
    silent,
    silent_after_id,
    stopped,
    txn_id,
)
from txstore.client import Cluster
from txstore.errors import BadRequest, Conflict, ConstraintViolation, KeyReused, NotFound, OutcomeUnknown, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import ExecuteRequest, ExecuteResponse, TxnLookupRequest
from txstore.protocol.requests import Reply, Request, Result, Statement, TxnState

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]
KEY = "0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1"
INSERT = Request([Statement("INSERT")], TIMEOUT_MS, key=KEY)
FIRST = txn_id(1)


def repeated(id: str = FIRST) -> Callable[[FakeConnection, ExecuteRequest], None]:
    """Returns a step which answers that the key already belongs to `id`."""

    def step(peer: FakeConnection, call: ExecuteRequest) -> None:
        results = [Result([], [], 1)]
        peer.send(
            ExecuteResponse(call.request_id, Reply(id, TxnState.COMMITTED, 77, 1, ["s1"], results, 77, repeated=True))
        )

    return step


def test_a_key_travels_with_its_request(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    cluster = client(n1)
    cluster.execute("INSERT", idempotency_key=UUID(KEY))
    cluster.execute_many([("INSERT", [])], idempotency_key=KEY)
    cluster.submit(INSERT)
    cluster.execute("INSERT")
    assert [call.request.key for call in n1.calls] == [KEY, KEY, KEY, ""]


def test_a_malformed_key_is_refused_before_anything_is_sent(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    with pytest.raises(BadRequest, match="a key is a UUID with dashes"):
        client(n1).execute("INSERT", idempotency_key="order 12")
    assert n1.calls == []


def test_a_repeat_of_an_earlier_call_is_marked_as_repeated(node: MakeNode, client: MakeClient) -> None:
    reply = client(node(1, repeated())).submit(INSERT)
    assert (reply.repeated, reply.id, reply.attempts, reply.results[0].row_count) == (True, FIRST, 1, 1)


@pytest.mark.parametrize("loss", [closes_after_id, resets_before_id, stopped])
def test_resending_recovers_a_lost_answer_with_its_results(node: MakeNode, client: MakeClient, loss: Any) -> None:
    n1 = node(1, loss)
    n2 = node(2)
    reply = client(n1, n2).submit(INSERT)
    assert (reply.results[0].rows, reply.results_lost, reply.attempts) == ([[2, None]], False, 2)
    assert [call.request.key for call in (*n1.calls, *n2.calls)] == [KEY, KEY]
    assert n1.lookups + n2.lookups == []


def test_a_commit_by_the_same_call_is_not_marked_as_repeated(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_after_id)
    n2 = node(2, lambda peer, call: repeated(txn_id(n1.calls[0].request_id))(peer, call))
    reply = client(n1, n2).submit(INSERT)
    assert (reply.repeated, reply.results_lost) == (False, False)


def test_a_refusal_after_a_loss_is_raised_once_the_lost_attempt_is_fenced(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_after_id)
    n2 = node(2, failed(ConstraintViolation("there is one")), txn_status=aborted_status)
    with pytest.raises(ConstraintViolation):
        client(n1, n2).submit(INSERT)
    assert [(lookup.id, lookup.fence) for lookup in n2.lookups] == [(txn_id(n1.calls[0].request_id), True)]


def test_the_commit_of_a_lost_attempt_overrides_a_later_refusal(node: MakeNode, client: MakeClient) -> None:
    """The first attempt committed, so the second one collided with its row."""
    n1 = node(1, closes_after_id)
    n2 = node(2, failed(ConstraintViolation("there is one")))
    reply = client(n1, n2).submit(INSERT)
    assert (reply.id, reply.commit_ts, reply.results_lost) == (txn_id(n1.calls[0].request_id), 99, True)


def test_a_refusal_after_an_attempt_without_an_id_leaves_the_outcome_unknown(
    node: MakeNode, client: MakeClient
) -> None:
    """The first attempt may still be running. The client never received its id and so cannot fence it."""
    n1 = node(1, resets_before_id)
    n2 = node(2, failed(ConstraintViolation("there is one")))
    with pytest.raises(OutcomeUnknown) as caught:
        client(n1, n2).submit(INSERT)
    assert (caught.value.info.transaction, caught.value.info.retryable) == (KEY, True)


def test_an_attempt_that_never_began_leaves_no_doubt(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_before_id)
    n2 = node(2, failed(ConstraintViolation("there is one")))
    with pytest.raises(ConstraintViolation):
        client(n1, n2).submit(INSERT)


def test_key_reused_also_settles_the_earlier_attempts(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, resets_before_id)
    n2 = node(2, failed(KeyReused("belongs to another")))
    with pytest.raises(KeyReused):
        client(n1, n2).submit(INSERT)


def test_the_request_is_resent_if_the_gateway_does_not_know_the_outcome(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, failed(OutcomeUnknown("too late", transaction=KEY)), responds)
    assert client(n1).submit(INSERT).attempts == 2


@pytest.mark.alone
def test_a_timeout_without_any_answer_is_unknown_and_names_the_key(node: MakeNode, client: MakeClient) -> None:
    request = Request([Statement("INSERT")], 300, key=KEY)
    with pytest.raises(OutcomeUnknown) as caught:
        client(node(1, silent)).submit(request)
    assert caught.value.info.transaction == KEY


@pytest.mark.alone
def test_attempts_with_ids_are_fenced_after_a_timeout(node: MakeNode, client: MakeClient) -> None:
    """The key itself is not fenced, so the caller may send it again."""
    n1 = node(1, silent_after_id, txn_status=aborted_status)
    with pytest.raises(Unavailable):
        client(n1).submit(Request([Statement("INSERT")], 2_000, key=KEY))
    assert [lookup.id for lookup in n1.lookups] == [txn_id(call.request_id) for call in n1.calls]


def test_a_conflict_is_tried_again_under_the_same_key(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, failed(Conflict("lost", detail={"age": "ab" * 20})), responds)
    client(n1).submit(INSERT)
    assert [(call.request.key, call.priority) for call in n1.calls] == [(KEY, ""), (KEY, "ab" * 20)]


def test_a_select_with_a_key_is_retried_like_any_other(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, closes_after_id)
    n2 = node(2)
    client(n1, n2).submit(Request([Statement("SELECT 1")], 4_000, key=KEY))
    assert len(n2.calls) == 1


def test_status_and_fence_take_a_key_and_a_time(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    cluster = client(n1)
    when = datetime(2026, 1, 2, tzinfo=UTC)
    cluster.txn_status(KEY)
    cluster.fence(KEY, since=12)
    cluster.txn_status(KEY, since=when)
    lookups = [(lookup.id, lookup.fence, lookup.since) for lookup in n1.lookups]
    assert lookups == [(KEY, False, 0), (KEY, True, 12), (KEY, False, ids.timestamp_at(when))]


@pytest.mark.parametrize("since", [datetime(2026, 1, 2), -1])  # noqa: DTZ001 (the point of it)
def test_an_invalid_since_is_refused(node: MakeNode, client: MakeClient, since: Any) -> None:
    with pytest.raises(BadRequest):
        client(node(1)).txn_status(KEY, since=since)


@pytest.mark.parametrize("key", ["0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2fz", KEY[:-1], "{" + KEY + "}", ""])
def test_a_malformed_key_is_not_found(node: MakeNode, client: MakeClient, key: str) -> None:
    n1 = node(1)
    with pytest.raises(NotFound):
        client(n1).txn_status(key)
    assert [message for message in n1.received if isinstance(message, TxnLookupRequest)] == []
