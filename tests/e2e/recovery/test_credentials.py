"""Tests on real processes that the credentials of nodes, clients and operators are separate and can be rotated."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

from nodes.core.raft.messages import RequestVote
from nodes.messages import peer_codec
from tests.runtime.harness import refusal
from tests.support import bank
from tests.support.cluster import LocalCluster
from tests.support.timeouts import load_pause_s
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import AuthenticationFailed, Forbidden, StoreError
from txstore.protocol.credentials import CLIENT, NODE, OPERATOR
from txstore.protocol.ids import group_code
from txstore.server.config.data_dir import DataDir

ROLES = (NODE, CLIENT, OPERATOR)
TERM = 10_000


@pytest.fixture(scope="module", autouse=True)
def counters(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        bank.create(client, local_cluster.shards)


def secret(cluster: LocalCluster, role: str) -> bytes:
    return DataDir(cluster.directory).credential_file(role).read_bytes()


def log_of(cluster: LocalCluster, node: int) -> str:
    return (cluster.data_dir(node) / "log").read_text()


@pytest.mark.parametrize(
    ("wants", "has"), [(wants, has) for wants in ROLES for has in (*ROLES, "unknown") if wants != has]
)
def test_no_credential_works_for_another_role(local_cluster: LocalCluster, wants: str, has: str) -> None:
    """With a single shared secret, any client could pose as n3 and manipulate elections."""
    text = b"a guess of 16 bytes" if has == "unknown" else secret(local_cluster, has)
    vote = peer_codec.encode([(group_code("s1"), RequestVote(TERM, 1 << 40, 1 << 40, True))])
    number, port = 3 if wants == NODE else 0, int(local_cluster.addresses[1].rpartition(":")[2])
    message = asyncio.run(refusal(port, number, vote, role=wants, secret=text, cluster=b""))
    expected = "no credential of this cluster" if has == "unknown" else f"the credential of {has}s, not of {wants}s"
    assert expected in message
    assert expected in log_of(local_cluster, 1)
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
        self.done, self.failures = 0, list[str]()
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
    former = {role: secret(local_cluster, role) for role in ROLES}
    with Cluster.connect(",".join(local_cluster.addresses.values()), secret=former[CLIENT]) as outdated:
        assert not is_refused(outdated)
        with WriteLoad(local_cluster) as load:
            rotations = [local_cluster.rotate(role, overlap_s=8) for role in ROLES]
            assert [each.wait(TIMEOUT_S) for each in rotations] == [0, 0, 0]
            eventually(lambda: load.done > 100)
        assert load.failures == []
        eventually(lambda: is_refused(outdated))  # it stays connected until the nodes reread the file
    for role in ROLES:
        number, port = 3 if role == NODE else 0, int(local_cluster.addresses[1].rpartition(":")[2])
        message = asyncio.run(refusal(port, number, role=role, secret=former[role], cluster=b""))
        assert "no credential of this cluster" in message
    secrets = [*former.values(), *(secret(local_cluster, role) for role in ROLES)]
    logs = "".join(log_of(local_cluster, node) for node in local_cluster.node_ids)
    assert not [text for text in secrets if text.decode() in logs]
    local_cluster.secret = secret(local_cluster, CLIENT)
