"""Defines more cases like those in atomic_cases.py, in which several threads pass locks on to each other."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import Mock, patch

import psycopg
from django.db import connections, transaction

from tests.e2e.databases.atomic_cases import BOTH
from tests.e2e.databases.atomic_effects import run
from tests.support.atomic_worker import configure

THREADS = 4
ROUNDS = 10


def in_threads(work: Callable[[int], object], threads: int = THREADS) -> None:
    """Runs ROUNDS transactions in each thread. `work` gets the thread's number."""
    from txstore.atomic import distributed_atomic

    def repeat(number: int) -> None:
        try:
            for _ in range(ROUNDS):
                distributed_atomic(using=BOTH)(work)(number)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(repeat, range(threads)))


def balance(alias: str, account: int) -> int:
    return run(alias, f"SELECT balance FROM accounts WHERE id = {account}")[0][0]


def increment(alias: str, account: int) -> None:
    """Reads and then writes, which loses updates unless a lock guards it."""
    run(alias, f"UPDATE accounts SET balance = {balance(alias, account) + 1} WHERE id = {account}")


def assert_no_update_is_lost(work: Callable[[int], object], *counters: tuple[str, int]) -> None:
    before = [balance(*counter) for counter in counters]
    in_threads(work)
    counts = [balance(*counter) - old for counter, old in zip(counters, before, strict=True)]
    assert counts == [THREADS * ROUNDS] * len(counters), counts


def a_lock_in_the_store_guards_a_database() -> None:
    from txstore.conf import get_cluster
    from txstore.transactions import current_transaction

    def work(_: int) -> None:
        txn = current_transaction()
        run("right", "SELECT 1")
        txn.execute("SELECT id FROM moves WHERE id = 'guard' FOR UPDATE")
        increment("right", 300)

    get_cluster().execute("INSERT INTO moves VALUES ('guard') ON CONFLICT DO NOTHING")
    assert_no_update_is_lost(work, ("right", 300))


def a_write_guards_a_database_that_commits_later() -> None:
    def work(_: int) -> None:
        run("right", "SELECT 1")
        run("left", "UPDATE accounts SET balance = balance + 1 WHERE id = 301")
        increment("right", 301)

    assert_no_update_is_lost(work, ("left", 301), ("right", 301))


def two_databases_guard_each_other() -> None:
    """Each thread needs one of the two locks, and also holds one of its own in the other database."""

    def work(number: int) -> None:
        locker, writer = BOTH if number % 2 else BOTH[::-1]
        run(writer, f"SELECT pg_advisory_xact_lock(302, {number})")
        run(locker, "SELECT pg_advisory_xact_lock(302)")
        increment(writer, 302)
        increment(writer, 302)
        run(locker, f"UPDATE accounts SET balance = balance WHERE id = {310 + number}")

    assert_no_update_is_lost(work, ("left", 302), ("right", 302))


def a_block_asks_only_when_it_changes_the_database() -> None:
    from txstore.atomic import commands, distributed_atomic

    for aliases, expected in ((["left"] * 3, []), (["left", "left", "right", "right", "left"], ["right", "left"])):
        with (
            patch.object(commands, "ask", return_value=[]) as ask,
            distributed_atomic(using=BOTH),
            distributed_atomic(using=BOTH),
        ):
            for alias in aliases:
                increment(alias, 303)
        assert [call.args[0].alias for call in ask.call_args_list] == expected, ask.call_args_list
    balance("right", 303)  # any statement outside a block may leave a lock
    with patch.object(commands, "ask", return_value=[]) as ask, distributed_atomic(using=BOTH):
        increment("left", 303)
    assert [call.args[0].alias for call in ask.call_args_list] == ["right"]


def the_wait_leaves_the_transaction_as_it_was() -> None:
    from txstore.atomic import distributed_atomic

    with distributed_atomic(using=BOTH):
        run("right", "SET LOCAL lock_timeout = '1min'")
        increment("left", 304)
        run("right", "set transaction isolation level serializable")  # this must precede every query
        with connections["right"].connection.pipeline():
            connections["right"].cursor().execute("UPDATE accounts SET balance = 0 WHERE id = 304")
    assert balance("right", 304) == 0


@contextmanager
def half_committed(account: int) -> Iterator[int]:
    """Increments the account in both databases, and yields its new balance in `right`.

    That branch stays prepared until somebody pauses to wait for it.
    """
    from txstore.atomic import barrier, commands, distributed_atomic

    finish = commands.finish
    prepared: list[str] = []

    def only_left(connection: Any, command: str, name: str) -> bool:
        if connection.alias == "left":
            return finish(connection, command, name)
        prepared.append(name)
        return False

    def commit_right(_: float = 0.0) -> None:
        with psycopg.connect(**connections["right"].get_connection_params(), autocommit=True) as other:
            for (name,) in other.execute("SELECT gid FROM pg_prepared_xacts WHERE gid = %s", prepared).fetchall():
                other.execute(f"COMMIT PREPARED '{name}'")

    with patch.object(commands, "finish", only_left), distributed_atomic(using=BOTH):
        for alias in BOTH:
            increment(alias, account)
        expected = balance("right", account)
    try:
        with patch.object(barrier, "time", Mock(wraps=time, sleep=commit_right)):
            yield expected
    finally:
        commit_right()


def by_callproc(cursor: Any, sql: str) -> int:
    cursor.callproc("query_to_xml", [sql, False, True, ""])
    return int(cursor.fetchone()[0].split("<balance>")[1].split("<")[0])


def by_copy(cursor: Any, sql: str) -> int:
    with cursor.copy(f"COPY ({sql}) TO STDOUT") as copy:
        ((value,),) = copy.rows()
    return int(value)


def by_stream(cursor: Any, sql: str) -> int:
    ((value,),) = cursor.stream(sql)
    return value


def by_executemany(cursor: Any, sql: str) -> int:
    cursor.cursor.executemany(sql, [()], returning=True)
    return cursor.fetchone()[0]


def by_server_cursor(cursor: Any, sql: str) -> int:
    with cursor.connection.cursor("named") as named:
        return named.execute(sql).fetchone()[0]


def by_pipeline(cursor: Any, sql: str) -> int:
    with cursor.connection.pipeline():
        return cursor.connection.execute(sql).fetchone()[0]


def by_execute(cursor: Any, sql: str) -> int:
    cursor.execute(sql)
    return cursor.fetchone()[0]


def each_way_to_a_connection_passes_a_lock_on() -> None:
    """Each way takes the lock once, and once reads under it. The cursors are older than the block."""
    from txstore.atomic import distributed_atomic

    left, right = (connections[alias].cursor() for alias in BOTH)
    sql = "SELECT balance FROM accounts WHERE id = 305"
    locking = "SELECT balance, pg_advisory_xact_lock(305) FROM accounts WHERE id = 305"
    stale = []
    for way in (by_callproc, by_copy, by_stream, by_executemany, by_server_cursor, by_pipeline):
        for lock, read in ((way, by_execute), (by_execute, way)):
            with half_committed(305) as expected, distributed_atomic(using=BOTH):
                lock(left, f"SELECT balance FROM ({locking}) AS locked")
                if read(right, sql) != expected:
                    stale.append((lock.__name__, read.__name__))
    assert stale == []


def a_running_statement_passes_its_locks_on() -> None:
    from txstore.atomic import distributed_atomic

    def parameters() -> Iterator[list[int]]:
        yield [balance("right", 306)]

    sql = "SELECT balance FROM accounts WHERE id = 306 FOR UPDATE"
    for rows in (lambda: connections["left"].cursor().stream(sql), lambda: fetched(sql)):
        with half_committed(306) as expected, distributed_atomic(using=BOTH):
            assert [balance("right", 306) for _ in rows()] == [expected]
    with half_committed(306) as expected, distributed_atomic(using=BOTH):
        run("left", sql)
        connections["left"].cursor().executemany("UPDATE accounts SET balance = %s WHERE id = 306", parameters())
        assert balance("left", 306) == expected


def fetched(sql: str) -> Iterator[object]:
    """Yields the rows of a server-side cursor in `left`, which it fetches after a statement in `right`."""
    with connections["left"].chunked_cursor() as cursor:
        cursor.execute(sql)
        run("right", "SELECT 1")
        yield from cursor


def a_named_lock_guards_a_database() -> None:
    from txstore.atomic import distributed_atomic
    from txstore.conf import get_cluster
    from txstore.locks import locked

    read = distributed_atomic(using=["right"])(lambda: balance("right", 307))
    with half_committed(307) as expected:
        assert locked("guard")(read)() == expected
    with half_committed(307) as expected, get_cluster().lock("guard"):
        assert read() == expected
    with half_committed(307) as expected, distributed_atomic(using=BOTH):
        run("right", "SELECT 1")
        with get_cluster().lock("guard"):
            assert read() == expected
    with half_committed(307) as expected:
        assert read() == expected - 1  # without a lock, it does not wait


def increment_under(lock: str) -> None:
    """Increments an account in both databases, in a block that has the lock in the way that `lock` names."""
    from txstore.atomic import distributed_atomic

    with ExitStack() as stack:
        if lock.startswith("before, in "):
            run(lock.rpartition(" ")[2], "SELECT pg_advisory_lock(308)")
        elif lock == "around":
            stack.enter_context(transaction.atomic("further"))
            run("further", "SELECT pg_advisory_xact_lock(308)")
        stack.enter_context(distributed_atomic(using=BOTH))
        if lock.startswith("within, in "):
            run("left", "SELECT 1")
            run(lock.rpartition(" ")[2], "SELECT pg_advisory_lock(308)")
        elif lock == "of the transaction":
            run("left", "SELECT pg_advisory_xact_lock(308)")
        for alias in BOTH:
            increment(alias, 308)
    for alias in (*BOTH, "further"):
        run(alias, "SELECT pg_advisory_unlock_all()")


def die_under(lock: str) -> None:
    from txstore.atomic import commands

    commands.finish = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    increment_under(lock)


def a_lock_outside_the_block_outlasts_a_killed_holder() -> None:
    """`further` is an alias of the database `left` that is part of no block."""
    from txstore.atomic import recovery

    before = [balance(alias, 308) for alias in BOTH]
    pairs = [
        ("before, in left", "before, in left"),
        ("before, in further", "of the transaction"),
        ("within, in left", "within, in further"),
        ("around", "around"),
    ]

    def recover(_: float) -> None:
        with ThreadPoolExecutor(1) as pool:
            list(pool.map(recovery.settle, BOTH, [0.0, 0.0]))  # the former holder is known to be dead
            pool.submit(connections.close_all).result()

    for count, (former, following) in enumerate(pairs, 1):
        killed = subprocess.run([sys.executable, "-m", __spec__.name, "die_under", sys.argv[2], former], check=False)
        assert killed.returncode == -signal.SIGKILL
        with patch("txstore.atomic.barrier.time", Mock(wraps=time, sleep=recover)):
            increment_under(following)
        assert [balance(alias, 308) - 2 * count for alias in BOTH] == before, (former, following)


def more_threads_than_sessions_all_commit() -> None:
    """Behind a small pool, those that wait for a commit in `left` would take the session that it needs."""

    def work(number: int) -> None:
        for alias in ("left", "right", "left"):
            increment(alias, 320 + number)

    before = balance("right", 320)
    in_threads(work, threads=8)
    assert balance("right", 320) == before + ROUNDS


CASES = [
    a_lock_in_the_store_guards_a_database,
    a_write_guards_a_database_that_commits_later,
    two_databases_guard_each_other,
    a_block_asks_only_when_it_changes_the_database,
    the_wait_leaves_the_transaction_as_it_was,
    each_way_to_a_connection_passes_a_lock_on,
    a_running_statement_passes_its_locks_on,
    a_named_lock_guards_a_database,
    a_lock_outside_the_block_outlasts_a_killed_holder,
]

if __name__ == "__main__":
    settings = json.loads(sys.argv[2])
    settings["databases"]["further"] = settings["databases"]["left"]
    configure(**settings)
    cases = {case.__name__: case for case in [*CASES, more_threads_than_sessions_all_commit, die_under]}
    cases[sys.argv[1]](*sys.argv[3:])
