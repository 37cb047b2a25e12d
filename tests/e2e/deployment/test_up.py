"""Tests `up` as users run it: its refusals, its output, restarts, and that it leaves no processes behind."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from monitoring.server.launcher.supervisor import START_ATTEMPTS
from monitoring.server.launcher.up import is_free
from tests.support.cluster import ROOT
from tests.support.processes import is_alive
from tests.support.rest import ApiClient
from tests.support.up import Up, node_pid, ports, processes_of
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.data_dir import DataDir


@pytest.fixture
def data_dir(tmp_path) -> DataDir:
    return DataDir(tmp_path / "cluster")


@pytest.fixture
def start(data_dir) -> Iterator[type[Up]]:
    started: list[Up] = []

    def start_up(**variables: str) -> Up:
        started.append(Up(data_dir, **{**ports(), **variables}))
        return started[-1]

    yield start_up
    for up in started:
        up.process.kill()
        up.process.wait()


def wait_for_line(log: Path, message: str) -> None:
    eventually(lambda: log.exists() and message in log.read_text())


def wait_for_web(variables: dict[str, str]) -> None:
    """Waits until the web server's port is in use."""
    eventually(lambda: not is_free(int(variables["TXSTORE_WEB_PORT"])))


def test_an_invalid_setting_exits_with_2_and_creates_nothing(data_dir, start):
    up = start(TXSTORE_NODES="2")
    assert up.process.wait(TIMEOUT_S) == 2
    assert "TXSTORE_REPLICAS is 3, but there are only 2 nodes" in up.output()
    assert not data_dir.path.exists()


def breaking(folder: Path, argument: str) -> str:
    """Returns a PYTHONPATH with which each program fails whose command has this argument."""
    code = f"""
import os, sys
if {argument!r} in sys.orig_argv:
    os.write(2, b"a library is missing")
    os._exit(1)
"""
    (folder / "sitecustomize.py").write_text(code)
    return str(folder)


@pytest.mark.long
@pytest.mark.parametrize("argument", ["serve", "txstore.server.pgwire", "beat"])
def test_if_a_program_cannot_start_up_prints_the_reason_and_ends(start, tmp_path, argument):
    up = start(PYTHONPATH=breaking(tmp_path, argument))
    assert up.process.wait(TIMEOUT_S) == 1
    assert " cannot start:\n  a library is missing\n" in up.output()
    assert "Traceback" not in up.output()
    assert up.pids() == []


@pytest.mark.long
def test_two_nodes_go_on_if_the_third_cannot_start(data_dir, start, tmp_path):
    first = start()
    first.wait_ready()
    first.end(signal.SIGINT)
    up = start(PYTHONPATH=breaking(tmp_path, str(data_dir.node_config(3))))
    eventually(lambda: up.output().count("n3 ended with 1") > START_ATTEMPTS, up.output)
    up.wait_ready()
    assert up.output().count("n3 cannot start:\n  a library is missing\n") == 1


def test_if_postgresql_cannot_start_up_prints_its_reason_and_creates_nothing(data_dir, start):
    with tempfile.TemporaryDirectory(prefix="too long for a socket " * 5) as folder:
        Path(folder).chmod(0o755)
        up = start(TMPDIR=folder)
        assert up.process.wait(TIMEOUT_S) == 2
    assert "is too long (maximum 107 bytes)" in up.output()
    assert not data_dir.path.exists()


@pytest.mark.long
def test_kill_9_leaves_nothing_and_the_data_dir_is_free_at_once(data_dir, start):
    variables = ports()
    first = start(**variables)
    wait_for_web(variables)
    wait_for_line(data_dir.log_file("worker"), "celery@")
    before = first.pids()
    assert len(before) >= 4
    first.process.kill()
    first.process.wait()
    eventually(lambda: not any(is_alive(pid) for pid in before) and not first.pids())
    second = start(**variables)
    eventually(lambda: len(second.pids()) >= 4 or second.process.poll() is not None)
    assert second.process.poll() is None, second.output()
    third = subprocess.run(
        [sys.executable, str(ROOT / "manage.py"), "up"],
        env={**os.environ, "TXSTORE_HOME": str(data_dir.path), **variables},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert third.returncode == 2
    assert f"as process {second.process.pid}." in third.stderr
    assert second.end(signal.SIGTERM) == 0
    assert second.pids() == []


@pytest.mark.long
def test_up_ends_with_the_make_that_started_it(data_dir, tmp_path):
    up = [sys.executable, str(ROOT / "manage.py"), "up", "--with-parent"]
    makefile = tmp_path / "Makefile"
    makefile.write_text(f"up:\n\t@{shlex.join(up)}\n")
    variables = ports()
    environment = {**os.environ, "TXSTORE_HOME": str(data_dir.path), **variables}
    make = subprocess.Popen(["make", "-f", str(makefile)], env=environment, stdout=subprocess.DEVNULL)
    try:
        wait_for_web(variables)
    finally:
        make.kill()
        make.wait()
    eventually(lambda: processes_of(data_dir) == [])


@pytest.mark.long
def test_up_restarts_nodes_and_runs_again(data_dir, start):
    variables = ports()
    first = start(**variables)
    first.wait_ready()
    api = ApiClient(f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}", data_dir.api_token())
    eventually(lambda: api.request("GET", "/api/v1/health").body["state"] == "ok")
    killed = node_pid(data_dir, 2)
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: node_pid(data_dir, 2) not in (0, killed))
    # The check fails if it runs while the node is down. Otherwise it notices the new boot.
    log = data_dir.log_file("worker")
    noticed = r"node_answers n2: ok -> (fail|warn(?=: n2 restarted \(boot 2\)))"
    eventually(lambda: re.search(noticed + r".*node_answers n2: \1 -> ok: n2 answers", log.read_text(), re.DOTALL))
    assert first.end(signal.SIGINT) == 0
    assert first.pids() == []
    assert not any(node_pid(data_dir, node) for node in (1, 2, 3))
    second = start(**variables)
    second.wait_ready()
    assert second.end(signal.SIGINT) == 0
    assert second.pids() == []
