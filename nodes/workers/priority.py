"""Measures the CPU time of other processes, lowers their priority, and kills stuck backends. It needs Linux.

pool.py uses it for its workers and their *backends*, which are their processes in the embedded PostgreSQL. A higher
*niceness* means a lower priority. A *session* here is that of Unix: Linux may schedule each one as a group (autogroup),
and each process of PostgreSQL has a session of its own.
"""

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

SESSION_NICENESS = 10  # of a backend's session once its task is not short; it competes with the node's whole session
CONTENDED_NICENESS = 12  # of a demoted worker
MAX_NICENESS = 19  # of a background worker
# On a host that other programs keep busy, set this environment variable. Busy workers then keep their priority.
KEEP_PRIORITY = "TXSTORE_KEEP_PRIORITY"
RUNNABLE = psutil.STATUS_RUNNING
SLEEPING = psutil.STATUS_SLEEPING
EXITED = ""
# An abandoned backend is killed after this much time in which it is not runnable, or after this much CPU time.
KILL_AFTER_S = 5.0
KILL_AFTER_CPU_S = 3.0
POLL_INTERVAL_S = 0.25


class ProcessHandle:
    """A handle on another process, which may end at any time. The methods then do nothing."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._counted = 0.0  # its CPU seconds at the last reading
        self._process: psutil.Process | None = None
        self.is_sched_idle = False  # it runs only when no other process wants the CPU
        self._is_lowered = False
        self._keeps_priority = bool(os.environ.get(KEEP_PRIORITY))
        self._is_yielding = False  # its session has SESSION_NICENESS

    def cpu_delta_s(self) -> float:
        """Returns the CPU seconds since the last call."""
        before = self._counted
        with suppress(OSError):
            # This is how Linux encodes the id of a process's CPU clock, which C gets from clock_getcpuclockid.
            self._counted = time.clock_gettime((~self.pid << 3) | 2)
        return self._counted - before

    def state(self) -> str:
        """Returns RUNNABLE, SLEEPING, another status of psutil, or EXITED."""
        with suppress(OSError, psutil.Error):
            self._process = self._process or psutil.Process(self.pid)
            return str(self._process.status())
        return EXITED

    def set_yielding(self, is_yielding: bool) -> None:
        """Gives the process's session SESSION_NICENESS, or the usual priority again, which unlike that of a process
        needs no root. Linux may refuse it for the moment, as in `lower_priority`.
        """
        if is_yielding != self._is_yielding and not self._is_lowered and not self._keeps_priority:
            with suppress(OSError):
                self._set_session_priority(SESSION_NICENESS if is_yielding else 0)
                self._is_yielding = is_yielding

    def demote(self) -> None:
        """Gives the process CONTENDED_NICENESS, which lies between that of a new worker and that of a
        background one."""
        if not self._keeps_priority:
            with suppress(PermissionError, ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, self.pid, CONTENDED_NICENESS)

    def lower_priority(self) -> None:
        """Gives the process the lowest priority.

        Linux may refuse that for the moment (see `_set_session_priority`), so callers repeat the call at each poll.
        After a success it does nothing.
        """
        if not self._is_lowered and not self._keeps_priority:
            with suppress(OSError):  # the limit on changes of groups is reached, or the node has no descriptor left
                with suppress(PermissionError, ProcessLookupError, FileNotFoundError):
                    os.setpriority(os.PRIO_PROCESS, self.pid, MAX_NICENESS)
                    self._set_session_priority(MAX_NICENESS)
                self._is_lowered = True

    def _set_session_priority(self, niceness: int) -> None:
        """Sets the niceness of the process's session, if it leads one. Raises OSError.

        Linux may schedule a session as a group, and allows only ten changes of groups a second.
        """
        if os.getsid(self.pid) == self.pid:  # each process of PostgreSQL has a session of its own
            Path(f"/proc/{self.pid}/autogroup").write_text(str(niceness))

    def set_sched_idle(self) -> None:
        """Lets every other process preempt this one at once. With the highest niceness alone, it would still finish its
        time slice.
        """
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
        self.cpu_delta_s()  # its CPU time counts from here
        self._poll(loop, KILL_AFTER_S, KILL_AFTER_CPU_S)

    def _poll(self, loop: asyncio.AbstractEventLoop, seconds: float, cpu_s: float) -> None:
        """Kills the process if it has used up the `seconds` or the `cpu_s` that it has left, or else schedules the next
        check.
        """
        # A pidfd becomes readable when its process has exited.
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
