"""Defines more cases like those in atomic_cases.py, for failures around a commit."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from tests.e2e.databases.atomic_cases import BOTH, assert_raises, lock, move, total, visible
from tests.support.atomic_worker import configure
from tests.support.waiting import TIMEOUT_S, eventually


def a_transaction_in_on_commit_is_atomic_too() -> None:
    from django.db import IntegrityError, connections, transaction

    from txstore.atomic import distributed_atomic
    from txstore.conf import get_cluster

    for alias in BOTH:
        with connections[alias].cursor() as cursor:
            cursor.execute("CREATE TABLE IF NOT EXISTS late (id INT UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    with connections["left"].cursor() as cursor:
        cursor.execute("INSERT INTO late VALUES (1)")

    @distributed_atomic(using=BOTH)
    def callback() -> None:
        for alias in BOTH:
            with connections[alias].cursor() as cursor:
                cursor.execute("INSERT INTO late VALUES (1)")

    with pytest.raises(IntegrityError), distributed_atomic(using=BOTH):
        transaction.on_commit(callback, using="left")
    with pytest.raises(RuntimeError, match="the transaction is committed"), distributed_atomic(using=BOTH):
        transaction.on_commit(lambda: get_cluster().txn_status("no id"), using="left")
    with connections["right"].cursor() as cursor:
        cursor.execute("SELECT id FROM late")
        assert cursor.fetchall() == []


def a_deadlock_with_a_deferred_constraint_ends() -> None:
    """One transaction waits for a row that its foreign key checks at commit time."""
    from django.db import connections

    from txstore.atomic import distributed_atomic

    both_hold = threading.Barrier(2)
    calls: list[str] = []
    with connections["left"].cursor() as cursor:
        cursor.execute("CREATE TABLE customers (id INT PRIMARY KEY); INSERT INTO customers VALUES (1)")
        cursor.execute("CREATE TABLE orders (customer INT REFERENCES customers DEFERRABLE INITIALLY DEFERRED)")

    @distributed_atomic(using=BOTH)
    def work(sql: str, waits: bool) -> None:
        calls.append(sql)
        for alias in BOTH:
            connections[alias].cursor().execute("SET LOCAL lock_timeout = 0")
        connections["left"].cursor().execute(sql)
        if not waits:
            lock("right", 152)
        if len(calls) <= 2:
            both_hold.wait(TIMEOUT_S)
        if waits:
            lock("right", 152)

    def in_thread(sql: str, waits: bool) -> None:
        try:
            work(sql, waits)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as pool:
        ordering = pool.submit(in_thread, "INSERT INTO orders VALUES (1)", False)
        pool.submit(in_thread, "SELECT id FROM customers FOR UPDATE", True).result(TIMEOUT_S)
        ordering.result(TIMEOUT_S)
    assert len(calls) == 3, calls


def a_program_that_is_late_runs_its_function_again() -> None:
    """Recovery assumes that the program has died, and rolls its transaction back."""
    from django.db import connections

    from txstore.atomic import distributed_atomic

    calls: list[int] = []

    def late(execute: Callable[..., object], sql: str, *args: object) -> object:
        if "PREPARE TRANSACTION" in sql and len(calls) == 1:
            time.sleep(4.0)
        return execute(sql, *args)

    @distributed_atomic(using=BOTH)
    def work() -> None:
        calls.append(1)
        move("late")

    with connections["right"].execute_wrapper(late):
        work()
    assert (visible("late"), len(calls)) == ([True, True, False], 2)


def switch_user(user: str) -> None:
    """Switches this program to a new database user."""
    from django.db import connections

    for alias in BOTH:
        with connections[alias].cursor() as cursor:
            cursor.execute(f"CREATE ROLE {user} LOGIN; CREATE ROLE {user}_tenant; GRANT {user}_tenant TO {user}")
            cursor.execute(f"GRANT ALL ON accounts, moves TO {user}, {user}_tenant")
        connections[alias].close()
        connections[alias].settings_dict["USER"] = user


def a_transaction_that_takes_a_role_is_committed_at_once() -> None:
    from django.db import connections

    from txstore.atomic import distributed_atomic

    switch_user("app")
    with distributed_atomic(using=BOTH):
        for alias in BOTH:
            connections[alias].cursor().execute("SET LOCAL ROLE app_tenant")
        move("role")
    assert visible("role") == [True, True, False]


def another_users_prepared_transaction_does_not_stop_recovery() -> None:
    from uuid import uuid4

    from django.db import connections, transaction

    from txstore.atomic import decisions, recovery
    from txstore.conf import get_cluster

    def prepare() -> None:
        with transaction.atomic("left"):
            lock("left", 153)
            name = (
                f"{decisions.prefix(get_cluster())}{uuid4()}:{decisions.new_row(decisions.user(get_cluster()))[0]}x:0"
            )
            connections["left"].cursor().execute(f"PREPARE TRANSACTION '{name}'")

    with connections["left"].cursor() as cursor:
        cursor.execute("SELECT 1")
    prepare()
    switch_user("another")
    assert recovery.settle("left", 0.0).rolled_back == 0
    connections["left"].close()
    connections["left"].settings_dict["USER"] = "postgres"
    assert recovery.settle("left", 0.0).rolled_back == 1


def an_interrupted_snapshot_leaves_no_lock() -> None:
    from django.db import connections

    from txstore.atomic import distributed_snapshot, snapshot

    def interrupt(execute: Callable[..., object], sql: str, *args: object) -> object:
        execute(sql, *args)
        raise KeyboardInterrupt  # just after the lock is granted

    for sql in (snapshot.LOCK_EXCLUSIVE, snapshot.UNLOCK):
        start = sql.partition("{")[0]

        def wrapper(execute: Callable[..., object], sql: str, *args: object, start: str = start) -> object:
            return interrupt(execute, sql, *args) if sql.startswith(start) else execute(sql, *args)

        with pytest.raises(KeyboardInterrupt), connections["right"].execute_wrapper(wrapper):
            distributed_snapshot(using=BOTH)(total)()
        for alias in BOTH:
            with connections[alias].cursor() as cursor:
                cursor.execute("SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'")
                assert cursor.fetchall() == [], (sql, alias)


def a_snapshot_refuses_a_standby() -> None:
    from txstore.atomic import distributed_snapshot, snapshot

    snapshot.BEGIN = snapshot.BEGIN.replace("pg_is_in_recovery()", "true")
    assert_raises("is a standby", distributed_snapshot(using=BOTH)(total))


def a_process_forked_during_recovery_does_not_hang() -> None:
    from txstore.atomic import recovery

    with recovery._lock:
        child = os.fork()
        if child == 0:
            signal.alarm(int(TIMEOUT_S))
            recovery.watch()
            os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def an_abort_record_fails_one_decision_of_a_group_whatever_the_clock_says() -> None:
    from datetime import timedelta

    from txstore.atomic import decisions, group_commit, recovery
    from txstore.conf import get_cluster
    from txstore.errors import Conflict

    store = get_cluster()
    branch = decisions.Branch(decisions.prefix(store), "", ("", 0), "other", "elsewhere", decisions.now())
    groups = [[branch._replace(row=decisions.new_row(decisions.user(store))) for _ in BOTH] for _ in range(3)]
    decisions.record_abort(store, groups[1][1].row, "other")
    with ThreadPoolExecutor(3) as pool:
        responses = [pool.submit(group_commit.decide, branches) for branches in groups]
        eventually(lambda: group_commit._queue.qsize() >= 3)
        with patch("threading.Thread.start", side_effect=RuntimeError), pytest.raises(RuntimeError):
            recovery.watch()
        recovery.watch()  # starts the thread that writes them
    assert [type(each.exception()) for each in responses] == [type(None), Conflict, type(None)]
    rows = [each.row for branches in groups for each in branches]
    decisions.record_abort(store, rows[0], "other")
    assert [decisions.is_commit(store, row) for row in rows] == [True, True, False, False, True, True]
    assert decisions.transaction_of(store, rows[0]) == responses[0].result().transaction
    for days in (-30, 30):
        late = branch._replace(row=decisions.new_row(decisions.user(store)))
        with patch.object(decisions, "now", return_value=branch.prepared + timedelta(days=days)):
            decisions.record_abort(store, late.row, "other")
            recovery.delete_decisions("left")
        with pytest.raises(Conflict):
            group_commit.decide([late])
    with pytest.raises(Conflict):
        group_commit.decide(
            [
                branch._replace(
                    row=decisions.new_row(decisions.user(store)), prepared=branch.prepared - timedelta(hours=1)
                )
            ]
        )
    decisions.delete(store, rows)


CASES = [
    an_abort_record_fails_one_decision_of_a_group_whatever_the_clock_says,
    a_transaction_in_on_commit_is_atomic_too,
    a_deadlock_with_a_deferred_constraint_ends,
    a_program_that_is_late_runs_its_function_again,
    a_transaction_that_takes_a_role_is_committed_at_once,
    another_users_prepared_transaction_does_not_stop_recovery,
    an_interrupted_snapshot_leaves_no_lock,
    a_snapshot_refuses_a_standby,
    a_process_forked_during_recovery_does_not_hang,
]

if __name__ == "__main__":
    configure(**json.loads(sys.argv[2]))
    next(case for case in CASES if case.__name__ == sys.argv[1])()
