"""Logs why connections are refused, without letting strangers fill the log."""

import logging
import time

MAX_LOG_LINES = 20  # in each LOG_PERIOD_S
LOG_PERIOD_S = 10.0


class ThrottledLog:
    """Limits the log lines that clients can cause, and later logs how many were suppressed."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._began_at = -LOG_PERIOD_S
        self._logged = self._suppressed = 0

    def warn(self, message: str) -> None:
        now = time.monotonic()
        if now - self._began_at >= LOG_PERIOD_S:
            if self._suppressed:
                self._log.warning("%d more refusals of this kind were not logged", self._suppressed)
            self._began_at = now
            self._logged = 0
            self._suppressed = 0
        if self._logged < MAX_LOG_LINES:
            self._logged += 1
            self._log.warning("%s", message)
        else:
            self._suppressed += 1
