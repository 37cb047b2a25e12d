"""Tests what scripts/materialized.sql cannot: concurrency, large sizes, backups and the past."""

from __future__ import annotations

import pytest

from tests.support.backups import back_up, restore_from
from tests.support.waiting import eventually
from txstore.protocol import temporary
from txstore.protocol.requests import Request, Statement, StatementContext


def create_temporary_table(store, schema: str) -> None:
    context = StatementContext(search_path=(schema, "public"), temp_schema=schema)
    store.client.submit(Request([Statement("CREATE TEMP TABLE scratch AS SELECT 1", context=context)]))


def temporary_schemas(store) -> set[str]:
    return {temporary.schema_of(each.name) for each in store.client.definitions()} - {""}


@pytest.fixture
def counted(store):
    store.execute("CREATE TABLE source AS SELECT 1 AS n")
    store.execute("CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM source")
    store.execute("INSERT INTO source VALUES (2)")
    return store


def test_a_refresh_locks_what_it_has_read_and_shows_at_its_commit(counted):
    with counted.client.transaction() as txn:
        txn.execute("REFRESH MATERIALIZED VIEW counted")
        assert txn.execute("TABLE counted").rows == [[2]]
        assert counted.execute("TABLE counted").rows == [[1]]
        assert counted.query("SELECT FROM source FOR UPDATE NOWAIT").error == "55P03"
    assert counted.execute("TABLE counted").rows == [[2]]
    assert counted.client.query("TABLE counted", as_of=txn.reply.commit_ts - 1)[0][0] == 1


@pytest.mark.long
def test_a_backup_has_the_rows_of_the_last_refresh_and_nothing_temporary(counted, tmp_path):
    schema = f"{temporary.ALIAS}{1:018}"
    counted.execute("CREATE UNIQUE INDEX ON counted (count)")
    counted.execute("CREATE MATERIALIZED VIEW unfilled AS TABLE counted WITH NO DATA")
    with counted.client.lock(temporary.lock_name(schema), 60):
        create_temporary_table(counted, schema)
        create_temporary_table(counted, f"{temporary.ALIAS}{2:018}")
        archive = back_up(counted.client, tmp_path)
        eventually(lambda: temporary_schemas(counted) == {schema})
    eventually(lambda: not temporary_schemas(counted))
    counted.clear()
    restore_from(counted.client, archive)
    assert counted.execute("SELECT * FROM counted WHERE count = 1").rows == [[1]]
    assert [counted.query(sql).error for sql in ("TABLE unfilled", "DELETE FROM counted")] == ["55000", "42809"]
    assert not temporary_schemas(counted)


@pytest.mark.long
def test_materialized_views_go_through_temporary_files(store):
    store.client.execute("CREATE MATERIALIZED VIEW many AS SELECT generate_series(1, 55000) AS n", timeout=200)
    query = "SELECT max(r) FROM (SELECT rank() OVER (ORDER BY n) AS r FROM many)"
    store.client.execute(f"CREATE TABLE ranked AS {query}", timeout=200)
    assert store.execute("TABLE ranked").rows == [[55_000]]
