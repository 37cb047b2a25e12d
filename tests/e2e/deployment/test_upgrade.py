"""Tests the steps of docs/how-to/upgrading.md: which data a node accepts."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import msgspec
import psycopg
import pytest

from nodes.core.bootstrap import Incarnation
from nodes.messages import NODE_CODE, ObsoleteFormatMarker
from nodes.runtime.node import open_store
from nodes.storage.journal import Journal
from tests.releases import RELEASES, record, record_spills, recorded_formats, unpack
from tests.support import bank
from tests.support.admin import AdminClient
from tests.support.cluster import HOST, ROOT, LocalCluster, running_cluster
from tests.support.external_databases import add, send
from tests.support.large_transactions import discarded_spills
from tests.support.logs import log_errors
from tests.support.other_host import Shell
from tests.support.rest import ApiClient
from tests.support.tiers import long
from tests.support.transfers import whole_transfers
from tests.support.up import Up, ports, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.config.data_dir import DataDir
from txstore.errors import AuthenticationFailed, ConstraintViolation, KeyReused
from txstore.version import VERSION

SINGLE_NODE: dict[str, Any] = {"nodes": 1, "shards": 2, "replicas": 1, "restart_s": None}
ISOLATION = {"0.4.0": "serializable", "0.5.0": "read committed"}  # the default that each gave to its databases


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
    data_dir = DataDir(tmp_path / "cluster")
    key = str(uuid4())
    everything = "SELECT * FROM accounts ORDER BY id"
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


def append_to_journal(data: Path, code: int, entry: Any) -> None:
    synced = threading.Event()
    with closing(Journal(data, on_durable=lambda ticket: synced.set(), on_failure=print)) as journal:
        list(journal.replay())
        journal.append([msgspec.msgpack.encode([code, entry])])
        journal.submit()
        assert synced.wait(TIMEOUT_S)


def startup_error(cluster: LocalCluster, node: int) -> str:
    """Starts a node that must refuse its data, and returns what it prints."""
    command = [sys.executable, "-m", "nodes", "serve", "--config", cluster.data_dir(node) / "config.toml"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, "Traceback" in result.stderr) == (74, False), result.stderr
    return result.stderr


def violated_sqlstate(client: Cluster, sql: str) -> str:
    with pytest.raises(ConstraintViolation) as caught:
        client.execute(sql)
    return caught.value.info.sqlstate


def check_goods(client: Cluster) -> None:
    """Uses what tests/releases/data.sql has created."""
    assert list(client.query("SELECT * FROM totals ORDER BY 1")) == [["k1", 14], ["k2", 8]]
    row = client.query("SELECT size::text, price::text, picture FROM goods WHERE code = 'a'")[0]
    assert row == ["small", "1.5", b"\x00\xff"]
    for values, sqlstate in (("'k1', 'x', 0", "23514"), ("'k1', 'a', 1", "23505"), ("'k3', 'x', 1", "23503")):
        assert violated_sqlstate(client, f"INSERT INTO goods (kind, code, price) VALUES ({values})") == sqlstate
    client.execute("ALTER TABLE goods ADD weight INT")
    assert client.execute("INSERT INTO goods (weight) VALUES (1) RETURNING id > 3, stock").rows == [[True, 7]]


def check_keys(client: Cluster, api: ApiClient) -> None:
    """Repeats the requests and loads that the release has committed under idempotency keys, and finishes one load."""
    for _ in range(2):
        record.send_with_keys(client, api, record.FILE_ROWS)
    counts = client.query("SELECT via, count(*), count(DISTINCT n) FROM payments GROUP BY via")
    loads = dict.fromkeys(["rest load", "dicts", "stopped", "wide"], record.FILE_ROWS)
    assert sorted(counts) == sorted([via, rows, rows] for via, rows in {"client": 1, "rest": 1, **loads}.items())
    with pytest.raises(KeyReused):
        client.load("payments", [{"via": "fewer"}], idempotency_key=UUID(int=4))


@pytest.mark.long
@pytest.mark.parametrize(("first_setting", "expected"), [("", 2), ("shards = 3\n", 3)])
def test_without_the_setting_a_new_cluster_gets_two_shards_and_an_old_one_keeps_its_own(
    tmp_path: Path, first_setting: str, expected: int
) -> None:
    """compose.yaml relies on this, because the one of 0.4.0 began each cluster with six shards."""
    for setting in dict.fromkeys([first_setting, ""]):
        cluster = LocalCluster(tmp_path, **SINGLE_NODE)
        config = cluster.data_dir(1) / "config.toml"
        config.write_text(config.read_text().replace("shards = 2\n", setting))
        cluster.start_all()
        try:
            cluster.wait_ready()
            with cluster.client() as client:
                assert len([shard for shard in client.shards() if shard.name != "s0"]) == expected
        finally:
            cluster.terminate()


def can_read(release: str, data: Path) -> bool:
    with closing(Journal(data, on_durable=print, on_failure=print)) as journal:
        tags = {f"array {msgspec.msgpack.decode(entry)[1][0]}" for entry in journal.replay()}
    return tags <= recorded_formats(release)["stored"][0].keys()


@pytest.mark.parametrize("release", [*RELEASES[:-1], pytest.param(RELEASES[-1], marks=pytest.mark.smoke)])
def test_a_cluster_that_was_killed_under_load_opens_in_place_and_cannot_go_back(tmp_path: Path, release: str) -> None:
    unpack(release, tmp_path)
    transfers = json.loads((tmp_path / "transfers.json").read_text())
    data_dir = DataDir(tmp_path / "var")
    variables = ports()
    up = Up(data_dir, "up", "--without-celery", **variables)
    try:
        up.wait_ready()
        with Cluster.connect(**data_dir.client_options(), timeout=TIMEOUT_S) as client:
            assert whole_transfers(client) - set(transfers["unknown"]) == set(transfers["committed"])
            with Cluster.connect(",".join(data_dir.node_addresses()), secret=data_dir.operator_secret_file) as operator:
                operator.split_shard("s2")
                eventually(lambda: "s2" in [group.group for group in operator.placement().groups if group.is_retired])
            assert whole_transfers(client) >= set(transfers["committed"])
            check_goods(client)
            check_keys(client, ApiClient(f"{HOST}:{variables['TXSTORE_WEB_PORT']}", data_dir.api_token()))
        url = f"postgresql://clerk:from-the-release-before@{HOST}:{variables['TXSTORE_SQL_PORT']}/txstore"
        with psycopg.connect(url) as connection:
            assert connection.execute("SELECT count(*) FROM audit.changes").fetchone() == (1,)  # by the trigger
            assert connection.execute("SHOW transaction_isolation").fetchone() == (ISOLATION[release],)
        assert log_errors(data_dir.path) == []
    finally:
        terminate(up)
    assert not can_read(release, data_dir.node_folder(1) / "data")


@pytest.mark.parametrize(("release", "awaits_purge"), [*(long(each, True) for each in RELEASES), (RELEASES[-1], False)])
def test_the_unfinished_large_transactions_of_a_release_commit_or_are_rolled_back(
    tmp_path: Path, release: str, awaits_purge: bool
) -> None:
    """tests/releases/record_spills.py describes them."""
    before = [[id, id] for id in range(1, record_spills.ROWS + 1)]
    committed = [[id, -id, 6] for id in range(1, 31)]
    committed += [[id, id, 5] for id in range(71, record_spills.ROWS + 1)] + [[id, id, 7] for id in range(101, 131)]
    expected = {"open": before, "prepared": committed, "undone": before}
    cluster = LocalCluster(tmp_path, **SINGLE_NODE)
    unpack(release, cluster.data_dir(1), "spills.tar.xz")

    def assert_whole(client: Cluster) -> None:
        for table, rows in expected.items():
            assert list(client.query(f"SELECT * FROM {table} ORDER BY id")) == rows
            by_index = client.query(f"SELECT * FROM {table} WHERE n IN (-80, -40, -7, 7, 40, 80, 110) ORDER BY id")
            assert list(by_index) == [row for row in rows if abs(row[1]) in (7, 40, 80, 110)]

    cluster.start_all()
    try:
        cluster.wait_ready()
        with cluster.client() as client:
            assert_whole(client)
            for table, rows in expected.items():
                assert violated_sqlstate(client, f"INSERT INTO {table} VALUES (200, 80)") == "23505"
                client.execute(f"INSERT INTO {table} VALUES (200, -40)")
                client.execute(f"ALTER TABLE {table} ADD fresh INT")
                client.execute(f"DELETE FROM {table} WHERE id IN (7, 200)", expect_rows=2)
                expected[table] = [[*row, None] for row in rows if row[0] != 7]
            if awaits_purge:
                eventually(lambda: not any(discarded_spills(cluster, 1, shard) for shard in ("s1", "s2")))
            assert_whole(client)
    finally:
        cluster.terminate()
    assert log_errors(cluster.directory) == []


@pytest.mark.parametrize(
    ("release", "name"),
    [
        *(long(release, "cluster.tar.xz") for release in RELEASES[:-1]),
        (RELEASES[-1], "cluster.tar.xz"),
        long("0.4.0", "obsolete.tar.xz"),
    ],
)
def test_a_backup_is_restored(tmp_path: Path, release: str, name: str) -> None:
    unpack(release, tmp_path, name)
    with running_cluster(tmp_path / "new", **SINGLE_NODE) as cluster, cluster.client() as client:
        web = WebServer(cluster, TXSTORE_BACKUPS=str(tmp_path / "backups"))
        with Shell(web) as shell:
            tasks = "sorted(PeriodicTask.objects.values_list('name', flat=True))"
            tasks_of_this_version = shell(tasks)
            has_users = name == "cluster.tar.xz"
            assert ("Log in as admin with the password in" in web.manage("restore")) == has_users
            shell("follower.change(lambda: None)")
            assert shell(tasks) == tasks_of_this_version
        web.manage("restore", "--database", "txstore", "--as", "copy")
        assert (
            client.in_database("copy").query("TABLE goods ORDER BY 1")[:] == client.query("TABLE goods ORDER BY 1")[:]
        )
        check_goods(client)
        client.execute("CREATE DATABASE later")
        levels = {each.name: each.settings["default_transaction_isolation"] for each in client.databases()}
        assert levels.pop("later") == "read committed"
        assert set(levels.values()) == {ISOLATION[release]}


def test_a_form_from_before_0_4_0_is_refused_by_name_and_0_4_0_can_go_on(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", **SINGLE_NODE)
    unpack("0.4.0", cluster.data_dir(1), "obsolete.tar.xz")
    assert "(goods_id_seq), and was not converted. Make a backup with 0.4.0" in startup_error(cluster, 1)
    assert can_read("0.4.0", cluster.data_dir(1) / "data")
    cluster.terminate()


def test_the_handshake_refuses_a_node_with_the_messages_of_0_5_0(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", shards=1, restart_s=None) as cluster:
        cluster.stop(3)
        cluster.wrapper = (sys.executable, "-m", "tests.nodes.sql.node", "txstore.protocol.frames:WIRE_VERSION=9")
        cluster.start(3)
        refusal = f"it runs an older version of txstore than {VERSION}"
        eventually(lambda: refusal in (cluster.data_dir(1) / "log").read_text())
        with pytest.raises(AuthenticationFailed, match=refusal), cluster.client(3) as client:
            client.query("SELECT 1")
        with cluster.client(1) as client:
            assert 3 not in [node["node"] for node in client.status()["nodes"] if node["up"]]


def test_a_node_refuses_a_journal_from_before_0_4_0_and_keeps_it(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", **SINGLE_NODE)
    data = cluster.data_dir(1) / "data"
    append_to_journal(data, NODE_CODE, Incarnation(bytes(16)))
    append_to_journal(data, NODE_CODE, ObsoleteFormatMarker())
    segment = max(data.glob("segment-*"))
    before = segment.read_bytes().rstrip(b"\0")
    assert "Upgrade to 0.4.0 first" in startup_error(cluster, 1)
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
        error = startup_error(cluster, 1)
        assert "engine format 99" in error
        assert "start the version of txstore that wrote it" in error
        assert store.read_bytes() == before
        append_to_journal(data, 1, [9999])
        assert "the journal has a record that this version does not know" in startup_error(cluster, 1)
