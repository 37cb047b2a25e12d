"""Measures the time from starting three nodes until every group has a serving leader."""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any

from benchmarks.store import ClusterSubject

BALANCE = 1_000


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the seconds for a new cluster (`first_s`) and for a restart with the accounts on disk (`again_s`)."""
    metrics: dict[str, Any] = {"rows": options.rows}
    for name in ("first_s", "again_s"):
        store = ClusterSubject(directory, replicas=3, multiplexed=False)
        started = time.monotonic()
        try:
            store.start()
            metrics[name] = round(time.monotonic() - started, 2)
            if name == "first_s":
                store.load(options.rows, BALANCE)
            elif store.total() != options.rows * BALANCE:
                raise RuntimeError("the second start has lost money")
        finally:
            store.stop()
    return metrics
