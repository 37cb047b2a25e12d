"""Two threads of a Django program read a row and then update it, at both levels (test_contention.py)."""

import json
import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Barrier

import psycopg
from django.conf import settings
from django.db import OperationalError, connections, transaction

from txstore import retrying_atomic


def sold(alias: str) -> int:
    with connections[alias].cursor() as cursor:
        return cursor.execute("SELECT sold FROM product WHERE id = 1").fetchone()[0]


def compete(alias: str) -> None:
    both = Barrier(2)
    runs = []
    before = sold(alias)

    @retrying_atomic(alias)
    def view(_: int) -> None:
        runs.append(sold(alias))
        if len(runs) <= 2:
            both.wait()
        connections[alias].cursor().execute("UPDATE product SET sold = sold + 1 WHERE id = 1")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(view, range(2)))
    print(f"{alias}: {len(runs)} runs, {sold(alias) - before} sold")


def fail_after_the_commit() -> None:
    runs = []

    def hook() -> None:
        runs.append(1)
        raise OperationalError from psycopg.errors.DeadlockDetected()

    with suppress(OperationalError):
        retrying_atomic(lambda: transaction.on_commit(hook))()
    print(f"hook: {len(runs)} run")


def lose_the_connection(is_at_commit: bool) -> None:
    runs = []
    before = sold("default")

    @retrying_atomic
    def view() -> None:
        runs.append(1)
        connections["default"].cursor().execute("UPDATE product SET sold = sold + 1 WHERE id = 1")
        if len(runs) == 1:
            with socket.socket(fileno=os.dup(connections["default"].connection.fileno())) as line:
                line.shutdown(socket.SHUT_RDWR)
        if not is_at_commit:
            sold("default")

    with suppress(OperationalError):
        view()
    assert (len(runs), sold("default") - before) == ((1, 0) if is_at_commit else (2, 1))


if __name__ == "__main__":
    database = {name.upper(): value for name, value in json.loads(sys.argv[1]).items()}
    database |= {"ENGINE": "django.db.backends.postgresql", "NAME": "txstore"}
    databases = {"default": database}
    for level in psycopg.IsolationLevel.REPEATABLE_READ, psycopg.IsolationLevel.SERIALIZABLE:
        databases[level.name] = database | {"OPTIONS": {"isolation_level": level}}
    settings.configure(DATABASES=databases)
    for alias in databases:
        compete(alias)
    fail_after_the_commit()
    lose_the_connection(is_at_commit=False)
    lose_the_connection(is_at_commit=True)
