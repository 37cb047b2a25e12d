"""Asks the kinds of questions with which Grafana and Metabase explore a database, and compares with PostgreSQL.

Neither program runs here. The statements use the same views, functions and settings as theirs. The store has no
estimates of row counts, so those are read but not compared.
"""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from tests.support.sql_server import SqlServer

SCHEMA = """CREATE SCHEMA sales; CREATE TYPE size AS ENUM ('small', 'large');
CREATE TABLE shops (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name varchar(20) NOT NULL UNIQUE, size size);
CREATE TABLE sales.orders (id int PRIMARY KEY, shop bigint REFERENCES shops, at timestamptz, price numeric, more jsonb);
CREATE INDEX ON sales.orders (at, shop); CREATE VIEW names AS SELECT name FROM shops;
COMMENT ON TABLE shops IS 'where'; COMMENT ON COLUMN sales.orders.price IS 'gross'"""
ROWS = """INSERT INTO shops (name) VALUES ('one');
INSERT INTO sales.orders SELECT n, 1, timestamptz '2024-01-01' + n * interval '5 hours', n, '{"a": 1}'
FROM generate_series(1, 30) AS n"""
NOT_SYSTEM = "!~ '^(pg_|information_schema)'"
GRAFANA = [
    "-- ping",
    "SELECT current_setting('server_version_num')::int / 100 >= 1500 AS is_recent",
    "SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'",
    f"SELECT schema_name FROM information_schema.schemata WHERE schema_name {NOT_SYSTEM} ORDER BY 1",
    f"""SELECT quote_ident(table_name), quote_ident(table_schema) IN (
        SELECT CASE trim(part) WHEN '"$user"' THEN user ELSE trim(part) END
        FROM unnest(string_to_array(current_setting('search_path'), ',')) AS part)
    FROM information_schema.tables WHERE table_schema {NOT_SYSTEM} ORDER BY 1""",
    """SELECT quote_ident(column_name), data_type FROM information_schema.columns
    WHERE ARRAY[table_schema, table_name]::text[] = parse_ident('sales.orders') ORDER BY 1""",
    """SELECT floor(extract(epoch FROM at) / 86400) * 86400 AS "time", avg(price) FROM sales.orders
    WHERE at BETWEEN '2024-01-01T00:00:00Z' AND '2024-01-05T00:00:00.5Z' GROUP BY 1 ORDER BY 1""",
]
METABASE = [
    "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ UNCOMMITTED",
    "SET SESSION TIMEZONE TO 'Europe/Berlin';",
    "show timezone;",
    "BEGIN READ ONLY",
    f"""SELECT nspname, relname, relkind, description, nullif(n_live_tup, 0) < 0 IS TRUE
    FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = relnamespace
        LEFT JOIN pg_description ON (objoid, objsubid, classoid) = (c.oid, 0, 'pg_class'::regclass)
        LEFT JOIN (SELECT relid, n_live_tup FROM pg_stat_user_tables) AS s ON relid = c.oid
    WHERE nspname {NOT_SYSTEM} AND relkind IN ('r', 'p', 'v', 'f', 'm') ORDER BY 1, 2""",
    f"""SELECT name, has_any_column_privilege(current_user, format('%I.%I', schema, name), 'select')
    FROM (SELECT schemaname, tablename FROM pg_tables UNION SELECT schemaname, viewname FROM pg_views
        UNION SELECT schemaname, matviewname FROM pg_matviews) AS t (schema, name)
    WHERE schema {NOT_SYSTEM} AND has_schema_privilege(current_user, schema, 'usage') ORDER BY 1""",
    f"""SELECT table_name, column_name, udt_name, is_identity, is_nullable, constraint_type,
        col_description(format('%I.%I', table_schema, table_name)::regclass::oid, c.ordinal_position)
    FROM information_schema.columns AS c LEFT JOIN (information_schema.table_constraints
        JOIN information_schema.key_column_usage USING (constraint_name, table_schema, table_name)
    ) USING (table_schema, table_name, column_name) WHERE table_schema {NOT_SYSTEM} ORDER BY 1, 2""",
    """SELECT conrelid::regclass::text, attname, confrelid::regclass::text FROM pg_constraint
    JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY(conkey) WHERE contype = 'f'::char""",
    """SELECT pg_get_indexdef(indexrelid, (information_schema._pg_expandarray(indkey)).n, false) FROM pg_index
    WHERE indrelid = 'sales.orders'::regclass AND pg_get_expr(indpred, indrelid) IS NULL ORDER BY 1""",
    "SELECT typname FROM pg_type WHERE oid IN (SELECT DISTINCT enumtypid FROM pg_enum)",
    'SELECT TRUE AS "_" FROM "sales"."orders" WHERE 1 <> 1 LIMIT 0',
    "SELECT id, more #>> ARRAY['a'], length(more::text) FROM sales.orders ORDER BY id DESC LIMIT 5",
    "SELECT count(*) FROM sales.orders TABLESAMPLE SYSTEM (100)",
    "-- a remark on the question\nSELECT date_trunc('day', at)::text, count(*) FROM sales.orders GROUP BY 1 ORDER BY 1",
    "ROLLBACK",
]


def responses(connection: psycopg.Connection[Any], statements: list[str]) -> dict[str, Any]:
    cursors = {sql: connection.execute(sql.encode()) for sql in statements}
    return {sql: cursor.description and cursor.fetchall() for sql, cursor in cursors.items()}


@pytest.mark.long
def test_a_reader_explores_the_store_as_it_would_postgresql(server: SqlServer, database: str) -> None:
    server.add_users()
    with psycopg.connect(database, autocommit=True) as theirs, server.connect() as admin:
        for each in (theirs, admin):
            responses(each, [SCHEMA, ROWS])
        with psycopg.connect(database, autocommit=True) as owner:
            assert responses(admin, METABASE) == responses(owner, METABASE)
        theirs.execute("SET ROLE pg_read_all_data")  # information_schema hides the constraints from such a role
        with server.connect("reader", options="-c extra_float_digits=2 -c datestyle=ISO,MDY") as ours:
            assert responses(ours, GRAFANA + METABASE) == responses(theirs, GRAFANA + METABASE)
