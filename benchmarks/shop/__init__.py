"""Measures what users run, beside PostgreSQL with two standbys: an ordinary Django shop, and pgbench.

Each figure is a pair of txstore's value and PostgreSQL's. The load alternates between the two in short windows.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from benchmarks.drivers import side_by_side
from benchmarks.shop import pgbench, role

CLIENTS = 8
WINDOWS = 3
RATES = {
    "mix": "shop: the mix",
    "select_simple": "pgbench select-only, simple",
    "select_prepared": "pgbench select-only, prepared",
    "simple_update": "pgbench `-N`",
    "tpcb_simple": "pgbench TPC-B, simple",
    "tpcb_prepared": "pgbench TPC-B, prepared",
}
STEPS = {"bulk_create": "shop: `bulk_create`", "report": "shop: a repeated report", "pgbench_init": "`pgbench -i`"}


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    with side_by_side(directory, standbys=2) as dsns:
        return compare(dsns, options)


def compare(dsns: list[str], options: argparse.Namespace) -> dict[str, Any]:
    """Takes the owners' connection strings of two empty databases. Returns the pairs in `seconds`, `latency_ms`,
    `per_second` and `failed`, and each ratio under its own name."""
    windows = max(1, min(WINDOWS, options.pairs))
    sizes = map(str, (options.rows // 5, windows, options.window))
    found = json.loads(subprocess.check_output([sys.executable, "-m", "benchmarks.shop", *dsns, *sizes]))
    found["seconds"]["pgbench_init"] = [round(pgbench.initialize(dsn), 3) for dsn in dsns]
    granted = [role.grant_all_tables(dsn) for dsn in dsns]
    for name in pgbench.WORKLOADS:
        rates, failed = pgbench.compare(granted, name, CLIENTS, windows, options.window)
        found["per_second"][name] = rates
        found["failed"][name] = failed
    pairs = found["seconds"] | found["per_second"] | {"latency": _mean_latency_ms(found)}
    ratios = {name: round(ours / theirs, 3) for name, (ours, theirs) in pairs.items()}
    return found | ratios | {"tpcb_failed": sum(found["failed"][name][0] for name in ("tpcb_simple", "tpcb_prepared"))}


def _mean_latency_ms(found: dict[str, Any]) -> list[float]:
    return [geometric_mean(side) for side in zip(*found["latency_ms"].values(), strict=True)]


def tables(found: dict[str, Any], peer: str = "PostgreSQL") -> str:
    """Formats the result of `measure` as Markdown: first each operation, and then the summary for the README."""
    head = ["", f"| | txstore | {peer} | ratio |", "|---|---|---|---|"]
    lines = [*head, *(_duration(name, pair, "ms") for name, pair in found["latency_ms"].items()), *head]
    lines.append(_duration("shop: eight operations, geometric mean", _mean_latency_ms(found), "ms"))
    for name, title in RATES.items():
        sides = zip(found["per_second"][name], found["failed"][name], strict=True)
        ours, theirs = (f"{rate:,.0f}/s, {failed} failed" for rate, failed in sides)
        lines.append(f"| {title}, {CLIENTS} clients | {ours} | {theirs} | {found[name]:.2f} x the rate |")
    lines += [_duration(title, found["seconds"][name], "s") for name, title in STEPS.items()]
    return "\n".join([*lines, ""])


def _duration(title: str, pair: list[float], unit: str) -> str:
    return f"| {title} | {pair[0]:.3g} {unit} | {pair[1]:.3g} {unit} | {pair[0] / pair[1]:.1f} x the time |"
