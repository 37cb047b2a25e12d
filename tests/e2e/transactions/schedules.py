"""Reads the schedules in schedules.txt and checks their results, for `test_schedules.py`.

A schedule lists the steps of several sessions in order. Real keys replace {1} to {4} when it runs. A result is correct
if some serial order of the committed transactions gives the same answers and final rows, and respects real time. Each
order is tried on an in-memory sqlite3 database.

*Left out*: which sessions waited or were aborted, their errors, and the answers of uncommitted transactions.
"""

from __future__ import annotations

import re
import sqlite3
from itertools import permutations
from pathlib import Path
from typing import NamedTuple

TABLE = "create table test (id int primary key, value int)"
ROWS = "insert into test (id, value) values ({1}, 10), ({2}, 20)"
FINAL = "select * from test"
_LOCKS = re.compile(r" for (update|no key update|share|key share)$")

StepResult = list[list[int]] | int  # the rows of a SELECT, in any order; or how many rows were changed
REFUSED = -1  # this answer means that a constraint has refused the statement


class Tables(NamedTuple):
    """`names` lists children before their parents, and the query `final` returns the rows of all."""

    create: tuple[str, ...] = (TABLE,)
    names: tuple[str, ...] = ("test",)
    final: str = FINAL


TEST = Tables()


class ScheduleStep(NamedTuple):
    """`sql` may be begin, commit, rollback."""

    session: str
    sql: str


class Schedule(NamedTuple):
    name: str
    title: str
    steps: tuple[ScheduleStep, ...]
    tables: Tables = TEST

    @property
    def sessions(self) -> list[str]:
        return sorted({step.session for step in self.steps})

    def with_keys(self, keys: dict[str, int]) -> Schedule:
        """Substitutes these keys, such as {"{1}": 7, …}."""
        return self._replace(steps=tuple(ScheduleStep(step.session, with_keys(step.sql, keys)) for step in self.steps))


class Run(NamedTuple):
    """Holds a schedule's result: `results` by step index, the sessions that `committed`, when each `began` and learned
    that it `ended`, and the `final` rows."""

    schedule: Schedule
    setup: list[str]
    results: dict[int, StepResult]
    committed: list[str]
    began: dict[str, float]
    ended: dict[str, float]
    final: list[list[int]]


def with_keys(sql: str, keys: dict[str, int]) -> str:
    for name, key in keys.items():
        sql = sql.replace(name, str(key))
    return sql


def read(text: str, tables: Tables = TEST) -> dict[str, Schedule]:
    """Parses a file and returns its schedules by name."""
    found: dict[str, Schedule] = {}
    for block in re.split(r"\n\n+", re.sub(r"^#.*\n", "", text, flags=re.MULTILINE).strip()):
        head, *lines = block.splitlines()
        name, _, title = head.partition(": ")
        steps = tuple(ScheduleStep(*line.strip().split(" ", 1)) for line in lines)
        found[name] = Schedule(name, title, steps, tables)
    return found


SCHEDULES = read(Path(__file__).with_suffix(".txt").read_text())


def execute(database: sqlite3.Connection, sql: str) -> StepResult:
    """Runs a statement without its locking clause, which has no effect in a serial run."""
    try:
        cursor = database.execute(_LOCKS.sub("", sql))
    except sqlite3.IntegrityError:
        return REFUSED
    return cursor.rowcount if cursor.description is None else sorted(map(list, cursor.fetchall()))


def create_database(tables: Tables, setup: list[str]) -> sqlite3.Connection:
    database = sqlite3.connect(":memory:", isolation_level=None)
    for sql in ("pragma foreign_keys = on", *tables.create, *setup):
        database.execute(sql)
    return database


def run_serially(run: Run, order: tuple[str, ...]) -> tuple[dict[int, StepResult], list[list[int]]]:
    """Runs the transactions serially in this order, and returns their answers and the final rows."""
    database = create_database(run.schedule.tables, run.setup)
    responses: dict[int, StepResult] = {}
    for session in order:
        database.execute("begin")
        for index, step in enumerate(run.schedule.steps):
            if step.session == session and step.sql not in ("begin", "commit", "rollback"):
                responses[index] = execute(database, step.sql)
        execute(database, "commit")
        if database.in_transaction:  # a deferred constraint has refused the commit
            database.close()
            return {}, []
    final = execute(database, run.schedule.tables.final)
    database.close()
    assert isinstance(final, list), "a SELECT gives rows"
    return responses, final


def find_violation(run: Run) -> str:
    """Returns why the result matches no serial execution, or "" if it does."""
    committed = [index for index, step in enumerate(run.schedule.steps) if step.session in run.committed]
    got = {index: run.results[index] for index in committed if index in run.results}
    tried = []
    for order in permutations(run.committed):
        if any(run.ended[later] <= run.began[earlier] for earlier, later in _pairs(order)):
            continue
        responses, final = run_serially(run, order)
        if (responses, final) == (got, sorted(run.final)):
            return ""
        tried.append(f"{' '.join(order) or 'nothing'}: {responses}, {final}")
    return f"got {got}, {run.final}; possible are " + "; ".join(tried)


def _pairs(order: tuple[str, ...]) -> list[tuple[str, str]]:
    """Returns all pairs (earlier, later) of this order."""
    return [(first, second) for index, first in enumerate(order) for second in order[index + 1 :]]
