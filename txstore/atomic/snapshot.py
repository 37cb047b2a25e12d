"""Takes a snapshot of several databases while no distributed transaction is partly committed.

A writer holds the advisory lock LOCK in shared mode in each database, from before its PREPARE until its commit there.
A reader takes that lock exclusively in all databases. Then nothing is partly committed: a writer prepares in all its
databases before it commits in any, so it would still hold the lock in one of them. The reader begins a REPEATABLE READ
transaction in each database, which preserves that moment, and releases the locks.

New commits wait meanwhile. If a running commit takes long, for example because its process died, the reader lets them
pass and retries with a longer timeout.

The reader's lock belongs to its session, because it must outlast the transaction that takes it: that one has its
snapshot from before the wait. A pooler in transaction mode gives a session to another client whenever no transaction
is open. So one is open from the lock to its release, and each is chained to the next.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from django.db import Error, OperationalError, connections, transaction
from psycopg.pq import TransactionStatus

from txstore.atomic.databases import IDENTITY, check_can_participate, is_within_test, sqlstate

LOCK = int.from_bytes(b"txstore")  # the key of the advisory lock
LOCK_SHARED = f"pg_advisory_xact_lock_shared({LOCK})"
LOCK_EXCLUSIVE = f"SET LOCAL lock_timeout = {{}}; SELECT pg_advisory_lock({LOCK})"
CHAIN = "COMMIT AND CHAIN"  # also ends a transaction that has failed
# The SELECT takes the snapshot.
BEGIN = f"{CHAIN}; SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SELECT pg_is_in_recovery()"
UNLOCK = f"SELECT pg_advisory_unlock({LOCK})"
LOCK_TIMEOUT = "55P03"  # a sqlstate
# These are the first and the longest lock timeout of a reader. New commits may have to wait that long.
LOCK_WAIT_MS = 200
MAX_LOCK_WAIT_MS = 1_000
TIMEOUT_S = 10.0


@contextmanager
def consistent_snapshot(aliases: Sequence[str]) -> Iterator[None]:
    """Opens a read-only transaction in each database. All of them see the same moment.

    Raises OperationalError after TIMEOUT_S.
    """
    if all(map(is_within_test, aliases)):
        yield  # the test's changes are visible only in its own open transactions
        return
    for alias in aliases:
        check_can_participate(alias, "distributed_snapshot")
    deadline = time.monotonic() + TIMEOUT_S
    timeout_ms = LOCK_WAIT_MS
    while True:
        with ExitStack() as transactions:
            for alias in sorted(aliases):
                transactions.enter_context(transaction.atomic(alias))
            if not (blocked := _try_snapshot(aliases, timeout_ms)):
                yield
                return
        # The locks and a pooler's sessions are free during the pause, so that waiting commits can pass.
        if time.monotonic() > deadline:
            message = f"no snapshot of {', '.join(aliases)} could be taken within {TIMEOUT_S:.0f} s"
            raise OperationalError(
                f"{message}: a distributed transaction is prepared in {blocked} and not settled"
                " (see `manage.py settle_prepared`)"
            )
        time.sleep(random.uniform(0.1, 0.5) * timeout_ms / 1000)
        timeout_ms = min(2 * timeout_ms, MAX_LOCK_WAIT_MS)


def _try_snapshot(aliases: Sequence[str], timeout_ms: int) -> str:
    """Takes the snapshot in the open transactions. Returns "", or the alias of a database that could not be locked."""
    with ExitStack() as locks:
        for alias in _distinct_databases(aliases):
            if not _try_lock(alias, timeout_ms, locks):
                return alias
        for alias in aliases:
            with connections[alias].cursor() as cursor:
                cursor.execute(BEGIN)
                cursor.set_result(-1)
                if cursor.fetchone()[0]:  # a standby lags, and does not see the primary's advisory locks
                    raise RuntimeError(
                        f"the database {alias} is a standby, so it cannot share a snapshot with other databases"
                    )
    return ""


def _distinct_databases(aliases: Sequence[str]) -> list[str]:
    """Returns one alias per database, in the order in which writers lock. Two would wait for each other."""
    by_identity: dict[str, str] = {}
    for alias in sorted(aliases):
        with connections[alias].cursor() as cursor:
            cursor.execute(f"SELECT {IDENTITY}")
            by_identity.setdefault(cursor.fetchone()[0], alias)
    return list(by_identity.values())


def _try_lock(alias: str, timeout_ms: int, locks: ExitStack) -> bool:
    """Takes the lock, or returns False if a commit holds it for longer than `timeout_ms`."""
    # The release is registered first, because a timeout or a signal may raise just as the lock is granted.
    locks.callback(_unlock, alias)
    try:
        with connections[alias].cursor() as cursor:
            cursor.execute(LOCK_EXCLUSIVE.format(timeout_ms))
    except OperationalError as error:
        if sqlstate(error) != LOCK_TIMEOUT:
            raise
        return False
    return True


def _unlock(alias: str) -> None:
    """Releases the lock. If that fails, it closes the session, which releases the lock too, also in a pooler."""
    connection = connections[alias]
    try:
        with connection.cursor() as cursor:
            if connection.connection.info.transaction_status == TransactionStatus.INERROR:
                cursor.execute(CHAIN)
            cursor.execute(UNLOCK)
    except BaseException as error:
        if connection.connection is not None:
            connection.connection.close()  # Django would give it back to a pool, which keeps the session
        connection.close()
        if not isinstance(error, Error):
            raise
