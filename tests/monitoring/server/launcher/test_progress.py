"""Progress is shown as one changing line on a terminal, and as plain lines in a log."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from monitoring.server.launcher.install import PipProgress
from monitoring.server.launcher.progress import CLEAR, LOG_EVERY_S, ProgressDisplay
from tests.support.lint import ROOT


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def run_through(out: io.StringIO) -> str:
    """Returns the output for a 21-second step with an update each second, a warning, and a second step."""
    clock = Clock()
    steps = ProgressDisplay(out, clock)
    for second in range(22):
        clock.now = 100.0 + second
        steps.show("Installing", f"{second} of 21")
    steps.print_line("WARNING: old")
    steps.show("Starting")
    steps.end()
    return out.getvalue()


def test_a_log_gets_plain_lines_and_few_of_them() -> None:
    assert run_through(io.StringIO()) == (
        "    0 s  Installing: 0 of 21\n"
        f"{LOG_EVERY_S:5.0f} s  Installing: 10 of 21\n"
        f"{2 * LOG_EVERY_S:5.0f} s  Installing: 20 of 21\n"
        "WARNING: old\n"
        "   21 s  Installing, done\n"
        "    0 s  Starting\n"
        "    0 s  Starting, done\n"
    )


def test_a_terminal_shows_one_line_that_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    stayed = [line.rpartition(CLEAR)[2] for line in run_through(Terminal()).split("\n")]
    assert stayed == ["WARNING: old", "   21 s  Installing, done", "    0 s  Starting, done", ""]
    monkeypatch.setenv("TERM", "dumb")
    assert "\x1b" not in run_through(Terminal())


def test_progress_counts_downloaded_and_installed_packages(tmp_path: Path) -> None:
    requirements = tmp_path / "requirements.txt"
    requirements.write_text("# The product\na==1\nb==2  # for c\n")
    (tmp_path / "pip-1.dist-info").mkdir()
    progress = PipProgress(requirements, tmp_path)
    progress.feed("Collecting a==1")
    progress.feed("  Downloading a-1.whl (1 kB)")
    assert progress.summary() == "1 of 2 downloaded"
    progress.feed("Installing collected packages: a, b")
    (tmp_path / "a-1.dist-info").mkdir()
    assert progress.summary() == "1 of 2 installed"


@pytest.mark.long
def test_a_failed_installation_says_why(tmp_path: Path) -> None:
    (tmp_path / "requirements.txt").write_text("txstore-no-such-package==1\n")
    command = [sys.executable, "-m", "monitoring.server.launcher.install", str(tmp_path / "requirements.txt")]
    offline = {**os.environ, "PIP_NO_INDEX": "1"}
    failed = subprocess.run(command, cwd=ROOT, env=offline, capture_output=True, text=True, check=False)
    assert failed.returncode == 1
    assert "ERROR: No matching distribution found for txstore-no-such-package==1" in failed.stdout
    assert "pip failed" in failed.stdout
    assert "\x1b" not in failed.stdout
    assert "\r" not in failed.stdout


def test_the_installer_needs_no_installed_package() -> None:
    subprocess.run([sys.executable, "-S", "-c", "import monitoring.server.launcher.install"], cwd=ROOT, check=True)
