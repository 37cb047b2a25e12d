"""Compares this checkout with an earlier commit, on the shop and pgbench (`make bench ARGS="--against COMMIT"`).

Each side runs its own `up` with its own packages, so the two need only agree on PostgreSQL's protocol. The commit is
installed and compiled once, in build/against/. With TXSTORE_INTERPRETED=1, neither side runs compiled code.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks import shop
from benchmarks.footprint import LauncherProcess
from tests.support.cluster import ROOT


def compare(directory: Path, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Prints and returns the figures of each round, which has new clusters. Then prints the medians of the ratios."""
    earlier = install(options.against)
    rounds = []
    for number in range(1, options.rounds + 1):
        with (
            _running(ROOT, directory / f"now-{number}") as ours,
            _running(earlier, directory / f"then-{number}") as theirs,
        ):
            rounds.append(shop.compare([ours, theirs], options))
        print(shop.tables(rounds[-1], options.against), flush=True)
    for name, title in shop.RATES.items():
        ratios = [figures[name] for figures in rounds]
        print(f"{title}: {statistics.median(ratios):.2f} x the rate of {options.against}, the median of {ratios}")
    return rounds


def install(commit: str) -> Path:
    """Returns a checkout of the commit that is ready to run."""
    lookup = ["git", "rev-parse", "--quiet", "--verify", f"{commit}^{{commit}}"]
    full_id = subprocess.run(lookup, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if not full_id:
        raise SystemExit(f"{commit} is not a commit of this checkout; `git log --oneline` lists them")
    checkout = ROOT / "build" / "against" / full_id[:8]
    if not checkout.exists():
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", ROOT, checkout], check=True)
    subprocess.run(["git", "checkout", "--quiet", full_id], cwd=checkout, check=True)
    target = "venv" if os.environ.get("TXSTORE_INTERPRETED") == "1" else "compiled"
    subprocess.run(["make", "--silent", target], cwd=checkout, check=True)
    return checkout


@contextmanager
def _running(checkout: Path, directory: Path) -> Iterator[str]:
    """Yields the administrator's connection string."""
    up = LauncherProcess(directory, checkout)
    try:
        up.start_up()
        yield up.admin_dsn()
    finally:
        up.stop()
