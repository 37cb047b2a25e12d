"""Tests a node that joins a data directory's cluster: its configuration, invalid input, and the addresses that clients
dial."""

from __future__ import annotations

import fcntl
import io
import os
import runpy
import shutil
import sys
import tomllib
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from monitoring.server import store
from monitoring.server.launcher import up
from nodes.__main__ import pid_file_written
from tests.support.cluster import free_ports
from tests.support.fake_api import FakeCluster, replacing_status
from txstore.config.data_dir import PROJECT, DataDir, DataDirError, Host, Topology
from txstore.errors import Unavailable

INITIAL_NODES = {node: f"127.0.0.1:{7100 + node}" for node in (1, 2, 3)}


@pytest.fixture
def data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DataDir:
    monkeypatch.setenv("TXSTORE_HOME", str(tmp_path / "home"))
    created = DataDir(tmp_path / "home")
    created.create(Topology(), INITIAL_NODES)
    return created


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()
    monkeypatch.setattr(store, "cluster", lambda: fake)
    return fake


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Records the calls to `os.execve` instead of replacing this process."""
    found: list[Any] = []
    monkeypatch.setattr(os, "execve", lambda path, command, environment: found.append((path, command)))
    return found


def node(*arguments: str) -> str:
    output = io.StringIO()
    before = (_umask(), dict(os.environ))
    call_command("node", *arguments, stdout=output)
    assert (_umask(), dict(os.environ)) == before, "the command did not restore the umask and the environment"
    return output.getvalue()


def _umask() -> int:
    now = os.umask(0o077)
    os.umask(now)
    return now


def config(data_dir: DataDir, number: int) -> dict[str, Any]:
    return tomllib.loads(data_dir.node_config(number).read_text())


def test_a_joining_node_knows_the_initial_nodes_and_earlier_joiners(data_dir: DataDir) -> None:
    data_dir.create_joining(4, "127.0.0.1:7104")
    data_dir.create_joining(6, "127.0.0.1:7106")
    written = config(data_dir, 6)
    assert written["nodes"] == {str(number): address for number, address in INITIAL_NODES.items()}
    assert (written["node"], written["listen"], written["joined"]) == (6, "127.0.0.1:7106", {"4": "127.0.0.1:7104"})
    assert "joined" not in config(data_dir, 1)
    assert data_dir.joining_nodes() == [4, 6]
    moved = {number: f"127.0.0.1:{8100 + number}" for number in INITIAL_NODES}
    data_dir.create(Topology(), moved)  # `up` with other ports
    assert config(data_dir, 6) == {**written, "nodes": {str(number): address for number, address in moved.items()}}


def test_up_starts_joined_nodes_and_skips_removed_nodes(data_dir: DataDir) -> None:
    data_dir.create_joining(4, "127.0.0.1:7104")
    data_dir.create_joining(5, "127.0.0.1:7105")
    (data_dir.node_folder(4) / "data" / "removed").touch()
    (data_dir.node_folder(2) / "data" / "removed").touch()
    names = [program.name for program in up.programs(data_dir, up.options_from({}, data_dir))]
    assert names == ["n1", "n3", "n5", "web", "sql", "archiver", "worker", "beat"]
    assert data_dir.node_addresses() == ["127.0.0.1:7101", "127.0.0.1:7103", "127.0.0.1:7105"]


def test_the_folder_of_any_removed_node_may_be_deleted(data_dir: DataDir) -> None:
    data_dir.create_joining(5, "127.0.0.1:7105")
    for removed in (1, 5):
        (data_dir.node_folder(removed) / "data" / "removed").touch()
        data_dir.record_removals()  # as `up` does while it runs
        shutil.rmtree(data_dir.node_folder(removed))
    assert data_dir.node_addresses() == ["127.0.0.1:7102", "127.0.0.1:7103"]
    (data_dir.path / "examples.pem").touch()
    example = runpy.run_path(str(PROJECT / "docs" / "examples" / "local_cluster.py"))
    assert example["addresses_and_secret"]()[0] == "127.0.0.1:7102,127.0.0.1:7103"
    data_dir.create(Topology(), INITIAL_NODES)
    assert not data_dir.node_folder(1).exists()
    assert [program.name for program in up.programs(data_dir, up.options_from({}, data_dir))][:3] == ["n2", "n3", "web"]
    with pytest.raises(DataDirError, match="numbers are not reused"):
        data_dir.create_joining(5, "127.0.0.1:7105")
    data_dir.create_joining(6, "127.0.0.1:7106")
    assert config(data_dir, 6)["nodes"] == {str(number): address for number, address in INITIAL_NODES.items()}


def test_an_initial_node_that_lost_its_folder_is_still_started(data_dir: DataDir) -> None:
    shutil.rmtree(data_dir.node_folder(1))
    data_dir.create(Topology(), INITIAL_NODES)
    assert [program.name for program in up.programs(data_dir, up.options_from({}, data_dir))][:3] == ["n1", "n2", "n3"]


def test_initial_addresses_do_not_come_from_the_config_of_a_removed_node(data_dir: DataDir) -> None:
    (data_dir.node_folder(1) / "data" / "removed").touch()
    # This is what `up` does when it gets other ports.
    data_dir.create(Topology(), {number: f"127.0.0.1:{8100 + number}" for number in INITIAL_NODES})
    assert data_dir.node_addresses() == ["127.0.0.1:8102", "127.0.0.1:8103"]


@pytest.mark.parametrize(
    ("number", "message"), [(3, "is an initial node"), (256, "a number from 4 to 255"), (5, "numbers are not reused")]
)
def test_an_unavailable_node_number_is_refused(data_dir: DataDir, number: int, message: str) -> None:
    (data_dir.node_folder(5) / "data").mkdir(parents=True)
    (data_dir.node_folder(5) / "data" / "removed").touch()
    with pytest.raises(DataDirError, match=message):
        data_dir.create_joining(number, "127.0.0.1:7109")
    assert data_dir.joining_nodes() == []


def test_the_command_creates_and_runs_the_node_and_prints_the_next_step(
    data_dir: DataDir, cluster: FakeCluster, started: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    monkeypatch.setenv("TXSTORE_NODE_PORT", str(port - 4))
    output = node("n5")
    assert f"n5 listens on 127.0.0.1:{port}" in output
    assert "manage.py cluster add-node n5" in output
    files = ["--config", str(data_dir.node_config(5)), "--pid-file", str(data_dir.node_pid_file(5))]
    assert started == [(sys.executable, [sys.executable, "-m", "nodes", "serve", *files])]
    assert config(data_dir, 5)["listen"] == f"127.0.0.1:{port}"
    monkeypatch.setenv("TXSTORE_NODE_PORT", "7101")
    assert f"127.0.0.1:{port}" in node("5")  # a restart keeps the port


def test_a_member_is_recognized_and_must_keep_its_port(
    data_dir: DataDir, cluster: FakeCluster, started: list[Any]
) -> None:
    (port,) = free_ports(1)
    cluster.responses["status"] = reported = replacing_status()
    with pytest.raises(CommandError, match=r"the others dial it at 127\.0\.0\.1:7104: leave --port out"):
        node("n4", "--port", str(port))
    reported["nodes"][2]["address"] = f"127.0.0.1:{port}"
    assert "is a member of the cluster" in node("n4", "--port", str(port))
    assert len(started) == 1


def test_a_node_that_runs_is_not_started_again_and_its_process_is_named(data_dir: DataDir, started: list[Any]) -> None:
    data_dir.create_joining(4, "127.0.0.1:7104")
    data_dir.node_pid_file(4).write_text("4711\n")
    with data_dir.node_lock_file(4).open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(CommandError, match="n4 runs already, as process 4711"):
            node("n4", "--port", str(*free_ports(1)))
    assert started == []


def test_a_pid_file_is_removed_at_exit_unless_another_process_took_it_over(tmp_path: Path) -> None:
    file = tmp_path / "pid"
    with pid_file_written(file):
        assert file.read_text() == f"{os.getpid()}\n"
    assert not file.exists()
    with pid_file_written(file):
        file.write_text("4711\n")
    assert file.read_text() == "4711\n"


def test_a_node_starts_even_if_the_cluster_does_not_answer(
    data_dir: DataDir, cluster: FakeCluster, started: list[Any]
) -> None:
    cluster.responses["status"] = Unavailable("no node answers")
    assert "looks for the cluster, which does not answer now: no node answers" in node(
        "n4", "--port", str(*free_ports(1))
    )
    assert len(started) == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["n2"], "is an initial node"),
        (["four"], "is not a node"),
        (["n4", "--port", "0"], "a port is a number"),
        (["n6"], "n6 was removed from this cluster"),
    ],
)
def test_invalid_arguments_are_refused_with_a_reason(
    data_dir: DataDir, cluster: FakeCluster, started: list[Any], arguments: list[str], message: str
) -> None:
    cluster.responses["status"] = replacing_status(gone=[3, 6])
    with pytest.raises(CommandError, match=message):
        node(*arguments)
    assert started == []
    assert data_dir.joining_nodes() == []


def test_without_a_data_dir_or_with_nodes_elsewhere_nothing_is_started(
    tmp_path: Path, data_dir: DataDir, started: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TXSTORE_NODES_AT", "db1:7101")
    with pytest.raises(CommandError, match="TXSTORE_NODES_AT is set"):
        node("n4")
    monkeypatch.delenv("TXSTORE_NODES_AT")
    monkeypatch.setenv("TXSTORE_HOME", str(tmp_path / "none"))
    with pytest.raises(CommandError, match="run `make up` first"):
        node("n4")
    assert started == []


def test_the_web_tier_dials_joined_nodes_and_drops_removed_nodes(
    data_dir: DataDir, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.DATA_DIR = data_dir
    for name, begin in (("_cluster", None), ("_costly_cluster", None), ("_options", {}), ("REFRESH_INTERVAL_S", 0.0)):
        monkeypatch.setattr(store, name, begin)
    monkeypatch.setattr(store, "_refresh_at", 0.0)
    dialled: list[str] = []

    class Client:
        is_closed = False

        def close(self) -> None:
            self.is_closed = True

    def connect(addresses: str, secret: Path, local_node: str, max_connections: int) -> Client:
        dialled.append(addresses)
        return Client()

    monkeypatch.setattr(store.Cluster, "connect", connect)
    first: Any = store.cluster()
    assert store.cluster() is first
    costly = copy_context()
    costly.run(store.is_costly_request.set, True)
    assert costly.run(store.cluster) is not first
    data_dir.create_joining(4, "127.0.0.1:7104")
    second: Any = store.cluster()
    assert store.cluster() is second
    assert not first.is_closed  # somebody may be using it
    (data_dir.node_folder(1) / "data" / "removed").touch()
    third: Any = store.cluster()
    assert (first.is_closed, second.is_closed, third.is_closed) == (False, False, False)
    assert dialled[::2] == dialled[1::2]
    assert dialled[::2] == [
        "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103",
        "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103,127.0.0.1:7104",
        "127.0.0.1:7102,127.0.0.1:7103,127.0.0.1:7104",
    ]
    data_dir.topology_file.write_text("what no up wrote")
    assert store.cluster() is third


def test_a_host_can_be_sent_to_nodes_other_than_its_own(data_dir: DataDir) -> None:
    """A recovery does that, to restore the archive into a node at a private port."""
    data_dir.host_file.write_text(Host(1, "db1", nodes=2).as_json())
    data_dir.hosts_file.write_text(f"[{data_dir.host_file.read_text()}]")
    assert data_dir.client_options()["local_node"] == "db1:7101,db1:7102"
    assert DataDir(data_dir.path, nodes_at=["127.0.0.1:1"]).client_options()["local_node"] == ""
