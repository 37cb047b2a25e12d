"""Tests on real processes that the credentials of nodes, clients and operators are separate and can be renewed."""

from __future__ import annotations

import asyncio
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from nodes.core.raft.messages import RequestVote
from nodes.messages import peer_codec
from tests.nodes.network.harness import refusal
from tests.support import bank
from tests.support.certificates import forged
from tests.support.cluster import LocalCluster
from tests.support.timeouts import load_pause_s
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config.authority import Authority, Subject, to_text
from txstore.config.data_dir import DataDir
from txstore.errors import AuthenticationFailed, Forbidden, StoreError
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.ids import group_code

ROLES = (CredentialRole.NODE, CredentialRole.CLIENT, CredentialRole.OPERATOR)
TERM = 10_000


@pytest.fixture(scope="module", autouse=True)
def counters(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        bank.create(client, local_cluster.shards)


def secret(cluster: LocalCluster, role: str) -> bytes:
    return DataDir(cluster.directory).credential_file(role).read_bytes()


def log_of(cluster: LocalCluster, node: int) -> str:
    return (cluster.data_dir(node) / "log").read_text()


@pytest.mark.parametrize("role", ROLES)
def test_only_a_node_of_this_authority_can_pose_as_a_node(local_cluster: LocalCluster, role: str) -> None:
    text = (
        forged(CredentialRole.NODE, DataDir(local_cluster.directory).authority())
        if role == CredentialRole.NODE
        else secret(local_cluster, role)
    )
    vote = peer_codec.encode([(group_code("s1"), RequestVote(TERM, 1 << 40, 1 << 40, True))])
    asyncio.run(refusal(int(local_cluster.addresses[1].rpartition(":")[2]), 3, vote, secret=text, cluster=b""))
    assert ("is not trusted" if role == CredentialRole.NODE else f"connection with {role} ") in log_of(local_cluster, 1)
    assert max(group["epoch"] for group in local_cluster.status()["groups"]) < TERM


def test_a_client_cannot_act_as_an_operator_or_end_foreign_transactions(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client, local_cluster.operator() as operator:
        foreign = client.on_behalf_of(7).transaction()
        foreign.begin()
        commands: list[Callable[[Cluster], object]] = [
            lambda cluster: cluster.transfer_leader("s1", 1),
            lambda cluster: cluster.add_node(4),
            lambda cluster: cluster.remove_node(3, fewer_replicas=True),
            lambda cluster: cluster.replace_node(2, 3),
            lambda cluster: cluster.fence(foreign.id),
            lambda cluster: cluster.attach(foreign.id).rollback(),
        ]
        foreign.execute(bank.INCREMENT, [1])
        for command in commands:
            with pytest.raises(Forbidden):
                command(client)
        assert client.status()["gone"] == client.status()["leaving"] == []
        assert operator.fence(foreign.id).state == "aborted"


class WriteLoad:
    """Writes until the block ends, and records every failure."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.done = 0
        self.failures = list[str]()
        data_dir = DataDir(cluster.directory)
        self._client = Cluster.connect(cluster.endpoints(), secret=data_dir.cluster_secret_file, timeout=TIMEOUT_S)
        self._rows = sorted(bank.counter_ids(cluster.shards).values())
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._work, args=(row,)) for row in self._rows[:4]]

    def _work(self, row: int) -> None:
        while not self._stopping.wait(load_pause_s()):
            try:
                self._client.execute(bank.INCREMENT, [row], expect_rows=1)
                self.done += 1
            except StoreError as error:
                self.failures.append(f"{type(error).__name__}: {error}")

    def __enter__(self) -> WriteLoad:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        self._client.close()


def is_refused(client: Cluster) -> bool:
    try:
        client.status()
    except AuthenticationFailed:
        return True
    return False


def test_all_credentials_are_replaced_under_load_and_no_request_fails(local_cluster: LocalCluster) -> None:
    before = log_of(local_cluster, 1).count("connected to")
    with WriteLoad(local_cluster) as load:
        local_cluster.manage("renew-certificates")
        eventually(lambda: log_of(local_cluster, 1).count("connected to") >= before + 2 and load.done > 100)
    assert load.failures == []


@pytest.mark.long
def test_the_former_credentials_are_revoked_under_load(local_cluster: LocalCluster) -> None:
    with Cluster.connect(local_cluster.endpoints(), secret=secret(local_cluster, CredentialRole.CLIENT)) as outdated:
        assert not is_refused(outdated)
        with WriteLoad(local_cluster) as load:
            local_cluster.manage("renew-certificates", "--revoke-former", "--overlap", "8")
            eventually(lambda: is_refused(outdated))
    local_cluster.secret = secret(local_cluster, CredentialRole.CLIENT)
    assert load.failures == []


def openssl_authority(file: Path, *options: str | Path) -> Path:
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-keyout", "-", "-subj", f"/CN={file.stem}"]
    file.write_bytes(subprocess.check_output([*command, *options], stderr=subprocess.DEVNULL))
    return file


@pytest.mark.long
def test_an_intermediate_of_the_operator_replaces_the_authority_under_load(
    local_cluster: LocalCluster, tmp_path: Path
) -> None:
    root = Authority(openssl_authority(tmp_path / "root.pem").read_text())
    new = openssl_authority(tmp_path / "new.pem", "-CA", tmp_path / "root.pem")
    application = tmp_path / "shop.pem"
    new.write_text(new.read_text() + to_text([root.certificate]))
    old = DataDir(local_cluster.directory).authority()

    def accepts(credential: str | Path) -> bool:
        with Cluster.connect(local_cluster.endpoints(), secret=credential, timeout=TIMEOUT_S) as client:
            return not is_refused(client)

    with WriteLoad(local_cluster) as load:
        for step, too_early in (("trust", "switch"), ("switch", "finish")):
            with pytest.raises(subprocess.CalledProcessError):
                local_cluster.manage("replace-authority", too_early, str(new))
            local_cluster.manage("replace-authority", step, str(new))
            if step == "trust":
                local_cluster.manage("issue-credential", "shop", "--authority", str(new), "--output", str(application))
            assert accepts(application)
        local_cluster.manage("replace-authority", "finish", str(new))
        done = load.done
        eventually(lambda: load.done > done + 100)
    local_cluster.secret = secret(local_cluster, CredentialRole.CLIENT)
    assert load.failures == []
    assert accepts(application)
    for other in (old, root):
        assert not accepts(
            other.issue(Subject(CredentialRole.OPERATOR)) + to_text([Authority(new.read_text()).certificate])
        )
