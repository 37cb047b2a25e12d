"""Measures the CPU time of other processes, and takes their priority away. This works on Linux only."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

NICENESS = 5  # of helpers and the private PostgreSQL, so that they leave the node a good share of the CPU
SESSION_NICENESS = 10  # a session competes with all of the node's processes together
LOWEST = 19
KEEP_PRIORITY = "TXSTORE_KEEP_PRIORITY"  # set this variable on a host that other programs keep busy
RUNNABLE, ASLEEP, ENDED = "R", "S", ""


class Watched:
    """Stands for a process, which may end at any time."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._counted = 0.0
        self.is_starved = False  # it runs only when no other process wants the CPU
        self._is_lowered = False
        self._keeps_priority = bool(os.environ.get(KEEP_PRIORITY))
        with suppress(OSError):
            self._set_session_priority(SESSION_NICENESS)

    def count_cpu_s(self) -> float:
        """Returns the CPU seconds since the last call."""
        before = self._counted
        with suppress(OSError):
            self._counted = time.clock_gettime((~self.pid << 3) | 2)  # the clock that clock_getcpuclockid returns
        return self._counted - before

    def state(self) -> str:
        """Returns RUNNABLE, ASLEEP, another letter of proc(5), or ENDED."""
        with suppress(OSError):
            return Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2][:1]
        return ENDED

    def lower(self) -> None:
        """This may fail, so it must be called again and again."""
        if not self._is_lowered and not self._keeps_priority:
            with suppress(OSError):  # that limit is reached, or the node has no descriptor left
                with suppress(PermissionError, ProcessLookupError, FileNotFoundError):
                    os.setpriority(os.PRIO_PROCESS, self.pid, LOWEST)
                    self._set_session_priority(LOWEST)
                self._is_lowered = True

    def _set_session_priority(self, niceness: int) -> None:
        """Linux may schedule a session as a group, and allows only ten changes of groups a second. Raises OSError."""
        if os.getsid(self.pid) == self.pid:  # each process of PostgreSQL has a session of its own
            Path(f"/proc/{self.pid}/autogroup").write_text(str(niceness))

    def starve(self) -> None:
        """Lets every other process preempt it at once. The lowest priority alone lets it finish its time slice."""
        if not self.is_starved and not self._keeps_priority:
            self.is_starved = True
            with suppress(PermissionError, ProcessLookupError):
                os.sched_setscheduler(self.pid, os.SCHED_IDLE, os.sched_param(0))
