"""Searches the logs of a cluster's programs for unexpected errors."""

from __future__ import annotations

from pathlib import Path

SIGNS = ("Traceback (most recent call last)", "Internal Server Error", "CRITICAL")


def faults(directory: Path) -> list[str]:
    """Returns `file: line` for each sign of an unexpected error in a home's logs."""
    logs = [*directory.glob("logs/*"), *directory.glob("nodes/*/log*")]
    assert logs, f"there are no logs in {directory}"
    return [
        f"{log.relative_to(directory)}: {line}"
        for log in logs
        for line in log.read_text(errors="replace").splitlines()
        if any(sign in line for sign in SIGNS)
    ]
