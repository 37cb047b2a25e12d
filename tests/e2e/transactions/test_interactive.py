"""Tests the isolation, commit, abort and cleanup of interactive transactions on a real cluster."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.accounts import ACCOUNTS, ADD, BALANCE, LOCK_WAIT_S, READ, balance, create_accounts, total
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.waiting import eventually
from txstore.client import Cluster, Transaction
from txstore.errors import (
    BadRequest,
    Conflict,
    ConstraintViolation,
    ExpectationFailed,
    NotSupported,
    StoreError,
    TransactionAborted,
)
from txstore.protocol import ids

pytestmark = pytest.mark.smoke


IDLE_MS = 3_000


@pytest.fixture(scope="module")
def bank(local_cluster: LocalCluster) -> Iterator[Cluster]:
    """Creates twelve accounts across the shards, and yields a client of all nodes."""
    with local_cluster.client() as client:
        create_accounts(client)
        yield client


# -- visibility


def test_a_transaction_sees_its_own_writes_and_nobody_else_does(bank: Cluster) -> None:
    before = balance(bank, 1)
    with bank.transaction() as txn:
        txn.execute(ADD, [5, 1], expect_rows=1)
        assert txn.query(READ, [1])[0] == [before + 5]
        txn.execute("INSERT INTO wallets (id, balance) VALUES (100, 1), (101, 2)")
        assert txn.query("SELECT count(*) FROM wallets WHERE id >= 100")[0] == [2]
        assert txn.execute("DELETE FROM wallets WHERE id = 101 RETURNING balance").rows == [[2]]
        assert balance(bank, 1) == before  # a snapshot waits for nobody
        assert bank.query("SELECT count(*) FROM wallets WHERE id >= 100")[0] == [0]
    assert txn.reply is not None
    assert txn.reply.commit_ts > 0
    assert balance(bank, 1) == before + 5
    assert bank.execute("DELETE FROM wallets WHERE id >= 100").row_count == 1
    bank.execute(ADD, [-5, 1])


def test_a_transaction_commits_on_all_shards_at_one_timestamp(bank: Cluster, local_cluster: LocalCluster) -> None:
    with bank.transaction() as txn:
        for id in range(1, ACCOUNTS + 1):
            txn.execute(ADD, [1 if id % 2 else -1, id], expect_rows=1)
    reply = txn.reply
    assert reply is not None
    assert (reply.state, reply.id, reply.attempts) == ("committed", txn.id, 1)
    assert len(reply.shards) >= 3
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            status = client.txn_status(txn.id)
            assert (status.state, status.commit_ts) == ("committed", reply.commit_ts)
            at_commit = client.query("SELECT id, balance FROM wallets ORDER BY id", as_of=reply.commit_ts)
            before = client.query("SELECT id, balance FROM wallets ORDER BY id", as_of=reply.commit_ts - 1)
            assert [now[1] - was[1] for now, was in zip(at_commit, before, strict=True)] == [1, -1] * (ACCOUNTS // 2)
    assert total(bank) == ACCOUNTS * BALANCE


def test_any_node_accepts_requests_for_an_open_transaction(bank: Cluster, local_cluster: LocalCluster) -> None:
    clients = {node: local_cluster.client(node) for node in local_cluster.node_ids}
    for holder in local_cluster.node_ids:
        begun = clients[holder].transaction().begin()
        assert ids.node_of(ids.from_text(begun.id)) == holder
        for client in clients.values():
            txn = client.attach(begun.id)
            txn.execute(ADD, [1, 2], expect_rows=1)
            txn.savepoint("here")
            txn.execute(ADD, [100, 2], expect_rows=1)
            txn.rollback_to("here")
        before = balance(bank, 2)
        other = clients[holder % len(clients) + 1]
        assert other.attach(begun.id).commit().state == "committed"
        assert balance(bank, 2) == before + len(clients)
        bank.execute(ADD, [-len(clients), 2])
    for client in clients.values():
        client.close()


# -- errors and rollbacks


def test_an_exception_and_a_rollback_leave_nothing(bank: Cluster) -> None:
    before = balance(bank, 3)
    txn = bank.transaction()

    def fail_within() -> None:
        with txn:
            txn.execute(ADD, [7, 3])
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail_within()
    assert bank.fence(txn.id).state == "aborted"
    with bank.transaction() as other:
        other.execute(ADD, [7, 3])
        other.rollback()
        with pytest.raises(BadRequest):
            other.execute(READ, [3])
    assert balance(bank, 3) == before
    assert bank.execute(ADD, [0, 3], timeout=LOCK_WAIT_S).row_count == 1  # no lock is left


INVALID: dict[str, tuple[str, list[Any], type[StoreError], str]] = {
    "a constraint": ("INSERT INTO wallets (id, balance) VALUES (4, 1)", [], ConstraintViolation, "23505"),
    "a check": (ADD, [-1_000, 4], ConstraintViolation, "23514"),
    "bad SQL": ("SELEC 1", [], BadRequest, "42601"),
    "no such table": ("DELETE FROM nowhere", [], BadRequest, "42P01"),
    "the catalog": ("SELECT count(*) FROM txstore_tables", [], NotSupported, "0A000"),
    "a definition": ("CREATE TABLE late (id INT PRIMARY KEY)", [], NotSupported, "25001"),
}


@pytest.mark.parametrize(("sql", "params", "error", "sqlstate"), INVALID.values(), ids=INVALID.keys())
def test_a_failed_statement_blocks_the_transaction_until_it_rolls_back_to_a_savepoint(
    bank: Cluster, sql: str, params: list[Any], error: type[StoreError], sqlstate: str
) -> None:
    before = balance(bank, 4)
    with bank.transaction() as txn:
        txn.execute(ADD, [1, 4])
        txn.savepoint("good")
        txn.execute(ADD, [10, 4])
        with pytest.raises(error) as caught:
            txn.execute_many([(ADD, [100, 4]), (sql, params)])
        assert caught.value.info.sqlstate == sqlstate
        assert caught.value.info.statement == 1
        with pytest.raises(TransactionAborted) as refused:
            txn.execute(READ, [4])
        assert refused.value.info.sqlstate == "25P02"
        txn.rollback_to("good")
        assert txn.query(READ, [4])[0] == [before + 1]
    assert balance(bank, 4) == before + 1
    bank.execute(ADD, [-1, 4])


def test_others_see_a_new_table_only_after_the_commit(bank: Cluster) -> None:
    with bank.transaction() as txn:
        txn.execute("CREATE TABLE late (id INT PRIMARY KEY)")
        txn.execute("INSERT INTO late VALUES (1)")
        with pytest.raises(BadRequest) as refused:
            bank.query("TABLE late")
        assert refused.value.info.sqlstate == "42P01"
    assert bank.query("TABLE late")[0] == [1]
    bank.execute("DROP TABLE late")


def test_a_failed_transaction_is_not_committed(bank: Cluster) -> None:
    before = balance(bank, 4)
    txn = bank.transaction()
    txn.begin()
    txn.execute(ADD, [1, 4])
    with pytest.raises(ExpectationFailed):
        txn.execute(ADD, [1, 999], expect_rows=1)
    with pytest.raises(TransactionAborted):
        txn.commit()
    assert balance(bank, 4) == before
    assert bank.txn_status(txn.id).state != "committed"


def test_savepoints_nest_and_an_unknown_one_is_refused(bank: Cluster) -> None:
    before = balance(bank, 5)
    with bank.transaction() as txn:
        for name, amount in (("a", 1), ("b", 10), ("c", 100)):
            txn.savepoint(name)
            txn.execute(ADD, [amount, 5])
        txn.rollback_to("c")
        txn.rollback_to("b")
        with pytest.raises(BadRequest) as unknown:
            txn.rollback_to("c")
        assert unknown.value.info.sqlstate == "3B001"
    assert balance(bank, 5) == before + 1
    bank.execute(ADD, [-1, 5])


# -- conflicts


def blocks_another(client: Cluster, txn: Transaction) -> bool:
    return any(each.blocker == txn.id for each in client.running().locks)


def test_a_younger_transaction_waits_for_an_older_one(bank: Cluster, local_cluster: LocalCluster) -> None:
    before = balance(bank, 6)
    with local_cluster.client(1) as client, ThreadPoolExecutor(1) as threads:
        older = client.transaction()
        younger = client.transaction()
        older.begin()
        younger.begin()
        older.execute(ADD, [1, 6])
        waiting = threads.submit(younger.execute, ADD + " RETURNING balance", [10, 6])
        eventually(lambda: blocks_another(client, older))
        assert not waiting.done()
        older.commit()
        assert waiting.result().rows == [[before + 11]]
        younger.commit()
    assert balance(bank, 6) == before + 11
    bank.execute(ADD, [-11, 6])


def deadlock(winner: Transaction, loser: Transaction, amount: int) -> Conflict:
    """Both read a row, and then add to it."""
    for each in winner, loser:
        each.execute(READ, [7])
    with ThreadPoolExecutor(1) as threads:
        won = threads.submit(winner.execute, ADD, [amount, 7], expect_rows=1)
        with pytest.raises(Conflict) as lost:
            loser.execute(ADD, [100, 7])
    won.result()
    return lost.value


def test_a_deadlocks_victim_can_keep_its_priority_for_the_retry(bank: Cluster, local_cluster: LocalCluster) -> None:
    before = balance(bank, 7)
    with local_cluster.client(2) as client:
        older = client.transaction()
        younger = client.transaction()
        older.begin()
        younger.begin()
        lost = deadlock(older, younger, 1)
        conflict = lost.info.conflict
        assert conflict is not None
        assert (conflict.transaction, conflict.table, conflict.key, conflict.cause) == (
            older.id,
            "wallets",
            [7],
            "deadlock",
        )
        priority = lost.info.detail["age"]
        assert priority.startswith(ids.priority_of(ids.from_text(younger.id)).hex())
        older.commit()
        third = client.transaction()
        third.begin()
        with client.transaction(priority=priority) as again:  # it is now older than `third`
            deadlock(again, third, 10)
        with pytest.raises(Conflict):
            third.commit()
    assert balance(bank, 7) == before + 11
    bank.execute(ADD, [-11, 7])


@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_request_that_begins_later_takes_no_lock_away_at_any_node(
    bank: Cluster, local_cluster: LocalCluster, node: int
) -> None:
    """After a schema change, every node has a recent but slightly outdated oracle time."""
    before = balance(bank, 9)
    bank.execute(f"CREATE TABLE before_{node} (id BIGINT PRIMARY KEY)")
    with local_cluster.client(node) as other, ThreadPoolExecutor(1) as threads:
        with bank.transaction() as txn:
            txn.execute(ADD, [1, 9], expect_rows=1)
            later = threads.submit(other.execute, ADD, [-1, 9])
            eventually(lambda: later.done() or blocks_another(bank, txn))
            time.sleep(0.3)  # a request that has waited for two ticks gets its priority, and could take the lock then
            assert not later.done()
        assert later.result().row_count == 1
    assert balance(bank, 9) == before


@pytest.mark.long
def test_a_lock_timeout_names_the_holder_the_key_and_the_waiting_time(
    bank: Cluster, local_cluster: LocalCluster
) -> None:
    """The shard times out a second before the client, so its error arrives even on a busy machine."""
    timeouts = bank.status(wide=True)["aborts"].get("timed_out", 0)
    with local_cluster.client(3) as client, client.transaction() as older, ThreadPoolExecutor(1) as threads:
        older.execute(ADD, [0, 8], expect_rows=1)
        younger = threads.submit(client.execute, ADD, [0, 8], timeout=8)
        eventually(younger.done)
        older.execute(ADD, [0, 8], expect_rows=1)  # its lock was held all the while
        with pytest.raises(Conflict) as late:
            younger.result()
        conflict = late.value.info.conflict
        assert conflict is not None
        assert (conflict.transaction, conflict.table, conflict.key, conflict.cause) == (
            older.id,
            "wallets",
            [8],
            "timed_out",
        )
        assert 5_000 < conflict.waited_ms <= 8_000  # it reports the whole wait, not just the last attempt
        assert conflict.help in str(late.value)
    assert bank.status(wide=True)["aborts"]["timed_out"] > timeouts


def test_a_write_outside_a_locked_key_prefix_does_not_wait(bank: Cluster, local_cluster: LocalCluster) -> None:
    bank.execute("CREATE TABLE lines (a BIGINT, b INT, n INT, PRIMARY KEY (a, b))")
    bank.execute("INSERT INTO lines VALUES (1, 1, 5), (2, 1, 5)")
    others = list(range(2, 40))  # these cover all shards, including that of a = 1
    with local_cluster.client(3) as client, client.transaction() as txn, ThreadPoolExecutor(1) as threads:
        assert txn.query("SELECT count(*) FROM lines WHERE a = 1")[0] == [1]
        rows = ", ".join(f"({a}, 2, 0)" for a in others)
        client.execute(f"INSERT INTO lines VALUES {rows}", expect_rows=len(others))
        listed = ", ".join(map(str, others))
        client.execute(f"UPDATE lines SET n = 6 WHERE a IN ({listed})", expect_rows=len(others) + 1)
        waiting = threads.submit(client.execute, "INSERT INTO lines VALUES (1, 2, 0)")
        eventually(lambda: blocks_another(client, txn))
        assert not waiting.done()
        assert txn.query("SELECT count(*) FROM lines WHERE a = 1")[0] == [1]
        txn.commit()
        assert waiting.result().row_count == 1
    bank.execute("DROP TABLE lines")


def move(txn: Transaction, source: int, target: int, amount: int) -> bool:
    """Reads and writes in separate requests, so that the sum would change without isolation."""
    ((current,),), ((other,),) = txn.query(READ, [source]), txn.query(READ, [target])
    if current < amount or source == target:
        return False
    txn.execute("UPDATE wallets SET balance = $1 WHERE id = $2", [current - amount, source], expect_rows=1)
    txn.execute("UPDATE wallets SET balance = $1 WHERE id = $2", [other + amount, target], expect_rows=1)
    return True


@pytest.mark.long
def test_functions_under_contention_keep_the_sum(bank: Cluster) -> None:
    moves = [(1 + n % 4, 1 + (n * 3 + 1) % 4) for n in range(48)]
    with ThreadPoolExecutor(6) as threads:
        moved = list(threads.map(lambda each: bank.run(move, *each, amount=1), moves))
    assert moved == [source != target for source, target in moves]
    assert total(bank) == ACCOUNTS * BALANCE


def add_one(txn: Transaction, id: int) -> None:
    ((current,),) = txn.query(READ, [id])
    txn.execute("UPDATE wallets SET balance = $1 WHERE id = $2", [current + 1, id], expect_rows=1)


def test_no_increment_is_lost(bank: Cluster) -> None:
    before = balance(bank, 8)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: bank.run(add_one, 8), range(24)))
    assert balance(bank, 8) == before + 24
    bank.execute(ADD, [-24, 8])


# -- idle clients and dead nodes


def test_the_locks_of_an_idle_client_are_released(tmp_path: Path) -> None:
    constants = {"interactive_idle_ms": IDLE_MS}
    with running_cluster(tmp_path, nodes=1, replicas=1, constants=constants) as cluster, cluster.client() as bank:
        create_accounts(bank)
        txn = bank.transaction()
        assert txn.begin().idle_ms == IDLE_MS
        txn.execute(ADD, [1, 9])
        assert bank.execute(ADD, [10, 9]).row_count == 1
        with pytest.raises((TransactionAborted, Conflict)):
            txn.commit()
        assert balance(bank, 9) == BALANCE + 10


@pytest.mark.long
def test_a_function_goes_on_when_the_node_that_holds_its_transaction_is_killed(
    bank: Cluster, local_cluster: LocalCluster
) -> None:
    before = balance(bank, 10)
    killed = threading.Event()
    holders: list[int] = []

    def add(txn: Transaction) -> None:
        txn.execute(ADD, [1, 10], expect_rows=1)
        holders.append(ids.node_of(ids.from_text(txn.id)))
        if not killed.is_set():
            killed.set()
            local_cluster.kill(holders[0])
        txn.execute(ADD, [1, 10], expect_rows=1)

    bank.run(add)
    assert len(holders) >= 2
    assert balance(bank, 10) == before + 2
    local_cluster.wait_ready()
    bank.execute(ADD, [-2, 10])


def test_nothing_is_left_behind(bank: Cluster) -> None:
    assert total(bank) == ACCOUNTS * BALANCE
    eventually(lambda: bank.status()["in_doubt"]["count"] == 0)
