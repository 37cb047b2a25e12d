"""Shows the current step and its duration, in one changing line on a terminal, or in plain lines in a log.

*Invariants*: a log gets no control characters, and at most one line every LOG_EVERY_S during a step. This module uses
only the standard library, because it runs before the packages are installed.
"""

import errno
import os
import shutil
import time
from collections.abc import Callable
from typing import TextIO

LOG_EVERY_S = 10.0
CLEAR = "\r\x1b[K"  # returns to the beginning of a terminal's line, and erases it


class ProgressDisplay:
    """Shows one step at a time. A step has a name, and details that change."""

    def __init__(self, out: TextIO, now: Callable[[], float] = time.monotonic) -> None:
        self._out = out
        self._now = now
        self._is_live = out.isatty() and os.environ.get("TERM", "dumb") != "dumb"
        self._name = ""  # empty between steps
        self._detail = ""
        self._started_at = 0.0
        self._logged_at = 0.0

    def show(self, name: str, detail: str = "") -> None:
        """Shows the current step. A new name ends the previous step."""
        if name != self._name:
            self.end()
            self._name = name
            self._started_at = self._now()
            self._logged_at = -LOG_EVERY_S  # so a new step is logged at once
        self._detail = detail
        if self._is_live:
            width = shutil.get_terminal_size().columns - 1
            self._write(CLEAR + self._line()[:width])
        elif self._now() - self._logged_at >= LOG_EVERY_S:
            self._logged_at = self._now()
            self._write(self._line() + "\n")

    def end(self) -> None:
        """Ends the step, and leaves its duration on the screen."""
        if self._name:
            self._detail = ""
            self._write((CLEAR if self._is_live else "") + self._line() + ", done\n")
        self._name = ""

    def print_line(self, message: str) -> None:
        """Prints a permanent line."""
        self._write((CLEAR if self._is_live and self._name else "") + message + "\n")

    def _line(self) -> str:
        detail = f": {self._detail}" if self._detail else ""
        return f"{self._now() - self._started_at:5.0f} s  {self._name}{detail}"

    def _write(self, text: str) -> None:
        try:
            self._out.write(text)
            self._out.flush()
        except OSError as error:  # a full disk must not stop the program just because of its log
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
