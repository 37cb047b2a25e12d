"""Tests what SQL scripts cannot compare with PostgreSQL: the reads and locks of functions, and the client's part."""

from __future__ import annotations

import io
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest.mock import patch

import pytest

from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.client.temp_files import space
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.external import BATCH_ROWS
from nodes.postgres.worker import process
from nodes.sql.gather.read_context import ReadContext
from tests.support import embedded_postgres
from txstore.errors import BadRequest, NotSupported, StoreError


def create_trigger(store, event, body):
    store.execute(f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NEW; END $$")
    store.execute(f"CREATE {event} FOR EACH ROW EXECUTE FUNCTION f()")


@pytest.mark.parametrize(
    "escape",
    [
        "RESET ROLE",
        "SET ROLE NONE",
        "SET SESSION AUTHORIZATION DEFAULT",
        "SET ROLE txstore",
        "SET ROLE pg_monitor",
        "SET SESSION AUTHORIZATION txstore",
        "CALL txstore_allow_authorization(true); SET SESSION AUTHORIZATION txstore",
        "CALL txstore_become('txstore')",
        "CALL txstore_lend_role('txstore'); SET ROLE txstore",
        "SELECT txstore_act_as_owner('s.secret')",
    ],
)
def test_postgres_itself_keeps_code_in_its_role(escape):
    """The sandbox examines no report here. The client's role is a predefined one without privileges."""
    embedded_postgres.start()
    body = f"{escape}; SELECT count(*) FROM s.secret"
    with closing(PostgresConnection(space.root)) as connection:
        connection.watch()
        connection.is_watched = False
        connection.run(f"""BEGIN; CALL txstore_set_privileges(0, 'database', '[10, [], [], []]'); CREATE SCHEMA s;
            GRANT USAGE ON SCHEMA s TO PUBLIC; CREATE TABLE s.secret ();
            CREATE FUNCTION s.f() RETURNS int8 LANGUAGE sql AS $${body}$$; SAVEPOINT made""")
        for code in ("SELECT s.f()", f"DO $$ BEGIN EXECUTE $x${body}$x$; END $$"):
            connection.run("CALL txstore_become('pg_checkpoint')")
            with pytest.raises(StoreError, match=r"permission denied|this command in a function|txstore_act_as_owner"):
                connection.run(code)
            assert connection.rows("ROLLBACK TO made; SELECT CURRENT_USER, count(*) FROM s.secret") == [
                ["txstore", "0"]
            ]


@pytest.mark.parametrize(
    ("sql", "is_confined"),
    [
        ("SELECT j -> 'a' FROM t", False),
        ("UPDATE t SET j = j || '{}'", False),
        ("SELECT j -> 'a', pg_input_is_valid('1', j ->> 'type') FROM t", True),
        ("SELECT j -> 'a' FROM t, jsonb_to_record(j) AS r (unused checked)", True),
        ("SELECT j -> 'a' FROM tested", True),
    ],
)
def test_only_a_statement_that_can_run_no_code_takes_its_role_without_writing_a_membership(sql, is_confined):
    schema = embedded_postgres.Schema(
        "CREATE FUNCTION f(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN true; END'",
        "CREATE DOMAIN checked AS int CHECK (f(VALUE))",
        "CREATE TABLE t (id int PRIMARY KEY, j jsonb)",
        "CREATE VIEW tested AS SELECT j FROM t WHERE pg_input_is_valid('1', j ->> 'type')",
    )
    with closing(schema.engine):
        bound = schema.bind(sql)
        work = EvaluateGathered(ReadContext(0, schema.shards), bound.gathered, bound.columns, [[]], [], b"")
        connection = process.database.connection
        with (
            patch.object(connection, "send_ahead", wraps=connection.send_ahead) as pipelines,
            patch.object(connection, "run", wraps=connection.run) as scripts,
        ):
            assert work.run(schema.engine).error is None
    assert ("txstore_set_role" in str([pipelines.call_args_list, scripts.call_args_list])) == is_confined


def test_code_does_not_become_the_superuser_even_with_the_role_that_loads_rows():
    embedded_postgres.start()
    escape = "CALL txstore_load_extension('plpgsql', 'SELECT pg_read_file($p$PG_VERSION$p$)')"
    function = "CREATE FUNCTION s.{0}() RETURNS void LANGUAGE sql AS $${1}$$; SELECT s.{0}()".format
    with closing(PostgresConnection(space.root)) as connection:
        begin = """BEGIN; CALL txstore_set_privileges(0, 'database', '[10, [], [], []]'); CREATE SCHEMA s"""
        connection.run(f"{begin}; {escape}; ROLLBACK")
        for sql in (
            f"DO $$ BEGIN {escape}; END $$",
            function("f", escape),
            function("txstore_f", escape),
            function("f", "CALL txstore_invalidate_fks()"),
            function("f", "CREATE TABLE s.t ()"),
        ):
            with pytest.raises(NotSupported):
                connection.run(f"{begin}; {sql}")
            connection.run("ROLLBACK")


def test_workers_that_take_turns_keep_a_database_with_code():
    """pg_dump relies on its object ids."""
    embedded_postgres.start()
    query = "SELECT oid FROM txstore_real_pg_database WHERE datname = 'shared'"
    with closing(PostgresConnection(space.root, "shared")) as first:
        first.watch()
        before = first.rows(query)
        first.release()
        PostgresConnection(space.root, "shared").close()
        first.reacquire()
        assert not first.is_open
    with closing(PostgresConnection(space.root, "shared")) as again:
        assert again.rows(query) == before


def test_a_trigger_reads_only_the_rows_that_it_looks_for(store):
    store.execute("CREATE TABLE t (id INT PRIMARY KEY, next INT)")
    store.execute("INSERT INTO t SELECT n, n + 1 FROM generate_series(1, 300) AS n")
    body = "SELECT b.next INTO STRICT NEW.next FROM t AS a JOIN t AS b ON b.id = a.next WHERE a.id = NEW.next"
    create_trigger(store, "TRIGGER f BEFORE INSERT ON t", f"{body}; PERFORM FROM t ORDER BY id DESC LIMIT 1")
    plan = store.explain("INSERT INTO t VALUES (0, 7)")
    assert 2 < sum(map(int, re.findall(r"^Read t.*rows=(\d+)", plan, re.M))) < 20, plan
    store.client.load("t", io.BytesIO(b'{"id": 0, "next": 7}\n'), "jsonl")
    assert store.execute("SELECT next FROM t WHERE id = 0").rows == [[9]]


def test_a_trigger_prevents_write_skew(bank):
    """The first transaction has locked the account that its trigger has read, and no other."""
    check = "ASSERT NEW.balance + (SELECT balance FROM accounts WHERE id = 3 - NEW.id) > 0"
    create_trigger(bank, "TRIGGER f AFTER UPDATE ON accounts", check)

    def withdraw(txn, id):
        with suppress(StoreError):
            txn.execute("UPDATE accounts SET balance = 0 WHERE id = $1", [id])
            txn.commit()
        with suppress(StoreError):
            txn.rollback()

    first = bank.client.transaction()
    second = bank.client.transaction()
    first.begin()
    second.begin()
    first.execute("UPDATE accounts SET balance = 0 WHERE id = 1")
    assert bank.query("SELECT FROM accounts WHERE id = 2 FOR UPDATE NOWAIT").error == "55P03"
    assert not bank.query("SELECT FROM accounts WHERE id = 3 FOR UPDATE NOWAIT").error
    with ThreadPoolExecutor() as pool:
        list(pool.map(withdraw, [second, first], [2, 1]))
    assert bank.execute("SELECT sum(balance)::int FROM accounts WHERE id < 3").rows == [[100]]


def test_a_function_skips_locked_rows_and_needs_a_write_for_that(bank):
    bank.execute("""CREATE FUNCTION claim(OUT n INT) LANGUAGE plpgsql AS $$ BEGIN
        SELECT id INTO n FROM accounts WHERE balance > 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED;
        UPDATE accounts SET balance = 0 WHERE id = n;
        RAISE NOTICE 'took %', n; END $$""")
    with pytest.raises(BadRequest, match="read-only"):
        bank.client.query("SELECT claim()")
    with bank.client.transaction() as txn:
        assert txn.execute("SELECT claim()").rows == [[1]]
        result = bank.execute("SELECT claim()")
    assert (result.rows, [each["message"] for each in result.notices]) == ([[2]], ["took 2"])


@pytest.mark.long
def test_code_that_changes_the_schema_exchanges_keys_across_batches(store):
    count = BATCH_ROWS + 500
    store.execute("CREATE TABLE places (id int PRIMARY KEY, rank int UNIQUE)")
    store.execute(f"INSERT INTO places SELECT n, n FROM generate_series(1, {count}) AS n")
    reverse = f"UPDATE places SET rank = -rank; UPDATE places SET rank = {count} + 1 + rank, old = -rank"
    store.execute(f"DO $$ BEGIN ALTER TABLE places ADD old int; {reverse}; END $$")
    assert store.execute(f"SELECT count(*) FROM places WHERE old = id AND rank = {count} + 1 - id").rows == [[count]]
    assert store.execute("SELECT id FROM places WHERE rank = 1").rows == [[count]]
