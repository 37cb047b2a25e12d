"""Limits the log lines that strangers and clients can cause, and later logs how many were left out."""

from __future__ import annotations

import logging
import time

LINES, PERIOD_S = 20, 10.0


class ThrottledLog:
    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._began_at = -PERIOD_S
        self._logged = self._left_out = 0

    def warn(self, words: str) -> None:
        now = time.monotonic()
        if now - self._began_at >= PERIOD_S:
            if self._left_out:
                self._log.warning("%d more connections were closed for such reasons", self._left_out)
            self._began_at, self._logged, self._left_out = now, 0, 0
        if self._logged < LINES:
            self._logged += 1
            self._log.warning("%s", words)
        else:
            self._left_out += 1
