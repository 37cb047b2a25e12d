"""Tests when `up` compiles the nodes, and how that ends. A shell stands in for the compiler, which takes minutes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from monitoring.server.launcher import compiler
from nodes import compiled
from tests.support.waiting import eventually

pytestmark = pytest.mark.smoke


SUPERVISOR = """
import os, sys, pathlib
from monitoring.server.launcher import compiler, supervisor
folder = pathlib.Path(sys.argv[1])
compiler.compiled.BUILD_DIR, compiler.obstacle, compiler.COMPILE = folder, lambda: None, ["sh", "-c", sys.argv[2]]
supervisor.Supervisor(compiler.programs(folder / "log", {}, print), dict(os.environ), print).run()
"""


@pytest.fixture(autouse=True)
def nothing_compiled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled, "BUILD_DIR", tmp_path)


@contextmanager
def supervised(folder: Path, script: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-u", "-c", SUPERVISOR, str(folder), script]
    with subprocess.Popen(command, cwd=compiled.ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "in the background" in process.stdout.readline()
            yield process
        finally:
            process.kill()


def has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_nothing_is_compiled_if_that_is_turned_off_or_done(tmp_path: Path) -> None:
    for environment in ({"TXSTORE_INTERPRETED": "1"}, {"TXSTORE_COMPILE": "0"}, os.environ):
        assert compiler.programs(tmp_path / "log", environment, pytest.fail) == []
    compiled.output_dir().mkdir()
    assert compiler.programs(tmp_path / "log", {}, pytest.fail) == []


def test_up_says_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    lines: list[str] = []
    assert compiler.programs(tmp_path / "log", {}, lines.append) == []
    assert "apt-get install gcc python3-dev" in lines[0]


@pytest.mark.alone  # the compiler gets only idle processors
@pytest.mark.parametrize(("script", "message"), [("true", "from their next start"), ("false", "its log is")])
def test_up_reports_how_the_compiler_has_ended(tmp_path: Path, script: str, message: str) -> None:
    with supervised(tmp_path, script) as up:
        assert message in up.stdout.readline()


@pytest.mark.alone
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_the_compilers_children_have_a_low_priority_and_end_with_up(tmp_path: Path, signum: int) -> None:
    log = tmp_path / "log"
    with supervised(tmp_path, "sleep 600 & echo $!; wait") as up:
        eventually(lambda: log.exists() and log.read_text())
        child = int(log.read_text())
        assert psutil.Process(child).nice() == 19
        up.send_signal(signum)
        eventually(lambda: has_ended(child))
