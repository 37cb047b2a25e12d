"""Kills the *helpers* of a node when they hang: its fork server, its workers, and all processes of its PostgreSQL.

Whoever has started a helper replaces it, as after a crash. Only the fork server cannot be replaced, because the node
has threads by then. So the node ends with it.

Helpers send no heartbeats. Those that only start other processes show progress by going to sleep between their tasks.

*Left out*: an endless loop in a worker or in a backend looks like a long statement. It ends when that statement is
cancelled or times out (pool.py).
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress

import psutil

from nodes.hangs import REPORTED_S, STALLING_S, UNLIMITED, Hang, HangDetector, Patience
from nodes.workers.fork_server import FORK_SERVER_NAME, SUPERVISOR_NAME, WORKER_NAME

STARTER_PATIENCE = Patience(computing_s=5.0, stalling_s=STALLING_S)  # starting a process takes milliseconds
# These are the names in a report, by the name of the process. All other helpers belong to PostgreSQL.
TITLES = {FORK_SERVER_NAME: "fork server", WORKER_NAME: "worker process"}

log = logging.getLogger("txstore.node")


class HelperWatch:
    """Watches the fork server with the pid `fork_server`, and all its descendants. Call `poll` once a second."""

    def __init__(self, fork_server: int) -> None:
        self._detectors = {fork_server: HangDetector(psutil.Process(fork_server))}  # by pid
        self._sleeps: dict[int, int] = {}  # how often each helper that starts others had gone to sleep at the last poll
        self._known_pids: set[int] = set()  # of all processes of the machine
        self._hangs: dict[str, tuple[Hang, float]] = {}  # the last hang and its time, by title

    def recent_hangs(self) -> dict[str, str]:
        """Returns how the helpers have hung or stalled in the last REPORTED_S, by their title."""
        now = time.monotonic()
        return {title: hang.value for title, (hang, at) in self._hangs.items() if now - at < REPORTED_S}

    def poll(self) -> None:
        """Kills each helper that hangs. If the node has no file descriptor left, it does nothing."""
        with suppress(OSError):
            self._find_helpers()
            for detector in self._detectors.values():
                with suppress(psutil.Error):
                    self._poll_helper(detector)

    def _find_helpers(self) -> None:
        """Forgets the helpers that have ended, and adds new ones. A helper stays one if its parent ends.

        It looks only at new processes, because `psutil.Process.children` would read a file of each one on the machine.
        """
        pids = set(psutil.pids())
        self._detectors = {pid: detector for pid, detector in self._detectors.items() if pid in pids}
        self._sleeps = {pid: count for pid, count in self._sleeps.items() if pid in pids}
        parents = {}
        for pid in pids - self._known_pids:
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                parents[process] = process.ppid()
        self._known_pids = pids
        while children := [process for process, parent in parents.items() if parent in self._detectors]:
            for process in children:
                self._detectors[process.pid] = HangDetector(process)
                del parents[process]

    def _poll_helper(self, detector: HangDetector) -> None:
        process = detector.process
        with process.oneshot():
            name = process.name()
            has_slept = False
            patience = UNLIMITED
            if name in (FORK_SERVER_NAME, SUPERVISOR_NAME) or self._is_postmaster(process):
                sleeps = process.num_ctx_switches().voluntary
                has_slept = sleeps != self._sleeps.get(process.pid)
                self._sleeps[process.pid] = sleeps
                patience = STARTER_PATIENCE
            hang = detector.poll(has_slept, patience)
        title = TITLES.get(name, "PostgreSQL")
        if hang is None and detector.is_stalling(patience):
            self._hangs[title] = (Hang.STALLING, time.monotonic())
        elif hang is not None and process.status() != psutil.STATUS_ZOMBIE:
            process.kill()
            log.warning("%s: process %d %s, so it was killed", title, process.pid, hang)
            self._hangs[title] = (hang, time.monotonic())

    def _is_postmaster(self, process: psutil.Process) -> bool:
        """Returns whether this is the main process of PostgreSQL."""
        parent = self._detectors.get(process.ppid())
        return parent is not None and parent.process.name() == SUPERVISOR_NAME
