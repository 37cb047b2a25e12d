"""Defines more cases like those in atomic_cases.py, on servers of their own that fail, and that are copied.

Only the case's own process knows these servers, and it settles them step by step, without background threads.
"""

from __future__ import annotations

import itertools
import json
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest
from django.db import Error, OperationalError, connections

from tests.e2e.databases.atomic_cases import insert_in_store
from tests.e2e.databases.atomic_effects import run
from tests.support.atomic_worker import configure, database
from tests.support.postgres import PostgresServer

PAIR = ["shop", "billing"]
servers = ExitStack()


def start(alias: str, copy_of: PostgresServer | None = None) -> PostgresServer:
    """Starts a server, and points the alias to it."""
    server = PostgresServer("max_prepared_transactions=4", "shared_buffers=16MB", "fsync=off", copy_of=copy_of)
    servers.callback(server.end)
    server.start()
    point(alias, server)
    run(alias, "CREATE TABLE IF NOT EXISTS entries (id INT)")
    return server


def point(alias: str, server: PostgresServer) -> None:
    config = connections.configure_settings({"default": database(server.address)})["default"]
    connections.settings.setdefault(alias, config).update(config)
    connections[alias].close()


def commit(in_billing: Callable[[], object], in_shop: str = "INSERT INTO entries VALUES (1)") -> None:
    """Commits a transaction. `in_billing` runs after the decision, and that database's COMMIT PREPARED then fails."""
    from txstore.atomic import distributed_atomic

    def interrupt(execute: Callable[..., object], sql: str, *args: object) -> object:
        if sql.startswith("COMMIT PREPARED"):
            in_billing()
            raise Error("the connection broke")
        return execute(sql, *args)

    with connections["billing"].execute_wrapper(interrupt), distributed_atomic(using=PAIR):
        run("shop", in_shop)
        run("billing", "INSERT INTO entries VALUES (1)")


def settle(alias: str) -> int:
    """Runs a whole round of recovery, and returns the number of entries afterwards."""
    from txstore.atomic import recovery

    connections[alias].close()
    recovery.settle(alias, 0.0)
    recovery.clean_up()
    recovery.delete_decisions(alias)
    return run(alias, "SELECT count(*) FROM entries")[0][0]


def markers() -> list[str]:
    """Returns the column `database` of this process's decisions."""
    from txstore.atomic import decisions
    from txstore.conf import get_cluster

    id, _ = decisions.new_row(decisions.user(get_cluster()))
    return [marker for (marker,) in get_cluster().query("SELECT database FROM txstore_decisions WHERE id = $1", [id])]


def a_copy_does_not_delete_the_decision_of_its_original() -> None:
    billing = start("billing")
    shop = start("shop", copy_of=billing)
    commit(billing.kill)
    assert settle("shop") == 1
    point("billing", shop)  # the address now leads to a copy that has never had the branch
    settle("billing")
    billing.start()
    point("billing", billing)
    assert (settle("billing"), markers()) == (1, ["kept"])


def a_copy_of_a_prepared_branch_commits_as_its_original_does() -> None:
    """Such a copy is also what a promoted standby has."""
    start("shop")
    billing = start("billing")
    commit(lambda: start("standby", copy_of=billing))
    assert [settle(alias) for alias in ("standby", "billing", "shop")] == [1, 1, 1]


def a_decision_is_deleted_if_its_server_has_not_restarted() -> None:
    from txstore.atomic import recovery

    start("shop")
    start("billing")
    commit(lambda: None)
    recovery.cleanup_queue.clear()  # as if the program had died
    assert ([settle(alias) for alias in PAIR], markers()) == ([1, 1], [])


def a_decision_of_an_earlier_release_is_settled() -> None:
    """Its identity of a database lacks the server's run, and so is the same for a copy."""
    from txstore.atomic import commands, recovery

    billing = start("billing")
    start("shop", copy_of=billing)
    [(old,)] = run("shop", "SELECT system_identifier || '/5' FROM pg_control_system()")
    with patch.object(commands, "EFFECTS", commands.EFFECTS.replace(commands.IDENTITY, f"'{old}'")):
        commit(lambda: None)
    assert markers() == [old, old]
    recovery.cleanup_queue.clear()
    assert ([settle(alias) for alias in PAIR], markers()) == ([1, 1], ["kept", "kept"])


def recovery_keeps_a_lock_until_the_other_database_has_committed() -> None:
    start("shop")
    billing = start("billing")
    commit(billing.kill, in_shop="SELECT pg_advisory_xact_lock(7)")
    settle("shop")
    assert run("shop", "SELECT pg_try_advisory_xact_lock(7)") == [(False,)]
    billing.start()
    connections["billing"].close()
    settle("shop")
    assert run("shop", "SELECT pg_try_advisory_xact_lock(7)") == [(True,)]
    assert run("billing", "TABLE entries") == [(1,)]


def die(target: object, name: str) -> None:
    """Writes both databases and the store, and stops where the commit calls this attribute. Its branches stay."""
    from txstore.atomic import distributed_atomic

    with suppress(SystemExit), patch.object(target, name, side_effect=SystemExit), distributed_atomic(using=PAIR):
        for alias in PAIR:
            run(alias, "INSERT INTO entries VALUES (1)")
        insert_in_store(str(uuid4()))


def count_after(lock: Callable[[], object], begin: str = "SELECT 1") -> tuple[int, bool]:
    """Returns how many entries a block sees in `billing` after `lock`, and whether it has waited for recovery."""
    from txstore.atomic import barrier, distributed_atomic

    def recover(_: float) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(settle, "billing").result()
            pool.submit(connections.close_all).result()

    clock = Mock(monotonic=lambda: 0.0, sleep=Mock(side_effect=recover))
    with patch.object(barrier, "time", clock), distributed_atomic(using=PAIR):
        lock()
        run("billing", begin)
        [(count,)] = run("billing", "SELECT count(*) FROM entries")
    return count, clock.sleep.called


def the_next_holder_of_a_lock_waits_for_a_dead_program() -> None:
    from txstore.atomic import barrier, commands, coordinator, distributed_atomic
    from txstore.transactions import current_transaction

    def lock_in_store() -> None:
        current_transaction().execute("SELECT id FROM moves WHERE id = 'dead' FOR UPDATE")

    def lock_at_repeatable_read() -> None:
        run("shop", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        lock_in_shop()

    def lock_by_fetch() -> None:
        cursor = connections["shop"].chunked_cursor()
        cursor.execute("SELECT pg_advisory_xact_lock(7)")
        run("billing", "SELECT 1")
        cursor.fetchall()

    start("shop")
    start("billing")
    lock_in_shop = partial(run, "shop", "SELECT pg_advisory_xact_lock(7)")
    die(coordinator.ClientBranch, "commit")
    assert [count_after(lock_in_shop), count_after(lock_in_store)] == [(0, False)] * 2  # it is not decided
    assert [settle(alias) for alias in PAIR] == [0, 0]

    die(commands, "finish")
    assert count_after(lock_in_shop) == (0, False)  # it still has its locks there
    assert count_after(lock_in_store) == (1, True)
    settle("shop")

    locks = {
        lock_in_shop: "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1",
        lock_at_repeatable_read: "SELECT 1",
        lock_by_fetch: "SELECT 1",
        partial(run, "shop", "LOCK entries"): "SET LOCAL lock_timeout = 0",
    }
    for count, (lock, begin) in enumerate(locks.items(), 2):
        die(commands, "finish")
        settle("shop")
        assert count_after(partial(run, "shop", "TABLE entries")) == (count - 1, False)  # a reader has no lock
        assert count_after(lock, begin) == (count, True)

    die(commands, "finish")
    settle("shop")
    clock = Mock(monotonic=partial(next, itertools.count()))
    with patch.object(barrier, "time", clock), distributed_atomic(using=PAIR):
        lock_in_shop()
        for _ in range(2):  # a caught error does not let the next statement pass
            with pytest.raises(OperationalError, match="prepared in billing and not settled"):
                run("billing", "TABLE entries")
    assert settle("billing") == 6


def two_aliases_of_one_database_commit_and_share_a_snapshot() -> None:
    from txstore.atomic import distributed_snapshot

    point("billing", start("shop"))
    connections["billing"].settings_dict["HOST"] = "localhost"
    commit(lambda: None)
    assert (settle("shop"), settle("billing")) == (2, 2)
    with distributed_snapshot(using=PAIR):
        assert [run(alias, "SELECT count(*) FROM entries") for alias in PAIR] == [[(2,)]] * 2


CASES = [
    a_copy_does_not_delete_the_decision_of_its_original,
    a_copy_of_a_prepared_branch_commits_as_its_original_does,
    a_decision_is_deleted_if_its_server_has_not_restarted,
    a_decision_of_an_earlier_release_is_settled,
    recovery_keeps_a_lock_until_the_other_database_has_committed,
    the_next_holder_of_a_lock_waits_for_a_dead_program,
    two_aliases_of_one_database_commit_and_share_a_snapshot,
]


def main(name: str, settings: dict[str, object]) -> None:
    configure(**settings)
    from txstore.atomic import group_commit, recovery

    threading.Thread(target=group_commit.write_forever, daemon=True).start()
    # A negative age makes even the newest decision old enough.
    with servers, patch.object(recovery, "watch"), patch.object(recovery, "GRACE_S", -60.0):
        next(case for case in CASES if case.__name__ == name)()


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))
