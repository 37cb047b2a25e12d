"""Extends beat, Celery's scheduler of periodic tasks. It takes them from the rows in the admin, and copes with jumps of
the wall clock.

Celery caches the wall time at which each task is due. This scheduler recomputes those times after a jump. Otherwise no
task would run until a clock that was set back had caught up.
"""

import fcntl
import logging
import os
import signal
import time
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, TextIO

from celery.beat import Service
from celery.schedules import schedstate
from celery.signals import beat_init
from django.conf import settings
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler, ModelEntry

from monitoring.health import watchdog
from monitoring.server.launcher.database import wait_until_migrated
from nodes.hangs import send_heartbeat
from txstore.errors import StoreError

CLOCK_JUMP_S = 1.0  # a larger drift between the wall clock and the monotonic clock counts as a jump
POLL_S = 1.0  # the least time between two looks for changes of the schedule
MAX_ALIGNED = timedelta(minutes=1)  # Intervals up to this length count from their multiples on the clock.
STANDBY_S = 0.1  # A beat that waits for its turn tries the lock this often.
RETRY_S = 60.0

logger = logging.getLogger(__name__)


@beat_init.connect
def _stop_on_signals(sender: Service, **_: Any) -> None:
    """Makes SIGINT and SIGTERM stop beat reliably.

    Celery's own handler closes the broker's connection, even in the middle of a send. The resulting error replaces the
    handler's SystemExit, and beat goes on. This one need not save the schedule, because beat's loop does that when it
    ends.
    """

    def stop(*_: object) -> None:
        sender.stop()
        raise SystemExit

    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, stop)


class Entry(ModelEntry):
    """One periodic task in beat's schedule. It works without the store, although its row is shared between hosts."""

    last_run_at: datetime

    def is_due(self) -> Any:
        """Returns whether the task is due, and the seconds until beat should ask again.

        A last run in the future counts as now, because the clock has been set back. Short intervals count from their
        multiples on the clock. Otherwise the checks would drift apart, and each would ask the cluster by itself
        (monitoring/collect.py).
        """
        self.last_run_at = min(self.last_run_at, self._default_now())
        interval = getattr(self.schedule, "run_every", None)
        if interval and interval <= MAX_ALIGNED:
            midnight = self.last_run_at.replace(hour=0, minute=0, second=0, microsecond=0)
            self.last_run_at -= (self.last_run_at - midnight) % interval
        try:
            return super().is_due()
        except StoreError:  # Celery switches off a one-off task that has run, and saving that needs the store
            return schedstate(False, RETRY_S)

    def save(self) -> None:
        """Writes only the columns that each host has for itself."""
        runs = {"last_run_at": self.model.last_run_at, "total_run_count": self.model.total_run_count}
        PeriodicTask.objects.filter(pk=self.model.pk).update(**runs)

    def _disable(self, model: PeriodicTask) -> None:
        """Switches off a task that Celery cannot schedule. That changes a shared row, so it is skipped while the store
        is down.
        """
        with suppress(StoreError):
            super()._disable(model)


class Scheduler(DatabaseScheduler):
    """Reads the schedule from Django's database, and recomputes it after a jump of the wall clock."""

    Entry = Entry
    _offset_s: float | None = None  # the wall clock minus the monotonic clock, when they were last compared
    _next_poll_at = 0.0

    def schedule_changed(self) -> bool:
        """Returns whether the schedule has changed, but looks at most once in POLL_S.

        Celery asks for each task that is due, and each answer takes a new connection to the database.
        """
        if time.monotonic() < self._next_poll_at:
            return False
        self._next_poll_at = time.monotonic() + POLL_S
        return bool(super().schedule_changed())

    def adjust(self, n: float | None, drift: float = 0.0) -> float | None:
        """Returns the delay `n` unchanged. Celery would wake up 10 ms before each task, and spin until it is due."""
        return n

    def setup_schedule(self) -> None:
        """Waits for the migrations first, because Celery reads the schedule before it sends any start-up signal."""
        wait_until_migrated()
        super().setup_schedule()

    def schedules_equal(self, *args: Any, **kwargs: Any) -> bool:
        """Reports a change after a clock jump, so that Celery recomputes the schedule. Celery asks every two
        seconds."""
        return not self._has_clock_jumped() and bool(super().schedules_equal(*args, **kwargs))

    def _has_clock_jumped(self) -> bool:
        before = self._offset_s
        self._offset_s = time.time() - time.monotonic()
        if before is None or abs(self._offset_s - before) < CLOCK_JUMP_S:
            return False
        logger.warning("the clock was set by %+.0f s: beat recomputes when tasks are due", self._offset_s - before)
        self._initial_read = True  # rereads all rows, because the time of the last read may be in the future too
        return True

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        """Records beat's heartbeat, and sends what is due. Beat's loop calls this at least every two seconds."""
        watchdog.record_heartbeat("beat")
        return super().tick(*args, **kwargs)


class ElectedScheduler(Scheduler):
    """Schedules only while it has locked `beat.pid`, so several beats may run on one data directory. It does not need
    the store, whose outage the checks must report."""

    sync_every = 10  # seconds; a successor repeats the tasks whose runs were not saved
    _lock_file: TextIO | None = None

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        send_heartbeat()
        return super().tick(*args, **kwargs) if self._lock_file or self._take_over() else STANDBY_S

    def _take_over(self) -> bool:
        """Tries to lock `beat.pid`, and returns whether this process is the one that schedules from here on."""
        file = (settings.DATA_DIR.path / "beat.pid").open("a")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            return False
        file.truncate(0)
        file.write(f"{os.getpid()}\n")
        file.flush()
        self._lock_file = file
        # Read all rows again, to learn when the predecessor last ran each task.
        self._initial_read = True
        return True
