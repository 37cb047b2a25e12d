"""Nodes that lost their data must not take part under their old names (case P24).

See docs/architecture/cluster.md#bootstrap.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import LocalCluster
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import TxnOutcome, Unavailable


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Runs a cluster with one row."""
    cluster = LocalCluster(tmp_path, restart_s=None)
    try:
        cluster.start_all()
        cluster.wait_ready()
        with cluster.client() as client:
            client.execute("CREATE TABLE notes (id INT PRIMARY KEY, body TEXT NOT NULL)")
            client.execute("INSERT INTO notes VALUES (1, 'kept')")
        yield cluster
    finally:
        cluster.terminate()


def test_an_emptied_node_is_refused_until_its_data_is_restored(cluster: LocalCluster) -> None:
    _start_wiped(cluster, 2)
    with cluster.client(1, 3) as client:
        client.execute("INSERT INTO notes VALUES (2, 'without n2')")
    _restore(cluster, 2)
    cluster.wait_ready(caught_up=True)
    with cluster.client(2) as client:
        assert _rows(client) == [1, 2]


@pytest.mark.long
def test_nothing_is_served_after_a_majority_lost_its_data_until_one_node_is_restored(cluster: LocalCluster) -> None:
    """The remaining node has all the data but must not serve alone. It reports that there is no leader."""
    for node in (2, 3):
        _start_wiped(cluster, node)
    with cluster.client(1) as client:
        eventually(lambda: not any(group["leader"] for group in client.status()["groups"]), "n1 goes on leading")
        for sql in ("INSERT INTO notes VALUES (2, 'alone')", "SELECT id FROM notes"):
            with pytest.raises(Unavailable, match=r"no leader that n1 knows of; .* does not reach n2, n3") as refused:
                client.execute(sql, timeout=5.0)
            assert refused.value.info.outcome == TxnOutcome.DID_NOT_HAPPEN
    _restore(cluster, 3)
    with cluster.client(1, 3) as client:
        eventually(lambda: _rows(client) == [1], "n1 and n3 do not serve together")
        client.execute("INSERT INTO notes VALUES (3, 'without n2')")
    _restore(cluster, 2)
    cluster.wait_ready(caught_up=True)
    with cluster.client(2) as client:
        assert _rows(client) == [1, 3]


def _start_wiped(cluster: LocalCluster, node: int) -> None:
    """Starts the node without its data, and asserts that it exits with an explanation."""
    data = cluster.data_dir(node) / "data"
    cluster.kill(node)
    data.rename(data.with_name("away"))
    cluster.start(node)
    eventually(lambda: not cluster.alive(node), f"n{node} goes on with an empty data directory")
    assert f"was n{node}; replace it" in (cluster.data_dir(node) / "log").read_text()


def _restore(cluster: LocalCluster, node: int) -> None:
    data = cluster.data_dir(node) / "data"
    shutil.rmtree(data)
    data.with_name("away").rename(data)
    cluster.start(node)


def _rows(client: Cluster) -> list[int]:
    """Returns the ids, or none while the cluster is unavailable."""
    try:
        return [id for (id,) in client.query("SELECT id FROM notes ORDER BY id")]
    except Unavailable:
        return []
