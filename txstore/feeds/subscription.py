"""Runs a named subscription: follows a table, hands each page to a function, and then saves the position.

A *page* is a batch of changes, and its *position* says where the next page begins (txstore/protocol/feed.py).

*Invariants*: a position is saved only after its page was delivered, so each change is delivered at least once. Saving
commits only while the subscription's lock is held, so a process that has lost the lock cannot set the position back.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, NoReturn
from urllib.parse import quote

from txstore.atomic.decisions import user
from txstore.client import Cluster, Lock
from txstore.client.blocking import read_feed
from txstore.conf import get_cluster, library_cluster
from txstore.errors import BadRequest, LockLost, StoreError, TxnOutcome
from txstore.protocol import library_sql
from txstore.protocol.feed import Changes
from txstore.protocol.requests import Request, Statement
from txstore.protocol.timing import ExponentialDelay

TTL_S = 10.0  # the lease of the subscription's lock; another process takes over that long after the holder dies
RESOLVED_EVERY_S = 10.0  # a page without changes is delivered this often, which keeps the position within the history
FIRST_PAUSE_S = 0.25
MAX_PAUSE_S = 30.0


logger = logging.getLogger("txstore.feeds")


class _Keys(NamedTuple):
    """The two names under which a subscription's position is saved. Both include the application's user number.

    `by_namespace` also names the lock, and finds the position after the database was renamed. `by_name` finds it after
    another database has taken the name, so that the subscription fails instead of silently beginning anew.
    """

    by_namespace: str
    by_name: str


@dataclass(frozen=True)
class Subscription:
    """A named consumer of one table's change feed, whose position is saved in the store.

    - `name`: the name under which the position is saved. Each application has its own names in each database. Of all
      processes that run the same subscription, one delivers at a time.
    - `table`: the table whose changes it follows.
    - `database`: the database of that table, or "" for the one that Django's settings name.

    `manage.py feed` runs one. The methods raise `StoreError`.
    """

    name: str
    table: str
    database: str = ""

    def run(self, deliver: Callable[[Changes], None]) -> NoReturn:
        """Waits until no other process runs the subscription, and then calls `deliver(page)` for each page, for ever.

        A page is a `txstore.protocol.feed.Changes`. One without changes is delivered every ten seconds. A new
        subscription begins at the present, and any other at its saved position. Delivery is at least once: a page is
        repeated, after growing pauses, until `deliver` raises no exception, and only then is the position saved.

        The subscription outlasts an unavailable cluster and the loss of its lock. It raises errors that a retry cannot
        mend, such as `SnapshotTooOld` if its position is older than the retained history, or `NotFound` if the table
        was dropped.
        """
        while True:
            try:
                keys = self._keys()
                with self._lock(keys, blocking=True) as lock:
                    self._follow(keys, lock, deliver)
            except StoreError as error:
                if not (
                    error.info.retryable or error.info.outcome == TxnOutcome.UNKNOWN or isinstance(error, LockLost)
                ):
                    raise
                logger.warning("The feed %s begins again at its saved position: %s", self.name, error)
                time.sleep(FIRST_PAUSE_S)

    def move_to(self, after: str) -> str:
        """Saves a new position, and returns it.

        `after` is a position or a time, as in `Cluster.changes`, or "" for the present. Raises `LockNotAvailable` while
        a process runs the subscription.
        """
        keys = self._keys()
        with self._lock(keys, blocking=False) as lock:
            self._create_table()
            # With an `until` in the past, the page has no changes, and gives only the position.
            return self._save(keys, lock, self._source().changes(self.table, after, limit=1, until=1).position)

    def _source(self) -> Cluster:
        """Returns the client for the table's database."""
        return get_cluster().in_database(self.database) if self.database else get_cluster()

    def _keys(self) -> _Keys:
        database = self._source().database
        prefix = library_sql.feed_prefix(user(library_cluster()))
        for described in library_cluster().databases(database):
            return _Keys(f"{prefix}{described.namespace}:{self.name}", f"{prefix}{quote(database)}:{self.name}")
        raise BadRequest(f'database "{database}" does not exist', sqlstate="3D000")

    def _lock(self, keys: _Keys, blocking: bool) -> Lock:
        return library_cluster().lock(keys.by_namespace, TTL_S, blocking=blocking)

    def _follow(self, keys: _Keys, lock: Lock, deliver: Callable[[Changes], None]) -> None:
        """Delivers the pages from the saved position on. It returns only when the lock is lost."""
        position = self._saved_position(keys, lock)
        delivered_at = time.monotonic()
        logger.info("The feed %s follows %s from %s.", self.name, self.table, position)
        for page in read_feed(self._source, self.table, position, retries=False):
            if lock.is_lost:
                return
            if page.changes or time.monotonic() > delivered_at + RESOLVED_EVERY_S:
                if not self._deliver(lock, deliver, page):
                    return
                self._save(keys, lock, page.position)
                delivered_at = time.monotonic()

    def _deliver(self, lock: Lock, deliver: Callable[[Changes], None], page: Changes) -> bool:
        """Repeats the page until `deliver` accepts it, and returns True. Returns False if the lock was lost first."""
        pause = ExponentialDelay(FIRST_PAUSE_S, MAX_PAUSE_S)
        while not lock.is_lost:
            try:
                deliver(page)
            except Exception as error:
                message = "The feed %s repeats its page in %.2g s: %r"
                logger.warning(message, self.name, pause.seconds, error, exc_info=not isinstance(error, OSError))
            else:
                return True
            time.sleep(pause.seconds)
            pause.double()
        return False

    def _saved_position(self, keys: _Keys, lock: Lock) -> str:
        """Returns the saved position. For a new subscription, it first saves that of the present."""
        self._create_table()
        # Up to 0.5.0, the key was the bare name. Such a row does not tell whose it is, so no upgrade can convert it.
        for key in (*keys, self.name):
            for (position,) in library_cluster().query(library_sql.FEED_FIND, [key]):
                return str(position)
        # As in `move_to`, the timestamp 1 lies so far in the past that the page gives only the position.
        return self._save(keys, lock, self._source().changes(self.table, until=1).position)

    def _create_table(self) -> None:
        library_cluster().submit(Request([Statement(library_sql.FEED_CREATE, is_internal=True)]))

    def _save(self, keys: _Keys, lock: Lock, position: str) -> str:
        """Saves and returns the position. Raises LockLost if another process may have taken over."""
        statements = [Statement(library_sql.FEED_DELETE, [key], is_internal=True) for key in keys]
        statements += [Statement(library_sql.FEED_INSERT, [key, position], is_internal=True) for key in keys]
        library_cluster().submit(Request(statements), fence=lock)
        return position
