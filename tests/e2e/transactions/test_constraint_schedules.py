"""Runs constraint_schedules.txt on real nodes, in every order of the sessions' priorities, like test_schedules.py.

A session continues after a constraint has refused its statement. So that refusal must fit the serial order too.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations
from pathlib import Path

import pytest

from tests.e2e.transactions.actors import TRIES, ClientSession, run_schedule, transcript
from tests.e2e.transactions.schedules import (
    REFUSED,
    Run,
    StepResult,
    Tables,
    create_database,
    execute,
    find_violation,
    read,
)
from tests.support.cluster import LocalCluster
from tests.support.tiers import sampled
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster
from txstore.errors import ConstraintViolation, TransactionAborted

TABLES = Tables(
    create=(
        "create table parents (id int primary key, name text not null unique, stock int not null)",
        "create table children (id int primary key, parent int not null references parents, size int not null)",
        "create index by_parent on children (parent)",
        "create table toys (id int primary key,"
        " child int not null references children on delete cascade deferrable initially deferred)",
        "create table seats (id int primary key, seat int not null, state text not null)",
        "create unique index taken on seats (seat) where state = 'taken'",
    ),
    names=("toys", "children", "parents", "seats"),
    final="select id, stock, name from parents union all select id, parent * 100 + size, '' from children"
    " union all select id, child, '' from toys union all select id, seat, state from seats",
)
ROWS = [
    "insert into parents values (1, 'al', 10), (2, 'bo', 20)",
    "insert into children values (11, 1, 5), (12, 1, 6)",
    "insert into toys values (21, 11)",
    "insert into seats values (31, 7, 'taken'), (32, 7, 'free')",
]
SCHEDULES = read(Path(__file__).with_name("constraint_schedules.txt").read_text(), TABLES)


class SavepointSession(ClientSession):
    def run(self, sql: str) -> StepResult:
        self._txn.savepoint("before")
        try:
            return super().run(sql)
        except ConstraintViolation:
            self._txn.rollback_to("before")
            return REFUSED

    def commit(self) -> None:
        try:
            super().commit()
        except ConstraintViolation as error:
            raise TransactionAborted(str(error)) from error


@pytest.fixture(scope="module")
def clients(local_cluster: LocalCluster) -> Iterator[dict[str, Cluster]]:
    """Each session uses another node. The operator is the observer."""
    found = {f"T{node}": local_cluster.client(node) for node in local_cluster.node_ids} | {"": local_cluster.operator()}
    found[""].execute_many([(sql, []) for sql in TABLES.create], timeout=TIMEOUT_S)
    yield found
    for client in found.values():
        client.close()


@pytest.mark.parametrize("name", sampled(SCHEDULES, 10))
def test_a_schedule_is_serial(local_cluster: LocalCluster, clients: dict[str, Cluster], name: str) -> None:
    schedule = SCHEDULES[name]
    committed = set()
    for priority_order in permutations(schedule.sessions):
        for _ in range(TRIES):
            result = run_schedule(
                schedule, ROWS, priority_order, lambda session: SavepointSession(clients[session]), clients[""]
            )
            assert find_violation(result.run) == "", transcript(result)
            committed.update(result.run.committed)
            if result.run.committed:
                break
    assert committed, transcript(result)


@pytest.mark.parametrize("name", [name for name, each in SCHEDULES.items() if ("T1", "rollback") not in each.steps])
def test_the_checker_rejects_sessions_that_do_not_see_each_other(name: str) -> None:
    """Each session runs on its own copy of the rows, and all of them commit. The final rows are those of the first."""
    schedule = SCHEDULES[name]
    copies = {session: create_database(TABLES, ROWS) for session in schedule.sessions}
    steps = [(at, step) for at, step in enumerate(schedule.steps) if step.sql not in ("begin", "commit", "rollback")]
    responses = {at: execute(copies[step.session], step.sql) for at, step in steps}
    final = execute(copies["T1"], TABLES.final)
    assert isinstance(final, list)
    times = dict.fromkeys(copies, 0.0), dict.fromkeys(copies, 1.0)
    assert find_violation(Run(schedule, ROWS, responses, schedule.sessions, *times, final)) != ""
