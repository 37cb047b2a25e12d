"""Writes one id to the store and to PostgreSQL in a `distributed_atomic`. Its one argument is a JSON object.

`fault` says what goes wrong. The program prints "hook" after a commit, and the name of an exception.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

import django
import psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction

from tests.support import timeouts
from tests.support.atomic_worker import database


def die(*_: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def print_locks_and_commit() -> None:
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'")
        print(cursor.fetchone())
    connections["billing"].connection.commit()


def move(fault: str) -> None:
    from txstore.transactions import current_transaction

    for alias in ("default", "billing"):
        if not fault.startswith(f"{alias} is "):
            connections[alias].cursor().execute("INSERT INTO moves (id) VALUES (%s)", [fault])
    transaction.on_commit(lambda: print("hook"))
    if fault == "the store refuses the commit":
        connections["default"].cursor().execute("UPDATE moves SET parent = 'none' WHERE id = %s", [fault])
    elif fault == "the store is marked for rollback":
        transaction.set_rollback(True)
    elif fault.endswith("the client is used too"):
        current_transaction().execute("SELECT 1")
    elif fault == "default is only locked":
        connections["default"].cursor().execute("SELECT pg_advisory_xact_lock(7)")
        connections["billing"].commit = print_locks_and_commit
    elif fault == "the code raises":
        raise KeyError
    elif fault == "death before the decision":
        connections["default"].commit = die


def write_under_lost_lock(store: dict[str, Any]) -> None:
    """Writes only to billing. The store's session ends after the block, just before anything is committed."""

    def end_session(execute: Callable[..., object], sql: str, *args: object) -> object:
        if "SET CONSTRAINTS" in sql:
            connections["default"].connection.close()
            with psycopg.connect(**store) as next_holder:
                next_holder.execute("SELECT pg_advisory_xact_lock(8)")
        return execute(sql, *args)

    from txstore.atomic import distributed_atomic

    with connections["billing"].execute_wrapper(end_session), distributed_atomic(using=["default", "billing"]):
        connections["default"].cursor().execute("SELECT pg_advisory_xact_lock(8)")
        connections["billing"].cursor().execute("INSERT INTO moves (id) VALUES ('the lock is lost')")


def read_under_lock() -> None:
    with connections["default"].cursor() as store, connections["billing"].cursor() as billing:
        store.execute("SELECT id FROM moves WHERE id = 'death with a lock' FOR UPDATE")
        billing.execute("SELECT count(*) FROM moves WHERE id = %s", store.fetchone())
        print(billing.fetchone())


def count_in_billing() -> None:
    with connections["billing"].cursor() as billing:
        billing.execute("SELECT count(*) FROM moves WHERE id = 'death with the lock of a session'")
        print(billing.fetchone())


def main(config: dict[str, Any]) -> None:
    store = {"ENGINE": "txstore.backend", "HOST": "127.0.0.1", "PORT": config["port"], "NAME": "moving"}
    store |= {"USER": "admin", "PASSWORD": config["password"]}
    settings.configure(
        DATABASES={"default": store, "billing": database(config["billing"])},
        INSTALLED_APPS=["txstore.atomic"],
        TXSTORE_NODES_AT=config["nodes"],
        TXSTORE_SECRET=config["secret"],
    )
    django.setup()
    timeouts.lengthen_in_application()
    from txstore.atomic import commands, distributed_atomic, recovery

    if config["fault"] == "recovery":
        call_command("settle_prepared", verbosity=0)
        return
    if config["fault"] == "next holder":
        recovery.settle.__defaults__ = (0.0,)  # the former holder is known to be dead
        distributed_atomic(using=["default", "billing"])(read_under_lock)()
        return
    if config["fault"].endswith("the lock of a session"):
        connections["default"].cursor().execute("SELECT pg_advisory_lock(9)")
    if config["fault"] == "next holder of the lock of a session":
        recovery.settle.__defaults__ = (0.0,)
        distributed_atomic(using=["billing"])(count_in_billing)()
        return
    if config["fault"].startswith(("death after the decision", "death with")):
        commands.finish = die
    try:
        if config["fault"] == "the lock is lost":
            write_under_lost_lock(connections["default"].get_connection_params())
            return
        using = ["default"] if config["fault"].startswith("billing is not named") else ["default", "billing"]
        distributed_atomic(using=using)(move)(config["fault"])
    except Exception as error:
        print(type(error).__name__)
    assert not connections["default"].in_atomic_block


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
