"""Tests status and fence for every kind of transaction at every node, including open transactions."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import pytest

from tests.support.accounts import ACCOUNTS, ADD, LOCK_WAIT_S, READ, balance, create_accounts
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster, Transaction
from txstore.errors import BadRequest, NotFound, StoreError, TransactionAborted, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import TxnState

OUTCOMES = {
    TxnState.COMMITTED: TxnOutcome.HAPPENED,
    TxnState.ABORTED: TxnOutcome.DID_NOT_HAPPEN,
    TxnState.ACTIVE: TxnOutcome.UNKNOWN,
    TxnState.UNDECIDED: TxnOutcome.UNKNOWN,
}
ALL = [(ADD, [0, id]) for id in range(1, ACCOUNTS + 1)]


@pytest.fixture(scope="module")
def clients(local_cluster: LocalCluster) -> Iterator[dict[int, Cluster]]:
    """Yields a separate client for each node."""
    connected = {node: local_cluster.client(node) for node in local_cluster.node_ids}
    create_accounts(connected[1])
    yield connected
    for each in connected.values():
        each.close()


# -- each of these creates one kind of transaction at its client's node, and returns its id or key


def refused(client: Cluster, steps: list[tuple[str, list[int]]]) -> str:
    with pytest.raises(StoreError) as caught:
        client.execute_many(steps)
    return caught.value.info.transaction


def with_key(client: Cluster) -> str:
    key = str(uuid4())
    client.execute_many(ALL, idempotency_key=key)
    return key


def fenced_key(client: Cluster) -> str:
    key = str(uuid4())
    client.fence(key)
    return key


def never_used(client: Cluster) -> str:
    real_id = ids.from_text(client.transaction().begin().id)
    return ids.to_text(ids.new_txn_id(ids.time_of(real_id), ids.node_of(real_id), 1, 1 << 39, "c1", real_id[22:]))


def opened(client: Cluster, *steps: tuple[str, list[int]]) -> str:
    txn = client.transaction()
    txn.begin()
    if steps:
        txn.execute_many(list(steps))
    return txn.id


def failed_open(client: Cluster) -> str:
    txn = client.transaction()
    txn.begin()
    with pytest.raises(BadRequest):
        txn.execute("SELEC 1")
    return txn.id


def committed(client: Cluster, steps: list[tuple[str, list[int]]]) -> str:
    with client.transaction() as txn:
        if steps:
            txn.execute_many(steps)
    return txn.id


def rolled_back(client: Cluster) -> str:
    with client.transaction() as txn:
        txn.execute_many(ALL)
        txn.rollback()
    return txn.id


def abandoned(client: Cluster) -> str:
    txn = client.transaction()
    txn.begin()
    txn.execute(ADD, [0, 1])

    def is_over() -> bool:
        return client.txn_status(txn.id).state != TxnState.ACTIVE

    eventually(is_over)
    return txn.id


class TxnKind(NamedTuple):
    make: Callable[[Cluster], str]
    txn_status: str
    fence: str


LOCKED = (f"{READ} FOR SHARE", [1])
OVERDRAFT = (ADD, [-1_000, 2])
KINDS = {
    "one-shot on one shard": TxnKind(lambda c: c.execute_many(ALL[:1]).id, TxnState.COMMITTED, TxnState.COMMITTED),
    "one-shot on all shards": TxnKind(lambda c: c.execute_many(ALL).id, TxnState.COMMITTED, TxnState.COMMITTED),
    "one-shot under a key, by its key": TxnKind(with_key, TxnState.COMMITTED, TxnState.COMMITTED),
    "one-shot under a key, by its id": TxnKind(
        lambda c: c.txn_status(with_key(c)).transaction, TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "one-shot, rows locked on one shard": TxnKind(
        lambda c: c.execute_many([LOCKED]).id, TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "one-shot refused on one shard": TxnKind(lambda c: refused(c, [OVERDRAFT]), TxnState.ABORTED, TxnState.ABORTED),
    "one-shot refused on all shards": TxnKind(
        lambda c: refused(c, [*ALL, OVERDRAFT]), TxnState.ABORTED, TxnState.ABORTED
    ),
    "a definition of a table": TxnKind(
        lambda c: c.execute_many([(f"CREATE TABLE t{uuid4().hex} (id INT PRIMARY KEY)", [])]).id,
        TxnState.COMMITTED,
        TxnState.COMMITTED,
    ),
    "a fenced key": TxnKind(fenced_key, TxnState.ABORTED, TxnState.ABORTED),
    "an id that nothing was done under": TxnKind(never_used, TxnState.UNDECIDED, TxnState.ABORTED),
    "interactive, just begun": TxnKind(opened, TxnState.ACTIVE, TxnState.ABORTED),
    "interactive, with locks on all shards": TxnKind(lambda c: opened(c, *ALL), TxnState.ACTIVE, TxnState.ABORTED),
    "interactive, with a statement that failed": TxnKind(failed_open, TxnState.ACTIVE, TxnState.ABORTED),
    "interactive, committed on one shard": TxnKind(
        lambda c: committed(c, ALL[:1]), TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "interactive, committed on all shards": TxnKind(
        lambda c: committed(c, ALL), TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "interactive, committed, only read": TxnKind(
        lambda c: committed(c, [(READ, [1])]), TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "interactive, committed, only read everywhere": TxnKind(
        lambda c: committed(c, [(READ, [id]) for id in range(1, ACCOUNTS + 1)]), TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "interactive, committed, nothing asked": TxnKind(
        lambda c: committed(c, []), TxnState.COMMITTED, TxnState.COMMITTED
    ),
    "interactive, rolled back": TxnKind(rolled_back, TxnState.ABORTED, TxnState.ABORTED),
}


def check_status_and_fence(clients: dict[int, Cluster], kind: TxnKind) -> None:
    for at, client in clients.items():
        id = kind.make(client)
        for each in clients.values():
            status = each.txn_status(id)
            assert (status.state, status.outcome) == (kind.txn_status, OUTCOMES[kind.txn_status]), (at, status)
        fencing = clients[at % len(clients) + 1]
        for each in (fencing, *clients.values()):
            status = each.fence(id)
            assert (status.state, status.outcome) == (kind.fence, OUTCOMES[kind.fence]), (at, status)
        for each in clients.values():
            assert each.txn_status(id).state == kind.fence


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_status_and_fence_of_each_kind_at_each_node(clients: dict[int, Cluster], kind: TxnKind) -> None:
    check_status_and_fence(clients, kind)


@pytest.mark.long
def test_status_and_fence_of_an_abandoned_transaction_at_each_node(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, constants={"interactive_idle_ms": 2_000}) as cluster,
        contextlib.ExitStack() as stack,
    ):
        clients = {node: stack.enter_context(cluster.client(node)) for node in cluster.node_ids}
        create_accounts(clients[1])
        check_status_and_fence(clients, TxnKind(abandoned, TxnState.ABORTED, TxnState.ABORTED))


def test_an_unknown_key_is_found_nowhere_and_a_fence_of_it_holds_everywhere(clients: dict[int, Cluster]) -> None:
    for client in clients.values():
        key = str(uuid4())
        for each in clients.values():
            with pytest.raises(NotFound):
                each.txn_status(key)
        assert client.fence(key).state == TxnState.ABORTED
        assert [each.txn_status(key).state for each in clients.values()] == [TxnState.ABORTED] * len(clients)


def test_an_open_transaction_that_is_fenced_ends_and_says_so(clients: dict[int, Cluster]) -> None:
    before = balance(clients[1], 3)
    txn = clients[1].transaction()
    txn.begin()
    txn.execute(ADD, [7, 3])
    assert "open at n1" in clients[2].txn_status(txn.id).reason
    status = clients[2].fence(txn.id)
    assert (status.state, status.reason) == (TxnState.ABORTED, "fenced")

    def response() -> StoreError | None:
        try:
            txn.execute(READ, [3])
        except StoreError as error:
            return error
        return None

    for error in (eventually(response), response()):
        assert isinstance(error, TransactionAborted)
        assert "fenced while it was open" in str(error)
        assert (error.info.sqlstate, error.info.outcome) == ("40000", TxnOutcome.DID_NOT_HAPPEN)
        assert not error.info.retryable
    with pytest.raises(TransactionAborted, match="fenced while it was open"):
        txn.commit()
    assert clients[3].execute(ADD, [0, 3], timeout=LOCK_WAIT_S).row_count == 1  # its locks are free
    assert balance(clients[1], 3) == before


@pytest.mark.parametrize("steps", [0, 1])
def test_a_function_whose_transaction_is_fenced_is_not_run_again(clients: dict[int, Cluster], steps: int) -> None:
    calls: list[str] = []

    def work(txn: Transaction) -> None:
        calls.append(txn.id)
        txn.execute(ADD, [1, 4])
        clients[2].fence(txn.id)
        for _ in range(steps):
            txn.execute(ADD, [1, 4])

    with pytest.raises(TransactionAborted, match="fenced"):
        clients[1].run(work)
    assert len(calls) == 1


@pytest.mark.long
def test_a_forwarded_request_fails_at_once_if_the_transactions_node_is_dead(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", restart_s=None) as cluster, cluster.client(2) as other:
        create_accounts(other)
        with cluster.client(1) as holding:
            txn = holding.transaction()
            txn.begin()
            txn.execute(ADD, [1, 1])
            cluster.kill(1)
            eventually(lambda: [each["node"] for each in other.status()["nodes"] if not each["up"]] == [1])
        for call in (lambda t: t.execute(ADD, [1, 1]), lambda t: t.commit()):
            with pytest.raises(
                Unavailable, match="n1, which holds the transaction, is not connected to n2"
            ) as response:
                call(other.attach(txn.id, timeout=1_000.0))  # waiting for n1 would outlast the test
            assert (response.value.info.outcome, response.value.info.retryable) == (TxnOutcome.DID_NOT_HAPPEN, True)
        status = other.txn_status(txn.id)
        assert status.state == TxnState.UNDECIDED
        assert "n1, which issued the id, is not connected to n2" in status.reason
        assert other.fence(txn.id).state == TxnState.ABORTED
        assert balance(other, 1) == 100
