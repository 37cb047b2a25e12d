"""Loses two of four real nodes, or three of five, and rebuilds the cluster from the rest and the archive.

four:  c1: 1 2 3    c2: 2 3 4    c3: 3 4 1    s1: 2 3 4    s2: 3 4 1    s3: 4 1 2    s4: 1 2 3
five:  c1: 1 2 3    c2: 2 3 4    c3: 3 4 5    s1: 2 3 4    s2: 3 4 5    s3: 4 5 1    s4: 5 1 2
"""

from __future__ import annotations

import json
import os
import re
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from monitoring.server.backups import dump
from monitoring.server.backups.archive import STALL, Archive, Timeline
from monitoring.server.backups.stalls import Stall
from nodes.recovery.offer import RemoteFiles
from nodes.runtime.config import load
from tests.support import bank
from tests.support.cluster import NO_REBALANCING, ROOT, LocalCluster, running_cluster
from tests.support.processes import die_with_parent
from tests.support.recoveries import recover, wait_recoverable
from tests.support.transfers import TransferLoad, whole_transfers
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.config.data_dir import DataDir
from txstore.protocol.credentials import load_credential
from txstore.protocol.roles import STATE_TABLE

SHARDS = 4
COUNTERS = bank.counter_ids(SHARDS)
AUDITED = (
    "CREATE TABLE owners (id SERIAL PRIMARY KEY, name TEXT UNIQUE)",
    "CREATE TABLE cards (id SERIAL PRIMARY KEY, owner INT REFERENCES owners ON DELETE CASCADE)",
    "CREATE TABLE audit (id SERIAL PRIMARY KEY, card INT)",
    "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS"
    " 'BEGIN INSERT INTO audit (card) VALUES (NEW.id); RETURN NEW; END'",
    "CREATE TRIGGER noted AFTER INSERT ON cards FOR EACH ROW EXECUTE FUNCTION note()",
    "INSERT INTO owners (name) VALUES ('ann')",
    "INSERT INTO cards (owner) VALUES (1), (1)",
)


@contextmanager
def background(cluster: LocalCluster, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    environment = os.environ | {"TXSTORE_HOME": str(cluster.directory), **variables}
    command = [*die_with_parent(), sys.executable, *arguments]
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def offered(cluster: LocalCluster, node: int) -> Iterator[subprocess.Popen[str]]:
    """Offers a node as another host would."""
    with background(cluster, "manage.py", "recover", "--offer", f"n{node}") as process:
        assert process.stdout is not None
        assert "Offering" in process.stdout.readline()
        yield process


@contextmanager
def watched_ports(cluster: LocalCluster, *nodes: int) -> Iterator[None]:
    """Takes the nodes' ports, so that none can serve there, and checks that nobody dials them."""
    with ExitStack() as cleanup:
        addresses = [load(cluster.data_dir(node) / "config.toml").listen for node in nodes]
        listeners = [cleanup.enter_context(socket.create_server(address)) for address in addresses]
        yield
        assert not select.select(listeners, [], [], 0)[0]


def start_survivors(cluster: LocalCluster, *survivors: int) -> None:
    """Starts the survivors, and waits until each of them is a voter of every group again."""
    for node in set(cluster.node_ids) - set(survivors):
        cluster.mark_removed(node)
    for node in survivors:
        cluster.start(node)
    cluster.wait_ready()
    eventually(lambda: all(sorted(group["members"]) == sorted(survivors) for group in cluster.status()["groups"]))


def commit_on(cluster: LocalCluster, shard: int) -> str:
    """Commits through n1 on a shard that still has its majority, and returns the transaction's id."""
    with cluster.client(1) as client:
        return client.execute_many([(bank.INCREMENT, [COUNTERS[shard]])]).id


@pytest.mark.long
def test_two_of_four_nodes_rebuild_the_cluster_together(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "home", nodes=4, shards=SHARDS, restart_s=None) as cluster:
        with cluster.client() as client:
            bank.create(client, SHARDS)
        with cluster.client(timeout=5.0) as client:  # a transfer that waits for a lost shard ends only by its timeout
            transfers = TransferLoad(client, SHARDS)
            try:
                transfers.wait_for_more(10)
                safe = set(transfers.committed)
                wait_recoverable(cluster, 1, 2)
                cluster.kill(3, 4)
            finally:
                client.close()
                transfers.stop()
        acknowledged = commit_on(cluster, 4)
        cluster.kill(1, 2)
        with offered(cluster, 2) as offer:
            output = recover(cluster, "n1", answer="yes\n")
            assert offer.wait(TIMEOUT_S) == 0
        # To repeat the command does no harm, with or without the other survivor.
        assert "no offer of n2" in recover(cluster, "n1", "--yes")
        assert "n2 stays a member" in recover(cluster, "--yes")
        assert "shut out for good: n3, n4" in output
        (report,) = cluster.data_dir(1).glob("data/before-recovery-*/lost-transactions.txt")
        assert re.search(f"^{acknowledged} .*  counters$", report.read_text(), re.MULTILINE)
        assert DataDir(cluster.directory).initial_nodes() == [1, 2]
        start_survivors(cluster, 1, 2)
        with cluster.client(2) as client:
            assert safe <= whole_transfers(client) <= transfers.committed | transfers.unknown
            assert client.fence(acknowledged).state == "aborted"
            client.execute_many(bank.transfer_statements(-1, 1, 2, 3))


def test_a_lost_shard_comes_from_the_archive_and_later_commits_are_reported(tmp_path: Path) -> None:
    archive = Archive(str(tmp_path / "archive"))
    with running_cluster(tmp_path / "home", nodes=5, shards=SHARDS, restart_s=None) as cluster:
        with background(cluster, "-m", "txstore.server.backups", TXSTORE_BACKUPS=archive.location):
            with cluster.client() as client:
                bank.create(client, SHARDS)
                for sql in AUDITED:
                    client.execute(sql)
                kept = client.execute_many(bank.transfer_statements(7, 1, 2, 3))
                timeline = Timeline(archive, dump.cluster_id(client))
            # The first full backup may be later than that commit.
            eventually(lambda: any(last >= kept.commit_ts for _, last in timeline.inventory().ranges()))
            cluster.kill(3, 4, 5)
            acknowledged = []

            def is_stall_recorded() -> bool:
                acknowledged.append(commit_on(cluster, 4))
                return (stall := timeline.find(STALL, Stall)) is not None and stall.commits > 0

            eventually(is_stall_recorded)
        cluster.kill(1, 2)
        web = WebServer(cluster)
        web.prepare()
        recover(cluster, "n1", "--from=survivors", status=1)
        with watched_ports(cluster, 1, 2):
            output = recover(cluster, "n1", "n2", "--yes", f"--archive={archive.location}")
        assert "no survivor has a complete replica of s2" in output
        assert output.count("acknowledged") == output.count("such transactions") == 1, output
        audit_log = "print(*Operation.objects.order_by('-at'))"
        entries = r"recover n1 n2 by \S+: happened recover n1 --from survivors by \S+: unknown\n"
        assert re.fullmatch(entries, web.manage("shell", "-v0", "-c", audit_log))
        (report,) = cluster.data_dir(1).glob("data/before-recovery-*/lost-transactions.txt")
        assert set(acknowledged) <= set(report.read_text().split())
        start_survivors(cluster, 1, 2)
        with cluster.client(2) as client:
            assert whole_transfers(client) == {7}
            assert client.query("SELECT max(value) FROM counters")[:] == [[0]]
            assert client.fence(kept.id).state == "expired"
            client.execute("INSERT INTO cards (owner) VALUES (1)")
            assert client.query("SELECT count(*) FROM audit")[:] == [[3]]


@pytest.mark.long
@pytest.mark.parametrize("knower", ["survivors", "archive"])
def test_what_only_the_other_source_knows_to_be_revoked_stays_revoked(tmp_path: Path, knower: str) -> None:
    archive = Archive(str(tmp_path / "archive"))
    with running_cluster(tmp_path / "home", restart_s=None) as cluster:
        web = WebServer(cluster)
        web.prepare()
        web.manage("shell", "-v0", "-c", "User.objects.create(username='bob')")

        def change(*statements: str, then: str) -> None:
            with cluster.client(2) as client:
                for sql in statements:
                    client.execute(sql)
            web.manage("shell", "-v0", "-c", f"User.objects.{then}")

        def wait_archived() -> None:
            with cluster.client(2) as client:
                ts = client.execute_many([("INSERT INTO t DEFAULT VALUES", [])]).commit_ts
                timeline = Timeline(archive, dump.cluster_id(client))
            eventually(lambda: any(last >= ts for _, last in timeline.inventory().ranges()))

        with ExitStack() as archiver:
            archiver.enter_context(
                background(cluster, "-m", "txstore.server.backups", TXSTORE_BACKUPS=archive.location)
            )
            change("CREATE TABLE t (id int)", "GRANT SELECT, INSERT ON t TO PUBLIC", then="create(username='ann')")
            wait_archived()
            wait_recoverable(cluster, 1)
            if knower == "survivors":
                archiver.close()
            else:
                cluster.kill(1)
            change("REVOKE SELECT ON t FROM PUBLIC", then="get(username='ann').delete()")
            if knower == "archive":
                wait_archived()
            else:
                wait_recoverable(cluster, 1)
        cluster.kill(*([1, 2, 3] if knower == "survivors" else [2, 3]))
        source = ["--from=archive"] if knower == "survivors" else []
        output = recover(cluster, "n1", "--yes", f"--archive={archive.location}", *source)
        assert ("get all data from the archive" in output) == (knower == "survivors")
        start_survivors(cluster, 1)
        with cluster.client(1) as client:
            rights = "has_table_privilege('public', 't', 'SELECT'), has_table_privilege('public', 't', 'INSERT')"
            assert client.query(f"SELECT {rights}")[:] == [[False, True]]
            users = client.query(f"SELECT data FROM {STATE_TABLE} WHERE kind = 'auth_user'")
            assert {json.loads(data)["username"] for (data,) in users} - {"admin"} == {"bob"}


@pytest.mark.long
def test_two_of_five_nodes_do_without_the_oracle_and_refusals_name_the_way_out(tmp_path: Path) -> None:
    # The test knows which replicas n4 and n5 have, so the split must not make the balancer move them.
    with running_cluster(tmp_path / "home", NO_REBALANCING, nodes=5, shards=SHARDS, restart_s=None) as cluster:
        with cluster.client() as client:
            bank.create(client, SHARDS)
            cluster.split("s2")
            last = client.execute_many(bank.transfer_statements(7, 1, 2, 3))
        wait_recoverable(cluster, 4, 5)
        cluster.kill(1, 2, 3, 4)
        assert re.search("n5 still answers.*recover --offer", recover(cluster, "n4", "--yes", status=1))
        cluster.kill(5)
        refusal = recover(cluster, "n4", "--yes", status=1)
        assert re.search("complete replica of s4.*recover --offer.*recover --archive.*txstore init", refusal)
        assert "has no backup" in recover(cluster, "n4", "--from=archive", f"--archive={tmp_path}", status=1)
        with offered(cluster, 5) as offer:
            check_offer_is_private(cluster, 5)
            assert "n5 still answers" in recover_while_offer_ends(cluster, offer, restarts=True)
        cluster.kill(5)
        with offered(cluster, 5) as offer:
            assert "n5 has not rejoined" in recover_while_offer_ends(cluster, offer, restarts=False)
        with offered(cluster, 5) as offer:
            assert "n5 stays a member" in recover(cluster, "n4")
            assert offer.wait(TIMEOUT_S) == 0
        start_survivors(cluster, 4, 5)
        with cluster.client(5) as client:
            assert whole_transfers(client) == {7}
            assert client.execute_many(bank.transfer_statements(8, 1, 2, 3)).commit_ts > last.commit_ts


def recover_while_offer_ends(cluster: LocalCluster, offer: subprocess.Popen[str], restarts: bool) -> str:
    """Ends the offer of n5 while the operator of n4 reads the report. Returns the output of the failing recovery."""
    command = [sys.executable, "-u", "-m", "nodes", "recover", f"--config={cluster.data_dir(4)}/config.toml"]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as asking:
        assert asking.stdout is not None
        assert "outcomes in c1 are lost" in asking.stdout.readline()
        offer.kill()
        offer.communicate()  # its output ends with the process that listens
        if restarts:
            cluster.start(5)
            eventually(lambda: cluster.node_status(5))
        output, _ = asking.communicate("yes\n", TIMEOUT_S)
    assert asking.returncode == 1, output
    return output


def check_offer_is_private(cluster: LocalCluster, node: int) -> None:
    config = load(cluster.data_dir(node) / "config.toml")
    files = RemoteFiles(config, node, config.listen)
    with pytest.raises(ConnectionError, match="Not Found"):
        files.copy("../config.toml", cluster.directory / "stolen")
    with pytest.raises(ConnectionError, match="Not Found"):
        RemoteFiles(config, node + 1, config.listen)
    for secret in (cluster.secret, cluster.operator_secret):
        with pytest.raises(OSError):
            RemoteFiles(replace(config, credential=load_credential(secret)), node, config.listen)
