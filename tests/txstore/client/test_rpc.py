"""Tests the idempotent calls of both clients: txn_status, fence, status and the orders."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.txstore.client.fake_node import FakeNode, aborted_status, closes_before_id, refused, txn_id
from txstore.client import Cluster
from txstore.client.rpc import summarize
from txstore.errors import NotFound, OutcomeUnknown, StoreError, Unavailable
from txstore.protocol.messages import TxnLookupRequest

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]


def no_quorum(lookup: TxnLookupRequest) -> StoreError:
    return Unavailable("no quorum")


def test_a_status_is_looked_up_at_another_node_if_one_is_down(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n2 = node(2)
    n1.kill()
    txn_status = client(n1, n2).txn_status(txn_id(4))
    assert (txn_status.state, txn_status.outcome) == ("committed", "happened")
    assert [(each.id, each.fence) for each in n2.lookups] == [(txn_id(4), False)]


def test_an_error_does_not_grow_with_the_cluster() -> None:
    assert summarize(["silent"] * 50) == "silent"
    assert summarize([f"n{node} is down" for node in range(1, 51)]) == "n1 is down; n2 is down; n3 is down; and 47 more"


def test_fence_sets_the_fence_flag(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, txn_status=aborted_status)
    assert client(n1).fence(txn_id(4)).state == "aborted"
    assert n1.lookups[0].fence


def test_an_unconfirmed_fence_has_an_unknown_outcome(node: MakeNode, client: MakeClient) -> None:
    cluster = client(node(1, txn_status=no_quorum))
    with pytest.raises(OutcomeUnknown) as caught:
        cluster.fence(txn_id(4))
    assert caught.value.info.transaction == txn_id(4)


def test_an_unavailable_status_raises_outcome_unknown(node: MakeNode, client: MakeClient) -> None:
    """A caller would mistake an error with "did not happen" for the transaction's status."""
    silent = node(1)
    silent.kill()
    for cluster in (client(node(2, txn_status=no_quorum)), client(silent)):
        with pytest.raises(OutcomeUnknown, match="could not be learnt") as caught:
            cluster.txn_status(txn_id(4), timeout=1.0)
        assert (caught.value.info.transaction, caught.value.info.retryable) == (txn_id(4), True)


def test_a_malformed_id_is_not_sent(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    for text in ("", "t1", "x" * 41, "é" * 41):
        with pytest.raises(NotFound):
            client(n1).txn_status(text)
    assert n1.lookups == []


def test_status_returns_the_report_of_a_node(node: MakeNode, client: MakeClient) -> None:
    cluster = client(node(1))
    assert cluster.status() == {"node": 1, "wide": True}
    assert cluster.status(wide=False) == {"node": 1, "wide": False}


@pytest.mark.parametrize(
    "order",
    [
        lambda cluster: cluster.transfer_leader("s1", 2, timeout=1.0),
        lambda cluster: cluster.remove_node(2, timeout=1.0),
        lambda cluster: cluster.split_shard("s1", timeout=1.0),
        lambda cluster: cluster.annotate([(txn_id(4), 5, "prepared", "billing", "")], timeout=0.5),
        lambda cluster: cluster.cancel("r1.7", timeout=0.5),
    ],
    ids=["leader", "nodes", "balancer", "annotations", "cancelled read"],
)
def test_an_order_whose_answer_is_lost_has_an_unknown_outcome(
    node: MakeNode, client: MakeClient, order: Callable[[Cluster], object]
) -> None:
    with pytest.raises(OutcomeUnknown, match="may have taken effect") as caught:
        order(client(node(1, lambda peer, message: peer.node.kill())))
    assert caught.value.info.retryable


def test_a_refusal_of_a_repeated_order_says_nothing_about_the_first_try(node: MakeNode, client: MakeClient) -> None:
    refusal = refused(NotFound("n1 has no replica of s1"))
    for first_try in (closes_before_id, refused(OutcomeUnknown("s0 did not confirm it", retryable=True))):
        cluster = client(node(1, first_try, refusal))
        with pytest.raises(OutcomeUnknown, match="n1 has no replica of s1"):
            cluster.move_replica("s1", 1, 4)
        with pytest.raises(NotFound):
            cluster.move_replica("s1", 1, 4)


def test_an_order_that_reached_no_node_did_not_happen(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n1.kill()
    with pytest.raises(Unavailable):
        client(n1).split_shard("s1", timeout=1.0)
