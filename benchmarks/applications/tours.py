"""Leads an application through its tours, with one process for each side. shared/driver.py is the other end."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

import msgspec

from benchmarks import rows_read, sides
from benchmarks.applications import dumps, responses
from benchmarks.applications.figures import FlowFigures
from benchmarks.rows_read import RowsRead
from tests.apps.application import Application
from tests.support.processes import die_with_parent

COUNTED_TOUR = 1


class Explained(msgspec.Struct):
    """The top node of a statement's plan, or the error of its EXPLAIN."""

    form: str
    sql: str
    plan: dict[str, Any]
    error: str


class FlowRun(msgspec.Struct):
    """What a flow has done on one side in one tour. `error` is a traceback, or empty."""

    seconds: float
    response: str
    error: str
    statements: list[str]
    explained: list[Explained]


class Driver:
    """The application's process on one side. `flows` has the names of its flows."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self._process = process
        self._log = log
        self.flows: list[str] = self._receive()

    def run(self, flow: str, tour: int, explain: str = "", on_clock: Callable[[bool], None] | None = None) -> FlowRun:
        """Runs a flow. It puts the prefix `explain` before a copy of each new statement, on a new connection.

        `on_clock` is called with True before each timed part, and with False after it.
        """
        request = {"flow": flow, "tour": tour, "explain": explain, "is_counted": on_clock is not None}
        self._send(request | {"reconnects": bool(explain)})
        while isinstance(message := self._receive(), str):
            assert on_clock is not None
            on_clock(message == "starts")
            self._send("go on")
        return msgspec.convert(message, FlowRun)

    def _send(self, message: object) -> None:
        print(json.dumps(message), file=self._process.stdin, flush=True)

    def _receive(self) -> Any:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise RuntimeError(f"the application has ended: {self._log.read_text()[-3000:]}")
        return json.loads(line)


@contextmanager
def driving(app: Application, dump: Path, dsn: str, directory: Path, log: Path) -> Iterator[Driver]:
    """Starts the application with its own copy of the dump's files."""
    shutil.copytree(dump / "files", directory / "files", symlinks=True)
    variables = dumps.environment(app, dsn, directory / "files")
    command = [*die_with_parent(), "python", "-m", "driver"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        log.open("w") as errors,
        subprocess.Popen(command, cwd=directory, env=variables, stderr=errors, text=True, **pipes) as process,
    ):
        yield Driver(process, log)


def timed_tour(
    drivers: list[Driver], flows: list[FlowFigures], tour: int, counters: Callable[[], Counter[str]], record: TextIO
) -> None:
    """Runs each flow on both sides, which take turns going first. It writes txstore's statements to `record`."""
    for number, flow in enumerate(flows):
        on_clock = _counting(counters, flow.counts) if tour == COUNTED_TOUR else None
        order = (0, 1) if (tour + number) % 2 else (1, 0)
        runs = {side: drivers[side].run(flow.name, tour, on_clock=None if side else on_clock) for side in order}
        ours, theirs = runs[0], runs[1]
        flow.seconds.append((ours.seconds, theirs.seconds))
        if problem := _failure([ours, theirs]) or responses.difference(ours.response, theirs.response):
            flow.problems.append(f"tour {tour + 1}: {problem}")
        if tour == COUNTED_TOUR:
            flow.statements = len(ours.statements)
        record.writelines(json.dumps({"tour": tour, "flow": flow.name, "sql": sql}) + "\n" for sql in ours.statements)


def _counting(counters: Callable[[], Counter[str]], counts: Counter[str]) -> Callable[[bool], None]:
    """Returns a callback for `Driver.run` that adds the growth of the counters to `counts`."""
    return lambda is_start: (counts.subtract if is_start else counts.update)(counters())


def explained_tour(drivers: list[Driver], flows: list[str], tour: int) -> list[RowsRead]:
    """Runs the flows once more, and compares the rows that each distinct statement reads at its first occurrence."""
    results = []
    for flow in flows:
        runs = [driver.run(flow, tour, prefix) for driver, prefix in zip(drivers, rows_read.EXPLAINS, strict=True)]
        if problem := _failure(runs):
            results.append(RowsRead(flow, "", None, 0, "", f"the flow failed {problem}"))
        for ours, theirs in paired(runs[0].explained, runs[1].explained):
            if theirs is None or ours.error or theirs.error:
                error = ours.error or (theirs.error if theirs else "only txstore got it")
                results.append(RowsRead(flow, ours.sql, None, 0, "", error))
            else:
                results.append(RowsRead.of(flow, ours.sql, ours.plan, theirs.plan))
    return results


def paired(ours: list[Explained], theirs: list[Explained]) -> list[tuple[Explained, Explained | None]]:
    """Pairs statements by their forms, and the rest by their order, because an unordered set may shape a UNION."""
    peers = {explained.form: explained for explained in theirs}
    own_forms = {explained.form for explained in ours}
    rest = (explained for explained in theirs if explained.form not in own_forms)
    return [(explained, peers.get(explained.form) or next(rest, None)) for explained in ours]


def _failure(runs: list[FlowRun]) -> str:
    return "".join(f"on {name}: {run.error}" for name, run in zip(sides.NAMES, runs, strict=True) if run.error)
