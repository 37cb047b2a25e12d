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

from nodes.runtime.node import MUST_NOT_RUN, open_store
from tests.releases import PREVIOUS, unpack_previous
from tests.support import bank
from tests.support.admin import AdminDoor
from tests.support.cluster import HOST, ROOT, LocalCluster, served
from tests.support.logs import faults
from tests.support.registered import add, send
from tests.support.rest import Door
from tests.support.transfers import Movers, judge
from tests.support.up import Up, ports
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes
from txstore.client import Cluster
from txstore.errors import ConstraintViolation, NotSupported
from txstore.server.config.home import Home
from txstore.version import VERSION

OLD_CLIENT = """
import pathlib, sys
from txstore.client import Cluster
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


@pytest.mark.long
def test_up_continues_with_a_home_that_the_previous_release_left_in_a_crash(previous: Path, tmp_path: Path) -> None:
    home, key, everything = Home(tmp_path / "home"), str(uuid4()), "SELECT * FROM accounts ORDER BY id"
    with running(home, previous, signal.SIGKILL) as old:
        with Cluster.connect(",".join(home.node_addresses()), secret=home.cluster_secret_file) as client:
            bank.create(client, home.shape().shards)
            assert client.status()["version"] == PREVIOUS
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
    """Checks the versions, that reports cover all nodes, and that only the last node finishes the upgrade."""
    versions = [VERSION if node in upgraded else PREVIOUS for node in cluster.numbers]
    with cluster.client(min(upgraded)) as client:
        eventually(lambda: [node["version"] for node in client.status()["nodes"]] == versions)
        from_all_nodes(client.running)
        eventually(lambda: sum(each.name == "txstore_build_info" for each in client.metrics()) == len(versions))
    eventually(lambda: all(cluster.statistics(node)["upgraded"] == (PREVIOUS not in versions) for node in upgraded))


def refusal(cluster: LocalCluster, node: int, code: Path) -> str:
    """Starts a node that must refuse its data, and returns what it prints."""
    command = [sys.executable, "-m", "nodes", "serve", "--config", cluster.home(node) / "config.toml"]
    ended = subprocess.run(command, cwd=code, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (ended.returncode, "Traceback" in ended.stderr) == (74, False), ended.stderr
    assert "start the version of txstore that wrote it" in ended.stderr
    return ended.stderr


@pytest.mark.long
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
        assert cluster.stop(2) == 0
        refusal(cluster, 2, previous)


OLD_TABLES = [
    """CREATE TABLE "Goods" (kind TEXT, id INT, price DOUBLE PRECISION NOT NULL DEFAULT 1.5 CHECK (price > 0),
        code UUID, picture BYTEA, sold BOOLEAN DEFAULT false, at TIMESTAMPTZ DEFAULT now(), PRIMARY KEY (kind, id),
        CHECK (kind LIKE 'k%' AND id BETWEEN 1 AND 1000)) SHARD BY (id)""",
    "CREATE TABLE kinds (name TEXT PRIMARY KEY)",
    "INSERT INTO kinds VALUES ('k1'), ('k2')",
    """INSERT INTO "Goods" (kind, id, picture) VALUES ('k1', 1, '\\x00ff'), ('k1', 2, NULL), ('k2', 3, NULL)""",
    'ALTER TABLE "Goods" ADD COLUMN stock BIGINT NOT NULL DEFAULT 7',
]


def test_tables_of_the_previous_release_get_the_new_sql(previous: Path, tmp_path: Path) -> None:
    join = 'SELECT name, sum(stock), max(price) FROM kinds JOIN "Goods" ON kind = name GROUP BY 1 ORDER BY 1'
    copy = 'INSERT INTO "Goods" (kind, id) SELECT kind, id + $1 FROM "Goods"'
    with served(tmp_path / "home", shards=2, code=previous, restart_s=None) as cluster:
        with cluster.client() as client:
            for sql in OLD_TABLES:
                client.execute(sql)
        cluster.code = ROOT
        for node in cluster.numbers:
            assert cluster.stop(node) == 0
            cluster.start(node)
            cluster.wait_ready(caught_up=True)
            with cluster.client(node) as client:
                assert client.query('SELECT count(*), max(price) FROM "Goods"')[0] == [3, 1.5]
                if node != cluster.numbers[-1]:
                    with pytest.raises(NotSupported, match="finish the upgrade first"):
                        client.execute("CREATE TABLE early (id INT)")
        eventually(lambda: all(cluster.statistics(node)["upgraded"] for node in cluster.numbers))
        with cluster.client() as client:
            rows = [[name, int(stock), price] for name, stock, price in client.query(join)]
            assert rows == [["k1", 14, 1.5], ["k2", 7, 1.5]]
            assert client.execute(copy, [10]).row_count == 3
            client.execute('CREATE UNIQUE INDEX ON "Goods" (id)')
            client.execute('ALTER TABLE "Goods" ADD FOREIGN KEY (kind) REFERENCES kinds, ADD weight NUMERIC')
            with pytest.raises(NotSupported, match="create the table anew"):
                client.execute('ALTER TABLE "Goods" ALTER price TYPE NUMERIC')
            for wrong, sqlstate in (("'k1', 2000", "23514"), ("'k2', 1", "23505"), ("'k3', 5", "23503")):
                with pytest.raises(ConstraintViolation) as caught:
                    client.execute(f'INSERT INTO "Goods" (kind, id) VALUES ({wrong})')
                assert caught.value.info.sqlstate == sqlstate
            row = client.query('SELECT price::text, picture, sold, stock FROM "Goods" WHERE id = 1')[0]
            assert row == ["1.5", b"\x00\xff", False, 7]
        assert faults(cluster.directory) == []


@pytest.mark.long
def test_a_new_cluster_is_upgraded_and_stays_so_while_a_node_is_down(previous: Path, tmp_path: Path) -> None:
    constants = {"segment_bytes": 4_096, "compact_entries": 20, "kept_entries": 5}
    with served(tmp_path / "home", shards=1, restart_s=None, constants=constants) as cluster:
        cluster.kill(3)
        assert [cluster.statistics(node)["upgraded"] for node in (1, 2)] == [True, True]
        with cluster.client(1) as client:
            client.execute("CREATE TABLE notes (id UUID PRIMARY KEY)")

            def has_deleted_its_first_segments() -> bool:
                client.execute("INSERT INTO notes VALUES ($1)", [uuid4()])
                return cluster.statistics(1)["journal"]["segment"] > cluster.statistics(1)["journal"]["released"] > 3

            eventually(has_deleted_its_first_segments)
        assert (cluster.stop(2), cluster.stop(1)) == (0, 0)
        refusal(cluster, 1, previous)
        cluster.start(1)
        eventually(lambda: cluster.statistics(1)["upgraded"])


@pytest.mark.long
def test_an_upgraded_cluster_turns_a_new_node_of_the_previous_release_away(previous: Path, tmp_path: Path) -> None:
    with served(tmp_path / "home", nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        with cluster.operator() as operator:
            cluster.code = previous
            cluster.join(2)
            cluster.part(2)
            eventually(lambda: operator.status()["waiting"])
            operator.add_node(2)
        assert cluster.wait_ended(2) == MUST_NOT_RUN
        assert "upgrade this node" in (cluster.home(2) / "log").read_text()


def test_a_node_refuses_data_of_a_newer_version_and_keeps_it(tmp_path: Path) -> None:
    with served(tmp_path / "home", nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        cluster.stop(1)
        data = cluster.home(1) / "data"
        (store,) = data.glob("engines/s1.*.db")
        with closing(open_store("s1", store)) as opened:
            opened._main.execute("UPDATE engine_state SET format = 99")
        before = store.read_bytes()
        assert "engine format 99" in refusal(cluster, 1, ROOT)
        assert store.read_bytes() == before
        subprocess.run([sys.executable, "-c", ADD_UNKNOWN_RECORD, data], cwd=ROOT, check=True)
        assert "the journal has a record that this version does not know" in refusal(cluster, 1, ROOT)
