"""Defines more cases like those in atomic_cases.py, for what a transaction does without getting a transaction id."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import psycopg
import pytest
from django.db import IntegrityError, OperationalError, connections

from tests.e2e.databases.atomic_cases import BOTH, assert_raises, insert_in_store, visible
from tests.support.atomic_worker import configure
from tests.support.waiting import TIMEOUT_S

ADDRESSES: dict[str, str] = {}
# Each statement takes a lock, and the other one fails while that lock is held.
LOCKS = {
    "SELECT pg_advisory_xact_lock(7)": "SELECT 1 / pg_try_advisory_xact_lock(7)::int",
    "SELECT pg_advisory_xact_lock_shared(7, 7)": "SELECT 1 / pg_try_advisory_xact_lock(7, 7)::int",
    "LOCK TABLE accounts IN SHARE MODE": "LOCK TABLE accounts NOWAIT",
    "SELECT FROM accounts WHERE id = 7 FOR UPDATE": "SELECT FROM accounts WHERE id = 7 FOR UPDATE NOWAIT",
}


def run(alias: str, sql: str) -> list[tuple[Any, ...]]:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


def is_locked(alias: str, probe: str) -> bool:
    try:
        with psycopg.connect(ADDRESSES[alias]) as other:
            other.execute(probe)
    except psycopg.errors.LockNotAvailable, psycopg.errors.DivisionByZero:
        return True
    return False


def a_lock_lasts_until_the_other_database_has_committed() -> None:
    """The writer is used before and after the lock is taken, and comes first or last in every other order."""
    from txstore.atomic import distributed_atomic

    observed: list[bool] = []

    def observe(is_held: Callable[[], bool], execute: Callable[..., object], sql: str, *args: object) -> object:
        if sql.startswith("COMMIT PREPARED"):
            observed.append(is_held())
        return execute(sql, *args)

    for locker, writer in (BOTH, BOTH[::-1]):
        for lock, probe in LOCKS.items():
            observed.clear()
            is_held = partial(is_locked, locker, probe)
            with connections[writer].execute_wrapper(partial(observe, is_held)), distributed_atomic(using=BOTH):
                run(writer, "SELECT 1")
                run(locker, lock)
                run(writer, "UPDATE accounts SET balance = balance WHERE id = 8")
            assert (observed, is_held()) == ([True], False), (locker, lock)


def a_lock_lasts_while_another_session_finishes_the_writer() -> None:
    from txstore.atomic import distributed_atomic

    lock, probe = next(iter(LOCKS.items()))
    observed: list[bool] = []

    def busy_once(execute: Callable[..., object], sql: str, *args: object) -> object:
        if sql.startswith("COMMIT PREPARED"):
            observed.append(is_locked("left", probe))
            if len(observed) == 1:
                raise OperationalError from psycopg.errors.ObjectNotInPrerequisiteState()
        return execute(sql, *args)

    with connections["right"].execute_wrapper(busy_once), distributed_atomic(using=BOTH):
        run("left", lock)
        run("right", "INSERT INTO moves VALUES ('busy')")
    assert (observed, visible("busy")) == ([True, True], [False, True, False])


def a_notification_is_sent_only_after_the_commit() -> None:
    from txstore.atomic import distributed_atomic

    def refuse(execute: Callable[..., object], sql: str, *args: object) -> object:
        if "PREPARE TRANSACTION" in sql:
            raise IntegrityError
        return execute(sql, *args)

    @distributed_atomic(using=BOTH)
    def work(id: str) -> None:
        run("left", f"NOTIFY moved, '{id}'")
        run("right", f"INSERT INTO moves VALUES ('{id}')")
        insert_in_store(id)

    with psycopg.connect(ADDRESSES["left"], autocommit=True) as listener:
        listener.execute("LISTEN moved")
        with pytest.raises(IntegrityError), connections["right"].execute_wrapper(refuse):
            work("not notified")
        work("notified")
        assert [each.payload for each in listener.notifies(timeout=TIMEOUT_S, stop_after=1)] == ["notified"]
    assert visible("notified") == [False, True, True]


def a_serialization_failure_of_the_only_writer_undoes_the_rest() -> None:
    from txstore.atomic import distributed_atomic

    begin = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT sum(balance) FROM accounts"
    touch = "UPDATE accounts SET balance = balance WHERE id = {}"

    def conflict(execute: Callable[..., object], sql: str, *args: object) -> object:
        result = execute(sql, *args)
        if "SET CONSTRAINTS" in sql:  # only COMMIT is left to notice it
            other.commit()
        return result

    def work() -> None:
        with connections["right"].execute_wrapper(conflict), distributed_atomic(using=BOTH):
            run("right", begin)
            other.execute(f"{begin}; {touch.format(10)}")
            run("right", touch.format(9))
            run("left", "SET application_name = 'committed'")

    with psycopg.connect(ADDRESSES["right"]) as other:
        assert_raises("could not serialize", work)
    assert run("left", "SHOW application_name") != [("committed",)]


def a_write_that_cannot_be_prepared_commits_only_alone() -> None:
    from txstore.atomic import distributed_atomic

    port = connections["left"].settings_dict["PORT"]
    run(
        "left",
        f"""CREATE EXTENSION postgres_fdw;
        CREATE SERVER remote FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}');
        CREATE USER MAPPING FOR postgres SERVER remote OPTIONS (user 'postgres');
        CREATE FOREIGN TABLE remote_moves (id TEXT) SERVER remote OPTIONS (table_name 'moves');
        CREATE FUNCTION add_move(id TEXT) RETURNS VOID LANGUAGE sql AS 'INSERT INTO moves VALUES (id)'""",
    )
    writes = {
        "foreign": "INSERT INTO remote_moves VALUES ('foreign')",
        "held": "DECLARE late CURSOR WITH HOLD FOR SELECT add_move('held')",
    }

    @distributed_atomic(using=BOTH)
    def work(in_left: str, in_right: str) -> None:
        run("left", in_left)
        run("right", in_right)

    for id, write in writes.items():
        assert_raises("cannot PREPARE", partial(work, write, f"INSERT INTO moves VALUES ('{id}')"))
        assert visible(id) == [False] * 3
        work(write, "SELECT 1")
        assert visible(id) == [True, False, False]
    work("TABLE remote_moves", "INSERT INTO moves VALUES ('read')")  # neither the old cursor nor a read is a write
    assert visible("read") == [False, True, False]


def a_lock_that_was_lost_aborts_the_transaction() -> None:
    from txstore.atomic import distributed_atomic

    @distributed_atomic(using=BOTH)
    def work() -> None:
        [(pid, _)] = run("left", "SELECT pg_backend_pid(), pg_advisory_xact_lock(7)")
        run("right", "INSERT INTO moves VALUES ('lost')")
        with psycopg.connect(ADDRESSES["left"]) as other:
            other.execute("SELECT pg_terminate_backend(%s, %s)", [pid, int(TIMEOUT_S * 1000)])

    with pytest.raises(OperationalError):
        work()
    assert visible("lost") == [False] * 3


CASES = [
    a_lock_lasts_until_the_other_database_has_committed,
    a_lock_lasts_while_another_session_finishes_the_writer,
    a_lock_that_was_lost_aborts_the_transaction,
    a_notification_is_sent_only_after_the_commit,
    a_serialization_failure_of_the_only_writer_undoes_the_rest,
    a_write_that_cannot_be_prepared_commits_only_alone,
]

if __name__ == "__main__":
    configure(**json.loads(sys.argv[2]))
    ADDRESSES.update(json.loads(sys.argv[2])["databases"])
    next(case for case in CASES if case.__name__ == sys.argv[1])()
