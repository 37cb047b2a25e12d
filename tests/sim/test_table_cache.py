"""Tests which reads make a node copy a table."""

from __future__ import annotations

import pytest

from tests.sim.env.timeline import SECOND
from tests.sim.inspection import cached_tables
from tests.sim.lockstep import Client, lockstep

TABLE = ("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t SELECT generate_series(1, 1000)")


@pytest.mark.parametrize(("rows", "copies"), [(60, 1), (10, 0)])
def test_small_reads_lead_to_a_copy_once_their_rows_add_up(rows: int, copies: int) -> None:
    with lockstep(*TABLE, table_cache_rows=100) as cluster:
        client = Client(cluster, 1)
        for _ in range(5):
            answer = client.rows(
                "SELECT cardinality(array_agg(id)) FROM t WHERE id = ANY($1)", list(range(1, rows + 1))
            )
            assert answer == [[rows]]
            cluster.run(SECOND)
        assert cached_tables(client.driver) == copies
