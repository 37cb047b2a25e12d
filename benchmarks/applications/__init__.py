"""Measures real applications from PyPI beside PostgreSQL with two standbys (docs/explanation/benchmarks.md).

An application is a folder with the app.toml, requirements.txt and settings.py of tests/apps/, and with two more files:
data.py has `generate(rows, rng)`, and flows.py has the flows (shared/touring.py) and perhaps `normalize(response)`.
Its settings keep all files below $DATA_DIR.
"""

from __future__ import annotations

import argparse
import re
import shutil
import time
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import rows_read, sides
from benchmarks.applications import dumps, figures, tours
from benchmarks.applications.counters import StatementCounters
from benchmarks.applications.figures import FlowFigures
from tests.apps.application import Application
from tests.support.cluster import ROOT

HERE = Path(__file__).parent
NAMES = sorted(path.parent.name for path in HERE.glob("*/app.toml"))
RESULTS = ROOT / "build" / "bench-applications"
TOURS = 4
MIN_ROWS = 5_000  # with fewer, the flows would lack rows to change


def named(name: str) -> Application:
    app = Application.named(str(HERE / name), prefix="bench-")
    # Otherwise the side that imports a module first would compile it for both.
    return replace(app, pip_options=[*app.pip_options, "--compile"])


def prepare(name: str, directory: Path, options: argparse.Namespace) -> None:
    """Makes all that a measurement would keep."""
    dump = dumps.prepared(named(name), options.rows, directory)
    if options.keep:
        with sides.running(directory, options, dump.name, partial(dumps.load, dump)):
            pass


def measure(name: str, directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Prints the report, and returns `figures.summary`, `rows_within` in percent, and the `flows`.

    `options` are those of `sides.add_options`, with `tours` and the pattern `flows`.
    """
    app = named(name)
    dump = dumps.prepared(app, max(options.rows, MIN_ROWS), directory)
    results = RESULTS / (f"{name}-{options.commit}" if options.commit else name)
    shutil.rmtree(results, ignore_errors=True)
    results.mkdir(parents=True)
    shutil.copy(dump / "schema.sql", results)
    with sides.running(directory, options, dump.name, partial(dumps.load, dump)) as running, ExitStack() as stack:
        drivers = [
            stack.enter_context(tours.driving(app, dump, dsn, directory / side, results / f"{side}.log"))
            for side, dsn in zip(sides.NAMES, running.dsns, strict=True)
        ]
        flows = [FlowFigures(flow) for flow in drivers[0].flows if re.search(options.flows, flow)]
        if not flows:
            raise SystemExit(f"no flow matches {options.flows}; {name} has {', '.join(drivers[0].flows)}")
        _time_tours(running, drivers, flows, options.tours, results)
        summary: dict[str, Any] = figures.summary(flows)
        (results / "times.md").write_text(figures.report(name, flows) + "\n")
        print(figures.report(name, flows), flush=True)
        if running.up is not None and options.checks_rows:
            running.stop_caching_tables()
            checked = tours.explained_tour(drivers, [flow.name for flow in flows], options.tours)
            summary["rows_within"] = rows_read.percent_within(checked)
            (results / "rows-read.md").write_text(rows_read.report(checked, max_characters=None) + "\n")
            print(rows_read.report(checked))
    print(f"The statements and the full lists are in {results}", flush=True)
    return summary | {"flows": [asdict(flow) | {"counts": dict(flow.counts)} for flow in flows]}


def _time_tours(
    running: sides.Sides, drivers: list[tours.Driver], flows: list[FlowFigures], count: int, results: Path
) -> None:
    with (results / "statements.jsonl").open("w") as record, ExitStack() as stack:
        counters = stack.enter_context(closing(StatementCounters(running.up))) if running.up else None
        for tour in range(count):
            started = time.monotonic()
            with ExitStack() as listing:
                if counters and tour == tours.COUNTED_TOUR:
                    listing.enter_context(counters.listing_plan_misses(results / "plan-misses.md"))
                tours.timed_tour(drivers, flows, tour, counters.read if counters else Counter, record)
            print(f"tour {tour + 1} of {count}: {time.monotonic() - started:.0f} s", flush=True)
