"""Under READ COMMITTED, large and repeated statements change and lock only the rows that PostgreSQL would.

The limits are tiny, so a few dozen rows need pages or temporary files, and their locks spill.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core import locks
from nodes.core.txn.messages import concurrent_update
from nodes.gateway.execution import access, gathering, isolation
from nodes.gateway.execution.row_set import GatheredRows
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.postgres.execution import external
from tests.sim.env.timeline import SECOND
from tests.sim.lock_stage import Stage
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.tiers import long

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
        patch.object(access, "MAX_NOTED_LOCKS", 10),
    ):
        yield LargeStage(cluster)


# -- pages


@pytest.mark.parametrize("write", [long("UPDATE big SET code = -code"), "DELETE FROM big"])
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


@pytest.mark.long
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


# -- temporary files

TRIGGER = (
    "CREATE TABLE audit (id int, n int)",
    """CREATE FUNCTION log_change() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO audit VALUES (NEW.id, NEW.n); RETURN NEW; END'""",
    "CREATE TRIGGER log_change BEFORE UPDATE ON big FOR EACH ROW EXECUTE FUNCTION log_change()",
)
CHILDREN = (
    "CREATE TABLE part (id int PRIMARY KEY, parent int REFERENCES big ON DELETE CASCADE, n int)",
    "INSERT INTO part SELECT id, CASE WHEN id <= 50 THEN 1 ELSE id END, 0 FROM big",
)
INDEX = "CREATE INDEX ON part (parent)"
UPSERT = "INSERT INTO big SELECT id, -id, 1 FROM generate_series({}, {}) id ON CONFLICT (id) DO {}".format


@pytest.mark.parametrize(
    ("schema", "sql", "table"),
    [
        long((), UPSERT(1, 50, "UPDATE SET n = 1"), "big"),
        ((), UPSERT(1, 50, "UPDATE SET n = 1 WHERE big.id < 9"), "big"),
        long((), "SELECT count(*) FROM (SELECT FROM big WHERE to_jsonb(id) <= '50' FOR UPDATE) AS locked", "big"),
        (TRIGGER, "UPDATE big SET n = 1 WHERE to_jsonb(id) <= '50'", "big"),
        long(TRIGGER, UPSERT(1, 50, "UPDATE SET n = 1"), "big"),
        long(CHILDREN, "DELETE FROM big WHERE id = 1", "part"),
        long((*CHILDREN, INDEX), "DELETE FROM big WHERE code <= 50", "part"),
    ],
)
def test_a_statement_in_files_locks_only_its_own_rows(schema: tuple[str, ...], sql: str, table: str) -> None:
    with (
        staged(*schema) as stage,
        patch.object(GatheredRows, "write_files", autospec=True, side_effect=GatheredRows.write_files) as reads,
    ):
        stage.b.run(f"UPDATE {table} SET n = 7 WHERE id = 60")
        assert not stage.waits(stage.a, sql)
        assert not stage.a.answers()[-1][0].isdigit()
        assert reads.called
        stage.b.run("COMMIT")
        assert stage.at_once(stage.c, f"INSERT INTO {table} VALUES (100, NULL, 0)") == ["INSERT 0 1"]
        assert stage.at_once(stage.c, "INSERT INTO big VALUES (101, -20, 0)") == ["INSERT 0 1"]
        assert stage.locked(table) == list(range(1, 51))


@pytest.mark.long
def test_a_large_insert_keeps_no_lock_on_the_rows_that_it_skips() -> None:
    with staged() as stage:
        assert stage.a.run(UPSERT(1, 61, "NOTHING")) == ["INSERT 0 1"]
        assert stage.locked("big") == []
        assert stage.waits(stage.b, "INSERT INTO big VALUES (62, -61, 0)")


@pytest.mark.parametrize("schema", [(), long(TRIGGER)])
def test_a_large_upsert_builds_on_what_commits_while_it_waits(schema: tuple[str, ...]) -> None:
    with staged(*schema) as stage, patch.object(external, "BATCH_ROWS", 20):
        stage.a.run("INSERT INTO big VALUES (70, 70, 10); DELETE FROM big WHERE id = 3")
        stage.a.run("UPDATE big SET n = 100 WHERE id = 5")
        source = "SELECT id, id, (SELECT count(*) FROM big WHERE id = 1) FROM generate_series(1, 70) id"
        assert stage.waits(stage.b, f"INSERT INTO big {source} ON CONFLICT (code) DO UPDATE SET n = big.n + 1")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["INSERT 0 70"]
        assert stage.b.run("SELECT count(*), sum(n) FROM big") == [["70", "180"], "SELECT 1"]


@pytest.mark.parametrize("indexes", [(), long((INDEX,))])
def test_a_large_cascade_reaches_a_child_that_commits_while_it_waits(indexes: tuple[str, ...]) -> None:
    with staged(*CHILDREN, *indexes) as stage:
        holder = SimServer(stage.cluster, 1).connect()
        holder.run("BEGIN; INSERT INTO part VALUES (100, 2, 0)")
        stage.a.run("UPDATE part SET n = 1 WHERE id = 60")
        with patch.object(external, "BATCH_ROWS", 1):  # no dependent read is then run
            assert stage.waits(
                stage.b, "WITH gone AS (DELETE FROM big WHERE id + 0 < 50 RETURNING 1) SELECT count(*) FROM gone"
            )
            holder.run("COMMIT")
            assert stage.b.answers() == [["49"], "SELECT 1"]
        assert stage.b.run("SELECT count(*) FROM part") == [["10"], "SELECT 1"]


@pytest.mark.long
def test_a_restarted_cascade_under_repeatable_read_notices_a_newer_child() -> None:
    """The second run has all its locks from the first, but its snapshot is older than these."""
    refresh = access.TxnSnapshotAccess.refresh
    restarts = [Restart(Reason.NOT_SHORT)]

    def restart_once(*arguments: Any) -> Any:
        if restarts:
            raise restarts.pop()
        return refresh(*arguments)

    with staged(*CHILDREN) as stage, patch.object(external, "BATCH_ROWS", 1):
        stage.b.run("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM big WHERE id = 1")
        stage.c.run("INSERT INTO part VALUES (100, 2, 0)")
        with patch.object(access.TxnSnapshotAccess, "refresh", restart_once):
            sql = "WITH gone AS (DELETE FROM big WHERE id + 0 < 50 RETURNING 1) SELECT count(*) FROM gone"
            assert stage.b.run(sql) == ["40001"]
        assert not restarts


@pytest.mark.long
def test_a_large_delete_does_not_deadlock_with_the_buffered_index_entry_of_a_new_child() -> None:
    with staged(*CHILDREN, INDEX) as stage:
        stage.a.run("INSERT INTO part VALUES (100, 1, 0)")
        assert stage.waits(stage.b, "DELETE FROM big WHERE code <= 2")
        assert stage.a.run("COMMIT") == ["COMMIT"]
        assert stage.b.answers() == ["DELETE 2"]
        assert stage.b.run("SELECT count(*) FROM part") == [["10"], "SELECT 1"]


@pytest.mark.long
def test_a_large_write_whose_trigger_reads_runs_again_only_until_it_has_its_locks() -> None:
    """Each comparison with a fresh snapshot fails, as beside a busy table."""
    schema = (
        "CREATE TABLE rate (n int)",
        "INSERT INTO rate VALUES (1)",
        "CREATE FUNCTION rated() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n = (TABLE rate); RETURN NEW; END'",
        "CREATE TRIGGER rated BEFORE UPDATE ON big FOR EACH ROW EXECUTE FUNCTION rated()",
    )
    with staged(*schema) as stage:
        always_outdated = patch.object(access.TxnSnapshotAccess, "refresh", side_effect=concurrent_update())
        with always_outdated as refresh:
            assert stage.b.run("UPDATE big SET n = 0") == ["UPDATE 60"]
        assert refresh.call_count == 1


SKIPPING = "(SELECT count(*) FROM (SELECT id FROM big WHERE id <= 3 FOR UPDATE SKIP LOCKED) AS chosen)"
SKIPPING_BLOCK = f"DO $$ BEGIN IF (SELECT count(*) FROM big) > 0 THEN PERFORM {SKIPPING}; END IF; END $$"
SKIPPING_INSERT = f"INSERT INTO big SELECT id, NULL, {SKIPPING} FROM generate_series(10, 60) id ON CONFLICT DO NOTHING"


@pytest.mark.parametrize("sql", [SKIPPING_BLOCK, long(SKIPPING_INSERT)], ids=["code", "conflicts"])
def test_skip_locked_over_a_whole_table_keeps_only_the_locks_of_its_rows(sql: str) -> None:
    with staged() as stage:
        stage.a.run("DELETE FROM big WHERE id = 2")
        assert stage.waits(stage.b, sql)
        stage.a.run("COMMIT")
        assert stage.b.answers()[-1] in ("INSERT 0 0", "DO")
        assert stage.at_once(stage.c, "INSERT INTO big VALUES (100, NULL, 0)") == ["INSERT 0 1"]
        assert stage.locked("big") == [1, 3]


# -- searches under short locks


@pytest.mark.long
def test_a_write_whose_rows_keep_changing_keeps_only_the_locks_of_these() -> None:
    with staged() as stage, patch.object(isolation, "MAX_SNAPSHOTS", 1):
        stage.a.run("UPDATE big SET n = 1 WHERE id = 2")
        assert stage.waits(stage.b, "UPDATE big SET n = n + 1 WHERE id + 0 = 2")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["UPDATE 1"]
        assert stage.locked("big") == [2]


@pytest.mark.long
def test_a_write_with_setval_waits_only_for_its_own_rows() -> None:
    with staged("CREATE SEQUENCE s", "GRANT ALL ON SEQUENCE s TO PUBLIC") as stage:
        stage.b.run("UPDATE big SET n = 1 WHERE id = 9")
        assert stage.at_once(stage.a, "UPDATE big SET n = setval('s', 7) WHERE id + 0 = 2") == ["UPDATE 1"]
        assert stage.locked("big") == [2, 9]
