"""Starts threads that the end of the program does not wait for.

Debian's Python 3.11 can crash if one is still starting when the program ends
(https://github.com/python/cpython/issues/108987).
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable


class _DaemonThreads:
    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(self._on_exit)

    def start(self, name: str, target: Callable[..., None], *args: object) -> bool:
        """Returns False if no thread can start because the program is ending. Otherwise may raise RuntimeError."""
        with self._lock:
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
