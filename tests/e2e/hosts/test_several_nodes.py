"""Hosts run several nodes each. All are on this machine, with their own loopback addresses and ports."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from monitoring.server.hosts import tokens
from monitoring.server.launcher import up
from tests.e2e.hosts.joining import connect, set_up
from tests.support.cluster import free_ports
from tests.support.up import Up, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config.data_dir import DataDir

pytestmark = pytest.mark.long


@pytest.fixture
def add_host(tmp_path: Path) -> Iterator[Callable[..., Up]]:
    hosts: list[Up] = []

    def add(*arguments: str) -> Up:
        data_dir = DataDir(tmp_path / f"host{len(hosts)}")
        command = ["join", str(tokens.issue(hosts[-1].data_dir))] if hosts else ["init"]
        ports = {"TXSTORE_NODE_PORT": str(free_ports(2)[0]), "TXSTORE_METRICS_PORT": "0"}
        set_up(data_dir, *command, f"--address=127.0.0.{len(hosts) + 1}", *arguments, TXSTORE_SHARDS="2", **ports)
        data_dir.constants_file.write_text("election_timeout_ms = 8000\n")
        hosts.append(Up(data_dir, "up", "--without-celery", TXSTORE_METRICS_PORT="0"))
        hosts[-1].wait_ready()
        return hosts[-1]

    yield add
    for host in hosts:
        terminate(host)


def is_spread_over(host: Up, *zones: str) -> bool:
    """Returns whether every group has one voter in each of the zones."""
    with Cluster.connect(**host.data_dir.client_options()) as cluster:
        view = cluster.placement()
    zone_of = {each.node: each.zone for each in view.nodes}
    return all(sorted(zone_of[node] for node in group.voters) == sorted(zones) for group in view.groups)


def test_a_host_with_two_nodes_can_be_lost_and_replaced(add_host: Callable[..., Up]) -> None:
    first = add_host("--nodes=2", "--zone=a")
    password = first.data_dir.admin_password()
    with connect(first.data_dir, password) as connection:
        connection.execute("CREATE TABLE accounts (id INT PRIMARY KEY)")
        connection.execute("INSERT INTO accounts SELECT generate_series(1, 20)")
    second = add_host("--nodes=2", "--zone=b")
    third = add_host("--zone=c")
    assert [each.node_names for each in third.data_dir.hosts()] == ["n1 to n2", "n3 to n4", "n5"]
    eventually(lambda: is_spread_over(third, "a", "b", "c"))
    fourth = add_host("--zone=d", "--replace=n2")
    assert first.process.wait(TIMEOUT_S) == up.EXIT_NOT_A_MEMBER
    eventually(lambda: is_spread_over(third, "b", "c", "d"))
    eventually(lambda: [each.zone for each in fourth.data_dir.hosts()] == ["b", "c", "d"])
    terminate(second)
    with connect(fourth.data_dir, password) as connection:
        connection.execute("INSERT INTO accounts SELECT generate_series(21, 40)")
        assert connection.execute("SELECT count(*) FROM accounts").fetchall() == [(40,)]
