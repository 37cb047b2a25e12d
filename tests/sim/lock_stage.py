"""Lets tests ask which statements wait, and which rows are locked."""

from __future__ import annotations

from typing import Any

from tests.sim.env.timeline import MS
from tests.sim.lockstep import LockstepCluster
from tests.sim.sql_sessions import SimServer, SimSession


class Stage:
    """Has three sessions on different nodes. `a` and `b` are in transaction blocks, and `c` is not."""

    def __init__(self, cluster: LockstepCluster) -> None:
        self.cluster = cluster
        self.a, self.b, self.c = [SimServer(cluster, node).connect() for node in (1, 2, 3)]
        for session in (self.a, self.b):
            session.run("BEGIN")

    def waits(self, session: SimSession, sql: str) -> bool:
        session.send(sql)
        self.cluster.run(200 * MS)
        return not session.has_answered

    def at_once(self, session: SimSession, sql: str) -> list[Any]:
        assert not self.waits(session, sql), sql
        return session.answers()

    def locked(self, table: str = "t") -> list[int]:
        """Returns the ids of the rows that somebody has locked."""
        *rows, _ = self.c.run(f"SELECT id FROM {table} ORDER BY id")
        probes = {int(id): f"SELECT FROM {table} WHERE id = {id} FOR UPDATE NOWAIT" for (id,) in rows}
        return [id for id, sql in probes.items() if self.c.run(sql) == ["55P03"]]
