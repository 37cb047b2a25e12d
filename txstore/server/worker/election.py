"""Elects the one beat that schedules, with the store's own lock.

The health checks must go on when the store is down, because they report that. So while no election is possible, every
beat schedules.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress

from txstore.client import Cluster, Lock
from txstore.errors import LockLost, StoreError

NAME = "txstore.beat"
TTL_S = 4.0  # less than the shortest interval of a check
POLL_INTERVAL_S, TIMEOUT_S = 0.5, 3.0

logger = logging.getLogger(__name__)


class Election:
    """Campaigns in a thread until `resign`."""

    def __init__(self, cluster: Callable[[], Cluster]) -> None:
        self._cluster = cluster
        self._leadership: Lock | None = None
        self._is_store_down = False
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="election", daemon=True)
        self._thread.start()

    @property
    def should_schedule(self) -> bool:
        return self._is_store_down or self._is_leader

    def resign(self) -> None:
        """Waits for at most a second. After that, the lease just expires."""
        self._stopped.set()
        self._thread.join(1.0)

    @property
    def _is_leader(self) -> bool:
        return self._leadership is not None and self._leadership.is_held

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                self._campaign()
                self._is_store_down = False
            except (StoreError, OSError, ValueError) as error:
                if not self._is_store_down:
                    logger.warning("this beat schedules without an election: %s", error)
                self._is_store_down = True
            self._stopped.wait(POLL_INTERVAL_S)
        if self._leadership is not None:
            with suppress(LockLost):
                self._leadership.release()

    def _campaign(self) -> None:
        """It does not queue, because a waiter would not learn that the store is down."""
        if not self._is_leader and self._cluster().leader(NAME, TIMEOUT_S) is None:
            self._leadership = self._cluster().campaign(NAME, TTL_S)
            self._leadership.acquire(blocking=False)
