"""Counts a transaction's log entries and syncs on real processes, and checks the nodes' scheduling policy."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import pytest

from nodes.workers.pool import LONG_SLEEP_S
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster

pytestmark = pytest.mark.long

RUNS = 100
WATERMARK_ENTRIES = 1  # a leader may write one watermark entry, regardless of the load


@pytest.fixture(scope="module")
def local_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Watermarks are rare here, so that the counts do not depend on how long a test takes."""
    with running_cluster(tmp_path_factory.mktemp("cluster"), constants={"watermark_every_ms": 3_600_000}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cost_table(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        client.execute("CREATE TABLE cost (id BIGINT PRIMARY KEY, value BIGINT NOT NULL)")
        client.execute("INSERT INTO cost VALUES (1, 0), (2, 0)")


def measure(cluster: LocalCluster, action: Callable[[Cluster], Any]) -> tuple[dict[str, int], int]:
    """Runs `action` MANY times, and returns (new entries per user shard, syncs of all nodes). The syncs include
    background writes, such as the oracle's reservations and watermarks."""
    before = slots(cluster)
    syncs = syncs_of(cluster)
    with cluster.client() as client:
        for _ in range(RUNS):
            action(client)
    after = slots(cluster)
    return {shard: after[shard] - before[shard] for shard in after if after[shard] > before[shard]}, (
        syncs_of(cluster) - syncs
    )


def slots(cluster: LocalCluster) -> dict[str, int]:
    """Returns the highest chosen slot of each user shard."""
    return {group: slot for group, slot in all_slots(cluster).items() if group[0] == "s" and group != "s0"}


def all_slots(cluster: LocalCluster) -> dict[str, int]:
    groups = cluster.complete_status()["groups"]
    return {each["group"]: max(replica["chosen_slot"] for replica in each["replicas"]) for each in groups}


def syncs_of(cluster: LocalCluster) -> int:
    return sum(int(cluster.node_status(node)["journal"]["fdatasync"]) for node in cluster.node_ids)


@pytest.fixture(params=[pytest.param(False, id="entries"), pytest.param(True, id="syncs", marks=pytest.mark.alone)])
def is_quiet(request: pytest.FixtureRequest) -> bool:
    """The oracle's reservations add entries and syncs as time passes, so their limits need a quiet machine."""
    return request.param


@pytest.mark.usefixtures("cost_table")
def test_a_point_read_writes_no_entry_and_syncs_nothing(local_cluster: LocalCluster, is_quiet: bool) -> None:
    """This holds for snapshot reads and for locking reads."""
    for read_only in (True, False):
        statement = "SELECT value FROM cost WHERE id = 1" + ("" if read_only else " FOR SHARE")
        entries, syncs = measure(local_cluster, lambda client, sql=statement: client.execute(sql))
        assert all(count <= WATERMARK_ENTRIES for count in entries.values()), entries
        if is_quiet:
            assert syncs < RUNS / 2


@pytest.mark.usefixtures("cost_table")
@pytest.mark.parametrize("locking", ["", " FOR SHARE", " FOR UPDATE"])
def test_an_interactive_transaction_that_only_reads_writes_no_entry(
    local_cluster: LocalCluster, locking: str, is_quiet: bool
) -> None:
    """It spans several shards, and its commit group logs no decision either."""

    def read(client: Cluster) -> None:
        with client.transaction() as txn:
            for id in (1, 2):
                txn.query(f"SELECT value FROM cost WHERE id = $1{locking}", [id])
        assert txn.reply is not None
        assert (txn.reply.commit_ts, len(txn.reply.shards)) == (0, 2)

    def decision_slots() -> int:
        return sum(slot for group, slot in all_slots(local_cluster).items() if group[0] == "c")

    before = decision_slots()
    entries, syncs = measure(local_cluster, read)
    assert all(count <= WATERMARK_ENTRIES for count in entries.values()), entries
    if is_quiet:
        assert decision_slots() - before < RUNS / 2
        assert syncs < RUNS


@pytest.mark.usefixtures("cost_table")
def test_an_interactive_transaction_that_may_have_written_is_prepared(local_cluster: LocalCluster) -> None:
    """Every participant prepares, although the write was rolled back to a savepoint."""

    def undo(client: Cluster) -> None:
        with client.transaction() as txn:
            txn.savepoint("before")
            txn.execute("UPDATE cost SET value = value + 1 WHERE id = 1")
            txn.rollback_to("before")
            txn.query("SELECT value FROM cost WHERE id = 2")

    entries, _ = measure(local_cluster, undo)
    many = sorted(count for count in entries.values() if count > WATERMARK_ENTRIES)
    assert many == [pytest.approx(2 * RUNS, abs=WATERMARK_ENTRIES)] * 2, entries


@pytest.mark.usefixtures("cost_table")
def test_a_write_on_one_shard_is_one_entry(local_cluster: LocalCluster) -> None:
    entries, _ = measure(local_cluster, lambda client: client.execute("UPDATE cost SET value = value + 1 WHERE id = 1"))
    assert [count for count in entries.values() if count > WATERMARK_ENTRIES] in ([RUNS], [RUNS + WATERMARK_ENTRIES]), (
        entries
    )


def test_a_node_uses_batch_scheduling_except_beside_long_statements(local_cluster: LocalCluster) -> None:
    def policies() -> set[int]:
        nodes = [psutil.Process(process.pid) for process in local_cluster.processes.values()]
        return {os.sched_getscheduler(thread.id) for node in nodes for thread in node.threads()}

    with local_cluster.client() as client, ThreadPoolExecutor(1) as pool:
        sleeping = pool.submit(client.execute, f"DO $$ BEGIN PERFORM pg_sleep({2 * LONG_SLEEP_S}); END $$")
        eventually(lambda: os.SCHED_OTHER in policies())
        sleeping.result()
    eventually(lambda: policies() == {os.SCHED_BATCH})
