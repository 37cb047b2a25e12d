"""Starts daemon threads safely. These are threads that the end of the program does not wait for.

Debian's Python 3.11 can crash if such a thread is still starting when the program ends
(https://github.com/python/cpython/issues/108987).
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable


class _DaemonThreads:
    """Starts threads under a lock that the exit handler takes too, so that the exit waits for a start under way."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(self._on_exit)

    def start(self, name: str, target: Callable[..., None], *args: object) -> bool:
        """Calls `target(*args)` in a new daemon thread, and returns True.

        Returns False if no thread can start because the program is ending. Raises RuntimeError if it cannot start for
        another reason.
        """
        with self._lock:
            # Only a daemon is refused. The program waits for any other caller, and `Thread.start` returns only once
            # the new thread runs, so the program cannot end in the middle of that start.
            if self._is_exiting and threading.current_thread().daemon:
                return False
            try:
                threading.Thread(target=target, args=args, name=name, daemon=True).start()
            except RuntimeError as error:
                if "interpreter shutdown" in str(error):  # Python 3.12 has no class for this error
                    return False
                raise
            return True

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._is_exiting = False

    def _on_exit(self) -> None:
        with self._lock:
            self._is_exiting = True


start = _DaemonThreads().start
