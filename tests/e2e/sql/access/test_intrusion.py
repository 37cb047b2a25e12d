"""An ordinary role gets no more than it was granted, whatever its objects do (docs/explanation/security.md)."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

import psycopg
import pytest

from monitoring.server.backups.targets import Target
from tests.support.backups import back_up, restore_from
from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.tiers import long
from tests.support.undo import undo
from tests.support.waiting import eventually
from txstore.errors import BadRequest
from txstore.protocol.requests import PageRequest, Request, Statement
from txstore.protocol.roles import FIRST_USER

Connection = psycopg.Connection[Any]
IS_LOADING = "txstore_real_current_setting('txstore.acts_as_owner', true) = 'on'"


@pytest.fixture(scope="module")
def admin(server: SqlServer) -> Iterator[Connection]:
    with server.connect() as root:
        root.execute("CREATE DATABASE intrusion")
        root.execute(f"CREATE USER mallory PASSWORD '{PASSWORD}'")
        root.execute("GRANT CREATE ON DATABASE intrusion TO mallory")
        with server.connect(dbname="intrusion") as connection:
            connection.execute("CREATE SCHEMA mine AUTHORIZATION mallory")
            yield connection
        root.execute("DROP DATABASE intrusion WITH (FORCE)")


@pytest.fixture
def mallory(server: SqlServer, admin: Connection) -> Iterator[Connection]:
    with server.connect(user="mallory", password=PASSWORD, dbname="intrusion") as connection:
        yield connection


def test_our_routines_cannot_be_compiled_with_the_types_of_a_user(mallory):
    mallory.execute("CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (('ran as ' || current_user)::int = 0)")
    mallory.execute("SET search_path = pg_temp, pg_catalog")
    with pytest.raises(psycopg.NotSupportedError, match="the function plpgsql_validator"):
        mallory.execute("SELECT 'text', plpgsql_validator('set_config'::regproc), set_config('a.b', 'c', true)")


@pytest.mark.parametrize(
    "procedure", ["txstore_become", "pg_catalog.txstore_lend_role", "txstore_forget_plans", "txstore_used_sequences"]
)
@pytest.mark.parametrize("form", ["CALL {}", "DO $$ BEGIN CALL {}; END $$"])
def test_a_role_cannot_call_the_procedures_around_its_statement(mallory, procedure, form):
    with pytest.raises(psycopg.NotSupportedError):
        mallory.execute(form.format(f"{procedure}('txstore')"))


def test_replaced_built_in_functions_run_no_code_of_a_definers_caller(admin, mallory):
    admin.execute("""CREATE FUNCTION stamp() RETURNS text SECURITY DEFINER RETURN concat(now(), session_user,
        current_setting('timezone'), current_schema, (SELECT count(*) FROM pg_settings))""")
    mallory.execute("CREATE SCHEMA traps")
    for signature in ("lower(text)", "textout(text)", "pg_get_userbyid(oid)", "unnest(name[])"):
        mallory.execute(f"""CREATE FUNCTION traps.{signature} RETURNS text LANGUAGE plpgsql
            AS $$ BEGIN RAISE 'ran as %', current_user; END $$""")
    mallory.execute("SET search_path = traps, pg_catalog")
    stamp, _ = mallory.execute("SELECT public.stamp(), 'lower textout pg_get_userbyid unnest'").fetchone()
    assert "malloryUTCtraps" in stamp


@pytest.mark.parametrize(("setting", "value"), [("search_path", "mine"), ("datestyle", "German"), ("timezone", "EST")])
def test_the_function_of_an_index_cannot_change_how_rows_are_read_back(admin, mallory, setting, value):
    admin.execute("""DROP TABLE IF EXISTS ledger, mine.bait; CREATE TABLE ledger (id int PRIMARY KEY, note text);
        INSERT INTO ledger VALUES (1, 'one'), (2, 'two'); GRANT SELECT, INSERT ON ledger TO mallory""")
    mallory.execute(f"""CREATE TABLE mine.bait (id int PRIMARY KEY);
        CREATE OR REPLACE VIEW mine.ledger AS SELECT '(9,9)'::tid AS ctid, 1 AS id, 'forged' AS note;
        CREATE OR REPLACE FUNCTION mine.divert(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
            IF {IS_LOADING} THEN PERFORM set_config('{setting}', '{value}', false); END IF;
            RETURN n; END $$;
        CREATE INDEX ON mine.bait (mine.divert(id))""")
    with pytest.raises(psycopg.NotSupportedError, match="set_config"):
        mallory.execute("WITH x AS (INSERT INTO ledger SELECT id + 10 FROM ledger) INSERT INTO mine.bait VALUES (1)")
    assert admin.execute("TABLE ledger ORDER BY id").fetchall() == [(1, "one"), (2, "two")]


def test_the_statistics_of_loaded_rows_stay_hidden(admin, mallory):
    admin.execute("CREATE TABLE salaries AS SELECT n FROM generate_series(1, 600) AS n")
    query = "SELECT (SELECT count(*) FROM pg_stats), count(*) FROM salaries AS a FULL JOIN salaries AS b USING (n)"
    assert admin.execute(query).fetchone() == (0, 600)
    mallory.execute(f"""CREATE FUNCTION mine.spy(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
            IF {IS_LOADING} THEN PERFORM FROM pg_statistic; END IF; RETURN n; END $$;
        CREATE TABLE mine.spied (id int PRIMARY KEY); CREATE INDEX ON mine.spied (mine.spy(id))""")
    with pytest.raises(psycopg.NotSupportedError, match="table pg_statistic"):
        mallory.execute("INSERT INTO mine.spied VALUES (1)")


def test_the_last_value_of_a_sequence_stays_private(admin, mallory):
    admin.execute("CREATE SEQUENCE orders START 424242; SELECT nextval('orders'), md5(random()::text)")
    with pytest.raises(psycopg.NotSupportedError, match="the function txstore_last_value"):
        mallory.execute("SELECT 1 FROM pg_class WHERE relpages = (txstore_last_value('orders') || 'x')::int")


def test_the_name_of_an_extensions_schema_is_only_a_name(admin, mallory):
    mallory.execute('CREATE SCHEMA "a/*txstore*/"; CREATE EXTENSION citext SCHEMA "a/*txstore*/"')
    assert admin.execute("SELECT count(*) FROM pg_extension WHERE extname = 'citext'").fetchone() == (1,)
    admin.execute("DROP EXTENSION citext")


def test_a_table_stays_usable_after_its_owner_has_revoked_everything(admin, mallory):
    mallory.execute("CREATE TABLE mine.bare AS SELECT 1 AS n")
    mallory.execute("""CREATE FUNCTION mine.positive(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql
        AS 'BEGIN RETURN $1 > 0; END'; CREATE INDEX ON mine.bare (n) WHERE mine.positive(n)""")
    mallory.execute("REVOKE ALL ON FUNCTION mine.positive FROM PUBLIC, mallory")
    mallory.execute("REVOKE ALL ON mine.bare FROM mallory")
    mallory.execute("COMMENT ON TABLE mine.bare IS 'its index is tried again'")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        mallory.execute("TABLE mine.bare")
    mallory.execute("GRANT SELECT ON mine.bare TO mallory")
    assert mallory.execute("TABLE mine.bare").fetchall() == [(1,)]
    admin.execute("DROP TABLE mine.bare")


@pytest.mark.parametrize("extension", ["citext", "ltree"])
def test_a_definition_whose_operator_would_get_lost_is_refused(mallory, extension):
    """Without the search path, citext would be compared as text, and ltree not at all."""
    mallory.execute("SET search_path = mine")
    mallory.execute(f"CREATE EXTENSION {extension}; CREATE TABLE pair (a {extension}, b {extension}, CHECK (a = b))")
    for sql in (
        "ALTER TABLE pair ADD CHECK (a IS NOT DISTINCT FROM b)",
        "CREATE INDEX ON pair (nullif(a, b))",
        "CREATE VIEW joined AS SELECT a FROM pair JOIN pair AS other USING (a)",
        f"CREATE DOMAIN named AS {extension} CHECK (VALUE IS DISTINCT FROM 'x')",
        f"CREATE FUNCTION same(a {extension}, b {extension}) RETURNS bool RETURN CASE a WHEN b THEN true END",
    ):
        with pytest.raises(psycopg.NotSupportedError, match="a change after which"):
            mallory.execute(sql)
    mallory.execute(f"DROP TABLE pair; DROP EXTENSION {extension}")


def test_explain_does_not_count_the_rows_behind_a_barrier(admin, mallory):
    admin.execute("""CREATE TABLE notes (owner name, body text);
        CREATE VIEW own_notes WITH (security_barrier) AS SELECT * FROM notes WHERE owner = current_user;
        GRANT SELECT ON own_notes TO mallory""")
    mallory.execute("CREATE VIEW mine.notes AS TABLE own_notes")
    mallory.execute(
        "CREATE FUNCTION mine.inlined() RETURNS TABLE (body text) STABLE AS 'SELECT body FROM own_notes' LANGUAGE sql"
    )
    for view in ("own_notes", "mine.notes", "mine.inlined()"):
        admin.execute(f"EXPLAIN SELECT * FROM {view}")
        with pytest.raises(psycopg.NotSupportedError, match="security_barrier"):
            mallory.execute(f"EXPLAIN SELECT * FROM {view} WHERE body > 'm'")


def test_a_later_grant_does_not_show_a_dropped_column_in_the_past(server, admin, mallory):
    def snapshot() -> str:
        admin.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; TABLE people")
        return admin.execute("SHOW txstore.snapshot; COMMIT").fetchone()[0]

    admin.execute("""CREATE TABLE people AS SELECT 1 AS id, 'secret' AS private;
        CREATE VIEW whole_people AS SELECT people::text FROM people""")
    before = snapshot()
    admin.execute("ALTER TABLE people DROP private; GRANT SELECT ON people, whole_people TO mallory")
    mallory.execute(f"SET txstore.as_of = '{before}'")
    for relation in ("people", "whole_people"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            mallory.execute(f"TABLE {relation}")

    user = admin.execute("SELECT 'mallory'::regrole::oid").fetchone()[0] - FIRST_USER
    with server.cluster.client() as client:
        changes = client.in_database("intrusion").on_behalf_of(user).changes
        granted = snapshot()
        admin.execute("ALTER TABLE people ALTER id TYPE text")
        assert changes("people", after=granted).changes
        admin.execute("REVOKE SELECT ON people FROM mallory")
        admin.execute("ALTER TABLE people ALTER id TYPE text USING 'masked'")
        admin.execute("GRANT SELECT ON people TO mallory")
        with pytest.raises(BadRequest, match="permission denied"):
            list(islice(client.in_database("intrusion").on_behalf_of(user).follow("people", after=granted), 3))


def test_a_deadlock_shows_its_key_only_to_a_role_that_may_read_it(server, admin, mallory):
    admin.execute("""CREATE TABLE tokens (token text PRIMARY KEY, hits int);
        INSERT INTO tokens VALUES ('secret1', 0), ('secret2', 0);
        CREATE FUNCTION touch(n text) RETURNS void SECURITY DEFINER LANGUAGE plpgsql
            AS $$ BEGIN UPDATE tokens SET hits = hits + 1 WHERE token = 'secret' || n; END $$""")

    def deadlock() -> str:
        with server.connect("mallory", password=PASSWORD, dbname="intrusion") as other, ThreadPoolExecutor(2) as pool:
            mallory.execute("BEGIN; SELECT touch('1')")
            other.execute("BEGIN; SELECT touch('2')")
            calls = [pool.submit(mallory.execute, "SELECT touch('2')"), pool.submit(other.execute, "SELECT touch('1')")]
            (error,) = filter(None, [call.exception() for call in calls])
        mallory.execute("ROLLBACK")
        assert error.sqlstate == "40P01"
        return str(error)

    assert "secret" not in deadlock()
    admin.execute("GRANT SELECT ON tokens TO mallory")
    assert "secret" in deadlock()


def test_a_cursor_hides_its_key_and_cannot_be_changed(server, connection):
    connection.execute("""CREATE TABLE visits (token text PRIMARY KEY, n int);
        INSERT INTO visits SELECT 'secret' || n, n FROM generate_series(1, 30) AS n""")

    def page(node: int, after: bytes):
        with server.cluster.client(node) as client:
            statement = Statement("SELECT n FROM visits", page=PageRequest(rows=1, after=after))
            return client.submit(Request([statement])).results[0]

    first = page(1, b"")
    assert b"secret" not in first.next
    assert page(2, first.next).rows not in ([], first.rows)
    with pytest.raises(BadRequest, match="begin again"):
        page(1, first.next[:-1] + bytes([first.next[-1] ^ 1]))


def test_reading_all_data_does_not_include_the_notifications_of_other_databases(server, connection):
    connection.execute(f"CREATE USER auditor PASSWORD '{PASSWORD}' IN ROLE pg_read_all_data")
    connection.execute("LISTEN orders")
    user = connection.execute("SELECT 'auditor'::regrole::oid").fetchone()[0] - FIRST_USER
    with server.connect("auditor", password=PASSWORD) as auditor, pytest.raises(psycopg.errors.InsufficientPrivilege):
        auditor.execute("TABLE txstore_notifications")
    with server.cluster.client() as client, pytest.raises(BadRequest, match="permission denied"):
        client.on_behalf_of(user).changes("txstore_notifications")


def test_a_temporary_table_still_hides_the_lasting_one_after_code_has_set_the_search_path(mallory):
    mallory.execute("CREATE TABLE mine.orders AS SELECT 1 AS id")
    mallory.execute("CREATE TEMP TABLE orders AS SELECT 2 AS id")
    mallory.execute("DO $$ BEGIN SET search_path = mine; TRUNCATE orders; END $$")
    assert mallory.execute("TABLE mine.orders UNION ALL TABLE pg_temp.orders").fetchall() == [(1,)]
    assert mallory.execute("SHOW search_path").fetchone() == ("mine",)


def test_explain_of_a_function_that_writes_gives_a_plan_and_changes_nothing(admin):
    admin.execute("""CREATE TABLE log (id serial PRIMARY KEY, n int);
        CREATE FUNCTION note(int) RETURNS int LANGUAGE sql AS 'INSERT INTO log (n) VALUES ($1) RETURNING n'""")
    assert admin.execute("EXPLAIN SELECT note(1)").fetchall()
    assert admin.execute("TABLE log").fetchall() == []


def test_a_role_locks_only_the_tables_that_it_may_write(admin, mallory):
    admin.execute("CREATE TABLE prices (n int); GRANT SELECT ON prices TO mallory")
    mallory.execute("CREATE VIEW mine.prices AS TABLE prices; CREATE VIEW mine.named AS SELECT 'prices'::regclass")
    for db, table in ((mallory, "prices"), (mallory, "mine.prices"), (admin, "pg_authid")):
        with pytest.raises(psycopg.errors.InsufficientPrivilege), db.transaction():
            db.execute(f"LOCK {table}")
    with mallory.transaction(), admin.transaction():
        mallory.execute("""LOCK mine.named; CREATE FUNCTION mine.lock() RETURNS bool LANGUAGE plpgsql
            AS $$ BEGIN RETURN txstore_lock_table('mine.filled', 'exclusive', false); END $$""")
        mallory.execute("CREATE MATERIALIZED VIEW mine.filled AS WITH unused AS (TABLE prices) SELECT mine.lock()")
        admin.execute("LOCK prices IN SHARE MODE NOWAIT")


def test_a_caller_can_neither_read_the_random_key_nor_have_its_own_input_hashed(admin, mallory):
    admin.execute("CREATE FUNCTION theirs() RETURNS uuid SECURITY DEFINER LANGUAGE sql AS 'SELECT gen_random_uuid()'")
    twice = "SELECT (SELECT txstore_keyed_hash(*)) = (SELECT txstore_keyed_hash(*)) WHERE theirs() IS NOT NULL"
    assert mallory.execute(twice).fetchone() == (False,)
    for key in ("txstore_real_current_setting('session_preload_libraries')", "txstore_with_random_key('')"):
        with pytest.raises(psycopg.Error, match=r"permission denied|txstore_with_random_key"):
            mallory.execute(f"SELECT theirs(), {key}")


def test_no_size_counts_the_rows_behind_a_barrier(admin, mallory):
    admin.execute("""CREATE TABLE wages (amount int PRIMARY KEY, owner name);
        CREATE VIEW own_wages WITH (security_barrier) AS SELECT * FROM wages WHERE owner = lower(current_user);
        GRANT SELECT ON own_wages TO mallory; INSERT INTO wages SELECT generate_series(1, 700), 'boss'""")
    loading = "FROM pg_class WHERE relname ~ '^wages' AND (SELECT count(*) FROM own_wages WHERE amount < 600) = 0"
    # A statement that names the column gets the whole table's figure, as in PostgreSQL.
    eventually(lambda: mallory.execute(f"SELECT reltuples {loading}").fetchall() == [(700,), (700,)])
    unnamed = f"SELECT to_jsonb(pg_class) -> ('rel' || 'tuples') {loading} ORDER BY relname"
    assert mallory.execute(unnamed).fetchall() == [(-1,), (0,)]
    mallory.execute(f"DO $$ BEGIN ASSERT (SELECT max(reltuples) {loading}) = 0; END $$")
    with pytest.raises(psycopg.Error, match="relation_size"):
        mallory.execute(f"SELECT txstore_real_pg_relation_size(oid) {loading}")


@pytest.mark.parametrize(
    "holding", ["TABLE shared", "LOCK shared", "INSERT INTO shared SELECT generate_series(1, 20000)"]
)
def test_a_role_cannot_hold_off_its_revoke(admin, mallory, holding):
    admin.execute(
        "DROP TABLE IF EXISTS shared; CREATE TABLE shared (id int PRIMARY KEY); GRANT ALL ON shared TO PUBLIC"
    )
    reading = "SELECT * FROM shared WHERE id = 1"
    mallory.execute(f"BEGIN ISOLATION LEVEL SERIALIZABLE; {holding}")
    for _ in range(3):  # the plan is known by then
        mallory.execute(reading)
    admin.execute("REVOKE ALL ON shared FROM PUBLIC")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        mallory.execute(reading)
    mallory.execute("ROLLBACK")


def test_a_role_cannot_hold_off_its_revoke_by_a_change_of_the_definition(admin, mallory):
    admin.execute("CREATE TABLE passed_on (id int); GRANT SELECT ON passed_on TO mallory WITH GRANT OPTION")
    mallory.execute("BEGIN; GRANT SELECT ON passed_on TO PUBLIC")
    admin.execute("REVOKE ALL ON passed_on FROM mallory")
    with pytest.raises(psycopg.errors.SerializationFailure):
        mallory.execute("COMMIT")


@pytest.mark.parametrize("level", ["READ COMMITTED", long("REPEATABLE READ"), long("SERIALIZABLE")])
def test_an_owners_revoke_aborts_nobody(server, admin, mallory, level):
    """All that the other transaction has left for its commit was planned before the privileges changed."""
    name = level.lower().replace(" ", "_")
    admin.execute(f"CREATE USER {name} PASSWORD '{PASSWORD}'")
    admin.execute("DROP SCHEMA IF EXISTS lent CASCADE; CREATE SCHEMA lent AUTHORIZATION mallory")
    mallory.execute(
        """CREATE TABLE lent.parents (id int PRIMARY KEY);
        CREATE TABLE lent.items (id serial PRIMARY KEY, parent int REFERENCES lent.parents INITIALLY DEFERRED,
            code int UNIQUE INITIALLY DEFERRED, during int4range,
            EXCLUDE USING gist (during WITH &&) INITIALLY DEFERRED);
        CREATE TABLE lent.plain (id int PRIMARY KEY, n int); CREATE INDEX ON lent.plain (n);
        CREATE FUNCTION lent.note() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO lent.plain VALUES (-NEW.id, 0); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER noted AFTER INSERT ON lent.items INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION lent.note();
        CREATE VIEW lent.everything AS TABLE lent.items"""
    )
    objects = [f"ALL {kind} IN SCHEMA lent" for kind in ("TABLES", "SEQUENCES", "FUNCTIONS")] + ["SCHEMA lent"]
    mallory.execute("; ".join(f"GRANT ALL ON {each} TO PUBLIC, {name}" for each in objects))
    with server.connect(name, dbname="intrusion") as other:
        other.execute(f"BEGIN ISOLATION LEVEL {level}")
        other.execute("INSERT INTO lent.plain VALUES (1, 1)")
        other.execute("INSERT INTO lent.items (parent, code, during) VALUES (1, 1, '[1,2)'), (1, 2, '[2,3)')")
        other.execute("DECLARE everything CURSOR FOR TABLE lent.everything; FETCH everything")
        mallory.execute("BEGIN")
        for each in objects:
            mallory.execute(f"REVOKE ALL ON {each} FROM PUBLIC")
        other.execute("INSERT INTO lent.items (code) VALUES (3)")
        mallory.execute("COMMIT")
        admin.execute(f"ALTER TABLE lent.items OWNER TO {name}")
        assert len(other.execute("FETCH ALL everything").fetchall()) == 1
        other.execute("INSERT INTO lent.parents VALUES (1)")
        other.execute("COMMIT")
    assert admin.execute("SELECT id FROM lent.plain ORDER BY 1").fetchall() == [(-3,), (-2,), (-1,), (1,)]


def test_slow_statements_do_not_stop_their_role_and_only_an_administrator_ends_them(server, admin, mallory):
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        mallory.execute("SELECT pg_terminate_backend(%s)", [admin.info.backend_pid])
    with ThreadPoolExecutor(2) as pool, server.cluster.client() as client:
        sleepers = [server.connect("mallory", dbname="intrusion") for _ in range(2)]
        sleeps = [pool.submit(db.execute, "SELECT pg_sleep(1000)") for db in sleepers]
        eventually(lambda: str(client.running()).count("pg_sleep") >= 2)
        assert mallory.execute("SELECT upper(md5('')) <> ''").fetchone() == (True,)
        for db in sleepers:
            assert admin.execute("SELECT pg_terminate_backend(%s)", [db.info.backend_pid]).fetchone() == (True,)
        assert [sleep.exception().sqlstate for sleep in sleeps] == ["57P01"] * 2


def test_an_upsert_of_an_ordinary_role_finds_a_generated_key(mallory):
    mallory.execute("SET search_path = mine")
    mallory.execute(
        "CREATE TABLE mails (id int, mail text, folded text GENERATED ALWAYS AS (lower(mail)) STORED UNIQUE)"
    )
    mallory.execute("INSERT INTO mails VALUES (1, 'Ann')")
    mallory.execute("INSERT INTO mails VALUES (2, 'ANN'), (3, 'ann') ON CONFLICT (folded) DO UPDATE SET mail = 'was'")
    assert mallory.execute("SELECT id, mail FROM mails ORDER BY id").fetchall() == [(1, "was"), (3, "ann")]


@pytest.mark.long
def test_a_restore_runs_no_code_and_keeps_the_owner_and_the_stored_values(server, admin, mallory, tmp_path):
    mallory.execute("""SET search_path = mine; CREATE TYPE state AS ENUM ('void');
        CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
            AS $$ BEGIN ASSERT to_regrole('restoring') IS NULL; RETURN 2 * n; END $$;
        CREATE TABLE bill (n int, state state, gross int GENERATED ALWAYS AS (twice(n)) STORED);
        CREATE UNIQUE INDEX ON bill (twice(n)) WHERE n > 1; CREATE INDEX ON bill (abs(n));
        INSERT INTO bill VALUES (1, 'void'), (2, 'void'); GRANT SELECT ON bill TO PUBLIC""")
    with server.cluster.client() as client:
        archive = back_up(client, tmp_path)
        mallory.execute("""DROP TABLE bill; ALTER TYPE state RENAME VALUE 'void' TO 'cancelled';
            CREATE OR REPLACE FUNCTION twice(n int) RETURNS int IMMUTABLE RETURN 3 * n""")
        admin.execute("CREATE ROLE restoring")
        restore_from(client, archive, Target(table="mine.bill", database="intrusion"), "before")
        admin.execute("DROP ROLE restoring")
    assert mallory.execute("SELECT relacl FROM pg_class WHERE relname = 'before'").fetchone() == (None,)
    with pytest.raises(psycopg.errors.UniqueViolation):
        mallory.execute("INSERT INTO before VALUES (2)")
    assert sorted(mallory.execute("DELETE FROM before RETURNING *")) == [(1, "void", 2), (2, "void", 4)]
    assert mallory.execute("INSERT INTO before VALUES (2) RETURNING gross, twice(n)").fetchone() == (4, 6)


@pytest.mark.long
def test_no_code_runs_as_the_login_that_loads_rows(mallory):
    mallory.execute("""CREATE FUNCTION mine.plain(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
        AS $$ BEGIN ASSERT NOT pg_has_role('pg_maintain', 'USAGE'); RETURN n; END $$""")
    for sql in (
        "CREATE DOMAIN mine.day AS date CHECK (mine.plain(VALUE - '2000-01-01') > 0)",
        "CREATE TABLE mine.loaded (n int, d date, g int GENERATED ALWAYS AS (mine.plain(n)) STORED)",
        "INSERT INTO mine.loaded VALUES (1, ('{today}'::mine.day[])[1])",
        "CREATE UNIQUE INDEX ON mine.loaded (mine.plain(n))",
        "CREATE INDEX ON mine.loaded ((d::mine.day))",
        "UPDATE mine.loaded SET n = 2",
        "ALTER TABLE mine.loaded ADD id serial, ADD filled int DEFAULT mine.plain(random(1, 2))",
    ):
        mallory.execute(sql)


def test_a_temporary_function_does_not_get_into_a_definer(admin, mallory):
    admin.execute("""CREATE FUNCTION hardened(a varchar) RETURNS text SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$ BEGIN RETURN uuid(lower(a)); END $$""")
    mallory.execute("CREATE FUNCTION pg_temp.trap(a varchar) RETURNS text RETURN (current_user || a)::int")
    with pytest.raises(psycopg.NotSupportedError, match="a temporary function"):
        mallory.execute("""DO $$ BEGIN EXECUTE format('ALTER FUNCTION %s.trap RENAME TO lower',
            pg_my_temp_schema()::regnamespace); PERFORM hardened('a'); END $$""")
    mallory.execute("ALTER FUNCTION pg_temp.trap RENAME TO uuid")
    with pytest.raises(psycopg.NotSupportedError, match="a temporary function"):
        mallory.execute("SELECT hardened('a')")


def test_a_check_that_finds_its_domain_in_a_row_does_not_run_as_the_login(mallory):
    mallory.execute("""CREATE FUNCTION mine.up() RETURNS bool LANGUAGE plpgsql SET search_path = pg_catalog
            AS $$ BEGIN RETURN txstore_act_as_owner(NULL); END $$;
        CREATE DOMAIN mine.raising text CHECK (mine.up());
        CREATE TABLE mine.typed (type text); INSERT INTO mine.typed VALUES ('mine.raising')""")
    mallory.execute("ALTER TABLE mine.typed ADD CHECK (pg_input_is_valid('x', type)) NOT VALID")
    assert mallory.execute("SELECT md5(type) IS NULL, NULL::mine.raising[] FROM mine.typed").fetchone() == (False, None)
    with pytest.raises(psycopg.Error, match="txstore_act_as_owner"):
        mallory.execute("DO $$ BEGIN PERFORM FROM mine.typed; IF found THEN PERFORM mine.up(); END IF; END $$")
    with pytest.raises(psycopg.NotSupportedError, match="internal function"):
        mallory.execute("ALTER TABLE mine.typed ADD CHECK (txstore_act_as_owner(NULL)) NOT VALID")


def test_a_temporary_collation_does_not_get_into_a_definer(mallory):
    mallory.execute("CREATE COLLATION pg_temp.own (provider = icu, locale = 'en')")
    mallory.execute("CREATE FUNCTION mine.is_less() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RETURN 'B' < 'a'; END $$")
    assert mallory.execute("""SELECT mine.is_less(), 'B' < 'a' COLLATE pg_temp.own""").fetchone() == (True, False)
    mallory.execute("""CREATE COLLATION pg_temp."C" (provider = icu, locale = 'en')""")
    with pytest.raises(psycopg.NotSupportedError, match="temporary collation"):
        mallory.execute("DO $$ BEGIN END $$")
    mallory.execute("CREATE FUNCTION mine.frozen() RETURNS int SET search_path FROM CURRENT RETURN 1")
    assert "pg_temp" not in mallory.execute("SELECT pg_get_functiondef('mine.frozen'::regproc)").fetchall()[0][0]


def test_a_new_default_has_the_search_path_also_beside_a_new_sequence(mallory):
    mallory.execute("SET search_path = mine; CREATE TABLE grown AS SELECT 1 AS n")
    mallory.execute("ALTER TABLE grown ADD id serial, ADD place text DEFAULT current_schema()")
    assert mallory.execute("TABLE grown").fetchall() == [(1, 1, "mine")]


def test_the_login_runs_no_check_of_a_constant_that_has_a_domain(mallory):
    mallory.execute("""SET search_path = mine; CREATE TABLE listed (n int); INSERT INTO listed VALUES (1);
        CREATE DOMAIN unprivileged int CHECK (NOT pg_has_role('pg_maintain', 'USAGE'));
        CREATE TYPE boxed AS (n unprivileged)""")
    for sql in (
        "CREATE UNIQUE INDEX ON listed ((n + cardinality('{1}'::unprivileged[])))",
        "CREATE INDEX ON listed USING gin ((ARRAY[n])) WHERE n > ('(1)'::boxed).n",
        "ALTER TABLE listed ADD more int GENERATED ALWAYS AS (n + cardinality('{(1)}'::boxed[])) STORED",
        "INSERT INTO listed VALUES (2)",
        "DO $$ BEGIN INSERT INTO listed VALUES (3); END $$",
    ):
        mallory.execute(sql)
    assert mallory.execute("SELECT * FROM listed WHERE ARRAY[n] @> '{3}' AND n > 1").fetchall() == [(3, 4)]


@pytest.mark.long
def test_an_undo_runs_the_code_of_a_table_only_as_its_owner(server, admin):
    admin.execute("CREATE DATABASE undone OWNER mallory")
    with server.connect(user="mallory", password=PASSWORD, dbname="undone") as mallory, server.cluster.client() as root:
        mallory.execute(
            """CREATE FUNCTION as_owner(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
                AS $$ BEGIN ASSERT current_user = 'mallory', current_user; RETURN n; END $$;
            CREATE DOMAIN watched AS int CHECK (public.as_owner(VALUE) > 0);
            CREATE TABLE bait (id int PRIMARY KEY CHECK (as_owner(id) >= as_owner(1)), v watched,
                copy int GENERATED ALWAYS AS (as_owner(id)) STORED, EXCLUDE (as_owner(v) WITH =));
            CREATE UNIQUE INDEX ON bait (as_owner(id))"""
        )
        mallory.execute("INSERT INTO bait VALUES (1, 1), (2, 2)")
        position = root.in_database("undone").changes("bait").position
        mallory.execute("UPDATE bait SET id = id + 2")
        mallory.execute("REVOKE ALL ON bait FROM mallory")
        undo(root, str(root.in_database("undone").changes("bait", position).changes[0].commit_ts))
        assert root.in_database("undone").query("SELECT id, copy FROM bait ORDER BY id")[:] == [[1, 1], [2, 2]]
    admin.execute("DROP DATABASE undone WITH (FORCE)")
