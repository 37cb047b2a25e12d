"""Below SERIALIZABLE, a statement keeps only the locks that PostgreSQL would, and waits only where that would."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pytest

from nodes.core.locks import LockTable
from nodes.core.txn.gateway.session import LISTED_SAVEPOINTS
from nodes.core.txn.messages import Execute, StepResponse
from nodes.core.txn.participant import spilling, steps
from nodes.core.txn.participant.lock_planning import image_locks, locks_to_acquire
from tests.sim.env.timeline import MS
from tests.sim.lock_stage import Stage
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer
from tests.support.tiers import long

pytestmark = pytest.mark.slow

SCHEMA = (
    "CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, n int)",
    "INSERT INTO t SELECT n, n, 0 FROM generate_series(1, 6) n",
    "CREATE TABLE plain (id int PRIMARY KEY, n int)",
    "INSERT INTO plain SELECT id, 0 FROM t",
    "CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES t, n int)",
    "INSERT INTO child VALUES (1, 1, 0)",
    "CREATE TABLE part (id int PRIMARY KEY, parent int REFERENCES t ON DELETE CASCADE, n int)",
    "INSERT INTO part VALUES (2, 2, 0), (3, 3, 0)",
    roles_sql(),
    "GRANT ALL ON t, plain, child, part TO app",
    "GRANT CREATE ON SCHEMA public TO app",
)
ADD = "UPDATE t SET n = n + 1 WHERE id = {}".format


@contextmanager
def staged() -> Iterator[Stage]:
    with lockstep(*SCHEMA) as cluster:
        yield Stage(cluster)


# -- savepoints


def test_rollback_to_gives_back_the_locks_since_its_savepoint() -> None:
    with staged() as stage:
        stage.cluster.doubled = (Execute, StepResponse)
        a = stage.a
        a.run(f"{ADD(1)}; SELECT FROM t WHERE id = 2 FOR SHARE; SAVEPOINT outer_one; {ADD(2)}; {ADD(3)}")
        a.run("SAVEPOINT inner_one; DELETE FROM t WHERE id = 4; INSERT INTO t VALUES (7, 7, 0); LOCK plain")
        assert stage.waits(stage.b, "INSERT INTO t VALUES (8, 7, 0)")
        a.run("ROLLBACK TO inner_one")
        assert stage.b.answers() == ["INSERT 0 1"]
        stage.b.run("ROLLBACK")
        assert (stage.locked(), stage.locked("plain")) == ([1, 2, 3], [])
        a.run(f"{ADD(5)}; ROLLBACK TO outer_one")
        assert stage.locked() == [1, 2]
        assert stage.at_once(stage.c, "SELECT id FROM t WHERE id = 2 FOR SHARE") == [["2"], "SELECT 1"]
        assert a.run("COMMIT; SELECT id FROM t WHERE n > 0") == ["COMMIT", ["1"], "SELECT 1"]


def test_an_error_gives_back_the_locks_since_the_last_savepoint() -> None:
    with staged() as stage:
        stage.a.run(f"{ADD(1)}; SELECT pg_advisory_xact_lock(1); SAVEPOINT s; {ADD(2)}")
        stage.a.run("SELECT pg_advisory_xact_lock(1), pg_advisory_xact_lock(2), pg_advisory_lock(3)")
        assert stage.a.run("INSERT INTO t VALUES (3, 9, 0)") == ["23505"]
        assert stage.locked() == [1]
        tries = stage.c.run("SELECT pg_try_advisory_xact_lock(key) FROM generate_series(1, 3) key")
        assert tries == [["f"], ["t"], ["f"], "SELECT 3"]


def test_serializable_keeps_the_locks_of_all_that_it_has_seen() -> None:
    with staged() as stage:
        stage.a.run("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SAVEPOINT s; SELECT n FROM t WHERE id = 1")
        stage.a.run("ROLLBACK TO s; INSERT INTO t VALUES (2, 9, 0) ON CONFLICT DO NOTHING")
        stage.a.run("UPDATE t SET n = 1 WHERE id = 3 AND n = 7")
        assert stage.locked() == [1, 2, 3]


def test_rollback_to_keeps_the_locks_of_spilled_rows() -> None:
    with staged() as stage, pytest.MonkeyPatch.context() as patch:
        patch.setattr(spilling, "MAX_BUFFERED_ROWS", 10)
        patch.setattr(spilling, "KEPT_ROWS", 2)
        fill = "INSERT INTO plain SELECT n, 1 FROM generate_series({}, {}) n".format
        stage.a.run(f"{fill(10, 19)}; SAVEPOINT s; {ADD(1)}; {fill(20, 99)}; {fill(100, 110)}; ROLLBACK TO s")
        assert stage.locked() == []
        assert stage.waits(stage.b, "INSERT INTO plain VALUES (10, 0)")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["23505"]
        assert stage.c.run("SELECT sum(n) FROM plain") == [["10"], "SELECT 1"]


def test_a_sequence_keeps_the_values_that_were_drawn_under_an_undone_change() -> None:
    with staged() as stage:
        stage.c.run("CREATE SEQUENCE s")
        assert stage.a.run("SAVEPOINT p; ALTER SEQUENCE s INCREMENT 5; ROLLBACK TO p; SELECT nextval('s')")[-2] == ["1"]
        stage.a.run("ROLLBACK TO p")
        stage.c.send("SELECT nextval('s')")
        stage.cluster.run(200 * MS)
        stage.a.run("COMMIT")
        assert stage.c.answers() == [["2"], "SELECT 1"]


def test_rollback_to_gives_back_the_lock_of_a_schema_change() -> None:
    with staged() as stage:
        stage.c.run("CREATE TABLE own (id int PRIMARY KEY); INSERT INTO own VALUES (1), (2), (3)")
        stage.a.run("DELETE FROM own WHERE id = 1; SAVEPOINT s; ALTER TABLE own ADD n int; UPDATE own SET n = 1")
        assert stage.waits(stage.c, "DELETE FROM own WHERE id = 2")
        stage.a.run("ROLLBACK TO s")
        assert stage.c.answers() == ["DELETE 1"]
        assert stage.locked("own") == [1]
        stage.a.run("ALTER TABLE own ADD m int DEFAULT 7; COMMIT")
        assert stage.c.run("TABLE own") == [["3", "7"], "SELECT 1"]


def test_a_new_leader_ends_the_transaction_at_its_rollback_to() -> None:
    with staged() as stage:
        stage.a.run("UPDATE plain SET n = 1; SAVEPOINT s; UPDATE t SET n = 1")
        stage.cluster.crash(2, power=True)
        stage.cluster.run_until(lambda: stage.cluster.leader_of("s1"))
        assert stage.a.run("ROLLBACK TO s") == ["40001"]
        assert stage.a.run("COMMIT") == ["ROLLBACK"]
        assert stage.c.run("UPDATE plain SET n = 2 WHERE n = 0") == ["UPDATE 6"]


def test_savepoints_do_not_add_up_to_a_limit() -> None:
    count = 101 + LISTED_SAVEPOINTS
    with staged() as stage:
        a = stage.a
        for number in range(count):
            a.run(f"SAVEPOINT s{number}; UPDATE plain SET n = -1 WHERE id = 1; ROLLBACK TO s{number}")
            assert a.run("UPDATE plain SET n = n + 1 WHERE id = 1") == ["UPDATE 1"]
        assert a.run("SAVEPOINT empty; " * 1_000) == ["SAVEPOINT"] * 1_000
        for number in (count - 1, 50, 3):
            assert a.run(f"ROLLBACK TO s{number}; SELECT max(n) FROM plain") == ["ROLLBACK", [str(number)], "SELECT 1"]
        assert a.run("COMMIT; SELECT max(n) FROM plain") == ["COMMIT", ["3"], "SELECT 1"]


def test_the_rows_that_savepoints_keep_have_a_limit() -> None:
    with staged() as stage, pytest.MonkeyPatch.context() as patch:
        patch.setattr(steps, "MAX_SAVED_BYTES", 100)
        write = "UPDATE plain SET n = n + 1 WHERE id = 1"
        failed = next(at for at in range(50) if stage.a.run(f"SAVEPOINT s{at}; {write}")[-1] == "54000")
        assert stage.a.run(f"ROLLBACK TO s2; {write}; COMMIT") == ["ROLLBACK", "UPDATE 1", "COMMIT"]
        assert failed > LISTED_SAVEPOINTS


def test_a_failed_exception_block_waits_for_its_rows_and_gives_them_back() -> None:
    block = f"""DO $$ BEGIN
        {ADD(1)};
        BEGIN {ADD(2)}; EXCEPTION WHEN raise_exception THEN END;
        BEGIN
            {ADD(1)}; {ADD(3)}; PERFORM FROM t WHERE id = 4 FOR UPDATE NOWAIT;
            PERFORM FROM plain WHERE id = 5 FOR UPDATE;
            INSERT INTO t VALUES (7, 7, 0); INSERT INTO t VALUES (8, 6, 0);
        EXCEPTION WHEN unique_violation THEN END;
    END $$"""
    with staged() as stage:
        stage.a.run("SELECT FROM plain WHERE id = 5 FOR SHARE")
        assert stage.waits(stage.b, block)
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["DO"]
        assert (stage.locked(), stage.locked("plain")) == ([1, 2], [])
        assert stage.at_once(stage.c, "INSERT INTO t VALUES (7, 7, 0), (8, 8, 0)") == ["INSERT 0 2"]


CATCHING = "DO $$ BEGIN {}; EXCEPTION WHEN foreign_key_violation THEN END $$".format


def test_a_handler_locks_no_parent_whose_key_stays() -> None:
    with staged() as stage:
        stage.a.run("SELECT FROM t WHERE id = 1 FOR UPDATE")
        assert stage.at_once(stage.b, CATCHING("UPDATE child SET n = 1 WHERE id = 1")) == ["DO"]


@pytest.mark.parametrize(
    ("setup", "write"),
    [
        (
            """CREATE TABLE mine (id int PRIMARY KEY, n int, parent int REFERENCES t);
            CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.parent = NEW.n; RETURN NEW; END';
            CREATE TRIGGER pass BEFORE UPDATE ON mine FOR EACH ROW EXECUTE FUNCTION pass()""",
            "UPDATE mine SET n = 99",
        ),
        long(
            "CREATE TABLE mine (id int PRIMARY KEY, n int, parent int GENERATED ALWAYS AS (n) STORED REFERENCES t)",
            "UPDATE mine SET n = 99",
        ),
        long(
            "CREATE TABLE mine (id int PRIMARY KEY, n int REFERENCES t)",
            "MERGE INTO mine USING (SELECT) AS one ON true WHEN MATCHED THEN UPDATE SET n = 99",
        ),
        long(
            "CREATE TABLE mine (id int PRIMARY KEY, n int REFERENCES t)",
            "MERGE INTO t USING (SELECT) AS one ON id = 4 WHEN MATCHED THEN DELETE",
        ),
        long(
            "CREATE TABLE mine (id int PRIMARY KEY, n int REFERENCES t)",
            "INSERT INTO t VALUES (4) ON CONFLICT (id) DO UPDATE SET id = 99",
        ),
    ],
    ids=["trigger", "generated", "merge of a child", "merge of a parent", "upsert"],
)
def test_a_handler_catches_the_violation_of_a_key_that_no_update_names(setup: str, write: str) -> None:
    with staged() as stage:
        stage.c.run(setup, "INSERT INTO mine VALUES (1, 4)")
        assert stage.c.run(write, CATCHING(write)) == ["23503", "DO"]
        assert stage.c.run("SELECT n FROM mine WHERE n IN (SELECT id FROM t)") == [["4"], "SELECT 1"]


@pytest.mark.long
def test_a_handler_catches_the_violation_by_a_trigger_that_its_code_has_created() -> None:
    with staged() as stage:
        stage.c.run("""CREATE TABLE mine (id int PRIMARY KEY, n int, parent int REFERENCES t);
            INSERT INTO mine VALUES (1, 4, 4);
            CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.parent = NEW.n; RETURN NEW; END'""")
        block = """DO $$ BEGIN CREATE TRIGGER pass BEFORE UPDATE ON mine FOR EACH ROW EXECUTE FUNCTION pass();
            BEGIN UPDATE mine SET n = 99; EXCEPTION WHEN foreign_key_violation THEN END; END $$"""
        assert stage.c.run(block, "TABLE mine") == ["DO", ["1", "4", "4"], "SELECT 1"]


def test_a_failed_exception_block_gives_back_its_table_locks() -> None:
    block = """DO $$ BEGIN
        BEGIN LOCK part; EXCEPTION WHEN raise_exception THEN END;
        LOCK child IN SHARE MODE;
        BEGIN LOCK child, plain; UPDATE plain SET n = 1 WHERE id = 1; RAISE 'given up';
        EXCEPTION WHEN raise_exception THEN UPDATE plain SET n = 2 WHERE id = 2; END;
    END $$"""
    with staged() as stage:
        stage.a.run("UPDATE plain SET n = 1 WHERE id = 5")
        assert stage.waits(stage.b, block)
        stage.a.run("COMMIT; BEGIN")
        assert stage.b.answers() == ["DO"]
        for table, answer in (("plain", "DO"), ("part", "55P03"), ("child", "55P03")):
            assert stage.c.run(f"DO $$ BEGIN LOCK {table} IN ROW EXCLUSIVE MODE NOWAIT; END $$") == [answer]
        assert stage.locked("plain") == [2]
        assert stage.at_once(stage.c, "SELECT FROM child FOR SHARE")[-1] == "SELECT 1"


@pytest.mark.parametrize("level", ["READ COMMITTED", long("REPEATABLE READ")])
def test_code_that_catches_a_lock_error_waits_for_no_writer_of_what_it_only_reads(level: str) -> None:
    block = """DO $$ BEGIN
        PERFORM FROM t WHERE id = 2 FOR UPDATE NOWAIT;
        BEGIN PERFORM FROM t WHERE id + 0 = 1 FOR UPDATE NOWAIT;
        EXCEPTION WHEN lock_not_available THEN {}; END;
    END $$""".format
    with staged() as stage:
        stage.a.run(f"{ADD(1)}; DELETE FROM part WHERE id = 3")
        stage.b.run(f"SET TRANSACTION ISOLATION LEVEL {level}")
        assert stage.at_once(stage.c, block("RAISE division_by_zero")) == ["22012"]
        count = "UPDATE plain SET n = (SELECT count(*) FROM part, t WHERE t.n = 0) WHERE id + 0 = 2"
        assert stage.at_once(stage.b, block(count)) == ["DO"]
        stage.a.run("ROLLBACK")
        assert (stage.locked(), stage.locked("plain"), stage.locked("part")) == ([2], [2], [])
        assert stage.b.run("SELECT max(n) FROM plain") == [["12"], "SELECT 1"]


@pytest.mark.long
def test_code_catches_the_timeout_of_a_row_that_it_updates() -> None:
    block = f"DO $$ BEGIN {ADD(2)}; BEGIN {ADD(1)}; EXCEPTION WHEN lock_not_available THEN {ADD(3)}; END; END $$"
    with staged() as stage:
        stage.a.run(ADD(1))
        assert stage.b.run(f"SET lock_timeout = 20; {block}") == ["SET", "DO"]
        assert stage.b.run("SELECT id FROM t WHERE n = 1 ORDER BY id") == [["2"], ["3"], "SELECT 2"]


def test_a_trigger_that_refreshes_a_view_keeps_only_the_lock_of_that_view() -> None:
    with staged() as stage:
        a, b, c = stage.a, stage.b, stage.c
        c.run(
            """CREATE TABLE own (id int PRIMARY KEY);
            CREATE MATERIALIZED VIEW total AS SELECT count(*), (SELECT sum(n) FROM plain) FROM own HAVING count(*) < 3;
            CREATE FUNCTION renew() RETURNS trigger LANGUAGE plpgsql AS
                'BEGIN REFRESH MATERIALIZED VIEW total; RETURN NULL; END';
            CREATE TRIGGER renew AFTER INSERT ON own EXECUTE FUNCTION renew()"""
        )
        assert a.run("INSERT INTO own VALUES (1)") == ["INSERT 0 1"]
        assert stage.waits(b, "INSERT INTO own VALUES (2)")
        assert stage.at_once(c, "UPDATE plain SET n = 5 WHERE id = 1") == ["UPDATE 1"]
        a.run("COMMIT; BEGIN")
        assert b.answers() == ["INSERT 0 1"]
        assert b.run("COMMIT; TABLE total") == ["COMMIT", ["2", "5"], "SELECT 1"]
        c.run("INSERT INTO own VALUES (3)")  # the view then has no row that a refresh could lock
        assert a.run("INSERT INTO own SELECT 3 WHERE false") == ["INSERT 0 0"]
        assert stage.waits(b, "INSERT INTO own SELECT 3 WHERE false")


@pytest.mark.long
def test_code_calls_setval_only_once_it_has_seen_what_the_holder_of_its_lock_wrote() -> None:
    block = """DO $$ BEGIN
        PERFORM FROM t WHERE id = 1 FOR UPDATE;
        PERFORM setval('s', 100) FROM plain WHERE id = 1 AND n = 0;
        PERFORM count(*) FROM part;
    END $$"""
    with staged() as stage:
        stage.c.run("CREATE SEQUENCE s")
        holder = SimServer(stage.cluster, 1).connect()
        holder.run("BEGIN; DELETE FROM part")
        stage.a.run("SELECT FROM t WHERE id = 1 FOR UPDATE")
        assert stage.waits(stage.b, block)
        stage.a.run("UPDATE plain SET n = 1; COMMIT")
        assert stage.b.answers() == ["DO"]
        assert stage.c.run("SELECT nextval('s')") == [["1"], "SELECT 1"]


def test_a_write_that_restarts_calls_setval_only_once() -> None:
    with staged() as stage:
        a, b, c = stage.a, stage.b, stage.c
        c.run("CREATE SEQUENCE s")
        a.run("DELETE FROM t WHERE id = 6")
        step = "setval('s', (SELECT last_value + 100 FROM s))"
        assert stage.waits(b, f"UPDATE t SET code = 6, n = {step} WHERE id = 5 RETURNING n")
        assert c.run("SELECT nextval('s')") == [["1"], "SELECT 1"]
        a.run("COMMIT")
        assert b.answers() == [["101"], "UPDATE 1"]
        assert c.run("SELECT nextval('s')") == [["102"], "SELECT 1"]
        # As in PostgreSQL, the error of a later write or check does not undo it.
        for id, value, error in ((1, 200, "23505"), (2, 300, "23503")):
            assert c.run(f"INSERT INTO child VALUES ({id}, 9, setval('s', {value}))") == [error]
            assert c.run("SELECT last_value FROM s") == [[str(value)], "SELECT 1"]


# -- writes that change nothing


@pytest.mark.parametrize(
    "rows",
    ["VALUES (1, 11, 0), (12, 2, 0), (7, 7, 0)", "SELECT unnest('{1,12,7}'::int[]), unnest('{11,2,7}'::int[]), 0"],
)
def test_a_skipped_insert_keeps_no_lock(rows: str) -> None:
    with staged() as stage:
        assert stage.a.run(f"INSERT INTO t {rows} ON CONFLICT DO NOTHING") == ["INSERT 0 1"]
        assert stage.locked() == []
        assert stage.at_once(stage.c, "INSERT INTO t VALUES (12, 11, 0)") == ["INSERT 0 1"]
        assert stage.waits(stage.b, "INSERT INTO t VALUES (8, 7, 0)")


def test_a_skipped_row_stays_locked_as_the_parent_of_a_new_one() -> None:
    with staged() as stage:
        stage.c.run("CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree); INSERT INTO tree VALUES (1), (2)")
        assert stage.a.run("INSERT INTO tree VALUES (1, NULL), (2, NULL), (3, 1) ON CONFLICT DO NOTHING") == [
            "INSERT 0 1"
        ]
        assert stage.locked("tree") == [1]
        assert stage.at_once(stage.c, "UPDATE tree SET up = 2 WHERE id = 1") == ["UPDATE 1"]


def test_an_upsert_keeps_only_the_lock_of_the_row_that_it_updates() -> None:
    with staged() as stage:
        upsert = "INSERT INTO t SELECT 7, min(code) FROM t ON CONFLICT (code) DO UPDATE SET n = 1"
        assert stage.a.run(upsert) == ["INSERT 0 1"]
        assert stage.a.run("INSERT INTO t VALUES (2, 8) ON CONFLICT (id) DO UPDATE SET n = 1") == ["INSERT 0 1"]
        assert stage.locked() == [1, 2]
        assert stage.at_once(stage.c, "INSERT INTO t VALUES (7, 8, 0)") == ["INSERT 0 1"]


def test_an_upsert_locks_the_row_that_it_does_not_update() -> None:
    with staged() as stage:
        assert stage.a.run("INSERT INTO t VALUES (1) ON CONFLICT (id) DO UPDATE SET n = 1 WHERE false") == [
            "INSERT 0 0"
        ]
        assert stage.locked() == [1]


@pytest.mark.parametrize("condition", [long("false"), "triggered"])
def test_an_upsert_that_changes_nothing_keeps_no_lock_on_the_other_keys_that_it_proposes(condition: str) -> None:
    with staged() as stage:
        if condition == "triggered":
            stage.c.run("CREATE TABLE own (id int PRIMARY KEY, code int UNIQUE, n int); INSERT INTO own TABLE t")
            stage.c.run("CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
            stage.c.run("CREATE TRIGGER skip BEFORE UPDATE ON own FOR EACH ROW EXECUTE FUNCTION skip()")
        table, where = ("own", "") if condition == "triggered" else ("t", "WHERE false")
        upsert = f"INSERT INTO {table} VALUES (1, 9), (2, 3) ON CONFLICT (id) DO UPDATE SET n = 1 {where}"
        assert stage.a.run(upsert) == ["INSERT 0 0"]
        assert stage.locked(table) == [1, 2]
        assert stage.at_once(stage.c, f"INSERT INTO {table} VALUES (9, 9, 0)") == ["INSERT 0 1"]


KEYS = (
    "CREATE TABLE keyed (id int PRIMARY KEY, code int UNIQUE, data jsonb UNIQUE, n int DEFAULT 0)",
    "INSERT INTO keyed VALUES (1, 1, '1'), (2, 2, '2')",
)
TRIGGER = (
    "CREATE FUNCTION pass_on() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'",
    "CREATE TRIGGER pass_on BEFORE INSERT OR UPDATE ON keyed FOR EACH ROW EXECUTE FUNCTION pass_on()",
)


@pytest.mark.parametrize("code", [(), long(TRIGGER)])
def test_an_upsert_waits_for_the_writer_of_another_key_only_if_it_stores_that_key(code: tuple[str, ...]) -> None:
    with staged() as stage:
        a, b, c = stage.a, stage.b, stage.c
        c.run("; ".join([*KEYS, *code]))
        a.run("INSERT INTO keyed VALUES (9, 9, '9')")
        for row in (
            "VALUES (1, 9, '9') ON CONFLICT (id)",
            "SELECT 9, min(code), '9' FROM keyed ON CONFLICT (code)",
        ):
            assert stage.at_once(c, f"INSERT INTO keyed {row} DO UPDATE SET n = 1") == ["INSERT 0 1"]
        skipped = "INSERT INTO keyed VALUES (1, 9, '9') ON CONFLICT ON CONSTRAINT keyed_pkey DO NOTHING"
        assert stage.at_once(c, skipped) == ["INSERT 0 0"]
        assert stage.waits(
            b, "INSERT INTO keyed VALUES (1, 3, '9') ON CONFLICT (id) DO UPDATE SET data = excluded.data"
        )
        assert stage.waits(c, "INSERT INTO keyed VALUES (3, 9, '3') ON CONFLICT (id) DO NOTHING")
        a.run("COMMIT")
        assert (b.answers(), c.answers()) == (["23505"], ["23505"])


@pytest.mark.long
def test_code_meets_the_duplicate_of_a_key_that_its_upsert_stores_only_for_a_while() -> None:
    upsert = "INSERT INTO t VALUES (1, {}) ON CONFLICT (id) DO UPDATE SET code = excluded.code".format
    with staged() as stage:
        for first in (upsert(2), "DELETE FROM t WHERE id = 4; INSERT INTO t VALUES (4, 2) ON CONFLICT (id) DO NOTHING"):
            assert stage.c.run(f"DO $$ BEGIN {first}; {upsert(7)}; DELETE FROM t WHERE id = 4; END $$") == ["23505"]
        assert stage.c.run(f"DO $$ BEGIN {upsert(2)}; {upsert(7)}; END $$") == ["23505"]


@pytest.mark.long
def test_repeatable_read_compares_its_rows_with_those_that_are_newer_than_its_snapshot() -> None:
    with staged() as stage:
        a, b, c = stage.a, stage.b, stage.c
        exclusion = "EXCLUDE USING gist (room WITH =, days WITH &&)"
        c.run("; ".join([*KEYS, f"CREATE TABLE booking (room int4range, days int4range, {exclusion})"]))
        book = "INSERT INTO booking VALUES ('[1,1]', '{}')".format
        b.run("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; TABLE keyed; SAVEPOINT s")
        a.run(f"INSERT INTO keyed VALUES (9, 9, '9'); {book('[1,2]')}")
        assert stage.waits(b, "INSERT INTO keyed VALUES (3, 3, '9.0')")
        a.run("COMMIT")
        assert b.answers() == ["23505"]
        assert b.run(f"ROLLBACK TO s; {book('[2,3]')}") == ["ROLLBACK", "23P01"]
        assert b.run(f"ROLLBACK TO s; {book('[5,6]')} RETURNING (SELECT count(*) FROM booking)")[1] == ["0"]
        assert b.run("COMMIT; SELECT count(*) FROM booking") == ["COMMIT", ["2"], "SELECT 1"]


def test_a_search_keeps_no_lock_on_a_row_that_is_gone_after_its_wait() -> None:
    with staged() as stage:
        stage.a.run("DELETE FROM plain WHERE id = 1")
        assert stage.waits(stage.b, "UPDATE plain SET n = 1 WHERE id + 0 < 3")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["UPDATE 1"]
        assert stage.at_once(stage.c, "INSERT INTO plain VALUES (1, 0)") == ["INSERT 0 1"]
        assert stage.locked("plain") == [2]


def test_a_new_run_keeps_the_locks_above_the_index_entries_that_it_deletes_again() -> None:
    with staged() as stage:
        a, b, c = stage.a, stage.b, stage.c
        c.run("CREATE FUNCTION twice(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN 2 * n; END'")
        c.run("CREATE TABLE own (id int PRIMARY KEY, code int, n int); CREATE INDEX ON own (twice(code))")
        c.run("INSERT INTO own SELECT id, id, 0 FROM t")
        a.run(f"SELECT FROM own WHERE id = 1 FOR UPDATE; {ADD(1)}")
        assert stage.waits(b, "DO $$ BEGIN PERFORM sum(n) FROM t; DELETE FROM own; END $$")
        a.run("COMMIT")
        assert b.answers() == ["DO"]
        for shard in ("s1", "s2"):
            participant = stage.cluster.leader_of(shard).machine.leadership.participant
            (active,) = participant.active.values()
            needed = image_locks(participant.state.engine, {}, active.writes.images())
            assert not locks_to_acquire(participant.locks.held_by(active.txn), needed)


# -- waits


@pytest.mark.parametrize("table", ["plain", "t"])
def test_a_condition_that_the_committed_row_fails_waits_for_nobody(table: str) -> None:
    with staged() as stage:
        stage.a.run(f"UPDATE {table} SET n = 1 WHERE id = 1; INSERT INTO {table} (id, n) VALUES (7, 1)")
        for session in (stage.b, stage.c):
            for condition in ("id = 1 AND n = 1", "id IN (1, 2) AND n = 1", "id = 7"):
                assert stage.at_once(session, f"UPDATE {table} SET n = 2 WHERE {condition}") == ["UPDATE 0"]
                assert stage.at_once(session, f"DELETE FROM {table} WHERE {condition}") == ["DELETE 0"]
                assert stage.at_once(session, f"SELECT FROM {table} WHERE {condition} FOR UPDATE NOWAIT") == [
                    "SELECT 0"
                ]
        assert stage.waits(stage.c, f"UPDATE {table} SET n = 2 WHERE id = 1 AND n = 0")


def test_a_duplicate_waits_only_for_a_writer_of_its_row() -> None:
    with staged() as stage:
        stage.a.run("SELECT FROM t WHERE id = 4 FOR UPDATE; DELETE FROM t WHERE id = 5")
        assert stage.at_once(stage.b, "INSERT INTO t VALUES (4, 7, 0) ON CONFLICT DO NOTHING") == ["INSERT 0 0"]
        assert stage.at_once(stage.c, "INSERT INTO t VALUES (4, 7, 0)") == ["23505"]
        assert stage.waits(stage.b, "INSERT INTO t VALUES (5, 7, 0) ON CONFLICT DO NOTHING")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["INSERT 0 1"]


def test_a_duplicate_waits_for_no_locker_although_its_statement_also_skips_its_own_rows() -> None:
    with staged() as stage:
        stage.a.run("SELECT FROM t WHERE id = 4 FOR UPDATE")
        stage.b.run("UPDATE t SET n = n + 1 WHERE id IN (1, 2, 3, 5)")
        rows = ", ".join(f"({id}, NULL, 0)" for id in range(1, 6))
        assert stage.at_once(stage.b, f"INSERT INTO t VALUES {rows} ON CONFLICT (id) DO NOTHING") == ["INSERT 0 0"]


def test_a_duplicate_stops_waiting_when_the_write_of_its_row_is_undone() -> None:
    with staged() as stage:
        stage.a.run(f"SELECT FROM t WHERE id = 4 FOR UPDATE; SAVEPOINT s; {ADD(4)}")
        assert stage.waits(stage.b, "INSERT INTO t VALUES (4, 7, 0) ON CONFLICT DO NOTHING")
        stage.a.run("ROLLBACK TO s")
        assert stage.b.answers() == ["INSERT 0 0"]


@pytest.mark.parametrize(
    "row",
    [
        "VALUES (4, 7) ON CONFLICT (id)",
        "VALUES (7, 4) ON CONFLICT (code)",
        "SELECT 4, max(n) FROM plain ON CONFLICT (id)",
    ],
)
def test_an_upsert_builds_on_the_update_of_the_holder_of_its_row(row: str) -> None:
    with staged() as stage:
        for session, total in ((stage.c, "2"), (stage.b, "4")):
            stage.a.run("SELECT FROM t WHERE id = 4 FOR UPDATE")
            assert stage.waits(session, f"INSERT INTO t {row} DO UPDATE SET n = t.n + 1 RETURNING n")
            stage.a.run(f"{ADD(4)}; COMMIT; BEGIN")
            assert session.answers() == [[total], "INSERT 0 1"]


def test_a_function_does_not_update_a_skipped_row_that_its_holder_has_deleted() -> None:
    with staged() as stage:
        stage.c.run(
            """CREATE FUNCTION add_or_update() RETURNS int LANGUAGE plpgsql AS $$ DECLARE is_new bool; total int; BEGIN
                INSERT INTO t VALUES (4, NULL, 0) ON CONFLICT DO NOTHING;
                is_new = FOUND;
                INSERT INTO plain VALUES (9, 0) ON CONFLICT DO NOTHING;
                IF NOT is_new THEN UPDATE t SET n = n + 1, code = 44 WHERE id = 4 RETURNING n INTO total; END IF;
                RETURN total;
            END $$"""
        )
        stage.a.run("SELECT FROM t WHERE id = 4 FOR UPDATE; INSERT INTO plain VALUES (9, 0)")
        assert stage.waits(stage.b, "SELECT add_or_update()")
        stage.a.run("DELETE FROM t WHERE id = 4; COMMIT")
        assert stage.b.answers() == [[None], "SELECT 1"]
        assert stage.b.run("INSERT INTO t VALUES (7, 44, 0)") == ["INSERT 0 1"]


def test_an_exclusion_waits_for_the_holder_of_its_key_despite_a_row_with_that_key() -> None:
    with staged() as stage:
        exclusion = "EXCLUDE USING gist (room WITH =, days WITH &&)"
        stage.c.run(f"CREATE TABLE booking (id int PRIMARY KEY, room int4range, days int4range, {exclusion})")
        book = "INSERT INTO booking VALUES ({}, '[1,1]', '{}')".format
        stage.c.run(book(1, "[1,2]"))
        stage.a.run("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")  # only this level keeps the lock of that search
        # The gateway cannot compute this id. So a first run inserts the row, and the key of its room is searched.
        assert stage.a.run(f"{book('ascii(chr(1))', '[5,6]')} ON CONFLICT DO NOTHING") == ["INSERT 0 0"]
        assert stage.waits(stage.b, f"{book(2, '[5,6]')} ON CONFLICT DO NOTHING")
        assert stage.a.run(f"{book(3, '[5,6]')}; COMMIT") == ["INSERT 0 1", "COMMIT"]
        assert stage.b.answers() == ["INSERT 0 0"]


def test_a_child_waits_only_for_a_committed_parent() -> None:
    with staged() as stage:
        stage.a.run("INSERT INTO t VALUES (7, 7, 0); SELECT FROM t WHERE id = 4 FOR UPDATE")
        assert stage.at_once(stage.b, "INSERT INTO child VALUES (7, 7, 0)") == ["23503"]
        assert stage.waits(stage.c, "INSERT INTO child VALUES (4, 4, 0)")


def test_the_waiters_for_a_key_are_not_compared_with_each_other_while_they_wait() -> None:
    with staged() as stage:
        stage.a.run("INSERT INTO plain VALUES (7, 0)")
        server = SimServer(stage.cluster, 1)
        sessions = [server.connect() for _ in range(20)]
        for session in sessions:
            session.send("BEGIN; INSERT INTO plain VALUES (7, 0)")
        stage.cluster.run(200 * MS)
        with mock.patch.object(LockTable, "_clashes", autospec=True, side_effect=LockTable._clashes) as compare:
            stage.cluster.run(400 * MS)
        assert compare.call_count < 5 * len(sessions)
        stage.a.run("COMMIT")
        assert [session.answers() for session in sessions] == [["BEGIN", "23505"]] * len(sessions)


def test_a_shared_lock_passes_those_who_wait_for_its_fellows() -> None:
    with staged() as stage:
        stage.a.run("SELECT FROM t WHERE id = 4 FOR SHARE")
        assert stage.waits(stage.b, "DELETE FROM t WHERE id = 4")
        for mode in ("FOR SHARE", "FOR SHARE NOWAIT", "FOR SHARE SKIP LOCKED"):
            assert stage.at_once(stage.c, f"SELECT id FROM t WHERE id = 4 {mode}") == [["4"], "SELECT 1"]
        assert stage.at_once(stage.c, "INSERT INTO child VALUES (4, 4, 0)") == ["INSERT 0 1"]
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["23503"]


@pytest.mark.parametrize("change", ["code = 9 WHERE id = 4", "code = 9 WHERE code = 4"])
def test_for_key_share_holds_off_only_a_change_of_a_key(change: str) -> None:
    with staged() as stage:
        stage.a.run("SELECT FROM t WHERE id = 4 FOR KEY SHARE")
        assert stage.at_once(stage.c, ADD(4)) == ["UPDATE 1"]
        assert stage.waits(stage.b, f"UPDATE t SET {change}")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["UPDATE 1"]
        assert stage.waits(stage.a, "SELECT id FROM t WHERE code = 4 FOR KEY SHARE")
        stage.b.run("COMMIT")
        assert stage.a.answers() == ["SELECT 0"]


# -- foreign keys without an index


def test_updating_several_parents_locks_none_of_their_children() -> None:
    with staged() as stage:
        assert stage.a.run("UPDATE t SET n = length(md5(n::text)) WHERE id + 0 < 4") == ["UPDATE 3"]
        assert stage.locked("part") == []
        assert stage.at_once(stage.c, "INSERT INTO part VALUES (4, 2, 0)") == ["INSERT 0 1"]


def test_deleting_a_parent_leaves_the_other_children_alone() -> None:
    with staged() as stage:
        stage.a.run("UPDATE child SET n = 1; UPDATE part SET n = 1 WHERE id = 3")
        assert stage.at_once(stage.b, "DELETE FROM t WHERE id = 2") == ["DELETE 1"]
        assert stage.at_once(stage.c, "DELETE FROM t WHERE id = 1") == ["23503"]
        for table in ("child", "part"):
            assert stage.at_once(stage.c, f"INSERT INTO {table} VALUES (4, 4, 0)") == ["INSERT 0 1"]
        assert stage.locked("part") == [2, 3]


@pytest.mark.parametrize("row", ["id = 3", "code = 3"])
def test_a_cascade_reaches_a_child_that_commits_while_it_waits(row: str) -> None:
    with staged() as stage:
        stage.a.run("INSERT INTO part VALUES (4, 3, 0)")
        assert stage.waits(stage.b, f"DELETE FROM t WHERE {row}")
        stage.a.run("COMMIT")
        assert stage.b.answers() == ["DELETE 1"]
        assert stage.b.run("COMMIT; SELECT id FROM part") == ["COMMIT", ["2"], "SELECT 1"]


@pytest.mark.parametrize(
    ("change", "answer"), [("UPDATE child SET id = 9", "23503"), ("DELETE FROM child", "DELETE 1")]
)
def test_deleting_a_parent_follows_a_child_that_leaves_its_key(change: str, answer: str) -> None:
    with staged() as stage:
        stage.a.run(change)
        assert stage.waits(stage.b, "DELETE FROM t WHERE id = 1")
        stage.a.run("COMMIT")
        assert stage.b.answers() == [answer]
