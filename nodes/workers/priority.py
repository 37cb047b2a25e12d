"""Measures the CPU time of other processes, lowers their priority, and kills stuck backends. It needs Linux."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import time
from contextlib import suppress
from pathlib import Path

import psutil

from nodes.pidfd import pidfd_open, pidfd_send_signal

NICENESS = 5  # of workers and the embedded PostgreSQL, so that they leave the node a good share of the CPU
SESSION_NICENESS = 10  # a session competes with all of the node's processes together
CONTENDED_NICENESS = 12
MAX_NICENESS = 19
KEEP_PRIORITY = "TXSTORE_KEEP_PRIORITY"  # set this variable on a host that other programs keep busy
RUNNABLE = psutil.STATUS_RUNNING
SLEEPING = psutil.STATUS_SLEEPING
EXITED = ""
# an abandoned backend is killed after either
KILL_AFTER_S = 5.0
KILL_AFTER_CPU_S = 3.0
POLL_INTERVAL_S = 0.25


class ProcessHandle:
    """Represents a process, which may end at any time."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._counted = 0.0
        self._process: psutil.Process | None = None
        self.is_sched_idle = False  # it runs only when no other process wants the CPU
        self._is_lowered = False
        self._keeps_priority = bool(os.environ.get(KEEP_PRIORITY))
        with suppress(OSError):
            self._set_session_priority(SESSION_NICENESS)

    def cpu_delta_s(self) -> float:
        """Returns the CPU seconds since the last call."""
        before = self._counted
        with suppress(OSError):
            self._counted = time.clock_gettime((~self.pid << 3) | 2)  # the clock that clock_getcpuclockid returns
        return self._counted - before

    def state(self) -> str:
        """Returns RUNNABLE, SLEEPING, another status of psutil, or EXITED."""
        with suppress(OSError, psutil.Error):
            self._process = self._process or psutil.Process(self.pid)
            return str(self._process.status())
        return EXITED

    def demote(self) -> None:
        """Gives it a priority between the first and the lowest one."""
        if not self._keeps_priority:
            with suppress(PermissionError, ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, self.pid, CONTENDED_NICENESS)

    def lower_priority(self) -> None:
        """This may fail, so it must be called again and again."""
        if not self._is_lowered and not self._keeps_priority:
            with suppress(OSError):  # the limit on changes of groups is reached, or the node has no descriptor left
                with suppress(PermissionError, ProcessLookupError, FileNotFoundError):
                    os.setpriority(os.PRIO_PROCESS, self.pid, MAX_NICENESS)
                    self._set_session_priority(MAX_NICENESS)
                self._is_lowered = True

    def _set_session_priority(self, niceness: int) -> None:
        """Linux may schedule a session as a group, and allows only ten changes of groups a second. Raises OSError."""
        if os.getsid(self.pid) == self.pid:  # each process of PostgreSQL has a session of its own
            Path(f"/proc/{self.pid}/autogroup").write_text(str(niceness))

    def set_sched_idle(self) -> None:
        """Lets every other process preempt it at once. The lowest priority alone lets it finish its time slice."""
        if not self.is_sched_idle and not self._keeps_priority:
            self.is_sched_idle = True
            with suppress(PermissionError, ProcessLookupError):
                os.sched_setscheduler(self.pid, os.SCHED_IDLE, os.sched_param(0))


class PostgresBackend(ProcessHandle):
    """Represents a worker's backend in the embedded PostgreSQL. Raises ProcessLookupError if that has already ended.

    A backend usually notices its closed connection at once. But some of PostgreSQL's loops ignore every signal except
    SIGKILL, which makes the whole server start again. So an abandoned backend gets some time first. The time for which
    it waits for the CPU does not count, because it has the lowest priority.
    """

    def __init__(self, pid: int) -> None:
        super().__init__(pid)
        self._handle = pidfd_open(pid)  # unlike the pid, this never comes to mean another process

    def abandon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Kills the process unless it ends soon. Call it once."""
        self.cpu_delta_s()
        self._poll(loop, KILL_AFTER_S, KILL_AFTER_CPU_S)

    def _poll(self, loop: asyncio.AbstractEventLoop, seconds: float, cpu_s: float) -> None:
        ended = select.poll()
        ended.register(self._handle)
        if not ended.poll(0) and seconds > 0 and cpu_s > 0:
            self.lower_priority()
            seconds -= 0.0 if self.state() == RUNNABLE else POLL_INTERVAL_S
            loop.call_later(POLL_INTERVAL_S, self._poll, loop, seconds, cpu_s - self.cpu_delta_s())
            return
        with suppress(ProcessLookupError):
            pidfd_send_signal(self._handle, signal.SIGKILL)
        os.close(self._handle)
