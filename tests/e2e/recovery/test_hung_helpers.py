"""A node replaces its helper processes when they hang, without `up`."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from monitoring.server.worker.probes import QUERY
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.node_processes import pids_of
from tests.support.processes import is_alive
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import StoreError

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def local_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster"), nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        yield cluster


def freeze(pids: list[int]) -> None:
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)


@pytest.mark.parametrize(
    ("name", "title"),
    [("postgres", "PostgreSQL"), ("txstore-worker", "worker process"), ("txstore-pgctl", "PostgreSQL")],
)
def test_frozen_helpers_are_replaced_and_reported(local_cluster: LocalCluster, client: Cluster, name, title) -> None:
    for _ in range(3):  # by then the node knows the plan
        client.query(QUERY)
    freeze(frozen := pids_of(local_cluster, name))
    if name == "postgres":  # the query of the probes must not do without it
        with pytest.raises(StoreError):
            client.query(QUERY, timeout=0.5)
    eventually(lambda: not any(map(is_alive, frozen)))
    assert client.query(QUERY)[:] == [[1]]
    assert client.status()["nodes"][0]["hangs"][title] == "was stopped by a signal"


def test_a_node_whose_fork_server_is_frozen_ends_and_leaves_no_process(tmp_path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        with cluster.client() as client:
            client.query(QUERY)
        helpers = pids_of(cluster, "txstore-worker") + pids_of(cluster, "postgres")
        freeze(pids_of(cluster, "txstore-forksrv"))
        eventually(lambda: cluster.crashes)
        assert "ended by itself with 70" in cluster.crashes.pop()
        eventually(lambda: not any(map(is_alive, helpers)))
