"""In random schedules, the sessions of a simulated cluster wait, fail and store as those of PostgreSQL do."""

from __future__ import annotations

import pytest

from nodes.core.txn.messages import Execute, StepResponse
from tests.sim.env.timeline import MS
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer
from tests.support.lock_schedules import SCHEMA, SESSIONS, SHAPES, Answer, Schedule, reference_sessions
from tests.support.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.fuzz]


class Simulated:
    """Is the `Session` of a schedule. Only a wait for a lock takes as long as a tick here."""

    def __init__(self, server: SimServer) -> None:
        self._session = server.connect()
        self._cluster = server.cluster

    def send(self, sql: str) -> None:
        self._session.send(sql)

    def waits(self) -> bool:
        self._cluster.run(100 * MS)
        return not self._session.has_answered

    def answer(self) -> Answer:
        for _ in range(5_000):
            if self._session.has_answered:
                return self._session.answers()
            self._cluster.run(MS)
        raise TimeoutError


@pytest.mark.parametrize(("first", "count"), [(0, len(SHAPES)), *[long(start, 50) for start in range(100, 300, 50)]])
def test_random_schedules_go_as_in_postgresql(postgres: str, seed: int, first: int, count: int) -> None:
    grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO app"
    with lockstep(*SCHEMA, roles_sql(), grant) as cluster, reference_sessions(postgres) as theirs:
        servers = [SimServer(cluster, node) for node in (1, 2, 3)]
        ours = [Simulated(servers[at % len(servers)]) for at in range(SESSIONS)]
        waits = 0
        for number in range(first, first + count):
            for server in servers:
                server.send(server.heartbeat)
            cluster.doubled = (Execute, StepResponse) if number % 2 else ()
            schedule = Schedule(1_000 * seed + number, ours, theirs)
            schedule.run()
            waits += schedule.waits
    assert waits
