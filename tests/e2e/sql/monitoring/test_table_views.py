"""The size functions, pg_class.reltuples and the statistics of tables describe all shards."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from monitoring.server.pgwire.table_views import summed
from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually
from txstore.protocol.workload import TableSize

Connection = psycopg.Connection[Any]

ESTIMATE = "SELECT reltuples FROM pg_catalog.pg_class WHERE oid = %s::regclass"


@pytest.fixture(scope="module", autouse=True)
def parcels(server: SqlServer) -> None:
    with server.connect() as admin:
        admin.execute("CREATE TABLE parcels (id int PRIMARY KEY, label text UNIQUE)")
        admin.execute("INSERT INTO parcels SELECT n, repeat(md5(n::text), 10) FROM generate_series(1, 500) AS n")
        eventually(lambda: admin.execute(ESTIMATE, ["parcels"]).fetchone() == (500,))


def test_the_sizes_fit_each_other_and_the_estimates(connection: Connection) -> None:
    ((rows, table, indexes, index, key, total, pages, database, by_oid, tablespace),) = connection.execute("""
        SELECT pg_relation_size('parcels'), pg_table_size(oid), pg_indexes_size(oid),
            pg_table_size('parcels_label_key'), pg_relation_size('parcels_pkey', 'main'),
            pg_total_relation_size('parcels'), relpages, pg_database_size(current_database()),
            (SELECT pg_database_size(oid) FROM pg_database WHERE datname = 'txstore'),
            pg_tablespace_size('pg_default')
        FROM pg_class WHERE relname = 'parcels'""")
    assert 500 * 320 < rows <= table < total == table + indexes <= database == by_oid <= tablespace
    assert (indexes, key, pages) == (index, 0, -(-rows // 8192))
    others = "SELECT pg_relation_size('pg_tables'), pg_relation_size('pg_class'), pg_relation_size(1)"
    assert connection.execute(others).fetchone() == (0, None, None)


def test_the_views_have_null_for_what_has_no_meaning(connection: Connection) -> None:
    listed = """SELECT n_live_tup, n_dead_tup, last_vacuum, heap_blks_read, idx_blks_hit
        FROM pg_stat_user_tables AS t JOIN pg_statio_user_tables USING (relid) WHERE t.relname = 'parcels'"""
    assert connection.execute(listed).fetchall() == [(500, None, None, None, None)]
    indexes = "SELECT indexrelname, idx_blks_read FROM pg_statio_user_indexes WHERE relname = 'parcels' ORDER BY 1"
    assert connection.execute(indexes).fetchall() == [("parcels_label_key", None), ("parcels_pkey", None)]


def test_the_estimate_is_there_in_views_transactions_and_beside_tables(connection: Connection) -> None:
    connection.execute("CREATE VIEW estimates AS SELECT relname, reltuples AS rows FROM pg_class")
    with connection.transaction():
        connection.execute("UPDATE parcels SET label = label WHERE id = 1")
        assert connection.execute("SELECT rows FROM estimates WHERE relname = 'parcels'").fetchone() == (500,)
        beside = "SELECT reltuples FROM parcels, pg_class AS c WHERE id = 1 AND c.relname = 'parcels'"
        assert connection.execute(beside).fetchone() == (500,)
    whole = connection.execute("SELECT tableoid::regclass::text, xmin, * FROM pg_class WHERE relname = 'parcels'")
    assert whole.fetchall()[0][0] == "pg_class"


def test_code_still_runs_and_gets_unknown_figures(connection: Connection) -> None:
    connection.execute("""DO $$ BEGIN
        ASSERT (SELECT reltuples = -1 AND pg_total_relation_size(oid) IS NULL FROM pg_class WHERE relname = 'parcels');
        ASSERT (SELECT n_live_tup IS NULL FROM pg_stat_user_tables WHERE relname = 'parcels');
    END $$""")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="pg_table_size"):
        connection.execute("CREATE MATERIALIZED VIEW kept AS SELECT pg_table_size('parcels')")


def test_a_client_without_a_session_gets_unknown_figures(server: SqlServer) -> None:
    listed = """SELECT pg_table_size(relid), pg_database_size(current_database()), n_tup_ins FROM pg_stat_user_tables
        WHERE relname = 'parcels'"""
    with server.cluster.client() as client:
        assert [tuple(row) for row in client.execute(listed).rows] == [(None, None, None)]


def test_the_queries_of_pg_dump_ask_for_no_measurement(connection: Connection) -> None:
    dumped = "SELECT c.tableoid, c.relpages, c.reltuples FROM pg_class c WHERE relname = 'parcels'"
    assert connection.execute(dumped).fetchall() == [(1259, 0, -1)]


def test_the_functions_of_one_relation_agree_with_the_views(connection: Connection) -> None:
    compared = """SELECT pg_stat_get_numscans(relid) = seq_scan, pg_stat_get_tuples_inserted(relid) = n_tup_ins,
        pg_stat_get_numscans('parcels_pkey'::regclass) >= 0 FROM pg_stat_user_tables WHERE relname = 'parcels'"""
    assert connection.execute(compared).fetchall() == [(True, True, True)]


def test_the_size_of_a_database_needs_the_right_to_connect(server: SqlServer, connection: Connection) -> None:
    connection.execute("CREATE DATABASE closed")
    connection.execute("REVOKE CONNECT ON DATABASE closed FROM PUBLIC")
    connection.execute("CREATE ROLE visitor")
    assert connection.execute("SELECT pg_database_size('closed')").fetchone() == (0,)
    connection.execute("SET ROLE visitor")
    assert connection.execute("SELECT pg_table_size('parcels') > 0").fetchone() == (True,)
    assert "closed" not in connection.execute("SELECT txstore_cluster_rows('sizes', '')::text").fetchall()[0][0]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        connection.execute("SELECT pg_database_size('closed')")
    with pytest.raises(psycopg.errors.InvalidCatalogName):
        connection.execute("SELECT pg_database_size('missing')")


@pytest.mark.long
def test_the_counters_cover_every_path_and_outlast_a_node(server: SqlServer) -> None:
    counters = """SELECT seq_scan, seq_tup_read > 0, n_tup_ins, n_tup_upd, n_tup_del, idx_scan
        FROM pg_stat_user_tables WHERE relname = 'counted'"""
    searches = "SELECT indexrelname, idx_scan FROM pg_stat_user_indexes WHERE relname = 'counted' ORDER BY 1"
    with server.connect_avoiding(1) as connection:
        for sql in (
            "CREATE TABLE counted (id int PRIMARY KEY, code int, spare int, note text)",
            "CREATE INDEX by_code ON counted (code)",
            "CREATE INDEX unused ON counted (spare)",
            "INSERT INTO counted SELECT n, n, n, '' FROM generate_series(1, 100) AS n",
            "BEGIN; INSERT INTO counted VALUES (0); ROLLBACK",
            *["SELECT * FROM counted WHERE id = 1", "SELECT * FROM counted WHERE code = 2"] * 3,
            "SELECT count(*) FROM counted WHERE note = ''",
            "SELECT string_agg(md5(note), '') FROM counted",
            "SELECT count(*) FROM counted WHERE id BETWEEN 5 AND 9",
            "SELECT string_agg(md5(note), '') FROM counted WHERE id > 90",
            "UPDATE counted SET note = 'x' WHERE id = 3",
            "DO $$ BEGIN DELETE FROM counted WHERE id = 4; END $$",
            "TRUNCATE counted",
        ):
            connection.execute(sql)
        expected = [(2, True, 100, 1, 100, 10)]
        eventually(
            lambda: connection.execute(counters).fetchall() == expected,
            lambda: str(connection.execute(counters).fetchall()),
        )
        assert connection.execute(searches).fetchall() == [("by_code", 3), ("counted_pkey", 7), ("unused", 0)]
        server.cluster.kill(1)
        server.cluster.start(1)
        assert connection.execute(counters).fetchall() == expected
        connection.execute("CREATE ROLE outsider")
        connection.execute("SET ROLE outsider")
        assert connection.execute(counters).fetchall() == [(2, None, 100, 1, 100, 10)]


def test_a_part_of_a_sum_is_never_shown() -> None:
    old, new = TableSize("old", "s1", 1, 10, 0, id=7), TableSize("new", "s1", 1, 10, 0, id=8)
    sizes = [old, old, new, TableSize("old", "s2", 2, 10, 0, id=7), TableSize("old", "s9", 4, 10, 0, id=7)]
    assert {id: size.rows for id, size in summed(sizes, {"s1", "s2"}, {"s1", "s2", "s9"}).entries.items()} == {7: 3}
    unmeasured = summed(sizes, {"s1", "s2", "s3"}, {"s1", "s2"})
    assert (unmeasured.entries, unmeasured.databases, len(unmeasured.gaps)) == ({}, None, 1)
