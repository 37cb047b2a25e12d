"""A host that has joined outlives the first one, rebuilds the cluster, and lets a new host join."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from django.core.management import call_command

from tests.support.cluster import free_ports
from tests.support.up import Up, node_pid, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.server.config.data_dir import DataDir
from txstore.server.hosts import tokens
from txstore.server.launcher import up


def client_of(data_dir: DataDir) -> Cluster:
    host = data_dir.require_host()
    return Cluster.connect(host.at(host.node_port), secret=data_dir.cluster_secret_file, timeout=60, discover=False)


def has_members(client: Cluster, *nodes: int) -> bool:
    return all(sorted(each["members"]) == list(nodes) for each in client.status()["groups"])


@pytest.mark.long
def test_a_joined_host_rebuilds_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, survivor, new = (DataDir(tmp_path / name / "home") for name in ("first", "survivor", "new"))

    def manage(data_dir: DataDir, *arguments: str) -> None:
        with monkeypatch.context() as patch:
            ports = dict(zip(up.HOST_PORTS.values(), free_ports(4), strict=True))
            for name, value in {"TXSTORE_HOME": data_dir.path, "TXSTORE_SHARDS": 1, **ports}.items():
                patch.setenv(name, str(value))
            call_command(*arguments)
        data_dir.constants_file.write_text("election_timeout_ms = 8000\n")

    def start(data_dir: DataDir) -> Up:
        cleanup.callback(terminate, started := Up(data_dir, "up", "--without-celery", TXSTORE_METRICS_PORT="0"))
        return started

    with ExitStack() as cleanup:
        manage(first, "init", "--address=127.0.0.1", "--no-start")
        start(first).wait_ready()
        manage(survivor, "join", str(tokens.issue(first)), "--no-start")
        start(survivor).wait_ready()
        with client_of(survivor) as client:
            eventually(lambda: has_members(client, 1, 2) and len(first.hosts()) == 2)
            client.execute("CREATE TABLE notes (id INT PRIMARY KEY)")
            ts = client.execute_many([("INSERT INTO notes VALUES (7)", [])]).commit_ts
            eventually(lambda: client.status(wide=False)["recovery_point"] >= ts)
        os.kill(node_pid(first, 1), signal.SIGKILL)
    manage(survivor, "recover", "--yes")
    assert survivor.hosts() == [survivor.host()]
    with ExitStack() as cleanup:
        start(survivor).wait_ready()
        assert start(first).process.wait(TIMEOUT_S) == up.EXIT_NOT_A_MEMBER
        assert "its cluster was rebuilt" in (first.node_folder(1) / "log").read_text()
        manage(new, "join", str(tokens.issue(survivor)), "--no-start")
        start(new).wait_ready()
        with client_of(new) as client:
            eventually(lambda: has_members(client, 2, 3) and survivor.hosts() == [survivor.host(), new.host()])
            assert client.query("TABLE notes")[:] == [[7]]
