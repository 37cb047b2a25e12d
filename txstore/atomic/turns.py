"""Processes of one machine take turns at a shared task. A file's modification time records the last run.

*Invariant*: if the file cannot be used, each process runs the task. Files that other users own are ignored.
"""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path


class Turns:
    """The task `what` is due unless a process of this machine finished it in the last `every_s` seconds."""

    def __init__(self, what: str, every_s: float) -> None:
        name = f"txstore-{os.getuid()}-{sha256(what.encode()).hexdigest()[:16]}"
        self._file, self._every_s = Path(tempfile.gettempdir(), name), every_s

    def is_due(self) -> bool:
        with suppress(OSError):
            found = self._file.lstat()
            return found.st_uid != os.getuid() or not 0 <= time.time() - found.st_mtime < self._every_s
        return True

    def done(self) -> None:
        with suppress(OSError):
            file = os.open(self._file, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600)
            try:
                os.utime(file)
            finally:
                os.close(file)
