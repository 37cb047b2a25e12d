"""Keeps programs running, and stops all of them when the supervisor stops.

If a program keeps dying soon after its start, the restart delay doubles from `restart_s` up to `restart_s_max`. With
`restart_s` None, the program stays down. A program *cannot start* if its first START_ATTEMPTS processes all fail by
themselves within STARTUP_S. The supervisor then reports what the last one has printed, and its caller decides.

A program that hangs (nodes/hangs.py) is killed, and then starts again like one that has crashed. The supervisor shows
its own progress to the watchdog of systemd.

*Invariants*: a child never outlives the supervisor, even after kill -9, because the kernel ends it (PR_SET_PDEATHSIG).
A child must arrange the same for its own children. Each child leads a process group, which is killed before the child's
pid can be reused. A pid file is removed when its process has exited. A program whose `lock` shows that somebody else
has started it is left alone.
*Left out*: start order and dependencies. Each program must tolerate that the others are not running yet.
"""

import fcntl
import os
import select
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path

import psutil

from nodes.hangs import REPORTED_S, UNLIMITED, Hang, HangDetector, HeartbeatReceiver, Patience
from nodes.parent_death import die_with_parent
from txstore.config.data_dir import write_atomically
from txstore.errors import TRANSIENT_ERRNOS

NOTIFY_SOCKET = "NOTIFY_SOCKET"  # systemd sets this variable for the main process of a service
MAX_LOG_BYTES = 10 * 1024 * 1024
STOP_S = 5.0  # a program has this long between SIGTERM and SIGKILL
MIN_UPTIME_S = 10.0  # an earlier exit doubles the restart delay
STARTUP_S = 60.0  # on a busy machine, a program needs many seconds just for its imports
START_ATTEMPTS = 3
PATIENCE_RESET_S = 600.0  # a process that has shown progress for this long gets the normal patience again
CRASH_SIGNALS = (signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, signal.SIGSYS)
REASON_LINES = 12  # this much of its output is shown if a program cannot start
POLL_INTERVAL_S = 1.0
EXIT_POLL_S = 0.02  # no signal reports the end of a grandchild


class RunState(StrEnum):
    """Whether a program runs."""

    RUNNING = "running"
    DOWN = "down"  # it has not started yet, or has exited before its work was done
    DONE = "done"  # it has finished its work


@dataclass(frozen=True)
class Program:
    """Describes a program to keep running.

    - `log` gets its stdout and stderr, and `pid_file` the id of its process.
    - `restart_s` and `restart_s_max` are the first and the longest delay before a restart. With None, it stays down.
    - `final_code` is an exit status after which it is not restarted.
    - `lock` is a file that the program keeps locked while it runs. It shows whether somebody else has started it.
    - `success_message` marks a task that runs once. If it exits with 0, it is done, and the message is reported.
    - `patience` limits the time between two of its heartbeats, from the first one on.
    """

    name: str
    command: Sequence[str]
    log: Path
    pid_file: Path | None = None
    restart_s: float | None = 1.0
    restart_s_max: float = 1.0
    final_code: int | None = None
    lock: Path | None = None
    success_message: str = ""
    patience: Patience = UNLIMITED


@dataclass(frozen=True)
class ProgramState:
    """Says since when a program is in its state, and how it has exited.

    `exits` counts its exits. `last_exit` describes the last one, and `code` is its status, which is negative for a
    signal. `hang` says how it hung, while it stalls and for REPORTED_S after that or its kill.
    """

    name: str
    log: str
    state: RunState
    since: datetime
    exits: int = 0
    last_exit: str = ""
    code: int | None = None
    cannot_start: bool = False
    hang: Hang | None = None


class Supervisor:
    """Runs programs until SIGINT, SIGTERM or SIGHUP; a second signal ends them without waiting."""

    def __init__(self, programs: Sequence[Program], environment: dict[str, str], report: Callable[[str], None]) -> None:
        environment = {name: value for name, value in environment.items() if name != NOTIFY_SOCKET}
        self._children = [_Child(program, environment, report) for program in programs]
        self._signals = 0  # counts the requests to stop
        # Python writes to `_waker` when a signal arrives, which ends a sleep on `_wake`.
        self._wake, self._waker = socket.socketpair()

    def run(self, on_poll: Callable[[], float] = lambda: POLL_INTERVAL_S) -> None:
        """Blocks until a signal arrives. Each turn calls `on_poll`, which returns the seconds until its next call."""
        self._catch_signals()
        try:
            while not self._signals:
                _notify_systemd()
                for child in self._children:
                    child.poll()
                wait_s = min([on_poll(), POLL_INTERVAL_S, *(child.wait_s() for child in self._children)])
                self._sleep(wait_s)
        finally:
            self._stop()

    def states(self) -> list[ProgramState]:
        return [child.state for child in self._children]

    def _catch_signals(self) -> None:
        """Makes the stop signals count, and makes them and the exit of a child wake the loop.

        A SIGHUP that the caller ignores (nohup) stays ignored.
        """
        for end in (self._wake, self._waker):
            end.setblocking(False)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signum != signal.SIGHUP or signal.getsignal(signum) != signal.SIG_IGN:
                signal.signal(signum, self._on_signal)

    def _on_signal(self, *_: object) -> None:
        self._signals += 1

    def _sleep(self, seconds: float) -> None:
        """Sleeps for that long, or until a signal arrives."""
        select.select([self._wake], [], [], max(0.0, seconds))
        with suppress(BlockingIOError):
            self._wake.recv(4096)

    def _stop(self) -> None:
        """Sends SIGTERM to all children, waits up to STOP_S, and then kills their process groups.

        It waits as long again for the processes that the children have started, which do not end in the same instant. A
        further signal ends either wait.
        """
        descendants = psutil.Process().children(recursive=True)
        signals_before = self._signals
        deadline = time.monotonic() + STOP_S
        for child in self._children:
            child.terminate()
        while any(child.is_alive() for child in self._children) and self._signals == signals_before:
            if (left_s := deadline - time.monotonic()) <= 0:
                break
            self._sleep(min(left_s, POLL_INTERVAL_S))
        for child in self._children:
            child.reap()
        deadline = time.monotonic() + STOP_S
        while any(map(_is_running, descendants)) and self._signals == signals_before and time.monotonic() < deadline:
            self._sleep(EXIT_POLL_S)


def _notify_systemd() -> None:
    """Tells systemd, if it has started this process, that it runs and makes progress (sd_notify). It never blocks."""
    if address := os.environ.get(NOTIFY_SOCKET):
        if address.startswith("@"):  # an abstract name
            address = f"\0{address[1:]}"
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            # READY=1 is repeated too, because a datagram is dropped while the queue of systemd is full.
            sender.sendto(b"READY=1\nWATCHDOG=1", address)


def _is_running(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def _kill_with_stopped_descendants(process: psutil.Process) -> None:
    """Kills the process. Its descendants then end by themselves, but stopped ones cannot, so they are killed too."""
    with suppress(psutil.Error):
        for descendant in process.children(recursive=True):
            with suppress(psutil.Error):
                if descendant.status() == psutil.STATUS_STOPPED:
                    descendant.kill()
    os.kill(process.pid, signal.SIGKILL)


class _Child:
    """One program and its current process, if it has one."""

    def __init__(self, program: Program, environment: dict[str, str], report: Callable[[str], None]) -> None:
        self.program = program
        self.state = ProgramState(program.name, str(program.log), RunState.DOWN, datetime.now(UTC))
        self._heartbeats = HeartbeatReceiver()
        self._environment = environment | self._heartbeats.environment
        self._report = report
        self._process: subprocess.Popen[bytes] | None = None
        self._started_at = 0.0
        self._due_at: float | None = 0.0  # the monotonic time of the next start, or None if it stays down
        self._delay_s = program.restart_s or 0.0
        self._is_external = False  # somebody else runs the program
        self._has_pid_file = False
        self._last_error = ""
        # True once a process has got past the start. A task that runs once is not judged, because nothing needs it.
        self._has_started = bool(program.success_message)
        self._log_offset = 0  # where the output of the current process begins
        self._detector: HangDetector | None = None  # of the current process, until it is killed
        self._first_heartbeat_at: float | None = None  # of the current process
        self._patience = program.patience
        self._hung_at = 0.0

    def poll(self) -> None:
        """Does the work that is due. If the disk is full or descriptors run out, it retries in a second."""
        try:
            self._poll(time.monotonic())
            self._last_error = ""
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS:
                raise
            if self._last_error != str(error):
                self._report(f"{self.program.name} has to wait: {error}")
            self._last_error = str(error)
            if not self._process:
                self._due_at = time.monotonic() + POLL_INTERVAL_S

    def _poll(self, now: float) -> None:
        """Notices a hang or an exit, starts the next process, writes its pid file, and rotates the log."""
        if self._process and not self.is_alive():
            self._on_exit(now)
        self._watch(now)
        if self._process and not self._has_started and now - self._started_at > STARTUP_S:
            self._mark_started()
        if not self._process and self._due_at is not None and self._due_at <= now:
            if self._runs_externally():
                self._due_at = now + POLL_INTERVAL_S
            else:
                self._start(now)
        if self._process and self.program.pid_file and not self._has_pid_file:
            write_atomically(self.program.pid_file, f"{self._pid}\n")
            self._has_pid_file = True
        _rotate(self.program.log)

    def _watch(self, now: float) -> None:
        """Kills the process if it hangs, unless it would then stay down."""
        if self.state.hang and now - self._hung_at > REPORTED_S:
            self.state = replace(self.state, hang=None)
        has_progressed = self._heartbeats.receive()
        if self._detector is None or self.program.restart_s is None:
            return
        if has_progressed:
            self._on_heartbeat(now)
        # A start may take any time, for example to replay a journal or to wait for migrations.
        is_starting = self._first_heartbeat_at is None
        hang = self._detector.poll(has_progressed, UNLIMITED if is_starting else self._patience)
        if hang is None:
            if self._detector.is_stalling(self._patience):
                self._hung_at = now
                self.state = replace(self.state, hang=Hang.STALLING)
            return
        _kill_with_stopped_descendants(self._detector.process)
        self._detector = None
        self._hung_at = now
        self.state = replace(self.state, hang=hang)
        self._report(f"{self.program.name} {hang}, so it is killed")
        if hang is not Hang.STOPPED:
            # If this was a long step and no endless one, a later process gets enough time for it.
            self._patience = Patience(*(2 * seconds for seconds in self._patience))

    def _on_heartbeat(self, now: float) -> None:
        """Ends a raised patience after lasting progress. Uptime alone would also end it within a very long step."""
        if self._first_heartbeat_at is None:
            self._first_heartbeat_at = now
        elif now - self._first_heartbeat_at > PATIENCE_RESET_S:
            self._patience = self.program.patience

    def wait_s(self) -> float:
        """Returns the seconds until this program needs a turn."""
        return POLL_INTERVAL_S if self._process or self._due_at is None else self._due_at - time.monotonic()

    def is_alive(self) -> bool:
        """Returns whether the process runs. It leaves an exited one as a zombie, whose pid cannot be reused.

        So `reap` can still kill its process group without hitting a stranger.
        """
        return bool(self._process) and not os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)

    def terminate(self) -> None:
        if self._process and self.is_alive():
            os.kill(self._pid, signal.SIGTERM)

    def reap(self) -> int:
        """Kills the process group and reaps the process. Returns its exit code, which is negative for a signal."""
        process = self._process
        self._process = None
        self._detector = None
        if process is None:
            return 0
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        code = process.wait()
        if self.program.pid_file:
            self.program.pid_file.unlink(missing_ok=True)
        return code

    @property
    def _pid(self) -> int:
        assert self._process, "only a started process has a pid"
        return self._process.pid

    def _runs_externally(self) -> bool:
        """Returns whether somebody else runs the program, and reports that once."""
        was_external = self._is_external
        self._is_external = is_locked(self.program.lock)
        if self._is_external and not was_external:
            self._enter(RunState.RUNNING)
            who = f"{self.program.name} runs already, as {describe_process(self.program.pid_file)}"
            self._report(f"{who}: it is left alone, and will be started here when that process exits")
        return self._is_external

    def _start(self, now: float) -> None:
        supervisor = os.getpid()
        with self.program.log.open("ab") as log:
            self._log_offset = log.tell()
            self._process = subprocess.Popen(
                self.program.command,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # A separate process group keeps Ctrl-C away from the child. A separate session would hurt, because the
                # kernel may share CPU time equally among sessions, however busy they are.
                process_group=0,
                preexec_fn=lambda: die_with_parent(supervisor),
            )
        self._started_at = now
        self._has_pid_file = False
        self._first_heartbeat_at = None
        self._enter(RunState.RUNNING)
        self._detector = HangDetector(psutil.Process(self._pid))

    def _enter(self, state: RunState) -> None:
        self.state = replace(self.state, state=state, since=datetime.now(UTC))

    def _on_exit(self, now: float) -> None:
        """Records the exit of the process, and decides whether and when the program starts again."""
        code = self.reap()
        if code == 0 and self.program.success_message:
            self._due_at = None
            self._enter(RunState.DONE)
            self._report(self.program.success_message)
            return
        how = f"ended with {code}" if code >= 0 else f"was ended by {_signal_name(-code)}"
        self.state = replace(self.state, exits=self.state.exits + 1, last_exit=how, code=code)
        self._enter(RunState.DOWN)
        if not self._has_started:
            self._judge_start(code)
        if self.program.restart_s is None or code == self.program.final_code:
            self._due_at = None
            self._report(f"{self.program.name} {how} and stays down; its log is {self.program.log}")
            return
        exited_early = now - self._started_at < MIN_UPTIME_S
        self._delay_s = min(self._delay_s * 2, self.program.restart_s_max) if exited_early else self.program.restart_s
        self._delay_s = max(self._delay_s, self.program.restart_s)
        self._due_at = now + self._delay_s
        self._report(f"{self.program.name} {how}, starts again in {self._delay_s:g} s; its log is {self.program.log}")

    def _mark_started(self) -> None:
        self._has_started = True
        self.state = replace(self.state, cannot_start=False)

    def _judge_start(self, code: int) -> None:
        """Decides after an early exit whether the program cannot start, and if so reports its last output."""
        if code <= 0 and -code not in CRASH_SIGNALS:  # it has exited with 0, or somebody has killed it
            self._mark_started()
            return
        # A program that is not restarted has only one attempt.
        attempts = 1 if self.program.restart_s is None else START_ATTEMPTS
        if self.state.exits == attempts and code != self.program.final_code:
            self.state = replace(self.state, cannot_start=True)
            self._report("\n  ".join([f"{self.program.name} cannot start:", *self._last_output()]))

    def _last_output(self) -> list[str]:
        """Returns the last lines that the latest process has written to the log."""
        lines = []
        with suppress(OSError):
            lines = self.program.log.read_bytes()[self._log_offset :].decode(errors="replace").strip().splitlines()
        return lines[-REASON_LINES:] or [f"It {self.state.last_exit}, and wrote nothing to its log."]


def is_locked(lock: Path | None) -> bool:
    """Returns whether a process holds a lock on the file."""
    if lock is None or not lock.exists():
        return False
    with lock.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def describe_process(pid_file: Path | None) -> str:
    """Names the process in a pid file, for a message."""
    pid = pid_file.read_text().strip() if pid_file and pid_file.exists() else ""
    return f"process {pid}" if pid else "another process"


def _signal_name(number: int) -> str:
    """Returns a name such as SIGKILL. Most real-time signals have none, and get their number."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def _rotate(log: Path) -> None:
    """Rotates a large log by copying and truncating it, because its writer keeps it open. A line may be lost."""
    if log.exists() and log.stat().st_size > MAX_LOG_BYTES:
        old = log.with_name(f"{log.name}.1")
        old.unlink(missing_ok=True)  # on a full disk this makes the room for the new one
        try:
            shutil.copyfile(log, old)
        except OSError:
            old.unlink(missing_ok=True)
            raise
        os.truncate(log, 0)
