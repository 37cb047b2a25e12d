"""A second host joins a first one and takes its place. Both are on this machine, with their own ports."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta

import httpx
import psycopg
import pytest
from django.core.management import CommandError

from monitoring.server import agent, store
from monitoring.server.hosts import registry, reports, rpc, setup, tokens
from monitoring.server.launcher import up
from monitoring.server.operations.subcommands import configure
from monitoring.server.pgwire import admin_client
from nodes.core.locality import Locality
from nodes.runtime.config import load
from tests.e2e.hosts.joining import connect, host_ports, set_up
from tests.monitoring.server.api.commands import run
from tests.support.cluster import ROOT
from tests.support.up import Up, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config import shared_settings
from txstore.config.authority import Authority
from txstore.config.data_dir import DataDir, DataDirError, Host, Topology

MAIL = {"TXSTORE_MAIL_TO": "operators@example.com"}


@pytest.fixture(scope="module")
def start() -> Iterator[Callable[..., Up]]:
    started: list[Up] = []

    def start_host(data_dir: DataDir, *arguments: str, **variables: str) -> Up:
        started.append(Up(data_dir, *arguments, TXSTORE_METRICS_PORT="0", **variables))
        started[-1].wait_ready()
        return started[-1]

    yield start_host
    for each in started:
        terminate(each)


@pytest.fixture(scope="module")
def first(start, tmp_path_factory) -> Up:
    data_dir = DataDir(tmp_path_factory.mktemp("first") / "home")
    set_up(data_dir, "init", "--address=127.0.0.1", "--name=store.example.com", TXSTORE_SHARDS="1", **MAIL)
    data_dir.constants_file.write_text("election_timeout_ms = 8000\n")
    return start(data_dir, "up", "--without-celery")


@pytest.fixture
def empty(tmp_path) -> DataDir:
    return DataDir(tmp_path / "home")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["init"], "--address is missing"),
        (["init", "--address=0.0.0.0"], "not a host's name"),
        (["init", "--address=db1:7101"], "without a port"),
        (["init", "--address=db1", '--name=a"b'], "not a host's name"),
        (["init", "--address=db1", f"--authority={__file__}"], "cannot be used"),
        (["init", "--address=db1", "--nodes=0"], "from 1 to 32 nodes"),
        (["init", "--address=db1", '--zone=a"b'], "A zone has"),
        (["join", "abc"], "not a join token"),
        (["join", f"{'0' * 32}.{'0' * 64}@127.0.0.1:1", "--timeout=0"], "does not answer"),
    ],
)
def test_wrong_arguments_create_nothing(empty: DataDir, arguments: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        set_up(empty, *arguments)
    assert not empty.path.exists()


def test_a_setup_can_be_repeated_and_an_interrupted_one_is_never_started(empty: DataDir, tmp_path) -> None:
    (own := tmp_path / "own.pem").write_text(Authority.generate().text)
    set_up(empty, "init", "--address=db1", f"--authority={own}")
    set_up(empty, "init", "--address=db1")
    assert empty.authority().text == own.read_text()
    with pytest.raises(CommandError, match="holds the host db1"):
        set_up(empty, "init", "--address=db2")
    empty.topology_file.unlink()
    empty.node_secret_file.unlink()
    with pytest.raises(DataDirError, match="interrupted"):
        up.options_from({}, empty)
    set_up(empty, "init", "--address=db2")
    assert empty.authority().text != own.read_text()


@pytest.mark.parametrize(("address", "named"), [("b", 0), ("d", 2)])
def test_a_repeated_join_replaces_both_the_dead_node_and_its_own_failed_attempt(address: str, named: int) -> None:
    nodes = [{"node": n, "address": f"{at}:7101", "up": n in (1, 3)} for n, at in enumerate(f"abc{address}", 1)]
    status = {"nodes": nodes, "gone": [], "leaving": []}
    host = Host(5, address, replaces=named)
    host = replace(host, replaces=registry._replaced_node(status, host))
    assert registry.predecessors(status, host) == [2, 4]
    assert registry.predecessors(status | {"gone": [2], "leaving": [[4, 5]]}, host) == []


def test_each_node_of_a_host_has_its_own_ports_and_the_same_locality(empty: DataDir) -> None:
    empty.path.mkdir()
    setup.create_first(empty, host := Host(1, "db1", nodes=3, zone="east"), Topology(nodes=1), {}, "")
    empty.create(empty.topology(), {}, 9101)
    configs = [load(empty.node_config(node)) for node in empty.host_nodes()]
    assert [(each.listen[1], each.metrics[1]) for each in configs] == [(7101, 9101), (7102, 9102), (7103, 9103)]
    assert {each.locality for each in configs} == {Locality("db1", "east")}
    configs[0].removed_file.touch()
    assert empty.host_nodes() == [2, 3]
    status = {"nodes": [], "gone": [1], "leaving": []}
    assert registry.predecessors(status, Host(4, "db2", replaces=3), [host]) == [2, 3]


@pytest.mark.smoke
@pytest.mark.django_db  # for the audit log
def test_only_a_valid_token_gets_secrets(first: Up, empty: DataDir, settings) -> None:
    settings.DATA_DIR = first.data_dir
    revoked = run("join-token").split()[-1]
    run("join-token", "--revoke")
    valid = tokens.JoinToken.parse(run("join-token", "--quiet"))
    for message, *arguments in [
        ("was revoked", revoked),
        ("expired at", tokens.issue(first.data_dir, timedelta(0))),
        ("is wrong", replace(valid, secret="0" * 32)),
        ("another authority", replace(valid, fingerprint="0" * 64)),
        ("the members are n1", valid, "--replace=n7"),
        ("cannot reach 224.0.0.1", valid, "--address=224.0.0.1", "--timeout=0"),
    ]:
        with pytest.raises(CommandError, match=message):
            set_up(empty, "join", *map(str, arguments))
    assert not empty.path.exists()
    tls = rpc.trusting(first.data_dir.ca_file.read_text())
    with pytest.raises(rpc.AgentError, match="does not know"):
        rpc.call(valid.agent, tls, "/report", valid.secret, "web", reports.HostReport, TIMEOUT_S)


@pytest.mark.long
def test_idle_connections_from_one_address_do_not_block_the_agent(first: Up) -> None:
    host = first.data_dir.require_host()
    ca = first.data_dir.ca_file.read_text()
    with ExitStack() as stack:
        for _ in range(agent.MAX_CONNECTIONS):
            stack.enter_context(socket.create_connection((host.address, host.agent_port), None, ("127.0.0.9", 0)))
        assert rpc.call(host.at(host.agent_port), rpc.trusting(ca), "/authority", "", None, str, TIMEOUT_S) == ca


@pytest.mark.parametrize("location", ["/dev/null/backups", pytest.param("s3://bucket", marks=pytest.mark.long)])
def test_init_creates_nothing_if_it_cannot_write_its_backups(empty: DataDir, location: str) -> None:
    command = [sys.executable, ROOT / "manage.py", "init", "--address=127.0.0.1", "--no-start"]
    no_server = {"AWS_ENDPOINT_URL": "http://127.0.0.1:1", "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
    environment = {**os.environ, **no_server, "TXSTORE_HOME": str(empty.path), "TXSTORE_BACKUPS": location}
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert f"The backups cannot be kept in {location}" in result.stderr
    assert (result.returncode, empty.path.exists()) == (2, False)


def test_only_a_new_archive_gets_a_new_key() -> None:
    current = {"TXSTORE_BACKUPS": "/old", "TXSTORE_BACKUP_KEY": "old"}
    configure._check_backup_key(current, {"TXSTORE_BACKUPS": "/new", "TXSTORE_BACKUP_KEY": "new"})
    with pytest.raises(CommandError, match="cannot change its key"):
        configure._check_backup_key(current, current | {"TXSTORE_BACKUP_KEY": "new"})


def test_a_wrong_setting_reaches_no_host(first: Up) -> None:
    command = [sys.executable, ROOT / "manage.py", "cluster", "configure", "TXSTORE_MAIL_TO=nobody"]
    environment = {**os.environ, "TXSTORE_HOME": str(first.data_dir.path)}
    assert "not a mail address" in subprocess.run(command, env=environment, capture_output=True, text=True).stderr


def test_a_shared_setting_is_added_and_removed_and_the_others_stay(first: Up, settings, monkeypatch, tmp_path) -> None:
    settings.DATA_DIR = first.data_dir
    nodes = ",".join(first.data_dir.node_addresses())
    with Cluster.connect(nodes, secret=first.data_dir.cluster_secret_file, timeout=TIMEOUT_S) as cluster:
        monkeypatch.setattr(store, "cluster", lambda: cluster)
        monkeypatch.setattr(registry, "TIMEOUT_S", TIMEOUT_S)
        with pytest.raises(
            CommandError, match=r"^The backups cannot be kept in /dev/null/backups: .*Nothing was changed"
        ):
            run("configure", "TXSTORE_BACKUPS=/dev/null/backups")
        assert registry.read(cluster)[1] == MAIL
        assert "These are set: TXSTORE_BACKUPS, TXSTORE_MAIL_TO" in run("configure", f"TXSTORE_BACKUPS={tmp_path}")
        assert registry.read(cluster)[1] == MAIL | {"TXSTORE_BACKUPS": str(tmp_path)}
        assert not list(tmp_path.iterdir())
        run("configure", "AWS_ACCESS_KEY_ID=old", "AWS_SESSION_TOKEN=token")
        assert "AWS_SESSION_TOKEN" not in run("configure", "AWS_ACCESS_KEY_ID=new")
        run("configure", "TXSTORE_BACKUPS=", "AWS_ACCESS_KEY_ID=")
        assert registry.read(cluster)[1] == MAIL


def test_the_admin_lists_the_connections_of_a_host_over_tls(first: Up, settings, monkeypatch) -> None:
    settings.DATA_DIR, settings.SECRET_KEY = first.data_dir, first.data_dir.django_secret_key()
    monkeypatch.setattr(admin_client, "TIMEOUT_S", int(TIMEOUT_S))
    (server,) = admin_client.sql_servers()
    with connect(first.data_dir, first.data_dir.admin_password()):
        assert ("admin", True) in [(each.user, each.is_encrypted) for each in admin_client.send(server, "list")]


def test_a_host_joins_with_one_command_and_takes_over_from_the_first(first: Up, start, empty, monkeypatch) -> None:
    password = first.data_dir.admin_password()
    with connect(first.data_dir, password) as connection:
        connection.execute("CREATE TABLE accounts (id INT PRIMARY KEY)")
        connection.execute("INSERT INTO accounts VALUES (7)")
    token = str(tokens.issue(first.data_dir))
    second = start(empty, "join", token, "--replace=n1", **host_ports())
    assert "joins as n2 at 127.0.0.1, and replaces n1" in second.output()
    assert first.process.wait(TIMEOUT_S) == up.EXIT_NOT_A_MEMBER
    host = empty.require_host()
    eventually(lambda: empty.hosts() == [host])
    assert shared_settings.defaults(empty, {}) == MAIL
    eventually(lambda: any(empty.local_backups.glob("*/full/*")), "the new host keeps its own backups")
    with connect(empty, password) as connection:
        assert connection.execute("TABLE accounts").fetchall() == [(7,)]
    with pytest.raises(psycopg.OperationalError, match="TLS"):
        connect(empty, password, "disable")
    headers = {"Authorization": f"Bearer {first.data_dir.api_token()}", "Host": "store.example.com"}
    verify = ssl.create_default_context(cafile=first.data_dir.ca_file)
    with httpx.Client(verify=verify, timeout=TIMEOUT_S, trust_env=False) as client:
        name = {"sni_hostname": "store.example.com"}
        client.get(f"{host.web_url}/api/v1/tables/accounts", headers=headers, extensions=name).raise_for_status()
    monkeypatch.setattr(reports, "TIMEOUT_S", TIMEOUT_S)
    assert "n2 is a member" in reports.of_host(first.data_dir, host, "agent").log
