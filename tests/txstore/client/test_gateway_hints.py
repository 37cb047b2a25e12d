"""Nodes recommend a gateway. Both clients try it first as long as it is healthy."""

from __future__ import annotations

import pytest

from tests.txstore.client.environments import NoSleepEnvironment
from tests.txstore.client.fake_node import FakeNode
from tests.txstore.client.gateways import MakeClient, MakeNode, served_by
from txstore.client.balancer import SPREAD_S


def nodes_with_hints(node: MakeNode, *gateways: int) -> list[FakeNode]:
    nodes = [node(number) for number in range(1, len(gateways) + 1)]
    for each, gateway in zip(nodes, gateways, strict=True):
        each.gateway = gateway
    return nodes


def test_calls_go_to_the_recommended_node(node: MakeNode, client: MakeClient) -> None:
    cluster = client(*nodes_with_hints(node, 2, 2, 2))
    assert served_by(cluster, 6) == [1, 2, 2, 2, 2, 2]


def test_the_local_node_gets_all_calls_while_it_answers(node: MakeNode, client: MakeClient) -> None:
    nodes = nodes_with_hints(node, 1, 1, 1)
    cluster = client(*nodes, local_node="{}:{}".format(*nodes[2].address))
    assert served_by(cluster, 4) == [3, 3, 3, 3]
    nodes[2].kill()
    cluster.query("SELECT 1")
    assert 3 not in served_by(cluster, 4)


def test_without_a_hint_or_a_list_of_nodes_each_call_begins_with_another_node(
    node: MakeNode, client: MakeClient
) -> None:
    cluster = client(*nodes_with_hints(node, 0, 0, 0))
    assert served_by(cluster, 6) == [1, 2, 3, 1, 2, 3]


def test_a_recommended_node_is_preferred_once_the_client_has_met_it(node: MakeNode, client: MakeClient) -> None:
    cluster = client(*nodes_with_hints(node, 3, 3, 3))
    assert served_by(cluster, 6) == [1, 2, 3, 3, 3, 3]


@pytest.mark.usefixtures("no_latency")
def test_calls_are_spread_for_a_while_when_the_recommended_node_is_overloaded(
    node: MakeNode, client: MakeClient, env: NoSleepEnvironment
) -> None:
    nodes = nodes_with_hints(node, 1, 1, 1)
    cluster = client(*nodes)
    assert served_by(cluster, 3) == [1, 1, 1]
    nodes[0].gateway = 0
    assert sorted(served_by(cluster, 7)[1:]) == [1, 1, 2, 2, 3, 3]
    nodes[0].gateway = 1
    assert sorted(served_by(cluster, 3)) == [1, 2, 3]
    env.sleeps.append(SPREAD_S)
    assert served_by(cluster, 4)[1:] == [1, 1, 1]


def test_the_client_does_not_wait_for_a_dead_recommended_node(node: MakeNode, client: MakeClient) -> None:
    nodes = nodes_with_hints(node, 1, 1, 1)
    cluster = client(*nodes)
    served_by(cluster, 2)
    nodes[0].kill()
    cluster.query("SELECT 1")
    assert set(served_by(cluster, 4)) == {2, 3}
