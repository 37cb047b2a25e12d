"""Kills a majority of real nodes for good, and rebuilds the cluster with `manage.py recover`."""

from __future__ import annotations

import json
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from nodes.runtime.node import EXIT_NOT_A_MEMBER
from tests.support import bank, postgres
from tests.support.atomic_worker import database
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.recoveries import python, recover, wait_recoverable
from tests.support.transfers import TransferLoad, whole_transfers
from tests.support.waiting import eventually
from txstore.atomic import decisions
from txstore.atomic.databases import IDENTITY
from txstore.config.data_dir import DataDir
from txstore.errors import Unavailable

pytestmark = pytest.mark.smoke


SHARDS = 3
DIES_AT_A_STEP = """
import itertools, os, runpy, sys
steps, last = itertools.count(), int(sys.argv.pop())
def die(event, arguments):
    is_step = event == "os.rename" or event == "os.rmdir" and str(arguments[0]).endswith("installing")
    if is_step and next(steps) == last:
        os.kill(os.getpid(), 9)
sys.addaudithook(die)
runpy.run_module("nodes", run_name="__main__")
"""
SETTLES = """
import json, sys, django, django.conf
django.conf.settings.configure(**json.loads(sys.argv[1]))
django.setup()
from txstore.atomic import recovery
recovery.GRACE_S = 0
recovery.delete_decisions("default")
print(recovery.foreign_warnings("default", recovery.settle("default", 0)))
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "home", shards=SHARDS, restart_s=None) as running:
        yield running


def start_alone(cluster: LocalCluster, survivor: int) -> None:
    for node in set(cluster.node_ids) - {survivor}:
        cluster.mark_removed(node)
    cluster.start(survivor)
    cluster.wait_ready()


def grow(cluster: LocalCluster, *nodes: int) -> None:
    with cluster.operator() as operator:
        for node in nodes:
            cluster.join(node)
            eventually(lambda: operator.status()["waiting"])
            operator.add_node(node)
        eventually(lambda: all(len(each["members"]) == 3 for each in operator.status()["groups"]))
        eventually(lambda: operator.placement().is_settled)
    cluster.stabilize()


def files_in(folder: Path) -> dict[Path, bytes]:
    found = [*folder.glob("segment-*"), *folder.glob("engines/*")]
    return {each.relative_to(folder): each.read_bytes() for each in found}


def lose_majority_under_load(cluster: LocalCluster, survivor: int) -> str:
    """Returns the output of the recovery."""
    with cluster.client() as client:
        load = TransferLoad(client, SHARDS)
        try:
            load.wait_for_more(10)
            safe = set(load.committed)
            wait_recoverable(cluster, survivor)
            load.wait_for_more(5)
            cluster.kill(*cluster.node_ids)
        finally:
            client.close()
            load.stop()
    output = recover(cluster, f"n{survivor}", answer="yes\n")
    start_alone(cluster, survivor)
    with cluster.client() as client:
        assert safe <= whole_transfers(client) <= load.committed | load.unknown
        assert all(client.fence(id).state == "aborted" for id in re.findall(r"\bt[a-z2-7]{40}\b", output))
    return output


def test_one_node_carries_on_and_shuts_out_the_others(cluster: LocalCluster) -> None:
    with cluster.client() as old_client:
        bank.create(old_client, SHARDS)
        assert "shut out for good: n1, n3" in lose_majority_under_load(cluster, 2)
        assert DataDir(cluster.directory).node_addresses() == [cluster.addresses[2]]

        def is_refused() -> bool:
            with pytest.raises(Unavailable) as raised:
                old_client.query(bank.READ_TOTAL, timeout=0.5)
            return "restart this program" in str(raised.value)

        eventually(is_refused)
    for node in (1, 3):
        cluster.start(node)
    for node in (1, 3):
        assert cluster.wait_exit(node) == EXIT_NOT_A_MEMBER
        assert "its cluster was rebuilt" in (cluster.data_dir(node) / "log").read_text()
        assert (cluster.data_dir(node) / "data" / "removed").exists()
    with cluster.client() as client:
        client.execute_many(bank.transfer_statements(-1, 1, 2, 3))
        assert -1 in whole_transfers(client)


@pytest.mark.long
def test_the_cluster_grows_and_splits_again_and_a_joined_node_can_be_the_next_survivor(cluster: LocalCluster) -> None:
    with cluster.client() as client:
        bank.create(client, SHARDS)
    cluster.split("s1")
    lose_majority_under_load(cluster, 3)
    grow(cluster, 4, 5)
    cluster.split("s4")
    with cluster.client() as client:
        client.execute_many([(bank.CLEAR_LEDGER, []), ("UPDATE accounts SET balance = $1", [bank.START_BALANCE])])
    lose_majority_under_load(cluster, 5)
    grow(cluster, 6, 7)
    with cluster.client() as client:
        before = whole_transfers(client)
        cluster.kill(5)
        client.execute_many(bank.transfer_statements(-1, 1, 2, 3))
        assert whole_transfers(client) == {-1, *before}


@pytest.mark.long
def test_refusals_and_kills_lose_nothing_of_an_idle_cluster(cluster: LocalCluster) -> None:
    insert = [("INSERT INTO notes DEFAULT VALUES", [])]
    key = uuid4()
    with cluster.client() as client:
        client.execute("CREATE TABLE notes (id SERIAL PRIMARY KEY)")
        client.execute_many(insert, idempotency_key=key)
        with client.lock("report") as lock:
            token = lock.token
    wait_recoverable(cluster, 1)
    assert "Name survivors" in recover(cluster, "n7", "--yes", status=1)
    assert "n1 is running" in recover(cluster, "n1", "--yes", status=1)
    cluster.kill(1, 2)
    data = cluster.data_dir(1) / "data"
    old = files_in(data)
    assert "n3 still answers" in recover(cluster, "n1", "--yes", status=1)
    cluster.kill(3)
    assert "nothing to rebuild" in recover(cluster, "--yes")
    assert "Nothing was changed" in recover(cluster, "n1", answer="no\n", status=1)
    config = f"--config={cluster.data_dir(1) / 'config.toml'}"
    assert python(cluster, "-c", DIES_AT_A_STEP, "recover", config, "--yes", "0")[0] == -signal.SIGKILL
    assert files_in(data) == old
    kills = 0
    while python(cluster, "-c", DIES_AT_A_STEP, "recover", config, "--yes", "1")[0] == -signal.SIGKILL:
        kills += 1
        assert "its recovery was interrupted" in python(cluster, "-m", "nodes", "serve", config)[1]
        assert 1 in DataDir(cluster.directory).nodes_with_data()
    assert kills >= 9
    assert [files_in(each) for each in data.glob("before-recovery-*")] == [old]
    start_alone(cluster, 1)
    assert "already rebuilt" in recover(cluster, "n2", "--yes", status=1)
    with cluster.client() as client, client.lock("report") as lock:
        assert lock.token > token
        client.execute_many(insert)
        client.execute_many(insert, idempotency_key=key)
        assert client.query("SELECT id FROM notes ORDER BY id")[:] == [[1], [10_002]]
    cluster.stop(1)
    for node in (2, 3):
        shutil.rmtree(cluster.data_dir(node))
    assert "nothing to rebuild" in recover(cluster)
    assert DataDir(cluster.directory).initial_nodes() == [1]


@pytest.mark.long
def test_an_old_branch_is_committed_by_its_decision_but_never_rolled_back(cluster: LocalCluster) -> None:
    with postgres.server("max_prepared_transactions=2") as address, psycopg.connect(address, autocommit=True) as other:
        with cluster.client() as client:
            prefix = decisions.prefix(client)
            (identity,) = other.execute(f"SELECT {IDENTITY}").fetchone()
            for name in ("decided", "unknown"):
                other.execute(f"BEGIN; CREATE TABLE {name} (); PREPARE TRANSACTION '{prefix}:{name}:1'")
            sql = "INSERT INTO txstore_decisions VALUES ('decided', 1, $1, 'default', now(), now(), '9999-01-01')"
            client.execute(sql, [identity])
        wait_recoverable(cluster, 1)
        cluster.kill(1, 2, 3)
        recover(cluster, "n1", "--yes")
        start_alone(cluster, 1)
        store = {"TXSTORE_NODES_AT": cluster.endpoints(), "TXSTORE_SECRET": cluster.secret.decode()}
        _, output = python(cluster, "-c", SETTLES, json.dumps({"DATABASES": {"default": database(address)}, **store}))
        assert re.search(":unknown:1.*lost-majority.md", output), output
        assert other.execute("SELECT gid FROM pg_prepared_xacts").fetchall() == [(f"{prefix}:unknown:1",)]
        assert other.execute("TABLE decided").fetchall() == []
