"""Measures what users run, beside PostgreSQL with a standby: an ordinary Django shop, and pgbench."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.drivers import side_by_side
from benchmarks.postgres import BINARIES


def initialize_pgbench(dsn: str) -> float:
    """Returns the seconds of `pgbench -i`, which truncates its tables inside a transaction."""
    started = time.monotonic()
    target = f"{dsn} options='-c txstore.commit_before_ddl=on'"
    subprocess.run([BINARIES / "pgbench", "--initialize", target], check=True, capture_output=True)
    return time.monotonic() - started


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the `seconds` of both sides for each step, and their ratio under the name of the step."""
    with side_by_side(directory) as dsns:
        command = [sys.executable, "-m", "benchmarks.shop", *dsns, str(options.rows // 5)]
        seconds = json.loads(subprocess.check_output(command))
        seconds["pgbench_init"] = [round(initialize_pgbench(each), 3) for each in dsns]
    return {"seconds": seconds} | {name: round(ours / theirs, 1) for name, (ours, theirs) in seconds.items()}
