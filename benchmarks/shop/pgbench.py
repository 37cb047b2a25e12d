"""Runs pgbench at scale 1, where every transaction of TPC-B changes the same branch. Nothing is retried."""

from __future__ import annotations

import math
import re
import subprocess
import time

from benchmarks.postgres import BINARIES

WORKLOADS = {
    f"{name}_{protocol}": (f"--builtin={script}", f"--protocol={protocol}")
    for name, script in (("select", "select-only"), ("tpcb", "tpcb-like"))
    for protocol in ("simple", "prepared")
} | {"simple_update": ("--builtin=simple-update", "--protocol=simple")}
_RESULT = re.compile(r"number of failed transactions: (?P<failed>\d+).*tps = (?P<rate>[\d.]+)", re.S)


def initialize(dsn: str) -> float:
    """Returns the seconds of `pgbench -i`."""
    started = time.monotonic()
    _run(dsn, "--initialize")
    return time.monotonic() - started


def compare(dsns: list[str], name: str, clients: int, windows: int, seconds: float) -> tuple[list[float], list[int]]:
    """Returns each side's successful transactions per second, and the number of its failed ones."""
    options = ["--no-vacuum", *WORKLOADS[name]]
    rates = [0.0, 0.0]
    failed = [0, 0]
    for dsn in dsns:
        _run(dsn, *options, "--transactions=5")  # makes the plans
    for side, dsn in list(enumerate(dsns)) * windows:
        output = _run(dsn, *options, f"--client={clients}", "--jobs=2", f"--time={math.ceil(seconds)}")
        if (result := _RESULT.search(output)) is None:
            raise RuntimeError(f"pgbench has printed no rate: {output}")
        rates[side] += float(result["rate"]) / windows
        failed[side] += int(result["failed"])
    return rates, failed


def _run(dsn: str, *options: str) -> str:
    result = subprocess.run([BINARIES / "pgbench", *options, dsn], capture_output=True, text=True)
    if result.returncode:
        raise RuntimeError(f"pgbench {' '.join(options)} ended with {result.returncode}: {result.stderr[-2000:]}")
    return result.stdout
