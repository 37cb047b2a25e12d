"""Tests the client's calls for transaction lists, traces and annotations, and their failover to another node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.txstore.client.fake_node import FakeNode, txn_id
from txstore.client import Cluster
from txstore.errors import BadRequest, NotFound, Unavailable
from txstore.protocol.messages import AnnotateResponse
from txstore.protocol.requests import TraceAnnotation

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]


def test_a_page_of_transactions_is_requested_with_filter_limit_and_cursor(node: MakeNode, client: MakeClient) -> None:
    cluster = client(node(1))
    assert cluster.transactions().next == "newest 50 "
    assert cluster.transactions("slow", 3, after="x").next == "slow 3 x"


def test_a_trace_is_requested_by_id(node: MakeNode, client: MakeClient) -> None:
    trace = client(node(1)).trace(txn_id(4))
    assert (trace.id, trace.since_us) == (txn_id(4), {1: 5})


def test_another_node_is_asked_when_one_is_gone(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n2 = node(2)
    n1.kill()
    cluster = client(n1, n2)
    assert cluster.transactions().since_us == {2: 5}
    assert cluster.trace(txn_id(4)).since_us == {2: 5}


def test_a_malformed_id_is_not_found_without_asking_a_node(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    with pytest.raises(NotFound):
        client(n1).trace("nonsense")
    assert n1.received == []


def test_many_annotations_go_in_one_message(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1, lambda peer, message: peer.send(AnnotateResponse(message.request_id)))
    sent = [(txn_id(4), 5, "prepared", "billing", ""), (txn_id(5), 6, "committed", "billing", "late")]
    client(n1).annotate(sent)
    (message,) = n1.received
    assert message.annotations == [TraceAnnotation(*each) for each in sent]


@pytest.mark.parametrize("wrong", [(txn_id(4), "now", "prepared", "billing", ""), (txn_id(4), 5), "prepared", None])
def test_a_malformed_annotation_is_refused_and_nothing_is_sent(wrong: Any, node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    with pytest.raises(BadRequest, match="none was kept"):
        client(n1).annotate([(txn_id(4), 5, "prepared", "billing", ""), wrong])
    assert n1.received == []


def test_listing_is_unavailable_without_a_node(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    n1.kill()
    with pytest.raises(Unavailable):
        client(n1, timeout=0.2).transactions()
