"""Times the shapes of statements that applications send, through each interface, beside PostgreSQL with two standbys.

One client sends one shape at a time. Each execution has other values, and the sides take turns going first. With
`--commit`, the nodes of that commit are a third side.
"""

from __future__ import annotations

import argparse
import itertools
import re
import statistics
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import rows_read, sides
from benchmarks.applications.counters import StatementCounters
from benchmarks.applications.figures import EVALUATORS
from benchmarks.rows_read import RowsRead
from benchmarks.shapes import figures, tables
from benchmarks.shapes.connections import Answer, Connection, Interface, SqlConnection, connect
from benchmarks.shapes.figures import Timing
from benchmarks.shapes.statements import SHAPES, Shape
from benchmarks.shapes.values import Execution

WARM_UP_RUNS = 2
RUNS = 7


def add_options(parser: argparse.ArgumentParser) -> None:
    interfaces = ", ".join(Interface)
    parser.add_argument("--kinds", default="", metavar="REGEX", help="time only the shapes with such names")
    parser.add_argument(
        "--interfaces", default="", metavar="REGEX", help=f"time the shapes through these of {interfaces}"
    )
    parser.add_argument("--runs", type=int, choices=range(1, 1000), default=RUNS, metavar="N", help="per shape, timed")


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Prints the tables. Returns the `timings`, the `mean` and `worst` ratio to PostgreSQL, the number of problems as
    `failed`, and `rows_within` in percent. `options` are those of `add_options` and `sides.add_options`."""
    shapes = [shape for shape in SHAPES if re.search(options.kinds, shape.name)]
    interfaces = [interface for interface in Interface if re.search(options.interfaces, interface)]
    if not shapes or not interfaces:
        raise SystemExit("--kinds or --interfaces matches nothing; benchmarks/shapes/statements.py has the shapes")
    orders = max(options.rows // tables.ROWS_PER_ORDER, tables.MIN_ORDERS)
    executions = (Execution(number, orders) for number in itertools.count(1))
    name = f"shapes-{orders}-{zlib.crc32((tables.SCHEMA + tables.ROWS).encode()):08x}"
    with sides.running(directory, options, name, partial(tables.fill, orders=orders), with_checkout=True) as running:
        timings = []
        for interface in interfaces:
            print(figures.heading(interface, options.commit))
            for timing in _time_interface(running, interface, shapes, executions, options.runs):
                timings.append(timing)
                print(figures.line(timing, timing.shape), flush=True)
        print(figures.report(timings, options.commit))
        problems = [problem for timing in timings for problem in timing.problems] + _different_tables(running)
        print("\n- ".join([f"There were {len(problems)} failures or differences.", *problems]), flush=True)
        summary = figures.mean_and_worst(timings) | {"failed": len(problems)}
        if running.up is not None and options.checks_rows:
            running.stop_caching_tables()
            checked = _check_rows(running.dsns[:2], shapes, next(executions))
            summary["rows_within"] = rows_read.percent_within(checked)
            print(rows_read.report(checked), flush=True)
    return summary | {"timings": [asdict(timing) for timing in timings]}


def _time_interface(
    running: sides.Sides, interface: Interface, shapes: list[Shape], executions: Iterator[Execution], runs: int
) -> Iterator[Timing]:
    with ExitStack() as stack:
        read_counters = stack.enter_context(closing(StatementCounters(running.up))).read if running.up else Counter
        connections = {
            side.name: stack.enter_context(closing(connect(interface, side.dsn, side.up))) for side in running.members
        }
        for shape in shapes:
            if interface.is_sql or not shape.needs_session:
                chosen = list(itertools.islice(executions, WARM_UP_RUNS + runs))
                yield _time_shape(shape, interface, connections, chosen, read_counters)


def _time_shape(
    shape: Shape,
    interface: Interface,
    connections: dict[str, Connection],
    executions: list[Execution],
    read_counters: Callable[[], Counter[str]],
) -> Timing:
    """The evaluators are counted in the first execution, which does not count towards the median."""
    seconds: dict[str, list[float]] = {side: [] for side in connections}
    problems: dict[str, str] = {}
    counts: Counter[str] = Counter()
    for execution in executions:
        for statement in execution.statements(shape.setup):
            for side, connection in connections.items():
                if error := connection.run([statement]).error:
                    problems.setdefault(side, f"failed in the setup with {error}")
        before = read_counters() if execution is executions[0] else None
        answers = _run_in_turn(shape, connections, execution)
        if before is not None:
            counts = read_counters() - before
        for side, answer in answers.items():
            seconds[side].append(answer.seconds)
            if problem := figures.problem(shape, answer, answers[sides.PEER]):
                problems.setdefault(side, problem)
    return Timing(
        shape.name,
        interface,
        [
            None if side in problems else statistics.median(times[WARM_UP_RUNS:]) * 1000
            for side, times in seconds.items()
        ],
        {evaluator: counts[evaluator] for evaluator in EVALUATORS if counts[evaluator]},
        [f"{shape.name}, {interface}: {side} {problem}" for side, problem in problems.items()],
        [None if side in problems else times[0] * 1000 for side, times in seconds.items()],
    )


def _run_in_turn(shape: Shape, connections: dict[str, Connection], execution: Execution) -> dict[str, Answer]:
    """Goes through all orders of the sides, so that none always runs during another one's deferred work."""
    statements = execution.statements(shape.text)
    turns = list(itertools.permutations(connections))
    turn = turns[execution.number % len(turns)]
    return {side: connections[side].run(statements, shape.in_one_request) for side in turn}


def _different_tables(running: sides.Sides) -> list[str]:
    checksums = {side.name: tables.checksums(side.dsn) for side in running.members}
    return [
        f"at the end, {side} has other rows in {table} than PostgreSQL"
        for side, by_table in checksums.items()
        for table, checksum in by_table.items()
        if checksum != checksums[sides.PEER][table]
    ]


def _check_rows(dsns: list[str], shapes: list[Shape], execution: Execution) -> list[RowsRead]:
    """Explains the shapes that are one statement, and that need neither a setup nor an error."""
    with ExitStack() as stack:
        connections = [stack.enter_context(closing(SqlConnection(dsn, Interface.SIMPLE))) for dsn in dsns]
        explainers = list(zip(connections, rows_read.EXPLAINS, strict=True))
        checked = []
        for shape in shapes:
            first, *others = execution.statements(shape.text)
            if not (others or shape.setup or shape.sqlstate):
                text = connections[0].text(first)
                checked.append(
                    RowsRead.of(shape.name, text, *(_plan(side, prefix + text) for side, prefix in explainers))
                )
        return checked


def _plan(side: SqlConnection, explain: str) -> rows_read.Plan:
    with side.connection.transaction(force_rollback=True):
        ((document,),) = side.connection.execute(explain)
    return document[0]["Plan"]
