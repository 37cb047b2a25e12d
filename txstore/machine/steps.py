"""Says what is being done and for how long: in one line that changes on a terminal, in plain lines in a log.

*Invariant*: a log gets no control characters, and a line at most every LOG_EVERY_S while a step goes on.
*Left out*: anything but the standard library, for the installation of the packages is shown with this.
"""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable
from typing import TextIO

LOG_EVERY_S = 10.0
CLEAR = "\r\x1b[K"


class Steps:
    """One step at a time; each has a name, and details that change."""

    def __init__(self, out: TextIO, now: Callable[[], float] = time.monotonic) -> None:
        self._out, self._now = out, now
        self._is_live = out.isatty() and os.environ.get("TERM", "dumb") != "dumb"
        self._name = self._detail = ""
        self._began = self._logged = 0.0

    def show(self, name: str, detail: str = "") -> None:
        """This is being done now. Another name ends the step before."""
        if name != self._name:
            self.end()
            self._name, self._began, self._logged = name, self._now(), -LOG_EVERY_S
        self._detail = detail
        if self._is_live:
            width = shutil.get_terminal_size().columns - 1
            self._write(CLEAR + self._line()[:width])
        elif self._now() - self._logged >= LOG_EVERY_S:
            self._logged = self._now()
            self._write(self._line() + "\n")

    def end(self) -> None:
        """The step is done: its time stays on the screen."""
        if self._name:
            self._detail = ""
            self._write((CLEAR if self._is_live else "") + self._line() + ", done\n")
        self._name = ""

    def say(self, words: str) -> None:
        """A line of its own, which stays."""
        self._write((CLEAR if self._is_live and self._name else "") + words + "\n")

    def _line(self) -> str:
        detail = f": {self._detail}" if self._detail else ""
        return f"{self._now() - self._began:5.0f} s  {self._name}{detail}"

    def _write(self, text: str) -> None:
        try:
            self._out.write(text)
            self._out.flush()
        except OSError as error:  # a log on a full disk must not end what it tells of
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
