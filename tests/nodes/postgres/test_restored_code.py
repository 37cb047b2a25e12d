"""Tests that databases with functions and extensions stay usable after drops, copies and restores."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.databases import by_database, selected_ids
from monitoring.server.backups.targets import Target
from nodes.sql.databases import all_databases, find_database
from nodes.sql.schema import SYSTEM_TABLE
from tests.support.backups import back_up, restore_from
from tests.support.undo import commit, undo
from tests.support.waiting import eventually
from txstore.errors import BadRequest, ConstraintViolation
from txstore.protocol import temporary
from txstore.protocol.requests import Request, SchemaObject, Statement, StatementContext

pytestmark = pytest.mark.slow

SCHEMA = """CREATE EXTENSION citext
CREATE FUNCTION helper(a text) RETURNS text IMMUTABLE SECURITY DEFINER RETURN a
CREATE FUNCTION folded(a text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT public.helper(a::public.citext)'
CREATE TABLE words (word text)
CREATE PROCEDURE wipe(a int, OUT b int) SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM public.words RETURNING a'
CREATE FUNCTION put() RETURNS void BEGIN ATOMIC END
ALTER TABLE words ADD CONSTRAINT once UNIQUE (word)
CREATE OR REPLACE FUNCTION put() RETURNS void BEGIN ATOMIC \
    INSERT INTO words VALUES ('a') ON CONFLICT ON CONSTRAINT once DO NOTHING; END
CREATE INDEX ON words (folded(word))
INSERT INTO words VALUES ('b')
CREATE SCHEMA other
CREATE TABLE other.kept AS SELECT 1 AS n, 'a'::citext"""


@pytest.fixture
def client(store):
    store.execute("CREATE DATABASE one")
    yield store.client
    for name in ("one", "two"):
        store.execute(f"DROP DATABASE IF EXISTS {name}")


@pytest.mark.long
def test_a_dropped_schema_comes_back_with_what_its_functions_name(client, tmp_path):
    one = client.in_database("one")
    for sql in SCHEMA.splitlines():
        one.execute(sql, timeout=60)
    archive = back_up(client, tmp_path)
    for sql in ("DROP SCHEMA public CASCADE", "CREATE SCHEMA public"):
        one.execute(sql, timeout=60)
    assert one.execute("TABLE other.kept", timeout=60).rows == [[1]]
    assert restore_from(client, archive, Target(table="words", database="one"), "copy")[:2] == (1, 1)
    assert restore_from(client, archive, Target(database="one"), "two")[:2] == (2, 2)
    may_call = "SELECT has_function_privilege('public', 'helper(text)', 'EXECUTE')"
    assert one.execute(may_call).rows == [[False]]
    # The other database has its grants of that time, but it is closed.
    assert client.in_database("two").execute(may_call).rows == [[True]]
    assert client.execute("SELECT has_database_privilege('public', 'two', 'CONNECT')").rows == [[False]]


@pytest.mark.long
def test_definitions_that_postgresql_could_not_create_again_survive_a_restore_and_a_copy(client, tmp_path):
    one = client.in_database("one")
    helper = "CREATE FUNCTION helper(n int) RETURNS int IMMUTABLE RETURN n / 10"
    for sql in (
        helper,
        "CREATE FUNCTION tens(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.helper(n)'",
        "CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 2 * n; END'",
        "CREATE DOMAIN digit AS int",
        "CREATE TABLE t (id int PRIMARY KEY, up int REFERENCES t, g int GENERATED ALWAYS AS (twice(tens(id))) STORED)",
        "CREATE UNIQUE INDEX by_tens ON t (tens(id))",
        "CREATE UNIQUE INDEX by_up ON t (up) WHERE id <> ALL ('{20}'::digit[])",
        "ALTER TABLE t ADD EXCLUDE USING gist (int4range(twice(id), twice(id) + 1) WITH &&)"
        " WHERE (id <> ALL ('{20}'::digit[]))",
        "INSERT INTO t VALUES (10, 10), (20, 10)",
        "ALTER DOMAIN digit ADD CHECK (VALUE < 10)",
        "ALTER FUNCTION twice VOLATILE",
        "DROP FUNCTION helper",
    ):
        one.execute(sql, timeout=60)
    archive = back_up(client, tmp_path)
    for copy in (
        lambda: restore_from(client, archive, Target(database="one"), "two"),
        lambda: client.execute("CREATE DATABASE two TEMPLATE one", timeout=60),
    ):
        copy()
        two = client.in_database("two")
        with pytest.raises(BadRequest, match=r"public.helper\(integer\) does not exist"):
            two.execute("INSERT INTO t VALUES (30)", timeout=60)
        two.execute(helper, timeout=60)
        assert two.execute("SELECT id, g FROM t ORDER BY id", timeout=60).rows == [[10, 2], [20, 4]]
        for row, constraint in (("11", "by_tens"), ("30, 10", "by_up"), ("30, 5", "t_up_fkey")):
            with pytest.raises(ConstraintViolation, match=constraint):
                two.execute(f"INSERT INTO t VALUES ({row})", timeout=60)
        assert two.execute("INSERT INTO t VALUES (30, 20) RETURNING g", timeout=60).rows == [[6]]
        client.execute("DROP DATABASE two", timeout=60)
    assert restore_from(client, archive, Target(table="t", database="one"), "copy")[:2] == (1, 2)
    one.execute(helper, timeout=60)
    deletion = commit(one, "DELETE FROM t")
    one.execute("INSERT INTO t VALUES (50)", timeout=60)  # the exclusion constraint must compare it with the old rows
    undo(client, deletion)
    with pytest.raises(ConstraintViolation, match="by_up"):
        one.execute("INSERT INTO t VALUES (30, 10)", timeout=60)


@pytest.mark.long
def test_a_restored_overload_leaves_the_calls_of_an_earlier_restored_table_alone(client, tmp_path):
    one = client.in_database("one")
    one.execute("CREATE TABLE t (a int CHECK (row_to_json(t.*) IS NOT NULL))", timeout=60)
    one.execute("CREATE FUNCTION row_to_json(t) RETURNS json RETURN NULL::json", timeout=60)
    restore_from(client, back_up(client, tmp_path), Target(database="one"), "two")
    scripts = [entry.script for entry in client.definitions() if entry.name.endswith("/t")]
    assert ["pg_catalog.row_to_json(" in script for script in scripts] == [True, True]


@pytest.mark.long
def test_the_temporary_schemas_of_a_renamed_database_are_swept(client):
    client.execute("ALTER DATABASE one RENAME TO two", timeout=60)
    schema = f"{temporary.ALIAS}{3:018}"
    context = StatementContext(database="two", search_path=(schema, "public"), temp_schema=schema)
    client.submit(Request([Statement("CREATE TEMP TABLE scratch ()", context=context)], 60_000))
    eventually(lambda: not any(temporary.schema_of(each.name) for each in client.definitions()))


@pytest.mark.long
def test_a_table_stays_readable_when_its_owner_loses_the_function_of_an_index(store):
    store.execute("CREATE FUNCTION positive(a int) RETURNS bool IMMUTABLE RETURN a > 0")
    store.execute("CREATE TABLE owned (a serial)")
    store.execute("CREATE INDEX ON owned (a) WHERE positive(a)")
    store.execute("ALTER TABLE owned OWNER TO txstore_orphan")
    store.execute("REVOKE EXECUTE ON FUNCTION positive FROM PUBLIC")
    store.execute("SELECT positive(1)")
    assert store.execute("SELECT rank() OVER () FROM owned").rows == []


@pytest.mark.long
def test_a_table_with_an_index_on_its_row_gets_no_other_name(client, tmp_path):
    one = client.in_database("one")
    one.execute("CREATE TABLE t (a int)", timeout=60)
    one.execute("CREATE FUNCTION sqrt(t) RETURNS int IMMUTABLE RETURN $1.a", timeout=60)
    one.execute("CREATE INDEX whole ON t (sqrt(t))", timeout=60)
    archive = back_up(client, tmp_path)
    with pytest.raises(BackupError, match="the index whole needs the row type"):
        restore_from(client, archive, Target(table="t", database="one"), "u")
    assert restore_from(client, archive, Target(database="one"), "two")[:2] == (1, 0)
    client.execute("DROP DATABASE one", timeout=60)
    eventually(lambda: not any(each.name.startswith("@one") for each in client.definitions()))


@pytest.mark.long
def test_an_older_table_with_a_reserved_name_is_no_database(caplog):
    table = replace(SYSTEM_TABLE, name="@/x")
    saved = SchemaObject(9, "@/x", "table", 9, '"@/x"', "", [], [])
    assert find_database({table.name: table}.get, "x") is None
    assert (all_databases([table]), by_database([saved])) == (all_databases([]), by_database([]))
    assert selected_ids([saved], "", "") == set()
    assert '"@/x" is left out' in caplog.text


@pytest.mark.long
def test_a_restore_leaves_out_an_index_whose_saved_keys_its_function_no_longer_gives(client, tmp_path):
    one = client.in_database("one")
    define = "CREATE OR REPLACE FUNCTION inner_key(n int) RETURNS int IMMUTABLE RETURN n + {}".format
    for sql in (
        define(0),
        "CREATE FUNCTION by_name(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.inner_key(n)'",
        "CREATE FUNCTION by_id(n int) RETURNS int IMMUTABLE RETURN inner_key(n)",
        "CREATE TABLE t AS SELECT 1 AS n",
        "CREATE UNIQUE INDEX t_named ON t (by_name(n))",
        "CREATE UNIQUE INDEX t_bound ON t (by_id(n))",
        "CREATE MATERIALIZED VIEW v AS TABLE t",
        "CREATE UNIQUE INDEX v_bound ON v (by_id(n))",
    ):
        one.execute(sql, timeout=60)
    archive = back_up(client, tmp_path)
    for sql in (define(1), "DROP TABLE t CASCADE"):
        one.execute(sql, timeout=60)
    notes = "\n".join(restore_from(client, archive, Target(table="t", database="one"), "t").notes)
    for sql in ("INSERT INTO t VALUES (0)", "REFRESH MATERIALIZED VIEW v"):
        one.execute(sql, timeout=60)
    # The function of the remaining index has a copy of the old one.
    with pytest.raises(ConstraintViolation, match="t_bound"):
        one.execute("INSERT INTO t VALUES (1)", timeout=60)
    assert one.execute("SELECT indexname FROM pg_indexes WHERE schemaname = 'public'").rows == [["t_bound"]]
    assert "CREATE UNIQUE INDEX t_named" in notes
    assert "CREATE UNIQUE INDEX v_bound" in notes
