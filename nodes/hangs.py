"""Tells a process that hangs from one that is only slow (docs/architecture/cluster.md#hangs). It needs Linux.

A process *hangs* if it shows no progress although nothing holds it up: it is stopped by a signal, it computes without
end, or it waits for something that does not come. `up` watches its programs, which show their progress with
`send_heartbeat`. A node watches its own helper processes (workers/helpers.py).

*Invariants*: the time in which a process waits for the CPU, for its disk or for a debugger never counts against it.
Nor does the time in which its watcher did not run, so a machine that was suspended resumes with all its programs.
"""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

import psutil

HEARTBEAT_SOCKET = "TXSTORE_HEARTBEAT_SOCKET"  # `up` sets this variable for each of its programs
KEEP_HUNG = "TXSTORE_KEEP_HUNG"  # with this variable, no process counts as hung
HEARTBEAT_INTERVAL_S = 0.25
STOPPED_S = 4.0
MAX_STEP_S = 2.0  # a longer time between two polls means that the watcher itself has not run
STALLING_S = 3.0  # of CPU time, which a busy machine does not prolong; normal steps take milliseconds
REPORTED_S = 20.0  # a hang is reported for this long, so that the health checks see it after the restart


class Hang(StrEnum):
    """The way in which a process hangs, as a phrase that can follow its name."""

    STOPPED = "was stopped by a signal"
    COMPUTING = "computed without progress"
    WAITING = "waited without progress"
    STALLING = "computes without progress"  # it is reported, but not killed yet

    def describe(self, process: str) -> str:
        """Returns the message of an alert about the process with this name."""
        remedy = "it will be restarted unless that ends" if self is Hang.STALLING else "it was restarted"
        return f"{process} {self}, so {remedy}"


class Patience(NamedTuple):
    """Says for how many seconds a process may compute, and for how many it may wait, without showing progress.

    After computing for `stalling_s` it is reported. A loop that shares its CPU would otherwise be named much later.
    """

    computing_s: float = math.inf
    waiting_s: float = math.inf
    stalling_s: float = math.inf


UNLIMITED = Patience()  # such a process hangs only if it is stopped


class HangDetector:
    """Watches one process, whose main thread does its work. `now` is a monotonic clock in seconds."""

    def __init__(self, process: psutil.Process, now: Callable[[], float] = time.monotonic) -> None:
        self.process = process
        self._now = now
        self._polled_at = now()
        self._cpu_s: dict[int, float] | None = None  # by thread, at the last poll; None if that saw progress
        self._stopped_s = 0.0
        self._computing_s = 0.0
        self._waiting_s = 0.0

    def poll(self, has_progressed: bool = False, patience: Patience = UNLIMITED) -> Hang | None:
        """Returns how the process hangs, or None. Call it once a second, with what happened since the last call."""
        now = self._now()
        step_s = min(now - self._polled_at, MAX_STEP_S)
        self._polled_at = now
        try:
            is_stopped = not has_progressed and self.process.status() == psutil.STATUS_STOPPED
            if has_progressed or os.environ.get(KEEP_HUNG) or (patience == UNLIMITED and not is_stopped):
                self._reset()
            else:
                self._count(step_s, is_stopped)
        except psutil.Error, OSError:  # the process or one of its threads has just ended
            return None
        if self._stopped_s >= STOPPED_S:
            return Hang.STOPPED
        if self._computing_s >= patience.computing_s:
            return Hang.COMPUTING
        return Hang.WAITING if self._waiting_s >= patience.waiting_s else None

    def is_stalling(self, patience: Patience) -> bool:
        """Returns whether the process, as of the last poll, has computed for long enough to be reported."""
        return self._computing_s >= patience.stalling_s

    def _reset(self) -> None:
        self._cpu_s = None
        self._stopped_s = 0.0
        self._computing_s = 0.0
        self._waiting_s = 0.0

    def _count(self, step_s: float, is_stopped: bool) -> None:
        """Books the `step_s` seconds since the last poll, in which the process has shown no progress."""
        cpu_s = {thread.id: thread.user_time + thread.system_time for thread in self.process.threads()}
        before = cpu_s if self._cpu_s is None else self._cpu_s
        self._cpu_s = cpu_s
        used_s = {thread: seconds - before.get(thread, 0.0) for thread, seconds in cpu_s.items()}
        # A process that is stopped and continued in turn, as by cpulimit, still uses the CPU.
        self._stopped_s = self._stopped_s + step_s if is_stopped and not any(used_s.values()) else 0.0
        self._computing_s += min(step_s, used_s.get(self.process.pid, 0.0))
        # The main thread may wait for another one that gets no CPU time, or that waits for the disk. So while any
        # thread is awake, only the time that the threads have really had counts.
        is_asleep = all(psutil.Process(thread).status() == psutil.STATUS_SLEEPING for thread in cpu_s)
        self._waiting_s += step_s if is_asleep else min(step_s, sum(used_s.values()))


class HeartbeatReceiver:
    """The socket on which a watcher gets the heartbeats of one process, which needs `environment` to find it."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind("")  # Linux chooses an abstract name, which works on a full disk too
        self.environment = {HEARTBEAT_SOCKET: self._socket.getsockname()[1:].decode()}

    def receive(self) -> bool:
        """Returns whether a heartbeat has arrived since the last call."""
        has_arrived = False
        with suppress(BlockingIOError):
            for _ in range(1_000):  # the bound keeps a flood from holding up the watcher
                self._socket.recv(1)
                has_arrived = True
        return has_arrived


_next_heartbeat_at = 0.0


def send_heartbeat() -> None:
    """Tells `up` that this program makes progress. It never blocks, and does nothing if `up` has not started it."""
    global _next_heartbeat_at
    if time.monotonic() < _next_heartbeat_at:
        return
    _next_heartbeat_at = time.monotonic() + HEARTBEAT_INTERVAL_S
    if name := os.environ.get(HEARTBEAT_SOCKET):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            sender.sendto(b".", f"\0{name}")
