"""Damages a node's files, and checks that no client gets a wrong row and that the node repairs its stores."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from nodes.storage.sqlite.connection import PAGE_BYTES
from tests.e2e.faults.chaos import flip_bits
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.tiers import long
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import Unavailable

JOURNAL_FAILED = 74
CONSTANTS = {"compact_entries": 20, "kept_entries": 5, "chunk_bytes": 20_000, "segment_bytes": 20_000}
NOTES = {number: f"note {number} of the damaged" for number in range(200)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """This cluster compacts its logs early, so a lost store must come from another node."""
    with running_cluster(tmp_path_factory.mktemp("damaged"), restart_s=None, constants=CONSTANTS) as cluster:
        with cluster.client() as client:
            client.execute("CREATE TABLE notes (id INT PRIMARY KEY, note TEXT NOT NULL)")
            for number, note in NOTES.items():
                client.execute("INSERT INTO notes (id, note) VALUES ($1, $2)", [number, note])
            force_compaction(cluster, client, 3)
        yield cluster


def force_compaction(cluster: LocalCluster, client: Cluster, node: int) -> None:
    """Writes until the node's journal has lost the first entries of the shards, from which it could rebuild them."""
    shards = [f"s{number}" for number in range(1, cluster.shards + 1)]
    eventually(lambda: all(replicas(cluster, node)[shard]["first_slot"] > 1 for shard in shards), "logs are compacted")
    for _ in range(2):  # a log may have been rewritten into the next segment just before it was compacted
        newest = max((cluster.data_dir(node) / "data").glob("segment-*"))
        eventually(lambda segment=newest: client.execute("UPDATE notes SET note = note") and not segment.exists())


def replicas(cluster: LocalCluster, node: int) -> dict[str, dict[str, Any]]:
    """Returns the status of the node's replica in each group."""
    return {group["group"]: group["replicas"][0] for group in cluster.node_status(node)["groups"]}


def files(cluster: LocalCluster, node: int) -> list[Path]:
    return sorted((cluster.data_dir(node) / "data" / "engines").glob("*.db"))


def truncate(file: Path) -> None:
    file.write_bytes(file.read_bytes()[: 2 * PAGE_BYTES])


def read_all(client: Cluster) -> dict[int, str]:
    return dict(client.execute("SELECT id, note FROM notes").rows)


@pytest.mark.parametrize(
    "damage", [flip_bits, long(truncate), long(Path.unlink)], ids=["changed", "cut off", "deleted"]
)
def test_a_node_whose_stores_are_damaged_gets_them_from_the_others(
    cluster: LocalCluster, damage: Callable[[Path], None]
) -> None:
    shards = [f"s{number}" for number in range(1, cluster.shards + 1)]
    cluster.kill(3)
    cluster.processes[3].wait()
    for file in files(cluster, 3):
        damage(file)
    cluster.start(3)
    cluster.wait_ready(caught_up=True)
    eventually(lambda: not any(each["stopped"] for each in replicas(cluster, 3).values()), "n3 has all its stores")
    assert sum(each["stores_taken_over"] for each in replicas(cluster, 3).values()) > 0
    with cluster.operator() as operator:
        for shard in shards:
            operator.transfer_leader(shard, 3)
        assert read_all(operator) == NOTES


@pytest.mark.long
def test_a_corrupt_byte_in_a_leaders_store_never_reaches_a_client(cluster: LocalCluster) -> None:
    """Other writes to the file make the node reread its pages from the disk."""
    with cluster.client() as client:
        client.execute("CREATE TABLE others (id INT PRIMARY KEY)")
        others = itertools.count()
        group = client.execute_many([("SELECT note FROM notes WHERE id = 7", [])]).shards[0]
        leader = cluster.leader_of(group)
        (file,) = [file for file in files(cluster, leader) if file.name.startswith(f"{group}.")]
        eventually(lambda: NOTES[7].encode() in file.read_bytes(), "the row is in the file")
        flip_bits(file)
        reads: list[dict[int, str]] = []

        def is_reported() -> bool:
            try:
                client.execute_many([("INSERT INTO others (id) VALUES ($1)", [next(others)]) for _ in range(50)])
                reads.append(read_all(client))
            except Unavailable:
                return False
            return ("replica stopped", group) in {(each["kind"], each["group"]) for each in cluster.status()["changes"]}

        eventually(is_reported, "the leader has noticed")
        assert all(rows == NOTES for rows in reads)
        eventually(lambda: not replicas(cluster, leader)[group]["stopped"], "it has a store again")
        cluster.wait_ready(caught_up=True)
        assert read_all(client) == NOTES


@pytest.mark.long
def test_a_node_without_its_newest_journal_segment_names_it_and_takes_part_when_it_is_back(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    cluster.kill(2)
    cluster.processes[2].wait()
    # The kill may have left a newer file without a marker. That has no records yet, so the node would not miss it.
    marker = max((cluster.data_dir(2) / "data").glob("begun-*"))
    newest = marker.with_name(marker.name.replace("begun", "segment"))
    shutil.move(newest, tmp_path)
    cluster.start(2)
    assert cluster.wait_exit(2) == JOURNAL_FAILED
    last = (cluster.data_dir(2) / "log").read_text().splitlines()[-1]
    assert "n2 cannot start: journal segment" in last
    assert f"{newest} has promises of this node" in last
    with cluster.client(1, 3) as client:
        assert read_all(client) == NOTES
    shutil.move(tmp_path / newest.name, newest)
    cluster.start(2)
    cluster.wait_ready(caught_up=True)
    cluster.ignore_failed_starts(2)
