"""Beat's scheduler: the rows of the admin, as soon as their table is there, whatever the wall clock does.

Celery works out from the wall clock when a task is due, and keeps that. When the clock is set, it is worked out anew:
else no task would run until the clock shows again what it showed before.
"""

from __future__ import annotations

import logging
import time
from typing import Any

from django_celery_beat.schedulers import DatabaseScheduler, ModelEntry

from monitoring.checks import signs
from txstore.machine.database import wait_until_migrated

SET_S = 1.0  # by so much the wall clock runs away from the steady one only if somebody sets it

logger = logging.getLogger(__name__)


class Entry(ModelEntry):
    def is_due(self) -> Any:
        """A last run that lies ahead was before the clock was put back."""
        self.last_run_at = min(self.last_run_at, self._default_now())
        return super().is_due()


class Scheduler(DatabaseScheduler):
    """Celery makes it before it tells anybody that beat begins, and it reads its rows at once: so it waits itself."""

    Entry = Entry
    _ahead_s: float | None = None

    def setup_schedule(self) -> None:
        wait_until_migrated()
        super().setup_schedule()

    def schedules_equal(self, *args: Any, **kwargs: Any) -> bool:
        """Celery asks at least every two seconds whether what it worked out still holds."""
        return not self._is_clock_set() and bool(super().schedules_equal(*args, **kwargs))

    def _is_clock_set(self) -> bool:
        before, self._ahead_s = self._ahead_s, time.time() - time.monotonic()
        if before is None or abs(self._ahead_s - before) < SET_S:
            return False
        logger.warning("the clock was set by %+.0f s: beat works out anew when tasks are due", self._ahead_s - before)
        self._initial_read = True  # read all rows again: the last reading may lie ahead, too
        return True

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        """Beat's loop calls this at least every two seconds."""
        signs.give("beat")
        return super().tick(*args, **kwargs)
