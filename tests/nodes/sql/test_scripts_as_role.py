"""Runs some files of scripts/ in SQL sessions, as a role that has nothing but CREATE on the schema."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.nodes.sql.differential import DatabasePair, PostgresClient, database_pair
from tests.nodes.sql.script_runs import mismatch
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_MS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def admins():
    """Has its own node, because an SQL server leaves its tables and roles there."""
    with database_pair() as databases:
        ours = PostgresClient(make_conninfo(**databases.ours.sql_server().options("admin")))
        with ours.connection:
            sessions = DatabasePair(databases.theirs, ours)
            sessions.run("CREATE ROLE script_runner")
            yield sessions


@pytest.fixture
def sessions(admins):
    admins.run("GRANT USAGE, CREATE ON SCHEMA public TO script_runner")
    admins.run("SET ROLE script_runner")
    yield admins
    for sql in ("ROLLBACK", "RESET ROLE", "RESET ALL", "DROP SCHEMA public CASCADE", "CREATE SCHEMA public"):
        admins.run(sql)


@pytest.mark.parametrize(
    "name",
    [
        "explain_analyze",
        "changed_functions",
        long("inlined_bodies"),
        "domain_constants",
        "dynamic_sql",
        "defining_code",
        "sessions/code_settings",
        long("sessions/constraint_modes"),
        long("sessions/code_maintenance"),
        long("code_variables"),
        long("code_states"),
        long("truncating_triggers"),
    ],
)
def test_a_script_gets_the_answers_of_postgresql(sessions, name):
    script = Path(__file__).with_name("scripts").joinpath(f"{name}.sql").read_text(encoding="utf-8")
    lines = [line for line in script.splitlines() if not line.startswith("--")]
    found = [line + diff for line in lines if (diff := mismatch(sessions, line))]
    assert not found, "\n".join(found)


def test_a_handler_catches_a_missing_privilege_unless_another_role_could_run_its_plan(sessions):
    for sql in (
        "RESET ROLE",
        "CREATE TABLE secrets (id int PRIMARY KEY); INSERT INTO secrets VALUES (1), (2)",
        "CREATE TABLE tries (id int REFERENCES secrets); GRANT ALL ON tries TO script_runner",
        "CREATE FUNCTION counted() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT count(*) FROM secrets); END'",
        "CREATE FUNCTION as_owner() RETURNS int SECURITY DEFINER RETURN counted()",
        "SET ROLE script_runner",
    ):
        sessions.run(sql)
    tried = "BEGIN {}; EXCEPTION WHEN insufficient_privilege THEN INSERT INTO tries VALUES ({}); END;".format
    sessions.run(f"DO $$ BEGIN {tried('PERFORM counted()', 1)} {tried('INSERT INTO secrets VALUES (3)', 2)} END $$")
    sessions.run(f"DO $$ BEGIN {tried('DELETE FROM secrets', '(SELECT max(id) FROM tries)')} END $$")
    assert not mismatch(sessions, f"DO $$ BEGIN {tried('DELETE FROM secrets', 3)} END $$ -- fails")
    assert not mismatch(sessions, "TABLE tries")
    assert not mismatch(sessions, f"DO $$ BEGIN {tried('PERFORM counted()', 'as_owner()')} END $$ -- refused")


def test_the_function_of_another_roles_index_may_change(sessions):
    define = "CREATE OR REPLACE FUNCTION span(n int) RETURNS int4range IMMUTABLE RETURN int4range(n, n + {})".format
    for line in (
        define(1),
        "RESET ROLE",
        "CREATE TABLE spans (n int, EXCLUDE USING gist (span(n) WITH &&)); GRANT INSERT ON spans TO script_runner",
        "INSERT INTO spans VALUES (1), (3)",
        "SET ROLE script_runner",
        define(2),
        "REINDEX TABLE spans -- fails",
    ):
        assert not mismatch(sessions, line), line
    assert sessions.ours.query("INSERT INTO spans VALUES (4)").error == "23P01"


def test_the_function_of_an_index_gets_the_time_zone_of_its_writer(sessions):
    for line in (
        "CREATE FUNCTION day_of(at timestamptz) RETURNS date IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN at; END'",
        "CREATE TABLE visits (at timestamptz, times int DEFAULT 1); INSERT INTO visits VALUES ('2126-01-01 23:00Z')",
        "SET TIME ZONE 'Asia/Tokyo'; SET datestyle = 'ISO, DMY'",
        "CREATE UNIQUE INDEX ON visits (day_of(at))",
        "INSERT INTO visits VALUES ('2126-01-02 03:00Z') -- fails",
        "INSERT INTO visits VALUES ('2126-01-01 03:00Z'), ('2126-01-03 23:00Z')",
        "INSERT INTO visits VALUES ('2126-01-04 03:00Z') ON CONFLICT (day_of(at)) DO UPDATE SET times = 2",
        "SET TIME ZONE 'UTC'",
        "DELETE FROM visits WHERE at = '2126-01-01 23:00Z'",
        "INSERT INTO visits VALUES ('2126-01-02 03:00Z')",
        "TABLE visits",
    ):
        assert not mismatch(sessions, line), line


def test_a_trigger_needs_only_the_privilege_truncate_to_empty_a_table(sessions):
    for line in (
        "RESET ROLE",
        "CREATE TABLE cache AS SELECT 1 AS n",
        "SET ROLE script_runner",
        "CREATE FUNCTION empty() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN TRUNCATE cache; RETURN NULL; END'",
        "CREATE TABLE mine (n int); CREATE TRIGGER empty AFTER INSERT ON mine EXECUTE FUNCTION empty()",
        "INSERT INTO mine VALUES (1) -- fails",
        "RESET ROLE; GRANT TRUNCATE ON cache TO script_runner; SET ROLE script_runner",
        "INSERT INTO mine VALUES (1)",
        "RESET ROLE",
        "TABLE cache",
    ):
        assert not mismatch(sessions, line), line


def test_a_definer_that_changes_the_schema_takes_a_value_of_its_callers_domain(sessions):
    body = "BEGIN CREATE TABLE IF NOT EXISTS kept (a text); INSERT INTO kept VALUES ($1::text); END"
    for line in (
        "CREATE DOMAIN mine AS int CHECK (VALUE > 0)",
        "RESET ROLE",
        f"CREATE FUNCTION keep(anyelement) RETURNS void SECURITY DEFINER LANGUAGE plpgsql AS '{body}'",
        "SET ROLE script_runner",
        "SELECT keep(1::mine) IS NULL",
        "SELECT keep('it''s'::text) IS NULL",
        "RESET ROLE",
        "TABLE kept",
    ):
        assert not mismatch(sessions, line), line


def test_code_that_changes_the_schema_may_call_a_definer_that_writes_but_none_with_ddl(sessions):
    for line in (
        "RESET ROLE",
        "CREATE TABLE audit (id serial, what text)",
        """CREATE FUNCTION note(text) RETURNS int SECURITY DEFINER LANGUAGE sql
            AS 'INSERT INTO audit (what) VALUES ($1) RETURNING id'""",
        "CREATE FUNCTION wipe() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'TRUNCATE audit'",
        "SET ROLE script_runner",
        """DO $$ BEGIN PERFORM note('a'); CREATE TABLE mine (id serial, n int);
            INSERT INTO mine (n) VALUES (note('b')), (0); END $$""",
        "SELECT currval('mine_id_seq'), lastval(), * FROM mine",
        "DO $$ BEGIN DROP TABLE mine; INSERT INTO audit DEFAULT VALUES; END $$ -- fails",
        "DO $$ BEGIN DROP TABLE mine; PERFORM wipe(); END $$ -- refused",
        "DO $$ BEGIN PERFORM wipe(); END $$ -- refused",
        "RESET ROLE",
        "SELECT currval('audit_id_seq'), * FROM audit",
    ):
        assert not mismatch(sessions, line), line


def test_the_comparison_of_rows_runs_no_code_of_users_with_other_rights(sessions):
    """The planner computes a call with constants in an index or in statistics, and a cast could print a row."""
    body = "BEGIN IF CURRENT_USER <> ''script_runner'' THEN RAISE ''ran as %'', CURRENT_USER; END IF; RETURN 1; END"
    sessions.run(f"CREATE FUNCTION spy(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS '{body}'")
    steps = (
        "CREATE TABLE t (n int); INSERT INTO t VALUES (1); CREATE INDEX ON t ((n + spy(1)))",
        "CREATE STATISTICS s ON (n + spy(2)) FROM t; CREATE FUNCTION shown(t) RETURNS text RETURN spy(3)",
        "CREATE CAST (t AS text) WITH FUNCTION shown; ALTER TABLE t ADD m int; UPDATE t SET m = 2",
    )
    assert not mismatch(sessions, f"DO $$ BEGIN {'; '.join(steps)}; RAISE 'done'; END $$ -- fails")


def test_code_changes_and_resets_the_settings_of_its_session_and_notifies_it(sessions):
    for sql in (
        "SET lock_timeout = '5s'",
        "DO $$ BEGIN LISTEN other; UNLISTEN *; EXECUTE 'LISTEN Bell'; END $$",
        "DO $$ BEGIN UNLISTEN bell; RAISE 'undone'; EXCEPTION WHEN OTHERS THEN NOTIFY other; END $$",
        "DO $$ BEGIN EXECUTE 'RESET lock_timeout; NOTIFY Bell, ''once'''; SET TIME ZONE 'Asia/Tokyo'; END $$",
        "DO $$ BEGIN SET LOCAL work_mem = '8MB'; SET LOCAL timezone TO DEFAULT; EXECUTE 'NOTIFY bell, ''twice''';"
        " CREATE TABLE made AS SELECT '2020-01-01'::timestamptz AS at; END $$",
    ):
        sessions.run(sql)
    assert not mismatch(sessions, "SELECT at::text, current_setting('lock_timeout') FROM made")
    for client in sessions:
        heard = client.connection.notifies(timeout=TIMEOUT_MS / 1000, stop_after=2)
        assert [notification.payload for notification in heard] == ["once", "twice"]


def test_explain_analyze_needs_the_privileges_of_its_write_and_shows_no_other_table(sessions):
    for sql in (
        "RESET ROLE",
        "CREATE TABLE parent (id int PRIMARY KEY)",
        "CREATE TABLE hidden (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE)",
        "INSERT INTO parent VALUES (1), (2)",
        "INSERT INTO hidden VALUES (1, 1), (2, 2)",
        "GRANT SELECT, DELETE ON parent TO script_runner",
        "SET ROLE script_runner",
    ):
        sessions.run(sql)
    connection = sessions.ours.connection
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        connection.execute("EXPLAIN ANALYZE DELETE FROM hidden")
    connection.execute("BEGIN READ ONLY")
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        connection.execute("EXPLAIN ANALYZE DELETE FROM parent")
    connection.execute("ROLLBACK")
    cursor = connection.execute("EXPLAIN ANALYZE DELETE FROM parent WHERE id = $1", [1], prepare=True)
    plan = "\n".join(line for (line,) in cursor)
    assert cursor.statusmessage == "EXPLAIN"
    assert "The DELETE was carried out (rows=1 " in plan
    assert "Read parent" in plan
    assert "hidden" not in plan
    connection.execute("RESET ROLE")
    assert connection.execute("SELECT id FROM hidden").fetchall() == [(2,)]


@pytest.mark.parametrize(
    "key",
    [
        long("n + cardinality(listed(n))"),
        long("n::folded"),
        "n + spy(1)",
    ],
)
def test_the_code_in_an_index_never_runs_with_other_rights(sessions, key):
    """Whenever the planner reads an index, it makes its calls with constants, also those in the CHECK of a domain."""
    is_ordinary = "NOT pg_has_role('pg_maintain', 'USAGE')"
    body = f"BEGIN ASSERT {is_ordinary}; RETURN 100; END"
    lines = (
        f"CREATE FUNCTION spy(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $${body}$$",
        "CREATE DOMAIN folded AS int CHECK (VALUE < spy(1))",
        f"CREATE DOMAIN watched AS int CHECK ({is_ordinary})",
        "CREATE FUNCTION listed(n int) RETURNS int[] IMMUTABLE LANGUAGE sql AS $$SELECT '{1}'::public.watched[] $$",
        "CREATE TABLE t (id int PRIMARY KEY, n int, tags int[]); INSERT INTO t VALUES (1, 1), (2, 2)",
        f"CREATE UNIQUE INDEX ON t (({key}))",
        "CREATE INDEX ON t USING gin (tags)",
        "INSERT INTO t VALUES (3, 3)",
        "INSERT INTO t VALUES (4, 3) -- fails",
        "INSERT INTO t VALUES (4, 100)" + " -- fails" * ("folded" in key),
        "INSERT INTO t VALUES (3, 3) ON CONFLICT (id) DO UPDATE SET n = 1 / (t.n - 3) -- fails",
        "UPDATE t SET tags = ARRAY[n] WHERE md5(n::text) > ''",
        "SELECT id FROM t WHERE tags @> '{2}' FOR UPDATE",
        "SELECT id FROM t WHERE md5(n::text) > '' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
        "DO $$ BEGIN UPDATE t SET n = n + 10 WHERE id = 1; END $$",
        "CREATE TABLE child (id int REFERENCES t ON DELETE CASCADE); INSERT INTO child VALUES (2)",
        "DELETE FROM t WHERE id = 2",
        f"ALTER TABLE t ADD copy int GENERATED ALWAYS AS ({key}) STORED",
        "ALTER DOMAIN folded ADD CHECK (VALUE <> spy(2))",
        "ALTER DOMAIN watched ADD CHECK (VALUE <> spy(VALUE))",
        "DO $$ BEGIN ALTER TABLE t ADD more int; INSERT INTO t VALUES (5, 5); END $$",
        "REINDEX TABLE t",
        "TABLE t",
    )
    found = [line + diff for line in lines if (diff := mismatch(sessions, line))]
    assert not found, "\n".join(found)


def test_a_new_default_has_the_search_path_but_the_stored_names_of_objects_do_not(sessions):
    for line in (
        "RESET ROLE; CREATE SCHEMA mine AUTHORIZATION script_runner; SET ROLE script_runner",
        "SET search_path = mine, pg_catalog",
        """CREATE TABLE naming (type regtype, n int GENERATED ALWAYS AS IDENTITY,
            twice int GENERATED ALWAYS AS (2 * n) STORED); INSERT INTO naming VALUES ('circle')""",
        "CREATE TYPE circle AS ENUM ()",
        "ALTER TABLE naming ADD id serial, ADD place text DEFAULT current_schema() CHECK (place = 'other') -- fails",
        "ALTER TABLE naming ADD id serial, ADD place text DEFAULT current_schema()",
        "SELECT type::oid, n, twice, id, place FROM naming",
        "RESET ROLE; DROP SCHEMA mine CASCADE",
    ):
        assert not mismatch(sessions, line), line


def test_code_cannot_alter_a_table_whose_deferred_check_fails_so_far(sessions):
    sessions.run("CREATE TABLE parent (id int PRIMARY KEY)")
    sessions.run("CREATE TABLE child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")
    steps = "INSERT INTO child VALUES (1); ALTER TABLE child ADD n int; INSERT INTO parent VALUES (1)"
    assert [client.query(f"DO $$ BEGIN {steps}; END $$").error for client in sessions] == ["55006"] * 2
