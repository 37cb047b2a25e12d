"""Schedules beat's tasks from the rows in the admin, and copes with jumps of the wall clock.

Celery caches the wall time at which each task is due. This scheduler recomputes those times after a jump. Otherwise no
task would run until a clock that was set back had caught up.
"""

import logging
import time
from typing import Any

from django_celery_beat.schedulers import DatabaseScheduler, ModelEntry

from monitoring.health import watchdog
from txstore.server import store
from txstore.server.launcher.database import wait_until_migrated
from txstore.server.worker.election import Election

CLOCK_JUMP_S = 1.0  # a larger drift between the wall clock and the monotonic clock counts as a jump
STANDBY_S = 0.1

logger = logging.getLogger(__name__)


class Entry(ModelEntry):
    def is_due(self) -> Any:
        """Treats a last run in the future as now, because the clock has been set back."""
        self.last_run_at = min(self.last_run_at, self._default_now())
        return super().is_due()


class Scheduler(DatabaseScheduler):
    """Waits for the migrations itself, because Celery reads the schedule before it sends any start-up signal."""

    Entry = Entry
    _offset_s: float | None = None

    def setup_schedule(self) -> None:
        wait_until_migrated()
        super().setup_schedule()

    def schedules_equal(self, *args: Any, **kwargs: Any) -> bool:
        """Reports a change after a clock jump, so that Celery recomputes the schedule. Celery asks every two
        seconds."""
        return not self._has_clock_jumped() and bool(super().schedules_equal(*args, **kwargs))

    def _has_clock_jumped(self) -> bool:
        before, self._offset_s = self._offset_s, time.time() - time.monotonic()
        if before is None or abs(self._offset_s - before) < CLOCK_JUMP_S:
            return False
        logger.warning("the clock was set by %+.0f s: beat recomputes when tasks are due", self._offset_s - before)
        self._initial_read = True  # rereads all rows, because the time of the last read may be in the future too
        return True

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        """Beat's loop calls this at least every two seconds."""
        watchdog.record_heartbeat("beat")
        return super().tick(*args, **kwargs)


class ElectedScheduler(Scheduler):
    """Schedules only while it is its turn, so several beats may run."""

    sync_every = 10  # seconds; a successor repeats the tasks whose runs were not saved
    _heap: Any
    _election: Election | None = None  # Celery also creates an instance that never ticks

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        self._election = self._election or Election(store.cluster)
        if self._election.should_schedule:
            return super().tick(*args, **kwargs)
        if self._heap is not None:
            self.sync()
        self._initial_read, self._heap = True, None  # when it takes over, it reads when the others last ran each task
        return STANDBY_S

    def close(self) -> None:
        super().close()
        if self._election is not None:
            self._election.resign()
