"""The hosts that are left rebuild the cluster, alone or together, and let a new host join."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from django.core.management import call_command

from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive, Timeline
from monitoring.server.hosts import tokens
from monitoring.server.launcher import up
from tests.support.cluster import free_ports
from tests.support.up import Up, node_pid, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config.data_dir import DataDir

UP_VARIABLES = {"TXSTORE_METRICS_PORT": "0", "TXSTORE_RESTART_S": "never"}  # a killed node must stay down


def client_of(data_dir: DataDir) -> Cluster:
    host = data_dir.require_host()
    return Cluster.connect(host.at(host.node_port), secret=data_dir.cluster_secret_file, timeout=60, discover=False)


def has_members(client: Cluster, *nodes: int) -> bool:
    return all(sorted(each["members"]) == list(nodes) for each in client.status()["groups"])


def manage(data_dir: DataDir, *arguments: str, **variables: object) -> None:
    with pytest.MonkeyPatch.context() as patch:
        ports = dict(zip(up.HOST_PORTS.values(), free_ports(4), strict=True))
        for name, value in {"TXSTORE_HOME": data_dir.path, "TXSTORE_SHARDS": 1, **ports, **variables}.items():
            patch.setenv(name, str(value))
        call_command(*arguments)
    data_dir.constants_file.write_text("election_timeout_ms = 8000\n")


@pytest.mark.long
def test_a_joined_host_rebuilds_the_cluster(tmp_path: Path) -> None:
    first, survivor, new = (DataDir(tmp_path / name / "home") for name in ("first", "survivor", "new"))

    def start(data_dir: DataDir) -> Up:
        cleanup.callback(terminate, started := Up(data_dir, "up", "--without-celery", **UP_VARIABLES))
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
    recovery = Up(survivor, "recover", "--yes")
    assert recovery.process.wait(TIMEOUT_S) == 0, recovery.output()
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


@pytest.mark.long
def test_two_of_four_hosts_rebuild_the_cluster_from_their_replicas_and_from_the_archive(tmp_path: Path) -> None:
    hosts = {node: DataDir(tmp_path / f"host{node}" / "home") for node in (1, 2, 3, 4)}
    archive = Archive(str(tmp_path / "archive"))

    def start(data_dir: DataDir, *arguments: str) -> Up:
        command = arguments or ("up", "--without-celery")
        cleanup.callback(terminate, started := Up(data_dir, *command, **UP_VARIABLES))
        return started

    def recover(offering: int, gathering: int, *options: str) -> str:
        offer = start(hosts[offering], "recover", "--offer")
        eventually(lambda: "Offering" in offer.output())
        recovery = start(hosts[gathering], "recover", "--yes", *options)
        assert recovery.process.wait(TIMEOUT_S) == 0, recovery.output()
        assert offer.process.wait(TIMEOUT_S) == 0, offer.output()
        return recovery.output()

    def restart_and_insert(note: int) -> None:
        for started in [start(hosts[1]), start(hosts[4])]:
            started.wait_ready()
        with client_of(hosts[1]) as client:
            eventually(lambda: has_members(client, 1, 4))
            eventually(lambda: hosts[1].hosts() == hosts[4].hosts() == [hosts[1].host(), hosts[4].host()])
            ts = client.execute_many([("INSERT INTO notes VALUES ($1)", [note])]).commit_ts
            assert client.query("SELECT id FROM notes ORDER BY id")[:] == [[id] for id in range(1, note + 1)]
            timeline = Timeline(archive, dump.cluster_id(client))
        # The first full backup may be later than that commit.
        eventually(lambda: any(last >= ts for _, last in timeline.inventory().ranges()))

    with ExitStack() as cleanup:
        manage(
            hosts[1], "init", "--address=127.0.0.1", "--no-start", TXSTORE_SHARDS=4, TXSTORE_BACKUPS=archive.location
        )
        start(hosts[1]).wait_ready()
        for node in (2, 3, 4):
            manage(hosts[node], "join", str(tokens.issue(hosts[1])), "--no-start")
            start(hosts[node]).wait_ready()
        with client_of(hosts[1]) as first, client_of(hosts[4]) as last:
            eventually(lambda: all(len(group["members"]) >= 3 for group in first.status()["groups"]))
            first.execute("CREATE TABLE notes (id INT PRIMARY KEY)")
            ts = first.execute_many([("INSERT INTO notes VALUES (1)", [])]).commit_ts
            eventually(lambda: all(client.status(wide=False)["recovery_point"] >= ts for client in (first, last)))
        for node, data_dir in hosts.items():
            os.kill(node_pid(data_dir, node), signal.SIGKILL)
    with ExitStack() as cleanup:
        assert "The survivors (n1, n4) have every transaction" in recover(1, 4)
        restart_and_insert(2)
    with ExitStack() as cleanup:
        output = recover(4, 1, "--from=archive")
        assert "Restored and compared" in output
        assert "Log in as admin with its password from the backup." in output, output
        restart_and_insert(3)
