"""Checks that a cluster with very short retention and aggressive compaction loses no data."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import bank
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.requests import TxnState

CONSTANTS = {
    "compact_entries": 60,
    "kept_entries": 10,
    "chunk_bytes": 4_000,
    "segment_bytes": 100_000,
    "journal_segments": 2,
    "watermark_every_ms": 500,
    "txn_age_max_ms": 3_000,
    "outcomes_kept_ms": 12_000,  # longer than a request may take
    "history_kept_ms": 2_000,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("forgetful"), restart_s=None, constants=CONSTANTS) as cluster:
        with cluster.client() as client:
            bank.create(client, cluster.shards)
        yield cluster


def increment(client: Cluster, shards: int, times: int) -> str:
    """Runs `times` transactions that each write every shard, and returns the id of the last."""
    rows = sorted(bank.counter_ids(shards).values())
    id = ""
    for _ in range(times):
        id = client.execute_many([(bank.INCREMENT, [row]) for row in rows], expect_rows=1).id
    return id


def replicas_of(cluster: LocalCluster, node: int) -> dict[str, dict[str, Any]]:
    """Returns the status of the node's replica in each group."""
    return {group["group"]: group["replicas"][0] for group in cluster.node_status(node)["groups"]}


def counter_values(client: Cluster) -> set[int]:
    """Reads the values of all counters on one snapshot."""
    return {value for _, value in client.query(bank.READ_COUNTERS)}


def test_a_node_that_was_away_for_longer_than_logs_are_kept_installs_snapshots(cluster: LocalCluster) -> None:
    last_slots = {group: replica["last_slot"] for group, replica in replicas_of(cluster, 3).items()}
    cluster.kill(3)
    with cluster.client(1, 2) as client:
        before = counter_values(client)
        increment(client, cluster.shards, 150)

        def compacted() -> bool:
            """Checks both running nodes, because each leads some of the shards."""
            replicas = [replicas_of(cluster, node) for node in (1, 2)]
            return all(each[f"s{s}"]["first_slot"] > last_slots[f"s{s}"] + 1 for each in replicas for s in range(1, 7))

        eventually(compacted, "the logs are not compacted")
        cluster.start(3)
        cluster.wait_ready(caught_up=True)
        snapshots = {group: replica["stores_taken_over"] for group, replica in replicas_of(cluster, 3).items()}
        assert all(snapshots[f"s{shard}"] == 1 for shard in range(1, 7)), snapshots
    cluster.kill(1)  # now n3 is needed for every majority
    with cluster.client(2, 3) as client:
        last = increment(client, cluster.shards, 3)
        assert client.txn_status(last).state == TxnState.COMMITTED
        assert counter_values(client) == {value + 153 for value in before}
    cluster.start(1)
    cluster.wait_ready(caught_up=True)


@pytest.mark.long
def test_all_data_survives_killing_all_nodes_after_old_segments_were_deleted(cluster: LocalCluster) -> None:
    with cluster.client() as client:
        before = counter_values(client)
        times = 60

        def released() -> bool:
            nonlocal times
            increment(client, cluster.shards, 20)
            times += 20
            return all(cluster.node_status(node)["journal"]["released"] > 1 for node in cluster.node_ids)

        eventually(released, "no segment of a journal was released")
        increment(client, cluster.shards, 60)
    for node in cluster.node_ids:
        journal = cluster.data_dir(node) / "data"
        assert not (journal / "segment-000000000001").exists()
    cluster.kill(*cluster.node_ids)
    for node in cluster.node_ids:
        cluster.start(node)
    cluster.wait_ready(caught_up=True)
    with cluster.client() as client:
        assert counter_values(client) == {value + times for value in before}


@pytest.mark.long
def test_statuses_expire(cluster: LocalCluster) -> None:
    with cluster.client() as client:
        row = min(bank.counter_ids(cluster.shards).values())
        id = client.execute_many([(bank.INCREMENT, [row])]).id
        assert client.txn_status(id).state == TxnState.COMMITTED

        def expired() -> bool:
            client.execute(bank.INCREMENT, [row])
            return client.txn_status(id).state == TxnState.EXPIRED

        eventually(expired, "the status never expires")
        assert client.fence(id).state == TxnState.EXPIRED


@pytest.mark.long
def test_an_interrupted_snapshot_transfer_starts_again(cluster: LocalCluster) -> None:
    cluster.kill(2)
    with cluster.client(1, 3) as client:
        increment(client, cluster.shards, 150)
        before = counter_values(client)
        for pause_s in (0.3, 0.5, 0.7, 0.9):  # a node needs about half a second to start
            cluster.start(2)
            time.sleep(pause_s)
            cluster.kill(2)
        cluster.start(2)
        cluster.wait_ready(caught_up=True)
        increment(client, cluster.shards, 1)
        assert counter_values(client) == {value + 1 for value in before}
    cluster.kill(3)
    with cluster.client(1, 2) as client:
        eventually(lambda: is_serving(client), "nobody serves without n3")
        assert counter_values(client) == {value + 1 for value in before}
    cluster.start(3)
    cluster.wait_ready(caught_up=True)


def is_serving(client: Cluster) -> bool:
    try:
        return bool(counter_values(client))
    except StoreError:
        return False


@pytest.mark.long
def test_no_unused_store_file_remains(cluster: LocalCluster) -> None:
    def unused(node: int) -> list[str] | None:
        folder: Path = cluster.data_dir(node) / "data" / "engines"
        names = [path.name for path in folder.iterdir() if not path.name.endswith(("-wal", "-shm"))]
        return None if len(names) == len({name.split(".")[0] for name in names}) == 10 else sorted(names)

    def of_all() -> list[list[str] | None]:
        return [unused(node) for node in cluster.node_ids]

    eventually(lambda: of_all() == [None] * 3, of_all)  # a thread deletes a store that was just replaced
