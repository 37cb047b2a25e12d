"""A log for what strangers and clients cause: a few lines in each period, and later the number of those left out."""

from __future__ import annotations

import logging
import time

LINES, PERIOD_S = 20, 10.0


class Sparing:
    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._began_at = -PERIOD_S
        self._told = self._left_out = 0

    def warn(self, words: str) -> None:
        now = time.monotonic()
        if now - self._began_at >= PERIOD_S:
            if self._left_out:
                self._log.warning("%d more connections were closed for such reasons", self._left_out)
            self._began_at, self._told, self._left_out = now, 0, 0
        if self._told < LINES:
            self._told += 1
            self._log.warning("%s", words)
        else:
            self._left_out += 1
