"""The queries with which monitoring tools ask about the server get true answers, or empty ones."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import psutil
import psycopg
import pytest

from nodes.recorders.passwords import CUT
from tests.support.cluster import HOST
from tests.support.sql_server import SqlServer

Connection = psycopg.Connection[Any]

WITHOUT_ROWS = """pg_stat_replication pg_replication_slots pg_stat_replication_slots pg_stat_wal_receiver pg_stat_io
    pg_stat_slru pg_stat_subscription pg_stat_user_functions pg_stat_progress_vacuum pg_stat_progress_create_index
    pg_stat_recovery_prefetch pg_ls_tmpdir(1663) pg_stat_get_progress_info('VACUUM')"""
WITH_NULLS = """pg_stat_archiver pg_stat_bgwriter pg_stat_checkpointer pg_stat_wal
    pg_control_checkpoint() pg_current_wal_lsn() age('3'::xid) mxid_age('1')"""


def test_what_the_store_lacks_has_no_rows_or_no_values(connection: Connection) -> None:
    counts = ", ".join(f"(SELECT count(*) FROM {source})" for source in WITHOUT_ROWS.split())
    assert {*connection.execute(f"SELECT {counts}").fetchall()[0]} == {0}
    (row,) = connection.execute(f"SELECT * FROM {', '.join(WITH_NULLS.split())}")
    assert {*row} == {None}
    assert connection.execute("SELECT sum(size) FROM pg_ls_waldir()").fetchall() == [(0,)]
    conflicts = "SELECT confl_lock FROM pg_stat_database_conflicts WHERE datname = current_database()"
    assert connection.execute(conflicts).fetchall() == [(None,)]


def test_no_column_is_null_for_which_postgres_exporter_would_drop_a_database(connection: Connection) -> None:
    connection.execute("SELECT pg_sleep(0.01)")
    required = """SELECT active_time > 0, num_nulls(datid, numbackends, xact_commit, xact_rollback, blks_read, blks_hit,
        tup_returned, tup_fetched, tup_inserted, tup_updated, tup_deleted, conflicts, temp_files, temp_bytes, deadlocks,
        blk_read_time, blk_write_time) FROM pg_stat_database WHERE datname = current_database()"""
    assert connection.execute(required).fetchall() == [(True, 0)]


def test_the_start_of_the_counters_is_also_known_to_its_function(connection: Connection) -> None:
    asked = "SELECT pg_stat_get_db_stat_reset_time(oid) < now() FROM pg_database WHERE datname = current_database()"
    assert connection.execute(asked).fetchall() == [(True,)]


@pytest.mark.parametrize("prepare", [False, True])
def test_a_statement_is_shown_with_its_comments(server: SqlServer, connection: Connection, prepare: bool) -> None:
    connection.execute("CREATE TABLE IF NOT EXISTS commented (id int PRIMARY KEY)")
    shown = "SELECT query FROM pg_stat_activity WHERE pid = %s"
    with server.connect() as other:
        for view in ("cart", "cart", "cart", "pay"):  # a repeated statement takes the short path
            sql = f'/*pga_context={{"view": "{view}"}}*/\nSELECT id FROM commented WHERE id = 1 /*route=\'{view}\'*/'
            other.execute(sql, prepare=prepare)
            ((query,),) = connection.execute(shown, [other.info.backend_pid])
            assert query.replace(" /*", "/*") == sql.replace(" /*", "/*")  # the space before a final comment may go


def test_a_comment_with_a_password_is_not_shown(server: SqlServer, connection: Connection) -> None:
    with server.connect() as other:
        other.execute("-- ALTER ROLE app PASSWORD 'hunter2';\nSELECT 1")
        shown = connection.execute("SELECT query FROM pg_stat_activity WHERE pid = %s", [other.info.backend_pid])
        assert shown.fetchall() == [("-- ALTER ROLE" + CUT,)]


def test_the_limits_that_pg_activity_shows_are_known(connection: Connection) -> None:
    limits = """SELECT current_setting('max_replication_slots'), current_setting('max_logical_replication_workers'),
        current_setting('autovacuum_max_workers')::int > 0"""
    assert connection.execute(limits).fetchall() == [("0", "0", True)]


def test_the_addresses_and_the_start_time_are_those_of_the_sql_server(
    server: SqlServer, connection: Connection
) -> None:
    asked = "SELECT host(inet_client_addr()), host(inet_server_addr()), inet_server_port(), pg_postmaster_start_time()"
    ((*endpoints, start),) = connection.execute(asked)
    assert endpoints == [HOST, HOST, server.port]
    launch_s = psutil.Process(server.process.pid).create_time() - 1  # the kernel rounds the time of its boot
    assert datetime.fromtimestamp(launch_s, UTC) <= start <= datetime.now(UTC)
