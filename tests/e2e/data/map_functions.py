"""Holds the map functions that the workers import in test_analytics.py. As a program, it runs one job with them."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import txstore.celery  # noqa: F401 (the Celery app that sends the tasks)
from txstore.mapreduce.jobs import map_reduce

POISON_ID = 77


def die_once(id: int, marker: str) -> Iterator[tuple[int, int]]:
    """Kills the first worker that meets the row FATAL, which is then in the middle of its task."""
    if id == POISON_ID and not Path(marker).exists():
        Path(marker).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    yield id % 2, id


def refuse(id: int, message: str) -> Iterator[tuple[int, int]]:
    if id == POISON_ID:
        raise ValueError(message)
    yield id % 2, id


if __name__ == "__main__":
    name, argument = sys.argv[1:]
    updates: list[tuple[int, float]] = []
    reduced = map_reduce(
        "SELECT id, $1::text FROM numbers",
        f"tests.e2e.data.map_functions.{name}",
        "operator.add",
        [argument],
        progress=lambda rows, share: updates.append((rows, share)),
        ttl=5,
    )
    print(sorted(reduced.values.items()), updates[0], updates[-1])
