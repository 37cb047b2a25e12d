"""Under READ COMMITTED, large and repeated statements change and lock only the rows that PostgreSQL would.

The limits are tiny, so a few dozen rows need pages or temporary files, and their locks spill.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from nodes.core import locks
from nodes.gateway.execution import gathering
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from tests.sim.test_kept_locks import Stage

pytestmark = pytest.mark.slow

MAX_LOCKS = 8
SCHEMA = (
    "CREATE TABLE big (id int PRIMARY KEY, code int UNIQUE, n int)",
    "INSERT INTO big SELECT id, id, 0 FROM generate_series(1, 60) id",
)


class LargeStage(Stage):
    def waits(self, session: SimSession, sql: str) -> bool:
        """A large statement takes many rounds, so this asks the shards."""
        session.send(sql)
        self.cluster.run_until(lambda: session.has_answered or self._is_any_waiting())
        self.cluster.run(SECOND // 10)
        return not session.has_answered

    def _is_any_waiting(self) -> bool:
        leaders = [self.cluster.leader_of(shard) for shard in ("s1", "s2")]
        return any(leader.machine.leadership.participant.is_awaited for leader in leaders)


@contextmanager
def staged(*schema: str) -> Iterator[LargeStage]:
    grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO app"
    with (
        lockstep(*SCHEMA, *schema, roles_sql(), grant, gather_rows=12) as cluster,
        patch.object(locks, "MAX_LOCKS", MAX_LOCKS),
        patch.object(gathering, "PAGE_ROWS", 10),
    ):
        yield LargeStage(cluster)


# -- pages


@pytest.mark.parametrize("write", ["UPDATE big SET code = -code", "DELETE FROM big"])
def test_a_repeated_page_leaves_the_rows_that_failed_its_filter(write: str) -> None:
    """Only PostgreSQL can evaluate the filter, so each page has all rows."""
    with staged() as stage:
        stage.c.run("UPDATE big SET n = 1 WHERE id > 40 AND id % 2 = 0")
        stage.a.run("UPDATE big SET n = 1 WHERE id > 40 AND id < 60; UPDATE big SET n = 2 WHERE id = 60")
        assert stage.waits(stage.b, f"{write} WHERE to_jsonb(n) = '1' RETURNING id")
        stage.a.run("COMMIT")
        *rows, _ = stage.b.answers()
        assert sorted([int(id) for (id,) in rows]) == list(range(42, 60, 2))
        assert stage.locked("big") == list(range(42, 62, 2))


def test_a_repeated_page_neither_waits_for_nor_locks_the_rows_that_it_leaves() -> None:
    with staged() as stage:
        holder = SimServer(stage.cluster, 1).connect()
        holder.run("BEGIN; DELETE FROM big WHERE id % 2 = 1")
        stage.a.run("UPDATE big SET n = 5 WHERE id = 60")
        assert stage.waits(stage.b, "UPDATE big SET n = n + 1 WHERE to_jsonb(id % 2) = '0'")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["UPDATE 30"]
        holder.run("ROLLBACK")
        assert stage.locked("big") == list(range(2, 62, 2))
        assert stage.b.run("SELECT sum(n) FROM big") == [["35"], "SELECT 1"]
