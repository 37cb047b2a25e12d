"""The steps of docs/upgrading.md, with the real code of the previous release."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from nodes.client import Cluster
from nodes.errors import Unavailable
from nodes.runtime.node import open_store
from nodes.version import VERSION
from tests.e2e import bank
from tests.e2e.admin import AdminDoor
from tests.e2e.cluster import HOST, ROOT, LocalCluster, served
from tests.e2e.logs import faults
from tests.e2e.registered import add, send
from tests.e2e.rest import Door
from tests.e2e.test_members import Movers, judge
from tests.e2e.test_supervisor import eventually
from tests.e2e.test_up import Up, ports
from tests.releases import PREVIOUS, unpack_previous
from txstore.config.home import Home

OLD_CLIENT = """
import pathlib, sys
from nodes.client import Cluster
for address in sys.argv[1].split(","):
    with Cluster.connect(address, secret=pathlib.Path(sys.argv[2])) as client:
        with client.transaction() as txn:
            txn.execute("UPDATE counters SET value = value + 1")
        assert client.trace(txn.id).fate.state == "committed"
        assert client.transactions().transactions and client.tables() and client.status()["ready"]
"""
ADD_UNKNOWN_RECORD = """
import pathlib, sys, threading, msgspec
from nodes.storage.journal import Journal
synced = threading.Event()
journal = Journal(pathlib.Path(sys.argv[1]), on_durable=lambda ticket: synced.set(), on_failure=print)
list(journal.replay())
journal.append([msgspec.msgpack.encode([1, [9999]])])
journal.submit()
synced.wait()
journal.close()
"""


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack_previous(tmp_path_factory.mktemp("previous"))


@contextmanager
def running(home: Home, code: Path, ended_by: signal.Signals) -> Iterator[Door]:
    variables = ports()
    up = Up(home, code, **variables)
    try:
        up.wait_ready()
        yield Door(f"{HOST}:{variables['TXSTORE_WEB_PORT']}", home.api_token())
    finally:
        up.end(ended_by)
        eventually(lambda: not up.pids())


def test_up_continues_with_a_home_that_the_previous_release_left_in_a_crash(previous: Path, tmp_path: Path) -> None:
    home, key, everything = Home(tmp_path / "home"), str(uuid4()), "SELECT * FROM accounts ORDER BY id"
    with running(home, previous, signal.SIGKILL) as old:
        with Cluster.connect(",".join(home.node_addresses()), secret=home.cluster_secret_file) as client:
            bank.create(client, home.shape().shards)
            assert client.status().get("version", "0.1.0") == PREVIOUS
        token = old.ask("POST", "/api/v1/tokens", b"{}").body["token"]
        first = send(old, add(-5, 1), add(5, 2), key=key).body
        rows = old.rows(everything)
    with running(home, ROOT, signal.SIGTERM) as door:
        new = Door(door.address, token)
        repeat = send(new, add(-5, 1), add(5, 2), key=key).body
        assert (repeat["repeated"], repeat["id"], repeat["results"]) == (True, first["id"], first["results"])
        assert new.rows(everything) == rows
        assert int(send(new, add(-1, 1), add(1, 2)).body["commit_ts"]) > int(first["commit_ts"])
        assert new.transact((everything, []), as_of=first["commit_ts"]).body["results"][0]["rows"] == rows
        admin = AdminDoor(door.address)
        admin.log_in(home.admin_password())
        eventually(lambda: admin.get("/admin/cluster/").count(f"<dd>{VERSION}</dd>") == 3)
        assert f"Version {VERSION}" in admin.get("/admin/cluster/")
    assert faults(home.path) == []


def check_mixed(cluster: LocalCluster, upgraded: set[int]) -> None:
    """Asks every node questions that only this version knows."""
    versions = [VERSION if node in upgraded else PREVIOUS for node in cluster.numbers]
    with cluster.client(min(upgraded)) as client:
        eventually(lambda: [node["version"] for node in client.status()["nodes"]] == versions)
        eventually(lambda: set(client.running().silent) == set(cluster.numbers) - upgraded)
    with cluster.client() as client:
        for _ in cluster.numbers:  # the client starts at another node each time
            eventually(lambda: sum(each.name == "txstore_build_info" for each in client.metrics()) == len(upgraded))
    for node in set(cluster.numbers) - upgraded:
        with cluster.client(node) as client:
            assert client.status()["ready"]
            with pytest.raises(Unavailable, match="upgrade it"):
                client.metrics(timeout=0.3)


def test_nodes_are_upgraded_one_by_one_under_load_and_can_go_back(previous: Path, tmp_path: Path) -> None:
    with served(tmp_path / "home", code=previous, restart_s=None) as cluster, cluster.client() as client:
        bank.create(client, cluster.shards)
        movers, upgraded = Movers(client, cluster.shards), set[int]()
        old_client = [
            sys.executable,
            "-c",
            OLD_CLIENT,
            cluster.endpoints(),
            Home(cluster.directory).cluster_secret_file,
        ]
        try:
            for node, code in ((1, ROOT), (2, ROOT), (1, previous), (3, ROOT), (1, ROOT)):
                movers.wait_for_more(50)
                assert cluster.stop(node) == 0
                movers.wait_for_more(50)  # the other two are the quorum now, whatever versions they run
                cluster.code = code
                cluster.start(node)
                cluster.wait_ready(caught_up=True)
                upgraded ^= {node}
                check_mixed(cluster, upgraded)
                subprocess.run(old_client, cwd=previous, check=True)
        finally:
            movers.stop()
        judge(client, movers)
        print(f"{len(movers.happened)} transfers, {len(movers.unknown)} with an unknown outcome")
        assert faults(cluster.directory) == []
        for node in cluster.numbers:
            assert "not a message" not in (cluster.home(node) / "log").read_text()


def test_a_node_refuses_data_of_a_newer_version_and_keeps_it(tmp_path: Path) -> None:
    with served(tmp_path / "home", nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        cluster.stop(1)
        data = cluster.home(1) / "data"
        (store,) = data.glob("engines/s1.*.db")

        def refusal() -> str:
            command = [sys.executable, "-m", "nodes", "serve", "--config", cluster.home(1) / "config.toml"]
            ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
            assert (ended.returncode, "Traceback" in ended.stderr) == (74, False), ended.stderr
            assert "start the version of txstore that wrote it" in ended.stderr
            return ended.stderr

        with closing(open_store("s1", store)) as opened:
            opened._main.execute("UPDATE engine_state SET format = 99")
        before = store.read_bytes()
        assert "engine format 99" in refusal()
        assert store.read_bytes() == before
        subprocess.run([sys.executable, "-c", ADD_UNKNOWN_RECORD, data], cwd=ROOT, check=True)
        assert "the journal has a record that this version does not know" in refusal()
