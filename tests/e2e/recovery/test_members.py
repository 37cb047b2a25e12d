"""Adds, removes and replaces real nodes. No acknowledged write may be lost, and removed nodes must stay out."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from monitoring.server.operations import members
from nodes.network.known_nodes import REMOVED_GRACE_S
from nodes.runtime.node import EXIT_NOT_A_MEMBER
from tests.support import bank
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.transfers import TransferLoad, verify
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, NotFound

FLUSH_S = 2.0  # by then the stores hold all applied entries, so a restarted node knows them at once


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Runs three nodes with the bank."""
    with running_cluster(tmp_path / "cluster") as started:
        with started.operator() as client:
            bank.create(client, started.shards)
        yield started


def add_node(cluster: LocalCluster, client: Cluster, node: int) -> None:
    """Starts and adds a new node, and waits until it serves."""
    cluster.join(node)
    eventually(lambda: node in [each[0] for each in client.status()["waiting"]], client.status)
    client.add_node(node)
    eventually(lambda: not members.joining_progress(client.status(), node), client.status)


def wait_removed(client: Cluster, node: int) -> None:
    eventually(
        lambda: not members.leaving_progress(client.status(), node),
        lambda: members.leaving_progress(client.status(), node),
    )


def voters(client: Cluster) -> dict[str, set[int]]:
    return {group["group"]: set(group["members"]) for group in client.status()["groups"]}


def test_a_node_that_is_dead_for_good_is_replaced_under_load_and_nothing_is_lost(cluster: LocalCluster) -> None:
    cluster.mark_removed(2)
    with cluster.operator() as client:
        transfer_load = TransferLoad(client, cluster.shards)
        try:
            transfer_load.wait_for_more(50)
            cluster.kill(2)
            transfer_load.wait_for_more(50)
            add_node(cluster, client, 4)
            assert client.replace_node(2, 4).leaving == {2: 4}
            assert client.replace_node(2, 4).removed in ([], [2])  # a repeat is not an error
            client.add_node(4)
            wait_removed(client, 2)
            transfer_load.wait_for_more(50)
        finally:
            transfer_load.stop()
        cluster.wait_ready(caught_up=True)
        verify(client, transfer_load)
        assert set(map(frozenset, voters(client).values())) == {frozenset({1, 3, 4})}
        assert all(not group["learners"] for group in client.status()["groups"])
        time.sleep(REMOVED_GRACE_S + 1)  # until the others refuse its connections
        for old in ("its data", "the mark that it was removed"):
            cluster.start(2)
            assert cluster.wait_exit(2) == EXIT_NOT_A_MEMBER, old
        assert client.replace_node(2, 4).removed == [2]
        assert client.remove_node(2).removed == [2]
        with pytest.raises(BadRequest, match="a number is given once"):
            client.add_node(2)
        eventually(lambda: all(group["leader"] for group in client.status()["groups"]), client.status)
        verify(client, transfer_load)


@pytest.mark.long
def test_a_running_node_is_removed_if_another_can_take_its_replicas(cluster: LocalCluster) -> None:
    with cluster.operator(1, 2) as client:
        add_node(cluster, client, 4)
        transfer_load = TransferLoad(client, cluster.shards)
        try:
            transfer_load.wait_for_more(20)
            cluster.mark_removed(3)
            assert client.remove_node(3).leaving == {3: 0}
            client.remove_node(3)  # a repeat is not an error
            wait_removed(client, 3)
            assert cluster.wait_exit(3) == EXIT_NOT_A_MEMBER
            transfer_load.wait_for_more(20)
        finally:
            transfer_load.stop()
        cluster.wait_ready(caught_up=True)
        verify(client, transfer_load)
        assert set(map(frozenset, voters(client).values())) == {frozenset({1, 2, 4})}
    with cluster.operator(4) as new_node:  # the new node accepts requests like any other
        verify(new_node, transfer_load)


@pytest.mark.long
def test_impossible_changes_are_refused_and_missing_replicas_return_with_a_new_node(
    cluster: LocalCluster,
) -> None:
    with cluster.operator(1, 2) as client:
        with pytest.raises(NotFound, match="n4 has not asked to join"):
            client.add_node(4)
        with pytest.raises(BadRequest, match="there is a node n2"):
            client.add_node(2)
        with pytest.raises(NotFound, match="n4 cannot take the place of n2: add it first"):
            client.replace_node(2, 4)
        with pytest.raises(NotFound, match="there is no node n9"):
            client.remove_node(9)
        with pytest.raises(BadRequest, match="there are 2 nodes for 3 replicas"):
            client.remove_node(3)
        status = client.status()
        assert (status["leaving"], status["gone"], status["waiting"]) == ([], [], [])
        cluster.mark_removed(3)
        client.remove_node(3, fewer_replicas=True)
        wait_removed(client, 3)
        assert cluster.wait_exit(3) == EXIT_NOT_A_MEMBER
        assert set(map(frozenset, voters(client).values())) == {frozenset({1, 2})}
        rows = sorted(bank.counter_ids(cluster.shards).values())
        client.execute_many([(bank.INCREMENT, [row]) for row in rows], expect_rows=1)
        add_node(cluster, client, 4)
        eventually(lambda: all(nodes == {1, 2, 4} for nodes in voters(client).values()), lambda: voters(client))
        cluster.kill(1)  # the cluster tolerates one failure again
        client.execute_many([(bank.INCREMENT, [row]) for row in rows], expect_rows=1, idempotency_key=uuid4())


@pytest.mark.long
def test_a_removed_node_without_data_learns_of_its_removal_from_freshly_restarted_nodes(
    cluster: LocalCluster,
) -> None:
    with cluster.operator(1, 2) as client:
        cluster.mark_removed(3)
        client.remove_node(3, fewer_replicas=True)
        wait_removed(client, 3)
    assert cluster.wait_exit(3) == EXIT_NOT_A_MEMBER
    shutil.rmtree(cluster.data_dir(3) / "data")
    (cluster.data_dir(3) / "log").unlink()
    time.sleep(FLUSH_S)
    for node in (1, 2):
        cluster.kill(node)
    cluster.start(3)
    assert cluster.wait_exit(3) == EXIT_NOT_A_MEMBER
    assert "replace it" not in (cluster.data_dir(3) / "log").read_text()
    assert (cluster.data_dir(3) / "data" / "removed").exists()
    cluster.wait_ready()


@pytest.mark.long
def test_a_node_that_lost_its_data_is_refused_under_its_number_and_comes_back_under_a_new_one(
    cluster: LocalCluster,
) -> None:
    with cluster.operator(1, 3) as client:
        add_node(cluster, client, 4)
        for lost in (2, 4):  # an initial node, and one that joined
            cluster.mark_removed(lost)
            cluster.kill(lost)
            cluster.processes[lost].wait()
            shutil.rmtree(cluster.data_dir(lost) / "data")
            (cluster.data_dir(lost) / "data").mkdir()
            cluster.start(lost)
            assert cluster.wait_exit(lost) == EXIT_NOT_A_MEMBER
            assert f"was n{lost}; replace it" in (cluster.data_dir(lost) / "log").read_text()
            add_node(cluster, client, lost + 3)
            client.replace_node(lost, lost + 3)
            wait_removed(client, lost)
        assert set(map(frozenset, voters(client).values())) <= {frozenset({1, 3, 5}), frozenset({1, 3, 7})}, voters(
            client
        )
        assert client.status()["gone"] == [2, 4]
        rows = sorted(bank.counter_ids(cluster.shards).values())
        client.execute_many([(bank.INCREMENT, [row]) for row in rows], expect_rows=1)
