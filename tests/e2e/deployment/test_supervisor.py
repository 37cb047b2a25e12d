"""Uses small programs to test which ones the supervisor restarts, and that none outlives it."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import ROOT
from tests.support.processes import is_alive
from tests.support.small_disk import filled, mounted
from tests.support.waiting import TIMEOUT_S, eventually

SUPERVISOR = """
import json, os, sys
from pathlib import Path
from nodes import hangs
from monitoring.server.launcher import supervisor

hangs.STOPPED_S = float(sys.argv[3])
supervisor.POLL_INTERVAL_S = min(supervisor.POLL_INTERVAL_S, hangs.STOPPED_S)
supervisor.STOP_S = float(sys.argv[2])
supervisor.MAX_LOG_BYTES = 100_000
supervisor.PATIENCE_RESET_S = 0.3
paths = lambda fields: {k: Path(v) if k in ("log", "pid_file", "lock") else v for k, v in fields.items()}
patience = lambda fields: {"patience": hangs.Patience(*fields.get("patience", ()))}
programs = [supervisor.Program(**paths(fields) | patience(fields)) for fields in json.loads(sys.argv[1])]
supervisor.Supervisor(programs, dict(os.environ), lambda line: print(line, flush=True)).run()
"""
WAITS = "import signal; signal.pause()"
# Python would not run the handler of a signal that arrives just before `signal.pause`.
EXITS_CLEANLY = """
import os, signal, threading
signal.signal(signal.SIGTERM, lambda *_: (os.write(1, b"handed over\\n"), os._exit(0)))
print("up", flush=True)
while True:
    threading.Event().wait(0.05)
"""
IGNORES_SIGTERM = """
import os, signal, threading
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"goes on"))
print("up", flush=True)
while True:
    threading.Event().wait(0.05)
"""
FORKS = """
import os, signal
from pathlib import Path
from nodes.parent_death import die_with_parent
parent = os.getpid()
child = os.fork()
if child == 0:
    {tie}
    Path({file!r}).write_text(str(os.getpid()))
while True:
    signal.pause()
"""


def program(folder: Path, name: str, code: str, **fields: Any) -> dict[str, Any]:
    command = [sys.executable, "-c", code]
    return {
        "name": name,
        "command": command,
        "log": str(folder / f"{name}.log"),
        "pid_file": str(folder / name),
    } | fields


def pid_in(file: Path) -> int:
    """Waits for a pid file and returns its pid."""

    def read() -> str:
        with suppress(FileNotFoundError):
            return file.read_text()
        return ""

    return int(eventually(read))


@pytest.fixture
def supervise() -> Iterator[Callable[..., subprocess.Popen[str]]]:
    started = []

    def start(
        *programs: dict[str, Any], stop_s: float = TIMEOUT_S, stopped_s: float = TIMEOUT_S
    ) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", SUPERVISOR, json.dumps(programs), str(stop_s), str(stopped_s)]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        started.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()
        process.stdout.close()


def test_a_program_that_was_killed_starts_again(supervise, tmp_path):
    supervise(program(tmp_path, "a", WAITS, restart_s=0.2), program(tmp_path, "b", WAITS))
    a = pid_in(tmp_path / "a")
    b = pid_in(tmp_path / "b")
    died_at = time.monotonic()
    os.kill(a, signal.SIGKILL)
    eventually(lambda: pid_in(tmp_path / "a") != a)
    assert time.monotonic() - died_at >= 0.2
    assert pid_in(tmp_path / "b") == b, "the other program goes on"


def test_without_restarts_a_program_stays_dead_and_loses_its_pid_file(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", WAITS, restart_s=None), program(tmp_path, "b", WAITS))
    os.kill(pid_in(tmp_path / "a"), signal.SIGKILL)
    assert "a was ended by SIGKILL and stays down" in up.stdout.readline()
    eventually(lambda: not (tmp_path / "a").exists())
    time.sleep(1.2)  # longer than the usual pause before a restart
    assert not (tmp_path / "a").exists()
    assert is_alive(pid_in(tmp_path / "b"))


def test_a_signal_without_a_name_is_reported_by_its_number(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", WAITS, restart_s=None), program(tmp_path, "b", WAITS))
    os.kill(pid_in(tmp_path / "a"), signal.SIGRTMIN + 1)
    assert f"a was ended by signal {signal.SIGRTMIN + 1} and stays down" in up.stdout.readline()


def restarts(up: subprocess.Popen[str], count: int) -> list[str]:
    return list(islice((line.split(";")[0] for line in up.stdout if "starts again" in line), count))


def test_a_program_that_has_once_started_is_restarted_however_often_it_fails(supervise, tmp_path):
    broken = tmp_path / "broken"
    code = f"import os; assert not os.path.exists({str(broken)!r}); print(os.getpid(), flush=True); {WAITS}"
    up = supervise(program(tmp_path, "a", code, restart_s=0.05, restart_s_max=0.05))
    pid = pid_in(tmp_path / "a.log")
    broken.touch()
    os.kill(pid, signal.SIGKILL)
    assert ["starts again" in line for line in islice(up.stdout, 6)] == [True] * 6


def test_a_program_that_keeps_ending_waits_longer_each_time(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", "raise SystemExit(3)", restart_s=0.05, restart_s_max=0.2))
    waits = restarts(up, 4)
    assert waits == [f"a ended with 3, starts again in {wait} s" for wait in ("0.1", "0.2", "0.2", "0.2")]


def test_a_program_that_exits_with_its_final_code_stays_down(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", "raise SystemExit(3)", restart_s=0.05, final_code=3))
    assert "a ended with 3 and stays down" in up.stdout.readline()


def test_a_program_that_already_runs_elsewhere_is_started_only_after_it_exits(supervise, tmp_path):
    (tmp_path / "a").write_text("4711\n")
    with (tmp_path / "lock").open("w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        up = supervise(program(tmp_path, "a", WAITS, lock=str(tmp_path / "lock")), program(tmp_path, "b", WAITS))
        assert "a runs already, as process 4711: it is left alone" in up.stdout.readline()
        pid_in(tmp_path / "b")
        assert pid_in(tmp_path / "a") == 4711
    assert is_alive(eventually(lambda: (pid := pid_in(tmp_path / "a")) != 4711 and pid))


def test_a_fixed_wait_stays_fixed(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", "raise SystemExit(3)", restart_s=0.05, restart_s_max=0.05))
    waits = restarts(up, 3)
    assert waits == ["a ended with 3, starts again in 0.05 s"] * 3


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_lets_programs_end_by_themselves(supervise, tmp_path, number):
    up = supervise(program(tmp_path, "a", EXITS_CLEANLY))
    pid = pid_in(tmp_path / "a")
    eventually(lambda: (tmp_path / "a.log").read_text() == "up\n")
    up.send_signal(number)
    assert up.wait(TIMEOUT_S) == 0
    assert (tmp_path / "a.log").read_text() == "up\nhanded over\n"
    assert not is_alive(pid)


def test_a_program_that_does_not_end_is_killed(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", IGNORES_SIGTERM), stop_s=0.3)
    pid = pid_in(tmp_path / "a")
    eventually(lambda: (tmp_path / "a.log").read_text())
    up.terminate()
    assert up.wait(TIMEOUT_S) == 0
    assert not is_alive(pid)


def test_a_stopped_program_is_killed_too(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", WAITS), stop_s=0.3)
    pid = pid_in(tmp_path / "a")
    os.kill(pid, signal.SIGSTOP)
    up.terminate()
    assert up.wait(TIMEOUT_S) == 0
    assert not is_alive(pid)


def test_a_stopped_program_is_restarted_unless_it_would_stay_down(supervise, tmp_path):
    programs = program(tmp_path, "kept", WAITS, restart_s=None), program(tmp_path, "a", WAITS, restart_s=0.05)
    up = supervise(*programs, stopped_s=0.1)
    kept = pid_in(tmp_path / "kept")
    stopped = pid_in(tmp_path / "a")
    os.kill(kept, signal.SIGSTOP)
    os.kill(stopped, signal.SIGSTOP)
    assert up.stdout.readline() == "a was stopped by a signal, so it is killed\n"
    eventually(lambda: pid_in(tmp_path / "a") != stopped)
    assert is_alive(kept)


def test_a_program_that_computes_without_heartbeats_is_restarted_until_it_gets_enough_time(supervise, tmp_path):
    """Its step takes longer than PATIENCE_RESET_S."""
    code = f"""
import os, time
from nodes.hangs import send_heartbeat
is_first = not os.fstat(1).st_size
print("began", flush=True)
send_heartbeat()
began = time.process_time()
while is_first or time.process_time() < began + 0.6:
    pass
print("done", flush=True)
{WAITS}
"""
    up = supervise(program(tmp_path, "a", code, restart_s=0.05, restart_s_max=0.05, patience=[0.2]), stopped_s=0.05)
    assert up.stdout.readline() == "a computed without progress, so it is killed\n"
    eventually(lambda: "done" in (tmp_path / "a.log").read_text())


def test_systemd_gets_heartbeats_from_the_supervisor_alone(supervise, tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")
        systemd.settimeout(TIMEOUT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
        code = f"import os; print('NOTIFY_SOCKET' in os.environ, flush=True)\n{WAITS}"
        supervise(program(tmp_path, "a", code), stopped_s=0.05)
        assert [systemd.recv(100) for _ in range(2)] == [b"READY=1\nWATCHDOG=1"] * 2
    assert eventually(lambda: (tmp_path / "a.log").read_text().strip()) == "False"


def test_a_second_signal_does_not_wait(supervise, tmp_path):
    up = supervise(program(tmp_path, "a", IGNORES_SIGTERM), stop_s=10 * TIMEOUT_S)
    pid = pid_in(tmp_path / "a")
    eventually(lambda: (tmp_path / "a.log").read_text())
    up.send_signal(signal.SIGINT)
    eventually(lambda: "goes on" in (tmp_path / "a.log").read_text())
    assert up.poll() is None
    up.send_signal(signal.SIGINT)
    assert up.wait(TIMEOUT_S) == 0
    assert not is_alive(pid)


def test_kill_9_of_the_supervisor_leaves_no_child_nor_grandchild(supervise, tmp_path):
    forks = FORKS.format(tie="die_with_parent(parent)", file=str(tmp_path / "grandchild"))
    up = supervise(program(tmp_path, "a", forks), program(tmp_path, "b", IGNORES_SIGTERM))
    pids = [pid_in(tmp_path / name) for name in ("a", "b", "grandchild")]
    up.kill()
    eventually(lambda: not any(is_alive(pid) for pid in pids))


def test_a_programs_process_group_ends_with_it(supervise, tmp_path):
    supervise(program(tmp_path, "a", FORKS.format(tie="pass", file=str(tmp_path / "grandchild"))))
    grandchild = pid_in(tmp_path / "grandchild")
    os.kill(pid_in(tmp_path / "a"), signal.SIGKILL)
    eventually(lambda: not is_alive(grandchild))


def test_a_stop_waits_for_a_grandchild_that_cleans_up(supervise, tmp_path):
    cleans_up = f"""
import os, signal, threading
from pathlib import Path
ended, held = os.pipe()
if os.fork():
    signal.pause()
os.setpgrp()
os.close(held)
Path({str(tmp_path / "grandchild")!r}).write_text(str(os.getpid()))
os.read(ended, 1)
threading.Event().wait(0.2)
"""
    up = supervise(program(tmp_path, "a", cleans_up))
    grandchild = pid_in(tmp_path / "grandchild")
    up.terminate()
    up.wait(TIMEOUT_S)
    assert not is_alive(grandchild)


def test_a_long_log_is_cut_and_its_last_part_kept(supervise, tmp_path):
    writes = "import os, signal\nos.ftruncate(1, 200_001)\nsignal.pause()"
    supervise(program(tmp_path, "a", writes))
    eventually(lambda: (tmp_path / "a.log.1").exists() and (tmp_path / "a.log").stat().st_size == 0)
    assert (tmp_path / "a.log.1").stat().st_size == 200_001


@pytest.mark.system
def test_on_a_full_disk_a_program_restarts_when_there_is_room(supervise, tmp_path):
    with mounted(tmp_path / "disk", "4m") as disk:
        up = supervise(program(disk, "a", WAITS, restart_s=1.0), program(disk, "b", WAITS))
        a = pid_in(disk / "a")
        b = pid_in(disk / "b")
        with filled(disk, is_greedy=True):
            os.kill(a, signal.SIGKILL)
            assert "a was ended by SIGKILL" in up.stdout.readline()
            assert "a has to wait: [Errno 28]" in up.stdout.readline()
        assert pid_in(disk / "a") != a
        assert (up.poll(), is_alive(b)) == (None, True)
