"""Tests how the client sends stale reads and session tokens."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from tests.txstore.client.fake_node import FakeNode
from txstore.client import Cluster
from txstore.errors import BadRequest
from txstore.protocol.requests import Reply

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Cluster]


@pytest.mark.parametrize("staleness", [2, 2.0, timedelta(seconds=2)])
def test_the_request_carries_max_staleness_and_the_session_token(
    node: MakeNode, client: MakeClient, staleness: float | timedelta
) -> None:
    n1 = node(1)
    cluster = client(n1)
    cluster.query("SELECT", [3], max_staleness=staleness, session_token=2**63 - 1)
    cluster.execute_many([("SELECT", [3])], max_staleness=0.0001)
    cluster.query("SELECT", [3])
    sent = [(call.request.max_staleness_ms, call.request.session_token) for call in n1.calls]
    assert sent == [(2_000, 2**63 - 1), (1, 0), (0, 0)]


def test_a_session_token_is_the_newest_timestamp_of_a_reply(node: MakeNode, client: MakeClient) -> None:
    assert Reply("t", "committed", 7, 1, [], []).session_token == 7
    assert Reply("", "committed", 0, 1, [], [], 9).session_token == 9
    assert Reply("t", "committed", 0, 1, [], []).session_token == 0
    cluster = client(node(1))
    reply = cluster.execute_many([("SELECT", [3])])
    assert reply.session_token > 0
    assert cluster.query("SELECT", [3]).session_token == reply.session_token


@pytest.mark.parametrize(
    "wrong",
    [
        {"max_staleness": -1},
        {"max_staleness": timedelta(seconds=-1)},
        {"max_staleness": math.inf},
        {"max_staleness": math.nan},
        {"session_token": -1},
        {"session_token": 2**63},
        {"session_token": "soon"},
        {"session_token": None},
        {"as_of": timedelta(seconds=-5)},
    ],
    ids=str,
)
def test_an_invalid_staleness_or_token_is_refused_before_anything_is_sent(
    node: MakeNode, client: MakeClient, wrong: dict[str, Any]
) -> None:
    n1 = node(1)
    with pytest.raises(BadRequest, match="nothing was asked"):
        client(n1).query("SELECT", [3], **wrong)
    assert n1.calls == []


def test_stale_reads_rotate_over_the_nodes_despite_a_gateway_hint(node: MakeNode, client: MakeClient) -> None:
    nodes = [node(number) for number in (1, 2, 3)]
    for each in nodes:
        each.gateway = 2
    cluster = client(*nodes)
    old = [cluster.query("SELECT", [3], max_staleness=5)[0][0] for _ in range(6)]
    assert sorted(old) == [1, 1, 2, 2, 3, 3]
    assert [cluster.query("SELECT", [3])[0][0] for _ in range(3)] == [2, 2, 2]
