"""Decides when this process brings its host's replica up to date.

The *replica* is the copy of the shared tables, such as users and tokens, in this host's SQLite file (replica.py). A
thread updates it every second, `catch_up` does so before a log-in, and `change` before a write.

Once an update has found the store silent (`remote.is_silent`), log-ins use the replica as it is, and do not wait. The
exception is a replica that has never been filled.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from django.db import DatabaseError, transaction
from django.dispatch import Signal

from monitoring.server.state import remote, replica, roles
from monitoring.server.state.base import connection
from monitoring.server.state.tables import shared_tables
from txstore.errors import Conflict, StoreError, Unavailable

POLL_INTERVAL_S = 1.0
ATTEMPTS = 5

logger = logging.getLogger(__name__)

changed = Signal()
"""Is sent with each model whose rows any process on any host has changed."""

_lock = threading.Lock()
_current_at = 0.0  # the replica has all that was committed before this time of the monotonic clock
_announced: remote.Head = {}  # the versions of the tables for which `changed` was last sent


def start() -> None:
    """Starts a thread that follows the store until the process exits."""
    threading.Thread(target=_run, name="shared state", daemon=True).start()


def _run() -> None:
    while True:
        try:
            _refresh(remote.TIMEOUT_S)
            roles.publish()
        except StoreError as error:  # the health checks report that
            logger.info("the replica of users and rules is not updated: %s", error)
        except DatabaseError as error:
            logger.warning("the replica of users and rules cannot be updated: %s", error)
            connection.close()
        except Exception:
            logger.exception("the replica of users and rules cannot be updated")
        time.sleep(POLL_INTERVAL_S)


def is_filled() -> bool:
    """Returns whether the replica has ever been up to date."""
    return bool(_announced or not connection.is_replica or replica.head())


def require_filled() -> None:
    """Raises Unavailable unless the replica `is_filled`. Until then, a user or token that it lacks may well exist."""
    if not is_filled():
        raise Unavailable("this host has not got the users from the store yet: try again later, or use another host")


def catch_up() -> None:
    """Lets the caller see what other hosts have just changed, if the store answers quickly."""
    with suppress(StoreError, DatabaseError):
        if not is_filled():
            _refresh(remote.TIMEOUT_S)
        else:
            _refresh_while_store_answers()
        if connection.is_replica and not (remote.is_silent or roles.has_failed or connection.in_atomic_block):
            roles.publish()  # after a restore or an upgrade, the nodes may not know the caller yet


def _refresh_while_store_answers() -> None:
    """Updates the replica with a short timeout, unless the store is known to be silent.

    It tries several times, because another thread may need longer than one timeout to copy the rows, as after a
    restore.
    """
    for _ in range(ATTEMPTS):
        # A timeout of the store sets `is_silent`, which ends the loop. A wait for a thread that is copying does not.
        with suppress(Unavailable):
            if not remote.is_silent:
                _refresh(remote.QUICK_TIMEOUT_S)
            return


def change[T](function: Callable[[], T]) -> T:
    """Runs the function in a transaction on current rows, and again after a conflict with another host.

    Returns the function's result, or raises StoreError. Unlike a plain `atomic`, it does not hold SQLite's lock while
    it finds out that the store is down.
    """
    for _ in range(ATTEMPTS):
        _refresh(remote.read_timeout_s())
        with suppress(Conflict), transaction.atomic():
            return function()
    raise Conflict(replica.CONFLICT)


def _refresh(timeout_s: float) -> None:
    """Brings the replica up to the time of this call. Callers that wait at the same time share one request.

    Raises StoreError if that fails, or if another thread's update takes longer than `timeout_s`.
    """
    global _current_at
    if not connection.is_replica:
        return
    called_at = time.monotonic()
    if not _lock.acquire(timeout=timeout_s):
        # The store is silent if a read of the head has been unanswered for the whole wait. Otherwise the thread that
        # has the lock is only busy copying.
        remote.is_silent = remote.asked_at <= called_at
        raise Unavailable("This needs the store, so nothing was changed; try again when it serves.")
    try:
        if _current_at < called_at:
            began_at = time.monotonic()
            replica.pull(timeout_s)
            _announce()
            _current_at = began_at
            remote.is_silent = False
    except StoreError:
        remote.is_silent = True
        raise
    finally:
        _lock.release()


def _announce() -> None:
    """Sends the signal `changed` for each table whose version differs from the one that was last announced."""
    global _announced
    head = replica.head()
    for name, table in shared_tables().items():
        if head.get(name) != _announced.get(name):
            changed.send(table.model)
    _announced = head
