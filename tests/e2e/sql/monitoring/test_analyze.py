"""ANALYZE needs the privileges that it needs in PostgreSQL, and pg_stat_user_tables says when it has run."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import psycopg

from tests.support.sql_server import SqlServer

Connection = psycopg.Connection[Any]


def last_analyze(connection: Connection, table: str) -> datetime | None:
    ((time,),) = connection.execute("SELECT last_analyze FROM pg_stat_user_tables WHERE relname = %s", [table])
    return time


def test_every_node_knows_when_a_table_was_analyzed(server: SqlServer, connection: Connection) -> None:
    connection.execute("CREATE SCHEMA shop; CREATE TABLE shop.parcels AS SELECT generate_series(1, 50) AS id")
    connection.execute("CREATE TABLE parcels (); CREATE TABLE letters (); SET search_path = shop, public")
    connection.execute("VACUUM letters")
    ((before,),) = connection.execute("SELECT date_trunc('second', clock_timestamp())")
    connection.execute("ANALYZE parcels")
    analyzed = "SELECT schemaname, relname, last_analyze >= %s FROM pg_stat_user_tables WHERE last_analyze IS NOT NULL"
    for node in (1, 2, 3):
        with server.connect_avoiding(node) as other:
            assert other.execute(analyzed, [before]).fetchall() == [("shop", "parcels", True)]


def test_analyze_skips_the_tables_that_the_role_may_not_maintain(connection: Connection) -> None:
    warnings: list[str | None] = []
    connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    connection.execute("CREATE ROLE clerk")
    connection.execute("""CREATE TABLE hidden (n int); CREATE TABLE readable (n int); CREATE TABLE maintained (n int);
        CREATE TABLE owned (n int); GRANT CREATE ON SCHEMA public TO clerk; ALTER TABLE owned OWNER TO clerk;
        GRANT SELECT ON readable TO clerk; GRANT MAINTAIN ON maintained TO clerk""")
    connection.execute("SET ROLE clerk")
    connection.execute("ANALYZE hidden, maintained, owned")
    connection.execute("VACUUM ANALYZE readable")
    assert warnings == [
        'permission denied to analyze "hidden", skipping it',
        'permission denied to vacuum "readable", skipping it',
    ]
    tables = ("hidden", "readable", "maintained", "owned")
    assert [table for table in tables if last_analyze(connection, table)] == ["maintained", "owned"]


def test_analyze_works_beside_the_changes_of_its_own_transaction(connection: Connection) -> None:
    connection.execute("CREATE TABLE migrated AS SELECT generate_series(1, 50) AS id")
    with connection.transaction():
        connection.execute("ALTER TABLE migrated ADD COLUMN n int; UPDATE migrated SET n = id")
        connection.execute("CREATE TABLE added (n int); CREATE TEMPORARY TABLE scratch (n int)")
        connection.execute("ANALYZE migrated (n), added, scratch")
    assert last_analyze(connection, "migrated")
    connection.execute("ANALYZE scratch")
    assert last_analyze(connection, "scratch")
