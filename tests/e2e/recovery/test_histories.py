"""Checks that the clients' history is strictly serializable under all kinds of faults, and that the faults are real."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.e2e.faults import histories
from tests.e2e.faults.histories import FaultyCluster
from tests.e2e.faults.proxy import NO_FAULTS, MessageFaults
from tests.support.waiting import eventually
from txstore.errors import StoreError

pytestmark = pytest.mark.alone

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    with histories.faulty_cluster(tmp_path_factory.mktemp("histories") / "cluster") as started:
        yield started


def test_histories_under_faults_have_no_anomaly(cluster: FaultyCluster) -> None:
    findings = histories.one_round(cluster, clients=2, report=print)
    print(histories.summary(findings), cluster.proxies.summary(), sep="\n")
    assert histories.failures(findings) == []
    assert len(findings) == 9
    assert {"all", "dropped", "delayed", "repeated"} <= cluster.proxies.counts.keys()
    cluster.wait_ready(caught_up=True)


def test_nothing_is_written_while_all_messages_between_nodes_are_dropped(cluster: FaultyCluster) -> None:
    cluster.wait_ready()
    with cluster.client() as client:
        client.execute("CREATE TABLE IF NOT EXISTS dropped (id BIGINT PRIMARY KEY)")
        cluster.proxies.message_faults = MessageFaults(dropped=1.0)
        with pytest.raises(StoreError):
            client.execute("INSERT INTO dropped (id) VALUES (1)", timeout=2)
        cluster.proxies.message_faults = NO_FAULTS
        cluster.wait_ready()
        client.execute("INSERT INTO dropped (id) VALUES (2)")
        assert [2] in client.query("SELECT id FROM dropped")


def test_a_node_whose_clock_is_hours_off_still_serves(cluster: FaultyCluster) -> None:
    cluster.skew_hours = dict.fromkeys(cluster.node_ids, 0) | {2: 3}
    cluster.kill(*cluster.node_ids)
    eventually(lambda: skew_hours(cluster, 2) == 3)
    cluster.wait_ready()
    assert [round((cluster.node_status(node)["clock_ms"] - time.time() * 1000) / HOUR_MS) for node in (1, 3)] == [0, 0]
    with cluster.client(2) as client:
        client.execute("CREATE TABLE IF NOT EXISTS early (id BIGINT PRIMARY KEY)")
        reply = client.execute_many([("INSERT INTO early (id) VALUES (1)", ())])
    oracle_ms = reply.commit_ts >> 16
    assert abs(oracle_ms - time.time() * 1000) < HOUR_MS, "one clock moves nothing"


def skew_hours(cluster: FaultyCluster, node: int) -> int | None:
    """Returns the node's clock offset in hours, or None if it does not answer."""
    try:
        return round((cluster.node_status(node)["clock_ms"] - time.time() * 1000) / HOUR_MS)
    except StoreError:
        return None
