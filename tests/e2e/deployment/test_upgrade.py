"""Tests the steps of docs/how-to/upgrading.md: which data a node accepts."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pytest

from nodes.core.bootstrap import Incarnation
from nodes.messages import NODE_CODE
from nodes.runtime.node import open_store
from nodes.sql.schema import CheckDef, ColumnDef, CreateTable, TableDef
from nodes.storage.journal import Journal
from tests.releases import OF_0_3_0
from tests.support import bank
from tests.support.admin import AdminClient
from tests.support.cluster import HOST, LONG_ELECTION_TIMEOUT, ROOT, LocalCluster, running_cluster, serving
from tests.support.external_databases import add, send
from tests.support.logs import log_errors
from tests.support.rest import ApiClient
from tests.support.transfers import whole_transfers
from tests.support.up import Up, ports
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import ConstraintViolation, NotSupported
from txstore.server.config.data_dir import DataDir
from txstore.version import VERSION

SINGLE_NODE: dict[str, Any] = {"nodes": 1, "shards": 2, "replicas": 1, "restart_s": None}


@contextmanager
def running(data_dir: DataDir, stop_signal: signal.Signals) -> Iterator[ApiClient]:
    variables = ports()
    up = Up(data_dir, **variables)
    try:
        up.wait_ready()
        yield ApiClient(f"{HOST}:{variables['TXSTORE_WEB_PORT']}", data_dir.api_token())
    finally:
        up.end(stop_signal)
        eventually(lambda: not up.pids())


@pytest.mark.long
def test_up_keeps_rows_keys_and_tokens_after_a_crash(tmp_path: Path) -> None:
    data_dir, key, everything = DataDir(tmp_path / "cluster"), str(uuid4()), "SELECT * FROM accounts ORDER BY id"
    with running(data_dir, signal.SIGKILL) as old:
        with Cluster.connect(",".join(data_dir.node_addresses()), secret=data_dir.cluster_secret_file) as client:
            bank.create(client, data_dir.topology().shards)
        token = old.request("POST", "/api/v1/tokens", b"{}").body["token"]
        first = send(old, add(-5, 1), add(5, 2), key=key).body
        rows = old.rows(everything)
    with running(data_dir, signal.SIGTERM) as api:
        new = ApiClient(api.address, token)
        repeat = send(new, add(-5, 1), add(5, 2), key=key).body
        assert (repeat["repeated"], repeat["id"], repeat["results"]) == (True, first["id"], first["results"])
        assert new.rows(everything) == rows
        assert int(send(new, add(-1, 1), add(1, 2)).body["commit_ts"]) > int(first["commit_ts"])
        assert new.transact((everything, []), as_of=first["commit_ts"]).body["results"][0]["rows"] == rows
        admin = AdminClient(api.address)
        admin.log_in(data_dir.admin_password())
        eventually(lambda: admin.get("/admin/cluster/").count(f"<dd>{VERSION}</dd>") == 3)
        assert f"Version {VERSION}" in admin.get("/admin/cluster/")
    assert log_errors(data_dir.path) == []


def append_to_journal(data: Path, code: int, record: Any) -> None:
    synced = threading.Event()
    with closing(Journal(data, on_durable=lambda ticket: synced.set(), on_failure=print)) as journal:
        list(journal.replay())
        journal.append([msgspec.msgpack.encode([code, record])])
        journal.submit()
        assert synced.wait(TIMEOUT_S)


def startup_error(cluster: LocalCluster, node: int) -> str:
    """Starts a node that must refuse its data, and returns what it prints."""
    command = [sys.executable, "-m", "nodes", "serve", "--config", cluster.data_dir(node) / "config.toml"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, "Traceback" in result.stderr) == (74, False), result.stderr
    assert "start the version of txstore that wrote it" in result.stderr
    return result.stderr


def violated_sqlstate(client: Cluster, sql: str) -> str:
    with pytest.raises(ConstraintViolation) as caught:
        client.execute(sql)
    return caught.value.info.sqlstate


def check_goods(client: Cluster) -> None:
    """Uses what tests/releases/0.3.0/data.sql has created."""
    assert list(client.query("SELECT * FROM totals ORDER BY 1")) == [["k1", 14], ["k2", 8]]
    row = client.query("SELECT size::text, price::text, picture FROM goods WHERE code = 'a'")[0]
    assert row == ["small", "1.5", b"\x00\xff"]
    for values, sqlstate in (("'k1', 'x', 0", "23514"), ("'k1', 'a', 1", "23505"), ("'k3', 'x', 1", "23503")):
        assert violated_sqlstate(client, f"INSERT INTO goods (kind, code, price) VALUES ({values})") == sqlstate
    client.execute("ALTER TABLE goods ADD weight INT")
    assert client.execute("INSERT INTO goods (weight) VALUES (1) RETURNING id > 3, stock").rows == [[True, 7]]


def test_a_node_of_0_3_0_opens_in_place_splits_and_cannot_go_back(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", **SINGLE_NODE)
    with tarfile.open(OF_0_3_0 / "node.tar.xz") as archive:
        archive.extractall(cluster.data_dir(1))
    with serving(cluster), cluster.client() as client:
        cluster.split("s1")
        check_goods(client)
        assert log_errors(cluster.directory) == []
        cluster.kill(1)
        with closing(Journal(cluster.data_dir(1) / "data", on_durable=print, on_failure=print)) as journal:
            tags = {f"array {msgspec.msgpack.decode(each)[1][0]}" for each in journal.replay()}
        assert tags - json.loads((OF_0_3_0 / "stored.json").read_text())[0].keys(), "0.3.0 knows all records"


@pytest.mark.long
def test_a_cluster_of_0_3_0_that_was_killed_under_load_comes_along_and_splits(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", nodes=4, shards=3, constants=LONG_ELECTION_TIMEOUT)
    cluster.mark_removed(4)
    with tarfile.open(OF_0_3_0 / "cluster.tar.xz") as archive:
        archive.extractall(cluster.directory)
    transfers = json.loads((cluster.directory / "transfers.json").read_text())
    with serving(cluster), cluster.client() as client:
        ledger = whole_transfers(client)
        assert ledger - set(transfers["unknown"]) == set(transfers["committed"])
        cluster.split("s1", "s2", "s3")
        assert whole_transfers(client) == ledger
        check_goods(client)
        assert log_errors(cluster.directory) == []


@pytest.mark.long
def test_a_legacy_table_keeps_a_check_that_postgresql_does_not_know(tmp_path: Path) -> None:
    """A cluster that 0.3.0 has converted from 0.2.0 has definitions without a script."""
    columns = (ColumnDef("id", "INT", not_null=True), ColumnDef("price", "DOUBLE PRECISION", True, True, 1.5))
    table = TableDef(2, "goods", 2, 1, columns, (0,), (0,), (CheckDef("positive", '"price" > 0.0'),))
    with running_cluster(tmp_path / "cluster", **SINGLE_NODE) as cluster:
        cluster.stop(1)
        for path in cluster.data_dir(1).glob("data/engines/s*.db"):
            with closing(open_store(path.name[:2], path)) as store:
                store.begin()
                store.define(CreateTable(table), 1)
                store.commit()
        cluster.start(1)
        cluster.wait_ready()
        with cluster.client() as client:
            client.execute("INSERT INTO goods (id) SELECT generate_series(1, 3)")
            cluster.split("s1", "s2")
            client.execute("CREATE INDEX ON goods (price)")
            client.execute("ALTER TABLE goods ADD weight NUMERIC")
            with pytest.raises(NotSupported, match="create the table anew"):
                client.execute("ALTER TABLE goods ALTER price TYPE NUMERIC")
            assert violated_sqlstate(client, "INSERT INTO goods VALUES (4, -1)") == "23514"
            assert client.query("SELECT count(*), max(price) FROM goods")[0] == [3, 1.5]


@pytest.mark.long
def test_a_node_refuses_a_journal_without_the_format_marker_and_keeps_it(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", **SINGLE_NODE)
    data = cluster.data_dir(1) / "data"
    append_to_journal(data, NODE_CODE, Incarnation(bytes(16)))
    (segment,) = data.glob("segment-*")
    before = segment.read_bytes().rstrip(b"\0")
    assert "convert the data as docs/how-to/upgrading.md describes" in startup_error(cluster, 1)
    assert segment.read_bytes().rstrip(b"\0") == before
    cluster.terminate()


@pytest.mark.long
def test_the_format_marker_survives_the_compaction_of_the_journal(tmp_path: Path) -> None:
    constants = {"segment_bytes": 4_096, "compact_entries": 20, "kept_entries": 5}
    with running_cluster(tmp_path / "cluster", **SINGLE_NODE, constants=constants) as cluster:
        with cluster.client(1) as client:
            client.execute("CREATE TABLE notes (id UUID PRIMARY KEY)")

            def has_deleted_its_first_segments() -> bool:
                client.execute("INSERT INTO notes VALUES ($1)", [uuid4()])
                return cluster.node_status(1)["journal"]["segment"] > cluster.node_status(1)["journal"]["released"] > 3

            eventually(has_deleted_its_first_segments)
        assert cluster.stop(1) == 0
        cluster.start(1)
        cluster.wait_ready()


@pytest.mark.long
def test_a_node_refuses_data_of_a_newer_version_and_keeps_it(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", **SINGLE_NODE) as cluster:
        cluster.stop(1)
        data = cluster.data_dir(1) / "data"
        (store,) = data.glob("engines/s1.*.db")
        with closing(open_store("s1", store)) as opened:
            opened._main.execute("UPDATE engine_state SET format = 99")
        before = store.read_bytes()
        assert "engine format 99" in startup_error(cluster, 1)
        assert store.read_bytes() == before
        append_to_journal(data, 1, [9999])
        assert "the journal has a record that this version does not know" in startup_error(cluster, 1)
