"""Ends the process that a helper has left behind in the private PostgreSQL.

That process usually notices its closed connection at once. But some of PostgreSQL's loops ignore every signal except
SIGKILL, which makes the whole server start again. So the process gets some time first. The time for which it waits for
the CPU does not count, because it has the lowest priority.
"""

from __future__ import annotations

import asyncio
import os
import select
import signal
from contextlib import suppress

from nodes.workers.priority import RUNNABLE, Watched

MAX_S, MAX_CPU_S = 5.0, 3.0  # the process is killed after either
LOOK_S = 0.25


class Backend(Watched):
    """Stands for a process of the private PostgreSQL. Raises ProcessLookupError if that has already ended."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid)
        self._handle = os.pidfd_open(pid)  # unlike the pid, this never comes to mean another process

    def abandon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Kills the process unless it ends soon. Call it once."""
        self.count_cpu_s()
        self._look(loop, MAX_S, MAX_CPU_S)

    def _look(self, loop: asyncio.AbstractEventLoop, seconds: float, cpu_s: float) -> None:
        ended = select.poll()
        ended.register(self._handle)
        if not ended.poll(0) and seconds > 0 and cpu_s > 0:
            self.lower()
            seconds -= 0.0 if self.state() == RUNNABLE else LOOK_S
            loop.call_later(LOOK_S, self._look, loop, seconds, cpu_s - self.count_cpu_s())
            return
        with suppress(ProcessLookupError):
            signal.pidfd_send_signal(self._handle, signal.SIGKILL)
        os.close(self._handle)
