"""The copy outlasts the failure of nodes. It keeps what it has copied, and stores each row once."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from monitoring.server.moving.record import Phase
from tests.e2e.moving.moves import Move, stop
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.postgres import server
from tests.support.waiting import eventually
from tests.support.web import WebServer

ROWS = 150_000
SHORT_TIMEOUT = "from monitoring.server.moving import writing; writing.TIMEOUT_S = 3"  # so an outage outlasts a request
SUMMARY = "SELECT count(*), count(DISTINCT n) FROM events"
ROWS_READ = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'events'"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", shards=3, restart_s=None) as started:
        WebServer(started).prepare()
        yield started


@pytest.fixture
def move(tmp_path: Path, cluster: LocalCluster) -> Iterator[Move]:
    with (
        server("wal_level=logical", "fsync=off") as address,
        psycopg.connect(address, autocommit=True) as admin,
        cluster.operator() as operator,
        closing(Move(tmp_path, cluster, operator, admin)) as prepared,
    ):
        yield prepared


@pytest.mark.long
def test_the_copy_goes_on_after_a_leader_and_then_the_majority_were_killed(
    move: Move, cluster: LocalCluster, tmp_path: Path
) -> None:
    def stored_rows() -> int:
        return move.store.execute("SELECT count(*) FROM events").rows[0][0]

    # Without a key, the store would take a batch twice.
    move.source.execute(f"CREATE TABLE events AS SELECT n, md5(n::text) FROM generate_series(1, {ROWS}) AS n")
    (tmp_path / "sitecustomize.py").write_text(SHORT_TIMEOUT)
    move.variables = {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}
    leader = cluster.leader_of("s1")
    other = next(node for node in cluster.node_ids if node != leader)
    mover = move.start_mover()
    eventually(lambda: move.phase == Phase.COPYING and stored_rows(), mover.output)

    cluster.kill(leader)
    rows_at_kill = stored_rows()
    eventually(lambda: stored_rows() > rows_at_kill, mover.output)
    told = len(mover.output())
    cluster.kill(other)
    eventually(lambda: "trying again" in mover.output()[told:], mover.output)
    assert f"{move.database}: {Phase.FOLLOWING}" not in mover.output()
    cluster.start(leader)
    cluster.start(other)

    eventually(lambda: f"{move.database}: {Phase.FOLLOWING}" in mover.output(), mover.output)
    assert move.store.execute(SUMMARY).rows == [[ROWS, ROWS]]
    stop(mover)
    eventually(lambda: move.at_source(ROWS_READ) >= [(ROWS,)])
    assert move.at_source(ROWS_READ) == [(ROWS,)]
