"""Searches the logs of a cluster's programs for errors. As a pytest plugin, it shows them when a test fails."""

from __future__ import annotations

from collections.abc import Callable, Generator
from pathlib import Path

import pytest

ERROR_MARKERS = ("Traceback (most recent call last)", "Internal Server Error", "CRITICAL")
SHOWN_LINES = 25

_watched: dict[Path, Callable[[], bool]] = {}


def files_in(directory: Path) -> list[Path]:
    return sorted(file for pattern in ("logs/*", "nodes/*/log*", "*.log") for file in directory.glob(pattern))


def log_errors(directory: Path) -> list[str]:
    """Returns `file: line` for each sign of an unexpected error in a data directory's logs."""
    logs = files_in(directory)
    assert logs, f"there are no logs in {directory}"
    return [
        f"{log.relative_to(directory)}: {line}"
        for log in logs
        for line in log.read_text(errors="replace").splitlines()
        if any(marker in line for marker in ERROR_MARKERS)
    ]


def show_on_failure(directory: Path, is_in_use: Callable[[], bool]) -> None:
    """Adds the logs in `directory` to the failure of the current test, and of later ones while it is in use."""
    _watched[directory] = is_in_use


def pytest_runtest_logstart() -> None:
    for directory in [directory for directory, is_in_use in _watched.items() if not is_in_use()]:
        del _watched[directory]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for log in (log for directory in _watched for log in files_in(directory)):
            if lines := log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]:
                report.sections.append((f"The end of {log}", "\n".join(lines)))
    return report
