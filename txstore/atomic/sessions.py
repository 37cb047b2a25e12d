"""Finds out whether this thread holds locks outside a block: in its sessions, or in a database that is not part of it.

A crash releases such locks at once, while the block's branches stay prepared, so barrier.py must know of them. Each
session is asked again only after the program has used it. psycopg takes a mutex for every command, which shows that.

An argument `connection: Any` is Django's wrapper, and its attribute `connection` is that of psycopg.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db import Error, connections
from psycopg.pq import TransactionStatus

from txstore.atomic import commands

# This condition holds if the session has written or locked something.
HOLDS_LOCKS = """pg_current_xact_id_if_assigned() IS NOT NULL OR EXISTS (SELECT FROM pg_lock_status()
    WHERE pid = pg_backend_pid() AND locktype IN ('advisory', 'relation') AND mode <> 'AccessShareLock')"""


class ObservedMutex:
    """Stands in for the mutex of a psycopg connection, and calls `before` whenever a command is about to take it.

    `holds_locks` says whether the session holds locks in its database. It is None if a command has run since then.
    """

    def __init__(self, mutex: Any) -> None:
        self._mutex = mutex
        self.locked = mutex.locked
        self.before: Callable[[], None] | None = None
        self.holds_locks: bool | None = None

    def __enter__(self) -> None:
        if self.before:
            self.before()
        self._mutex.acquire()
        self.holds_locks = None

    def __exit__(self, *_: object) -> None:
        self._mutex.release()


def observed(connection: Any) -> ObservedMutex:
    """Returns the mutex of an open connection, which stays observed from now on."""
    driver = connection.connection
    if not isinstance(driver.lock, ObservedMutex):
        driver.lock = ObservedMutex(driver.lock)
    mutex: ObservedMutex = driver.lock
    return mutex


def open_connections() -> list[Any]:
    """Returns this thread's open connections to PostgreSQL and to the store."""
    known = connections.all(initialized_only=True)
    return [connection for connection in known if connection.vendor == "postgresql" and connection.connection]


def status(connection: Any) -> TransactionStatus:
    """Returns the state of an open connection. It is ACTIVE all through an `executemany`."""
    driver = connection.connection
    return TransactionStatus.ACTIVE if driver.lock.locked() else TransactionStatus(driver.pgconn.transaction_status)


def holds_locks(connection: Any) -> bool:
    """Returns whether the session may hold a lock. A broken one holds none."""
    if connection.connection.closed:
        return False
    mutex = observed(connection)
    state = status(connection)
    if state in (TransactionStatus.ACTIVE, TransactionStatus.INERROR):  # it cannot answer now
        return True
    if mutex.holds_locks is None:
        try:
            mutex.holds_locks = _ask(connection, state == TransactionStatus.INTRANS)
        except Error:
            if not connection.connection.closed:
                raise
            mutex.holds_locks = False
    return mutex.holds_locks


def _ask(connection: Any, is_in_transaction: bool) -> bool:
    if "txstore" in (connection.connection.info.parameter_status("server_version") or ""):
        names = ["leases", "transaction"] if is_in_transaction else ["leases"]
        return any(commands.ask(connection, f"SHOW txstore.{name}") != [""] for name in names)
    if is_in_transaction and commands.ask(connection, "SHOW transaction_isolation") != ["read committed"]:
        return True  # a query could take the transaction's snapshot too early
    return commands.ask(connection, f"SELECT {HOLDS_LOCKS}") == ["t"]
