"""Reports the mover's progress and fetches its orders in a thread, because one step of the mover may take hours."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.record import Order, Progress, Record
from monitoring.server.moving.source import slots
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.status import slot_size_after
from txstore.errors import StoreError

INTERVAL_S = 1.0
RATE_WINDOW_S = 60.0  # the rate of the source's log is averaged over about this time


class Reporter:
    """Saves `progress` every second while it `is_active`, and keeps `order` current. The mover fills in the progress.

    `current_at` returns the time up to which the following side has all commits.
    """

    def __init__(self, record: Record, source: Source, slot: str, show: Callable[[Progress], object]) -> None:
        self.progress = record.read(Progress) or Progress()
        self.progress.host = socket.gethostname()
        self.progress.has_stopped = False
        self.progress.problem = ""
        self.order: Order | None = None
        self.is_active = False  # a mover that waits for another one must not overwrite its reports
        last_current_at = (self.progress.reported_at or time.time()) - self.progress.lag_s
        self.current_at: Callable[[], float] = lambda: last_current_at
        self._record = record
        self._source = source
        self._slot = slot
        self._show = show
        self._order_lock = threading.Lock()
        self._connection: Connection | None = None
        self._last_sample: tuple[float, int] | None = None  # a monotonic time, and the source's LSN then

    @contextmanager
    def running(self) -> Iterator[None]:
        """Reports during the block, and finally that the mover has stopped."""
        has_ended = threading.Event()

        def keep_reporting() -> None:
            while not has_ended.wait(INTERVAL_S):
                self._report()
            self.progress.has_stopped = True
            self._report()
            self._disconnect()

        thread = threading.Thread(target=keep_reporting, daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join(5 * INTERVAL_S)  # a store that is down must not hold up Ctrl-C

    def refresh_order(self) -> None:
        """Raises a StoreError."""
        # Without the lock, a slow read could bring back an order that the mover has answered meanwhile.
        with self._order_lock:
            self.order = self._record.open_order()

    def _report(self) -> None:
        if not self.is_active:
            return
        self._look_at_slot()
        self.progress.lag_s = max(0.0, time.time() - self.current_at())
        self.progress.reported_at = time.time()
        self._show(self.progress)
        with suppress(StoreError):  # the mover meets the same fault, and reports it
            self._record.report(self.progress)
            self.refresh_order()

    def _look_at_slot(self) -> None:
        try:
            self._connection = self._connection or self._source.connect()
            status = slots.slot_status(self._connection, self._slot)
        except MoveError:
            self._disconnect()
            self._assume_growth()
            return
        progress = self.progress
        progress.slot_bytes = status.retained_bytes if status else 0
        progress.slot_room_bytes = status.room_bytes if status else None
        if status is None:
            progress.wal_bytes_per_s = 0.0
            return
        now = time.monotonic()
        if self._last_sample is not None:
            (sampled_at, lsn) = self._last_sample
            elapsed_s = now - sampled_at
            weight = min(1.0, elapsed_s / RATE_WINDOW_S) if progress.wal_bytes_per_s else 1.0
            progress.wal_bytes_per_s += weight * ((status.current_lsn - lsn) / elapsed_s - progress.wal_bytes_per_s)
        self._last_sample = (now, status.current_lsn)

    def _assume_growth(self) -> None:
        """A source that is only cut off from the mover goes on writing its log, so the health check must still warn."""
        progress = self.progress
        elapsed_s = time.time() - (progress.reported_at or time.time())
        size = slot_size_after(progress, elapsed_s)
        progress.slot_bytes = size.retained_bytes
        progress.slot_room_bytes = size.room_bytes

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
