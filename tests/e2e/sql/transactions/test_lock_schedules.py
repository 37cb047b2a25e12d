"""In random schedules, the sessions of real nodes wait, fail and store as those of PostgreSQL do."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.lock_schedules import SCHEMA, SHAPES, Schedule, connected, reference_sessions
from tests.support.sql_server import SqlServer
from tests.support.tiers import long


@pytest.fixture(scope="module")
def database_name(server: SqlServer) -> Iterator[str]:
    with server.connect() as admin:
        admin.execute("CREATE DATABASE lock_schedules")
        with server.connect(dbname="lock_schedules") as connection:
            for sql in SCHEMA:
                connection.execute(sql)
        yield "lock_schedules"
        admin.execute("DROP DATABASE lock_schedules WITH (FORCE)")


@pytest.mark.fuzz
@pytest.mark.parametrize(("first", "count"), [(11, 2), long(20, 8 * len(SHAPES))])
def test_random_schedules_go_as_in_postgresql(
    server: SqlServer, database_name: str, postgres: str, seed: int, first: int, count: int
) -> None:
    with connected(lambda: server.connect(dbname=database_name)) as ours, reference_sessions(postgres) as theirs:
        for number in range(first, first + count):
            Schedule(1_000 * seed + number, ours, theirs).run()
