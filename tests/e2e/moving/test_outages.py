"""A move outlasts the failure of nodes, of its source and of its mover, and stores each row once."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from monitoring.server.moving.record import Phase
from tests.e2e.moving.moves import ADD_NOTE, Move, stop
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.postgres import PostgresServer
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
def source() -> Iterator[PostgresServer]:
    started = PostgresServer("wal_level=logical", "fsync=off")
    try:
        started.start()
        yield started
    finally:
        started.end()


@pytest.fixture
def move(tmp_path: Path, cluster: LocalCluster, source: PostgresServer) -> Iterator[Move]:
    admin = psycopg.connect(source.address, autocommit=True)
    with cluster.operator() as operator, closing(Move(tmp_path, cluster, operator, admin)) as prepared:
        yield prepared
    prepared.admin.close()


def test_each_change_arrives_once_while_the_mover_a_node_and_the_source_are_killed(
    move: Move, cluster: LocalCluster, source: PostgresServer
) -> None:
    mover = move.follow()
    move.source.execute(ADD_NOTE)
    mover.kill()
    move.source.execute(ADD_NOTE)
    mover = move.follow()
    leader = cluster.leader_of("s1")
    move.source.execute(ADD_NOTE)
    cluster.kill(leader)
    move.source.execute(ADD_NOTE)
    eventually(move.are_sides_equal, mover.output)
    cluster.start(leader)

    move.run("cutover", "--yes")
    move.store.execute(ADD_NOTE)
    source.kill()
    move.store.execute(ADD_NOTE)
    source.start()
    move.admin.close()
    move.source.close()
    move.admin = psycopg.connect(source.address, autocommit=True)
    move.source = move.connect()
    eventually(move.are_sides_equal, mover.output)
    assert move.at_source("SELECT count(*) FROM notes") == [(8,)]
    assert move.writable_sides() == {"store"}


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
