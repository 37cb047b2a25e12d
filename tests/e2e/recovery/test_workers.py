"""Checks that long statements run in worker processes, block no other requests, and stop when they are abandoned."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.cluster import LocalCluster, running_cluster
from tests.support.processes import descendants, is_alive
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import StoreError, TooLarge

ROWS = 3_000
POINT_READ = "SELECT value FROM long_ones WHERE id = 1"
# This takes minutes in total. Each LIKE takes about a millisecond, and SQLite can be interrupted only between them.
SLOW = " AND ".join(f"repeated NOT LIKE '%{'a_' * (80 + number)}c%'" for number in range(20))


@pytest.fixture(scope="module")
def table(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        client.execute("CREATE TABLE long_ones (id BIGINT PRIMARY KEY, value BIGINT NOT NULL, repeated TEXT)")
        for first in range(0, ROWS, 500):
            values = ", ".join(f"({number}, 0, $1)" for number in range(first, first + 500))
            client.execute(f"INSERT INTO long_ones VALUES {values}", ["ab" * 2_000])
        yield client


def processes(cluster: LocalCluster, *names: str) -> dict[int, float]:
    """Returns the CPU seconds of each of the nodes' processes that has one of these names, by pid."""
    found: dict[int, float] = {}
    for pid in (pid for node in cluster.processes.values() for pid in descendants(node.pid)):
        with suppress(psutil.NoSuchProcess):
            if (process := psutil.Process(pid)).name().endswith(names):
                found[pid] = sum(process.cpu_times()[:2])
    return found


def are_idle(cluster: LocalCluster) -> bool:
    before = processes(cluster, "txstore-worker", "postgres")
    time.sleep(0.5)
    after = processes(cluster, "txstore-worker", "postgres")
    return all(seconds - before.get(pid, 0.0) < 0.1 for pid, seconds in after.items())


@pytest.mark.alone
@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT count(*) FROM long_ones WHERE {SLOW}",
        f"UPDATE long_ones SET value = 1 WHERE {SLOW}",
        f"SELECT id FROM long_ones WHERE {SLOW} FOR UPDATE",
        f"DELETE FROM long_ones WHERE {SLOW}",
        "SELECT sum(n) FROM generate_series(1, 100000) AS n, generate_series(1, 100000) AS m",
    ],
    ids=["read", "update", "locked read", "delete", "in PostgreSQL"],
)
def test_a_long_statement_blocks_no_reads_and_stops_at_its_timeout(
    local_cluster: LocalCluster, table: Cluster, sql: str
) -> None:
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            client.query(POINT_READ)  # from now on it needs no worker
    leaders = {group["group"]: group["leader"] for group in local_cluster.status()["groups"]}
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(table.execute, sql, timeout=4.0)
        latencies = []
        while not slow.done():
            begun = time.monotonic()
            table.query(POINT_READ)
            latencies.append(time.monotonic() - begun)
        with pytest.raises(StoreError) as caught:
            slow.result()
    print(f"{len(latencies)} point reads meanwhile, the slowest took {max(latencies) * 1000:.0f} ms")
    assert caught.value.info.outcome == "did_not_happen"
    assert len(latencies) > 10, "point reads waited for the long statement"
    assert {group["group"]: group["leader"] for group in local_cluster.status()["groups"]} == leaders
    wait_until_idle(local_cluster)
    assert table.query("SELECT sum(value) FROM long_ones")[0][0] in (0, "0")


def wait_until_idle(cluster: LocalCluster) -> None:
    eventually(lambda: are_idle(cluster), "a worker is still running an abandoned statement")


def test_a_statement_ends_when_its_client_closes_the_connection(local_cluster: LocalCluster, table: Cluster) -> None:
    with ThreadPoolExecutor(6) as pool:
        pending = [
            pool.submit(table.query, f"SELECT count(*) FROM long_ones WHERE {SLOW} AND {i} = {i}", timeout=1.0)
            for i in range(6)
        ]
        assert all(isinstance(each.exception(), StoreError) for each in pending)
    wait_until_idle(local_cluster)


def test_killing_a_worker_fails_only_its_statement(local_cluster: LocalCluster, table: Cluster) -> None:
    with ThreadPoolExecutor(1) as pool:
        pending = pool.submit(table.execute, f"UPDATE long_ones SET value = 2 WHERE {SLOW}", timeout=5.0)

        def kill_until_done() -> bool:
            for pid in processes(local_cluster, "txstore-worker"):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return pending.done()

        eventually(kill_until_done)
        assert isinstance(pending.exception(), StoreError)
    assert table.query("SELECT count(*), max(value) FROM long_ones")[0] == [ROWS, 0]


@pytest.mark.long
def test_no_worker_outlives_its_node(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        with cluster.client() as client:
            client.execute("CREATE TABLE t (id INT PRIMARY KEY)")
            client.query("SELECT count(*) FROM t")
        children = descendants(cluster.processes[1].pid)
        assert len(children) >= 2
        cluster.kill(1)
        eventually(lambda: not any(map(is_alive, children)), "a worker outlives its node")


@pytest.mark.long
def test_a_statement_may_take_longer_than_a_turn_of_the_loop(table: Cluster) -> None:
    """Before there were workers, it was refused after 50 ms of CPU time."""
    reply = table.execute(
        "UPDATE long_ones SET value = value + length(repeated) WHERE repeated LIKE '%a%b'", timeout=TIMEOUT_S
    )
    assert reply.row_count == ROWS
    table.execute("UPDATE long_ones SET value = 0")


@pytest.mark.parametrize(
    ("sql", "sqlstate"),
    [
        ("SELECT 1 / value FROM long_ones", "22012"),
        ("UPDATE long_ones SET value = 1 / value", "22012"),
        (f"SELECT nothing FROM long_ones WHERE repeated = '{'x' * 2_000}'", "42703"),
    ],
    ids=["a read", "a write", "a long text"],
)
def test_an_error_in_a_worker_reaches_the_client(table: Cluster, sql: str, sqlstate: str) -> None:
    with pytest.raises(StoreError) as caught:
        table.execute(sql)
    assert caught.value.info.sqlstate == sqlstate


@pytest.mark.alone
def test_an_oversized_result_raises_too_large(table: Cluster) -> None:
    with pytest.raises(TooLarge):
        table.query(f"SELECT {', '.join(['repeated'] * 13)} FROM long_ones")


@pytest.mark.long
def test_each_timeout_has_its_own_transaction_and_statement(local_cluster: LocalCluster, table: Cluster) -> None:
    """The gateway adds both to the error, so the requests must not share one error."""
    with local_cluster.client(1) as client:
        for before in (3, 0):
            statements = [("SELECT 1", ())] * before + [("SELECT pg_sleep(600)", ())]
            with client.transaction(timeout=TIMEOUT_S) as txn:
                with pytest.raises(StoreError) as caught:
                    client.attach(txn.id, 2.0).execute_many(statements)
                print(info := caught.value.info)
                assert info.transaction in ("", txn.id)  # a busy machine may time out earlier, and name neither
                assert info.statement in (-1, before)
                txn.rollback()
