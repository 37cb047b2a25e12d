"""Defines the cases of test_atomic.py. Run one with `python -m tests.e2e.databases.atomic_cases NAME JSON`.

Each case runs in its own process, as a separate Django project. Its databases are `left`, `right`, and `bare`, whose
server does not allow prepared transactions.
"""

from __future__ import annotations

import json
import random
import re
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tests.support.atomic_worker import DATABASES, configure
from tests.support.waiting import TIMEOUT_S, eventually

BOTH = list(DATABASES)


def move(id: str, amount: int = 1, aliases: tuple[str, ...] = DATABASES) -> None:
    from django.db import connections

    for alias, change in zip(aliases, (-amount, amount), strict=False):
        with connections[alias].cursor() as cursor:
            cursor.execute("INSERT INTO moves VALUES (%s)", [id])
            cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = 200", [change])


def visible(id: str) -> list[bool]:
    """Returns whether each database, and then the store, contains the move."""
    from django.db import connections

    from txstore.conf import get_cluster

    found = []
    for alias in DATABASES:
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT count(*) FROM moves WHERE id = %s", [id])
            found.append(cursor.fetchone()[0] == 1)
    return [*found, len(get_cluster().query("SELECT id FROM moves WHERE id = $1", [id])) == 1]


def assert_raises(message: str, work: Callable[[], object]) -> None:
    """Asserts that `work` raises an error that contains `message`."""
    with pytest.raises(Exception, match=re.escape(message)):
        work()


def insert_in_store(id: str) -> None:
    from txstore.transactions import current_transaction

    current_transaction().execute("INSERT INTO moves (id) VALUES ($1)", [id])


def all_take_part() -> None:
    from django.db import transaction

    from txstore.atomic import distributed_atomic
    from txstore.transactions import on_commit

    observed: list[list[bool]] = []

    @distributed_atomic(using=BOTH)
    def work() -> int:
        transaction.on_commit(lambda: observed.append(visible("all")), using="right")
        on_commit(lambda: observed.append(visible("all")))
        move("all")
        insert_in_store("all")
        return 7

    assert work() == 7
    assert observed == [[True] * 3] * 2


def the_trace_shows_what_the_databases_did() -> None:
    from txstore.atomic import distributed_atomic
    from txstore.atomic.decisions import prefix
    from txstore.conf import get_cluster
    from txstore.transactions import current_transaction

    def decisions() -> set[tuple[object, ...]]:
        rows = get_cluster().query("SELECT id, part FROM txstore_decisions WHERE database <> 'veto'")
        return {tuple(row) for row in rows}

    prefix(get_cluster())  # creates the table, if this case is the first
    existing = decisions()
    with distributed_atomic(using=BOTH):
        move("traced")
        insert_in_store("traced")
        id = current_transaction().id
    wanted = {(alias, step) for alias in BOTH for step in ("prepared", "committed")}
    eventually(lambda: wanted <= {(step.group, step.step) for step in get_cluster().trace(id).steps})
    assert decisions() <= existing


def one_database_and_the_store() -> None:
    from txstore.atomic import distributed_atomic

    with distributed_atomic(using=BOTH):
        move("one", aliases=("left",))
        insert_in_store("one")
    assert visible("one") == [True, False, True]


def the_store_alone() -> None:
    from txstore.atomic import distributed_atomic

    with distributed_atomic(using=BOTH):
        insert_in_store("alone")
    assert visible("alone") == [False, False, True]


def an_exception_undoes_all() -> None:
    from django.db import transaction

    from txstore.atomic import distributed_atomic

    def work() -> None:
        with distributed_atomic(using=BOTH):
            transaction.on_commit(lambda: print("on_commit was called"), using="left")
            move("undone")
            insert_in_store("undone")
            raise ValueError("enough")

    assert_raises("enough", work)
    assert visible("undone") == [False] * 3


def an_inner_block_undoes_only_its_own_changes() -> None:
    from txstore.atomic import distributed_atomic

    def inner() -> None:
        with distributed_atomic(using=BOTH):
            move("inner")
            insert_in_store("inner")
            raise ValueError("enough")

    with distributed_atomic(using=BOTH):
        assert_raises("enough", inner)
        move("outer")
        insert_in_store("outer")
        assert_raises("enough", inner)
    assert visible("outer") == [True] * 3
    assert visible("inner") == [False] * 3


def an_inner_block_with_a_caught_error_is_undone_everywhere() -> None:
    """Like Django's `atomic` in one database, the block rolls back without raising."""
    from django.db import IntegrityError, connections, transaction

    from txstore.atomic import distributed_atomic

    with distributed_atomic(using=BOTH):
        move("kept")
        insert_in_store("kept")
        with distributed_atomic(using=BOTH):
            move("caught")
            insert_in_store("caught")
            with pytest.raises(IntegrityError), transaction.atomic("left", savepoint=False):  # as in Model.save
                connections["left"].cursor().execute("INSERT INTO moves VALUES ('kept')")
    assert visible("kept") == [True] * 3
    assert visible("caught") == [False] * 3


def one_database_is_not_prepared() -> None:
    from txstore.atomic import coordinator, distributed_atomic

    coordinator._decide = None  # type: ignore[assignment]
    with distributed_atomic(using=BOTH):
        move("single", aliases=("right",))
    assert visible("single") == [False, True, False]


def unsupported_uses_are_refused() -> None:
    from django.db import connections, transaction

    from txstore.atomic import distributed_atomic
    from txstore.transactions import transactional

    def atomic(work: Callable[[], object], *aliases: str) -> Callable[[], object]:
        return distributed_atomic(using=aliases or BOTH)(work)

    with transaction.atomic("left"):
        assert_raises("Leave out the outer atomic()", atomic(lambda: move("x")))
    assert_raises("is not PostgreSQL", atomic(lambda: None, "left", "lite"))
    assert_raises("doesn't exist", atomic(lambda: None, "left", "nowhere"))
    assert_raises("must name right", atomic(atomic(lambda: None), "left"))
    assert_raises("Let distributed_atomic be the outer one", transactional(atomic(lambda: move("x"))))
    for sql in ("COMMIT", "/* at last */ COMMIT", "-- at last\nCOMMIT", "; COMMIT"):
        assert_raises(
            "commits all databases together", atomic(lambda sql=sql: connections["left"].cursor().execute(sql))
        )
    for end in ("COMMIT", "COMMIT; BEGIN", "END AND CHAIN", "ROLLBACK; BEGIN", "ROLLBACK AND CHAIN"):
        several = atomic(lambda end=end: connections["left"].cursor().execute(f"SELECT 1; {end}"))
        assert_raises("has ended the transaction of the database left", several)
    with distributed_atomic(using=BOTH):
        for cursor in (connections["left"].cursor(), connections["left"].chunked_cursor()):
            with cursor:
                cursor.execute("SELECT '; COMMIT'")
                assert cursor.fetchall() == [("; COMMIT",)]
    connections["left"].set_autocommit(False)
    assert_raises("autocommit is off", atomic(lambda: None))
    connections["left"].set_autocommit(True)
    assert_raises(
        "max_prepared_transactions = 100", atomic(lambda: move("x", aliases=("left", "bare")), "left", "bare")
    )
    assert visible("x") == [False] * 3


def lock(alias: str, id: int) -> None:
    from django.db import connections

    with connections[alias].cursor() as cursor:
        cursor.execute("UPDATE accounts SET balance = balance + 1 WHERE id = %s", [id])


def a_deadlock_between_databases_ends() -> None:
    """Each thread holds the lock that the other needs. The younger transaction is retried."""
    from django.db import connections

    from txstore.atomic import distributed_atomic

    both_hold = threading.Barrier(2)
    one_has_ended = threading.Event()
    calls: list[str] = []

    @distributed_atomic(using=BOTH)
    def work(first: str, second: str) -> None:
        calls.append(first)
        if len(calls) > 2:  # a quick retry could meet the older transaction, and rightly lose again
            assert one_has_ended.wait(TIMEOUT_S), "the older transaction has not gone on"
        lock(first, 150)
        if len(calls) <= 2:
            both_hold.wait(TIMEOUT_S)
        lock(second, 150)

    def in_thread(*aliases: str) -> None:
        try:
            work(*aliases)
            one_has_ended.set()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as pool:
        for done in [pool.submit(in_thread, "left", "right"), pool.submit(in_thread, "right", "left")]:
            done.result()
    assert len(calls) == 3, calls


def a_block_in_a_deadlock_raises() -> None:
    """The older transaction continues, and the younger block raises because it cannot be retried."""
    from django.db import connections, transaction

    from txstore.atomic import distributed_atomic

    has_begun = threading.Event()
    younger_locked = threading.Event()

    def older() -> None:
        try:
            with distributed_atomic(using=BOTH):
                lock("left", 151)
                has_begun.set()
                younger_locked.wait(TIMEOUT_S)
                lock("right", 151)
        finally:
            connections.close_all()

    def younger() -> None:
        with distributed_atomic(using=BOTH):
            lock("right", 151)
            younger_locked.set()
            lock("left", 151)

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(older)
        has_begun.wait(TIMEOUT_S)
        assert_raises("deadlock detected between databases", younger)
        done.result()
    assert not transaction.get_connection("left").in_atomic_block


def run_transfers(number: int, stopping: threading.Event) -> None:
    """Moves money between this thread's own accounts in both databases."""
    from django.db import connections

    from txstore.atomic import distributed_atomic

    rng = random.Random(number)
    try:
        while not stopping.is_set():
            with distributed_atomic(using=BOTH):
                for alias, change in zip(DATABASES, rng.choice([(-1, 1), (1, -1)]), strict=True):
                    with connections[alias].cursor() as cursor:
                        sql = "UPDATE accounts SET balance = balance + %s WHERE id = %s"
                        cursor.execute(sql, [change, 160 + number])
    finally:
        connections.close_all()


def total() -> int:
    from django.db import connections

    found = 0
    for alias in DATABASES:
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT sum(balance) FROM accounts")
            found += cursor.fetchone()[0]
    return found


def a_snapshot_shows_each_move_in_all_databases_or_in_none() -> None:
    from txstore.atomic import distributed_snapshot

    visible = distributed_snapshot(using=BOTH)(total)
    expected = visible()
    stopping = threading.Event()
    with ThreadPoolExecutor(4) as pool:
        moving = [pool.submit(run_transfers, number, stopping) for number in range(4)]
        try:
            snapshots = torn = 0
            while snapshots < 20 or not torn:  # a plain read must see a torn sum, or this case could not fail
                assert visible() == expected
                snapshots += 1
                torn += any(total() != expected for _ in range(20))
                for ended in filter(Future.done, moving):
                    ended.result()  # a thread that ends before it is stopped has failed
        finally:
            stopping.set()
        for done in moving:
            done.result()


def a_snapshot_takes_two_aliases_of_one_database() -> None:
    from django.db import connections

    from txstore.atomic import distributed_snapshot

    connections.settings["again"] = connections.settings["left"]
    assert distributed_snapshot(using=["left", "again", "right"])(total)() > 0


def a_snapshot_only_reads() -> None:
    from django.db import InternalError, transaction

    from txstore.atomic import distributed_snapshot

    def writes() -> None:
        with distributed_snapshot(using=BOTH):
            lock("left", 1)

    with pytest.raises(InternalError, match="read-only"):
        writes()
    with transaction.atomic("left"):
        assert_raises("Leave out the outer atomic()", distributed_snapshot(using=BOTH)(total))


def a_test_case_of_django_keeps_only_the_stores_part() -> None:
    from django.test import TestCase

    from txstore.atomic import distributed_atomic, distributed_snapshot

    @distributed_atomic(using=BOTH)
    def work(id: str) -> None:
        move(id)
        insert_in_store(id)
        if id == "failed in a test":
            raise ValueError(id)

    class Case(TestCase):
        databases = frozenset(BOTH)

    Case.setUpClass()  # this opens the atomic blocks that Django's tests never commit
    work("in a test")
    assert_raises("failed in a test", lambda: work("failed in a test"))
    with distributed_snapshot(using=BOTH):
        assert (visible("in a test"), visible("failed in a test")) == ([True] * 3, [False] * 3)
    Case.tearDownClass()
    assert visible("in a test") == [False, False, True]


CASES = [
    all_take_part, the_trace_shows_what_the_databases_did, one_database_and_the_store, the_store_alone,
    an_exception_undoes_all, an_inner_block_undoes_only_its_own_changes,
    an_inner_block_with_a_caught_error_is_undone_everywhere, one_database_is_not_prepared,
    unsupported_uses_are_refused, a_deadlock_between_databases_ends, a_block_in_a_deadlock_raises,
    a_snapshot_shows_each_move_in_all_databases_or_in_none, a_snapshot_only_reads,
    a_snapshot_takes_two_aliases_of_one_database, a_test_case_of_django_keeps_only_the_stores_part,
]  # fmt: skip

if __name__ == "__main__":
    configure(**json.loads(sys.argv[2]))
    next(case for case in CASES if case.__name__ == sys.argv[1])()
