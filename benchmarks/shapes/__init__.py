"""Times single statements in the shapes that applications send, beside PostgreSQL with two standbys.

The values stand in the text, as Django writes them, and each run has other ones. The sides take turns going first.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg

from benchmarks import rows_read, sides
from benchmarks.rows_read import RowsRead
from benchmarks.shapes.statements import ROWS, SCHEMA, SHAPES

ROWS_PER_ORDER = 5
MIN_ORDERS = 500
WARM_UP_RUNS = 2
RUNS = 9

Connection = psycopg.Connection[Any]
_new_numbers = itertools.count(1)


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Prints a table. Returns each shape's pair of `ms`, the `mean` and `worst` ratio, and `rows_within` in percent.

    `options` are those of `sides.add_options`. Raises RuntimeError if the answers of the sides differ.
    """
    orders = max(options.rows // ROWS_PER_ORDER, MIN_ORDERS)
    with sides.running(directory, options, f"shapes-{orders}", lambda dsn: _fill(dsn, orders)) as running:
        print("\n| shape | txstore, ms | PostgreSQL, ms | ratio |\n|---|---|---|---|")
        medians = {}
        with _connected(running.dsns) as connections:
            for name, shape in SHAPES.items():
                ours, theirs = medians[name] = _median_ms(connections, shape, orders)
                print(f"| {name} | {ours:.2f} | {theirs:.2f} | {ours / theirs:.1f} |", flush=True)
        ratios = [ours / theirs for ours, theirs in medians.values()]
        figures = {"ms": medians, "mean": round(statistics.geometric_mean(ratios), 1), "worst": round(max(ratios), 1)}
        print(f"\nThe ratios have a geometric mean of {figures['mean']}, and the worst is {figures['worst']}.")
        if running.up is not None and options.checks_rows:
            running.stop_caching_tables()
            checked = _check_rows(running.dsns, orders)
            figures["rows_within"] = rows_read.percent_within(checked)
            print(rows_read.report(checked), flush=True)
    return figures


def _fill(dsn: str, orders: int) -> None:
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("SET statement_timeout = 0")
        for statement in f"{SCHEMA};{ROWS.format(n=orders)}".split(";"):
            connection.execute(statement)


@contextmanager
def _connected(dsns: list[str]) -> Iterator[list[Connection]]:
    with ExitStack() as stack:
        yield [stack.enter_context(psycopg.connect(dsn, autocommit=True, prepare_threshold=None)) for dsn in dsns]


def _text(shape: str, run: int, orders: int) -> str:
    order = 1 + (run * 7919 + 13) % (orders // 2)
    ids = ", ".join(str(order + 10 * number) for number in range(25))
    values = {"i": run, "show": 1 + run % 10, "order": order, "next": order + 1, "ids": ids}
    return shape.format(**values, new=next(_new_numbers), now=datetime.now(UTC).isoformat()).strip()


def _median_ms(connections: list[Connection], shape: str, orders: int) -> list[float]:
    times: list[list[float]] = [[], []]
    for run in range(WARM_UP_RUNS + RUNS):
        text = _text(shape, run, orders)
        answers = []
        for side in (0, 1) if run % 2 else (1, 0):
            started = time.perf_counter()
            cursors = [connections[side].execute(statement) for statement in text.split(";")]
            answers.append([cursor.fetchall() for cursor in cursors if cursor.description])
            times[side].append((time.perf_counter() - started) * 1000)
        if answers[0] != answers[1]:
            raise RuntimeError(f"the answers differ: {text}")
    return [round(statistics.median(side[WARM_UP_RUNS:]), 3) for side in times]


def _check_rows(dsns: list[str], orders: int) -> list[RowsRead]:
    texts = {name: _text(shape, 1, orders) for name, shape in SHAPES.items() if "BEGIN;" not in shape}
    with _connected(dsns) as connections:
        explainers = list(zip(connections, rows_read.EXPLAINS, strict=True))
        return [
            RowsRead.of(name, text, *(_plan(side, prefix + text) for side, prefix in explainers))
            for name, text in texts.items()
        ]


def _plan(connection: Connection, explain: str) -> rows_read.Plan:
    with connection.transaction(force_rollback=True):
        ((document,),) = connection.execute(explain)
    return document[0]["Plan"]
