"""Clients learn the nodes from replies, and spread over them if no gateway is recommended."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.txstore.client.environments import NoSleepEnvironment
from tests.txstore.client.fake_node import FakeNode, refused, responds
from tests.txstore.client.gateways import MakeClient, MakeNode, served_by
from txstore.client.balancer import AVOID_S, BATCH_CALLS, LoadBalancer
from txstore.client.connection import Connection
from txstore.client.discovery import NodeDirectory
from txstore.errors import AuthenticationFailed, DiskFull, Unavailable
from txstore.protocol.messages import NodeList


def announce(slot: int, nodes: list[FakeNode], leaving: tuple[int, ...] = ()) -> list[FakeNode]:
    for each in nodes:
        each.nodes = NodeList(slot, {one.number: one.address for one in nodes}, leaving)
    return nodes


def homes(cluster: Any, sessions: int) -> list[int]:
    """Lets the client hear the news, and then returns the gateway of each session."""
    served_by(cluster, 1)
    return [served_by(cluster.for_session(number), 1)[0] for number in range(1, sessions + 1)]


@pytest.fixture
def nodes(node: MakeNode) -> list[FakeNode]:
    return announce(1, [node(number) for number in (1, 2, 3)])


def test_calls_one_after_another_stay_at_one_gateway_and_sessions_spread(
    nodes: list[FakeNode], client: MakeClient
) -> None:
    cluster = client(nodes[0])
    assert served_by(cluster, 3) == [1, 1, 1]
    assert homes(cluster, 4) == homes(cluster, 4) == [2, 3, 1, 2]


@pytest.mark.usefixtures("no_latency")
def test_sessions_spread_when_the_recommended_node_is_overloaded(nodes: list[FakeNode], client: MakeClient) -> None:
    for each in nodes:
        each.gateway = 3
    cluster = client(nodes[0])
    assert homes(cluster, 3) == [3, 3, 3]
    nodes[2].gateway = 0
    assert homes(cluster, 3) == [2, 3, 1]


def test_a_client_outlives_all_nodes_that_it_was_given(nodes: list[FakeNode], client: MakeClient) -> None:
    cluster = client(*announce(1, nodes[:1]))
    assert homes(cluster, 2) == [1, 1]
    announce(2, nodes, leaving=(1,))
    assert homes(cluster, 4) == [3, 2, 3, 2]
    announce(3, nodes[1:])
    nodes[0].kill()
    assert homes(cluster, 2) == [3, 2]


def test_a_lagging_node_does_not_bring_back_one_that_leaves(nodes: list[FakeNode], client: MakeClient) -> None:
    outdated = nodes[1].nodes
    announce(2, nodes, leaving=(3,))[1].nodes = outdated
    assert homes(client(*nodes), 4) == [2, 1, 2, 1]


def test_a_local_node_that_leaves_gets_no_more_calls(nodes: list[FakeNode], client: MakeClient) -> None:
    cluster = client(*announce(2, nodes, leaving=(3,)), local_node="{}:{}".format(*nodes[2].address))
    assert served_by(cluster, 3) == [3, 1, 1]


def test_sessions_spread_over_several_local_nodes(nodes: list[FakeNode], client: MakeClient) -> None:
    cluster = client(*nodes, local_node=",".join("{}:{}".format(*each.address) for each in nodes[1:]))
    assert homes(cluster, 4) == [3, 2, 3, 2]


def test_a_client_keeps_to_its_addresses_if_told_so_or_if_the_nodes_use_others(
    nodes: list[FakeNode], client: MakeClient
) -> None:
    assert homes(client(nodes[0], discover=False), 3) == [1, 1, 1]
    nodes[0].nodes = NodeList(1, {1: ("behind-a-tunnel", 7101), 2: nodes[1].address})
    assert homes(client(nodes[0]), 3) == [1, 1, 1]


@pytest.mark.parametrize("error", [Unavailable("it is joining"), DiskFull("it cannot follow a schema change")])
def test_a_session_leaves_an_unavailable_gateway_and_returns_later(
    node: MakeNode, client: MakeClient, env: NoSleepEnvironment, error: Unavailable
) -> None:
    nodes = announce(1, [node(1), node(2, refused(error), responds), node(3)])
    cluster = client(nodes[0])
    homes(cluster, 1)
    assert homes(cluster, 4) == [3, 3, 1, 1]
    env.sleeps.append(AVOID_S)
    assert homes(cluster, 4) == [2, 3, 1, 2]


def test_a_retry_finds_the_only_gateway_that_serves(node: MakeNode, client: MakeClient) -> None:
    joining = [node(number, refused(Unavailable("it is joining"))) for number in (2, 3, 4)]
    assert homes(client(announce(1, [node(1), *joining])[0]), 4) == [1, 1, 1, 1]


def test_concurrent_calls_fill_one_gateway_after_another(env: Any) -> None:
    addresses = {number: ("db", number) for number in (1, 2, 3)}
    directory = NodeDirectory([addresses[1]], discovers=True)
    running = Counter[int]()
    directory.update(NodeList(1, addresses), 0, b"cluster")
    balancer = LoadBalancer(directory, env, (), running.__getitem__)
    balancer.on_gateway_hint(0, 0)
    for _ in range(4 * BATCH_CALLS + 1):
        running[balancer.gateways().next()[0]] += 1
    assert running == {0: 2 * BATCH_CALLS, 1: BATCH_CALLS + 1, 2: BATCH_CALLS}


def test_a_listed_address_that_never_answers_delays_ever_fewer_calls(env: Any) -> None:
    directory = NodeDirectory([("db", 1)], discovers=True)
    directory.update(NodeList(1, {1: ("db", 1), 2: ("behind-a-firewall", 2)}), 0, b"cluster")
    balancer = LoadBalancer(directory, env, (), lambda node: 0)
    tries = 0
    for _ in range(600):
        balancer.on_gateway_hint(0, 2)
        if balancer.gateways().next()[0] == 1:
            balancer.suspect(1)
            tries += 1
        env.sleeps.append(1.0)
    assert 5 < tries < 15


def test_a_listed_address_of_another_cluster_fails_no_call(
    nodes: list[FakeNode], client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_connection = Connection.open

    async def open_or_refuse(env: Any, address: Any, *arguments: Any) -> Connection:
        if address == nodes[1].address:
            raise AuthenticationFailed("it has another secret")
        return await open_connection(env, address, *arguments)

    monkeypatch.setattr(Connection, "open", open_or_refuse)
    assert set(homes(client(nodes[0]), 4)) == {1, 3}
