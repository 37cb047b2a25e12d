"""Runs a named subscription: follows a table, hands each page to a function, and then saves the position.

*Invariants*: a position is saved only after its page was delivered, so each change is delivered at least once. Only
the holder of the subscription's lock saves it, so it never moves back by accident.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn

from txstore.client import Cluster, Lock
from txstore.client.blocking import read_feed
from txstore.conf import get_cluster, library_cluster
from txstore.errors import UNKNOWN, LockLost, StoreError
from txstore.protocol import library_sql
from txstore.protocol.feed import Changes
from txstore.protocol.requests import Request, Statement

TTL_S = 10.0
RESOLVED_EVERY_S = 10.0  # a page without changes is delivered this often, which keeps the position within the history
FIRST_PAUSE_S = 0.25
MAX_PAUSE_S = 30.0


logger = logging.getLogger("txstore.feeds")


@dataclass(frozen=True)
class Subscription:
    """The methods raise StoreError."""

    name: str
    table: str
    database: str = ""  # unless it is that of the settings

    def run(self, deliver: Callable[[Changes], None]) -> NoReturn:
        """Waits until no other process runs the subscription, and then delivers for ever. A new subscription begins
        now. It outlasts an unavailable cluster, and repeats a page until `deliver` raises no exception."""
        while True:
            try:
                with self._lock(blocking=True) as lock:
                    self._follow(lock, deliver)
            except StoreError as error:
                if not (error.info.retryable or error.info.outcome == UNKNOWN or isinstance(error, LockLost)):
                    raise
                logger.warning("The feed %s begins again at its saved position: %s", self.name, error)
                time.sleep(FIRST_PAUSE_S)

    def move_to(self, after: str) -> str:
        """Sets and returns the position. `after` is as in `Cluster.changes`. Raises LockNotAvailable while it runs."""
        with self._lock(blocking=False) as lock:
            self._create_table()
            return self._save(lock, self._source().changes(self.table, after, limit=1, until=1).position)

    def _source(self) -> Cluster:
        return get_cluster().in_database(self.database) if self.database else get_cluster()

    def _lock(self, blocking: bool) -> Lock:
        return library_cluster().lock(library_sql.FEED_LOCKS + self.name, TTL_S, blocking=blocking)

    def _follow(self, lock: Lock, deliver: Callable[[Changes], None]) -> None:
        position = self._saved_position(lock)
        delivered_at = time.monotonic()
        logger.info("The feed %s follows %s from %s.", self.name, self.table, position)
        for page in read_feed(self._source, self.table, position, retries=False):
            if lock.is_lost:
                return
            if page.changes or time.monotonic() > delivered_at + RESOLVED_EVERY_S:
                if not self._deliver(lock, deliver, page):
                    return
                self._save(lock, page.position)
                delivered_at = time.monotonic()

    def _deliver(self, lock: Lock, deliver: Callable[[Changes], None], page: Changes) -> bool:
        """Returns False if the lock was lost first."""
        pause = FIRST_PAUSE_S
        while not lock.is_lost:
            try:
                deliver(page)
            except Exception as error:
                message = "The feed %s repeats its page in %.2g s: %r"
                logger.warning(message, self.name, pause, error, exc_info=not isinstance(error, OSError))
            else:
                return True
            time.sleep(pause)
            pause = min(2 * pause, MAX_PAUSE_S)
        return False

    def _saved_position(self, lock: Lock) -> str:
        self._create_table()
        for (position,) in library_cluster().query(library_sql.FEED_FIND, [self.name]):
            return str(position)
        return self._save(lock, self._source().changes(self.table, until=1).position)

    def _create_table(self) -> None:
        library_cluster().submit(Request([Statement(library_sql.FEED_CREATE, is_internal=True)]))

    def _save(self, lock: Lock, position: str) -> str:
        steps = [
            Statement(library_sql.FEED_DELETE, [self.name], is_internal=True),
            Statement(library_sql.FEED_INSERT, [self.name, position], is_internal=True),
        ]
        library_cluster().submit(Request(steps), fence=lock)
        return position
