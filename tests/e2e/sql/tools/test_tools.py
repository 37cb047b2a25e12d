"""Uses the store with PostgreSQL's own programs, with other drivers, and with Django."""

from __future__ import annotations

import asyncio
import datetime
import re
import subprocess
from decimal import Decimal
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from psycopg.conninfo import make_conninfo
from sqlalchemy import orm

from benchmarks.shop import pgbench
from nodes.postgres.client.builds import EXTENSIONS
from nodes.postgres.server.installation import installation
from tests.support.cluster import ROOT
from tests.support.docs import examples
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S

SHOP = """
CREATE SCHEMA shop;
CREATE TYPE shop.mood AS ENUM ('fine', 'cross');
CREATE TABLE shop.customers (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, email varchar(80) NOT NULL UNIQUE, mood shop.mood, notes jsonb
);
CREATE TABLE shop.orders (
    id serial PRIMARY KEY, customer bigint REFERENCES shop.customers ON DELETE CASCADE, tags text[], picture bytea,
    price numeric(10, 2) CHECK (price >= 0), doubled numeric GENERATED ALWAYS AS (2 * price) STORED, at timestamptz
);
CREATE INDEX ON shop.orders (customer, at);
CREATE VIEW shop.totals AS SELECT customer, sum(price) FROM shop.orders GROUP BY 1;
COMMENT ON TABLE shop.orders IS 'what was sold';
INSERT INTO shop.customers (email, mood, notes)
    SELECT n || E'\\t\\\\@example.com', 'fine', jsonb_build_object('n', n) FROM generate_series(1, 50) AS n;
INSERT INTO shop.orders (customer, tags, picture, price, at)
    SELECT 1 + n % 50, ARRAY['a b', NULL], '\\x00ff', n / 7.0, '2020-01-02' FROM generate_series(1, 500) AS n;
CREATE AGGREGATE shop.joined(text) (SFUNC = textcat, STYPE = text);
CREATE FUNCTION shop.sold() RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM shop.orders';
CREATE FUNCTION shop.stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.at := CURRENT_TIMESTAMP; RETURN NEW; END';
COMMENT ON FUNCTION shop.stamp IS 'keeps its keyword';
CREATE TRIGGER stamp BEFORE INSERT ON shop.orders FOR EACH ROW EXECUTE FUNCTION shop.stamp();
CREATE MATERIALIZED VIEW shop.kept AS TABLE shop.totals;
CREATE UNIQUE INDEX ON shop.kept (customer);
ALTER TABLE shop.orders ADD CHECK (price > 1) NOT VALID, ADD FOREIGN KEY (id) REFERENCES shop.customers NOT VALID;
"""


def run(program: str, *arguments: str, env: dict[str, str] | None = None, stdin: str = "") -> str:
    command = [installation() / program, *arguments]
    result = subprocess.run(command, env=env, input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT_S)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.smoke
def test_psql_describes_a_table(server: SqlServer) -> None:
    script = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (a int REFERENCES a, t text);\n\\d b\n\\dt\n"
    output = run("psql", "-v", "ON_ERROR_STOP=1", env=server.environment(), stdin=script)
    assert '"b_a_fkey" FOREIGN KEY (a) REFERENCES a(id)' in output
    assert "trigger" not in output
    assert "txstore_tables" not in output


@pytest.mark.long
def test_psql_lists_sizes_and_shows_a_default_as_it_was_written(server: SqlServer) -> None:
    script = "CREATE TABLE dated (day date DEFAULT current_date);\n\\d dated\n\\dt+\n\\l+\n\\du\n"
    output = run("psql", "-v", "ON_ERROR_STOP=1", env=server.environment(), stdin=script)
    assert "CURRENT_DATE" in output
    assert "| 0 bytes | " in output  # the new table is empty
    assert "worker" not in output


@pytest.mark.smoke
def test_the_sql_of_the_guide_runs(server: SqlServer) -> None:
    *blocks, _ = examples(ROOT / "docs" / "how-to/connecting.md", "sql")  # the next test runs the one on databases
    script = "".join(code for code, _ in blocks)
    output = run("psql", "-At", "-v", "ON_ERROR_STOP=1", env=server.environment(), stdin=f"{script}TABLE wallets")
    assert {"committed", "1|89", "2|111"} <= set(output.splitlines())


@pytest.mark.long
def test_a_database_is_created_listed_dumped_and_dropped(server: SqlServer) -> None:
    env = server.environment()
    guide, _ = examples(ROOT / "docs" / "how-to/connecting.md", "sql")[-1]
    run("psql", "-v", "ON_ERROR_STOP=1", env=env, stdin=guide)
    run("createdb", "moved", "its comment", env=env)
    script = "CREATE SCHEMA s; SET search_path = s; CREATE TABLE t (id serial); COPY t FROM STDIN;\n7\n\\.\n"
    run("psql", "moved", "-v", "ON_ERROR_STOP=1", env=env, stdin=f"{script}ALTER DATABASE moved SET search_path = s")
    dump = run("pg_dump", "--create", "moved", env=env)
    run("dropdb", "moved", env=env)
    run("psql", "-v", "ON_ERROR_STOP=1", env=env, stdin=dump)
    assert run("psql", "moved", "-Atc", "TABLE t", env=env).strip() == "7"
    assert "its comment" in run("psql", "-c", "\\l+", env=env)


def test_what_is_listed_as_unsupported_is_refused(connection: psycopg.Connection) -> None:
    def sqlstate(sql: str) -> str | None:
        try:
            connection.execute(sql)
        except psycopg.Error as error:
            return error.sqlstate
        return ""

    page = (ROOT / "docs" / "reference/unsupported.md").read_text()
    blocks = re.findall(r"^```sql( refused)?\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    expected = [(sql, "0A000" if mark else "") for mark, text in blocks for sql in text.splitlines()]
    assert [(sql, found) for sql, state in expected if (found := sqlstate(sql)) != state] == []
    connection.execute("DROP TABLE things CASCADE")


CAUSES = {
    "CREATE EXTENSION cube": 'the extension "cube":',
    "DO $$ BEGIN CREATE EXTENSION cube; END $$": 'the extension "cube":',
    "CREATE EXTENSION postgis": 'the extension "postgis":',
    "CREATE TABLE parts (a int PRIMARY KEY) PARTITION BY RANGE (a)": "partitioning$",
    "CREATE TYPE span AS RANGE (subtype = int)": "a range type of your own$",
    "CREATE TABLE noisy AS SELECT 1; ALTER TABLE noisy ADD CHECK (pg_notify('a', 'b') IS NULL)": "pg_notify within",
    "REINDEX (VERBOSE) TABLE any_table": "REINDEX with options",
    "ALTER TABLE ALL IN TABLESPACE a SET TABLESPACE b": "ALL IN TABLESPACE",
    "DELETE FROM pg_class": ".* is read-only$",
    "UPDATE pg_settings SET setting = 'UTC' WHERE name = 'TimeZone'": "UPDATE of pg_settings",
}


def test_a_refusal_names_its_real_cause(connection: psycopg.Connection) -> None:
    for sql, cause in CAUSES.items():
        with pytest.raises(psycopg.errors.FeatureNotSupported) as refusal:
            connection.execute(sql)
        assert re.match(cause, refusal.value.diag.message_primary or ""), sql
    assert {name for (name,) in connection.execute("SELECT name FROM pg_available_extensions")} == EXTENSIONS


@pytest.mark.long
def test_a_dump_leaves_the_privileges_of_built_in_objects_alone(server: SqlServer) -> None:
    dump = run("pg_dump", "--schema-only", env=server.environment())
    assert [line for line in dump.splitlines() if "Schema: pg_catalog" in line] == []


@pytest.mark.long
def test_a_dump_has_the_statistics_of_a_session_with_temporary_objects(server: SqlServer, connection) -> None:
    connection.execute("CREATE TEMP TABLE scratch (); CREATE TABLE topics (subject text)")
    connection.execute("CREATE STATISTICS subjects ON (upper(subject)) FROM topics")
    dump = run("pg_dump", "--schema-only", env=server.environment())
    connection.execute("DROP TABLE topics")
    assert "CREATE STATISTICS public.subjects ON upper(subject) FROM public.topics;" in dump


@pytest.mark.long
def test_tools_show_temporary_objects_only_to_their_session(server: SqlServer, connection) -> None:
    connection.execute("CREATE TEMP TABLE fleeting (id serial PRIMARY KEY); CREATE TEMP VIEW fleeting2 AS SELECT 1")
    assert "fleeting" not in run("pg_dump", env=server.environment())
    shown = run("psql", env=server.environment(), stdin="CREATE TEMP TABLE own (id int UNIQUE);\n\\d own\n\\dt\n")
    assert ("own_id_key" in shown, "fleeting" in shown) == (True, False)


@pytest.mark.parametrize("option", ["--jobs=3", long("--exit-on-error"), long("--single-transaction")])
def test_a_database_moves_in_and_out_with_pg_dump(server: SqlServer, postgres: str, tmp_path: Path, option) -> None:
    def dump(*source: str, env: dict[str, str] | None = None) -> list[str]:
        text = run("pg_dump", "--no-owner", "--no-acl", "--schema=shop", *source, env=env)
        return [line for line in text.splitlines() if not line.startswith(("--", "\\restrict", "\\unrestrict"))]

    archive = str(tmp_path / "shop.dump")
    store = server.environment()
    with psycopg.connect(postgres, autocommit=True) as admin:
        for name in ("before_moving", "after_moving"):
            admin.execute(f"DROP DATABASE IF EXISTS {name}")
            admin.execute(f"CREATE DATABASE {name}")
    run("psql", "-c", "DROP SCHEMA IF EXISTS shop CASCADE", env=store)
    before = f"{postgres} dbname=before_moving"
    after = f"{postgres} dbname=after_moving"
    run("psql", "-v", "ON_ERROR_STOP=1", before, stdin=SHOP)
    run("pg_dump", "--format=custom", "--file", archive, before)
    run("pg_restore", "--no-owner", "--no-acl", option, "--dbname=txstore", archive, env=store)
    script = [line for line in dump(env=store) if "transaction_timeout" not in line]  # the peer is of version 15
    run("psql", "-v", "ON_ERROR_STOP=1", after, stdin="\n".join(script))
    assert sorted(dump(after)) == sorted(dump(before))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_pgbench_truncates_and_fills_its_tables_in_one_transaction(server: SqlServer, connection) -> None:
    pgbench.initialize(make_conninfo(**server.options()))
    assert connection.execute("SELECT count(*) FROM pgbench_accounts").fetchall() == [(100_000,)]
    connection.execute("DROP TABLE pgbench_accounts, pgbench_branches, pgbench_history, pgbench_tellers")


def test_psycopg_has_pipelines_and_cursors_on_the_server(server: SqlServer) -> None:
    async def work() -> list[Any]:
        async with await psycopg.AsyncConnection.connect(**server.options()) as connection:
            await connection.execute("CREATE TABLE numbers (n int PRIMARY KEY)")
            await connection.cursor().executemany("INSERT INTO numbers VALUES (%s)", [[n] for n in range(30)])
            async with connection.cursor("named") as cursor:
                await cursor.execute("SELECT n FROM numbers WHERE n >= %s ORDER BY n", [5], binary=True)
                cursor.itersize = 10
                return [n async for (n,) in cursor]

    assert asyncio.run(work()) == list(range(5, 30))


def test_psycopg2_writes_and_reads(server: SqlServer) -> None:
    row = (1, Decimal("1.50"), datetime.date(2020, 1, 2), ["a"])
    connection = psycopg2.connect(**server.options())
    with connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE two (id int PRIMARY KEY, price numeric, day date, tags text[])")
        cursor.execute("INSERT INTO two VALUES (%s, %s, %s, %s)", row)
    with connection, connection.cursor("named") as cursor:
        cursor.execute("TABLE two")
        assert cursor.fetchall() == [row]
    connection.close()


def test_asyncpg_has_a_pool_and_copies_records(server: SqlServer) -> None:
    rows = [(1, Decimal("1.50"), datetime.timedelta(days=1), [1, None]), (2, None, None, [])]

    async def work() -> list[Any]:
        options = server.options()
        async with asyncpg.create_pool(database=options.pop("dbname"), **options, min_size=1) as pool:
            await pool.execute("CREATE TABLE three (id int PRIMARY KEY, price numeric, span interval, ns int[])")
            await pool.copy_records_to_table("three", records=rows[:1])
            assert await pool.fetchval("INSERT INTO three VALUES ($1, $2, $3, $4) RETURNING id", *rows[1]) == 2
            async with pool.acquire() as connection, connection.transaction():
                cursor = connection.cursor("SELECT * FROM three WHERE id = ANY($1) ORDER BY id", [1, 2], prefetch=1)
                return [tuple(each) async for each in cursor]

    assert asyncio.run(work()) == rows


@pytest.mark.long
def test_sqlalchemys_orm_creates_writes_and_reflects(server: SqlServer) -> None:
    class Base(orm.DeclarativeBase):
        pass

    class Person(Base):
        __tablename__ = "people"
        id = orm.mapped_column(sqlalchemy.Integer, primary_key=True)
        name = orm.mapped_column(sqlalchemy.String(20), index=True)

    engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=server.options())
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add_all([Person(name="Ada"), Person(name="Bob")])
        session.commit()
        assert session.scalars(sqlalchemy.select(Person.name).order_by(Person.id)).all() == ["Ada", "Bob"]
    reflected = sqlalchemy.Table("people", sqlalchemy.MetaData(), autoload_with=engine)
    assert (reflected.c.name.type.length, [each.name for each in reflected.indexes]) == (20, ["ix_people_name"])
    Base.metadata.drop_all(engine)
    assert not sqlalchemy.inspect(engine).has_table("people")
    engine.dispose()


@pytest.mark.long
def test_jdbc_writes_and_reads_in_the_time_zone_of_its_machine(server: SqlServer) -> None:
    options = ["-Duser.timezone=Europe/Berlin", "-cp", "/usr/share/java/postgresql.jar"]
    command = ["java", *options, Path(__file__).with_name("Jdbc.java")]
    printed = subprocess.check_output(command, env=server.environment(), text=True, timeout=5 * TIMEOUT_S).splitlines()
    row = "2024-07-01 12:00:00.0 | 2024-07-01 12:00:00+02 | 1.50"
    assert printed == [*[row] * 20, "id int8", "at timestamptz", "n numeric"]


def test_the_first_query_of_a_parallel_dump_says_what_to_do(connection) -> None:
    with pytest.raises(psycopg.NotSupportedError, match="run pg_dump without --jobs"):
        connection.execute("SELECT pg_catalog.pg_export_snapshot()")
