"""Tests which reads make a node copy a table, and what a read of the copy costs."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from nodes.postgres.client.connection import PostgresConnection
from tests.sim.env.timeline import SECOND
from tests.sim.inspection import cached_tables
from tests.sim.lockstep import Client, lockstep

TABLE = ("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t SELECT generate_series(1, 1000)")
COUNT = "SELECT cardinality(array_agg(id)) FROM t WHERE id = ANY($1)"


@pytest.mark.parametrize(("rows", "copies"), [(60, 1), (10, 0)])
def test_small_reads_lead_to_a_copy_once_their_rows_add_up(rows: int, copies: int) -> None:
    with lockstep(*TABLE, table_cache_rows=100) as cluster:
        client = Client(cluster, 1)
        for _ in range(5):
            assert client.rows(COUNT, list(range(1, rows + 1))) == [[rows]]
            cluster.run(SECOND)
        assert cached_tables(client.driver) == copies


def test_rows_that_an_index_finds_count_although_they_fail_the_filter() -> None:
    setup = (
        "CREATE TABLE t (id int PRIMARY KEY, kind int, n int)",
        "INSERT INTO t SELECT id, id % 10, id FROM generate_series(1, 1000) id",
        "CREATE INDEX ON t (kind)",
    )
    with lockstep(*setup, table_cache_rows=1_000) as cluster:
        client = Client(cluster, 1)
        for _ in range(5):
            assert client.rows("SELECT cardinality(array_agg(id)) FROM t WHERE kind = $1 AND n < 20", 3) == [[2]]
            cluster.run(SECOND)
        assert cached_tables(client.driver) == 1


def test_a_text_leaves_the_copies_once_its_reads_are_small_again() -> None:
    with lockstep(*TABLE, table_cache_rows=1_000) as cluster:
        client = Client(cluster, 1)
        for _ in range(4):
            client.rows(COUNT, list(range(1, 101)))
            cluster.run(SECOND)
        cache = client.driver.gateway.table_cache
        with patch.object(cache, "read", wraps=cache.read) as read:
            assert [client.rows(COUNT, [7]) for _ in range(12)] == [[[1]]] * 12
        assert read.call_count == 8


def test_a_repeated_read_of_a_copy_runs_only_prepared_statements_until_its_table_changes() -> None:
    ids = list(range(1, 101))
    with lockstep(*TABLE, table_cache_rows=100) as cluster:
        client = Client(cluster, 1)
        for _ in range(5):
            client.rows(COUNT, ids)
            cluster.run(SECOND)
        for deleted in range(1, 4):
            with patch.object(PostgresConnection, "run", autospec=True, side_effect=PostgresConnection.run) as run:
                assert [client.rows(COUNT, ids) for _ in range(3)] == [[[101 - deleted]]] * 3
            assert run.call_args_list == []
            client.rows("DELETE FROM t WHERE id = $1", deleted)
            assert client.rows(COUNT, ids) == [[100 - deleted]]
        assert cached_tables(client.driver) == 1
