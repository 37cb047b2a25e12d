"""GIN indexes find all rows after crashes, splits, restores, undo and the upgrade, and lock their searches."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from monitoring.server.backups.targets import Target
from tests.releases import RELEASES
from tests.support.backups import back_up, restore_from
from tests.support.cluster import LocalCluster, drop_everything, running_cluster
from tests.support.lint import ROOT
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.undo import commit, undo
from tests.support.waiting import eventually
from txstore.client import Cluster

SINGLE_NODE: dict[str, Any] = {"nodes": 1, "shards": 2, "replicas": 1, "restart_s": None}
SCHEMA = (ROOT / "tests/releases/gin.sql").read_text().splitlines()[1:]  # the row n has the tag 'tn'
SEARCHES = ["tags @> '{{t{0}}}'", """data @> '{{"n": {0}}}'""", "id > 0 AND upper(title) LIKE '%NOTE {0}X'"]
RETAG = "UPDATE notes SET tags = '{{t{1}}}', data = '{{\"n\": {1}}}', title = 'note {1}x' WHERE id = {0}"


@pytest.fixture
def notes(client: Cluster) -> Iterator[Cluster]:
    for sql in SCHEMA:
        client.execute(sql)
    yield client
    drop_everything(client)


def reads_few(client: Cluster, condition: str) -> bool:
    ((plans,),) = client.query(f"EXPLAIN (FORMAT JSON) SELECT id FROM notes WHERE {condition}")
    return bool(plans[0]["Plan"]["Rows Read"] < 20)


def found(client: Cluster, number: int) -> list[int]:
    """Returns the ids of the rows with this number in their values, on which all kinds of searches must agree."""
    conditions = [search.format(number) for search in SEARCHES]
    assert all(reads_few(client, condition) for condition in conditions)
    first, *others = [list(client.query(f"SELECT id FROM notes WHERE {each} ORDER BY id")) for each in conditions]
    assert others == [first, first]
    return [id for (id,) in first]


@pytest.mark.long
def test_an_undo_brings_back_the_tokens(notes: Cluster) -> None:
    transaction = commit(notes, RETAG.format(101, 102), "DELETE FROM notes WHERE id = 103")
    assert [found(notes, number) for number in (101, 102, 103)] == [[], [101, 102], []]
    undo(notes, transaction)
    assert [found(notes, number) for number in (101, 102, 103)] == [[101], [102], [103]]


@pytest.mark.long
def test_a_restore_and_a_copy_of_the_table_have_the_tokens(notes: Cluster, tmp_path: Path) -> None:
    # A backup has the entries of this index, because a restore runs no function of a user.
    notes.execute("CREATE FUNCTION twice(n int) RETURNS int[] IMMUTABLE RETURN ARRAY[n, -n]")
    notes.execute("CREATE INDEX ON notes USING gin (twice(id))")
    restore_from(notes, back_up(notes, tmp_path), Target(database="txstore"), "restored")
    restored = notes.in_database("restored")
    assert found(restored, 101) == [101]
    restored.execute("DELETE FROM notes WHERE id = 101")
    restored.execute("INSERT INTO notes (id) VALUES (101)")
    restored.execute("ALTER TABLE notes DROP CONSTRAINT notes_pkey")
    assert [found(restored, number) for number in (101, 102)] == [[], [102]]
    notes.execute("DROP DATABASE restored")


@pytest.mark.usefixtures("notes")
def test_each_isolation_level_sees_its_own_rows_and_serializable_locks_the_search(server: SqlServer) -> None:
    search = "SELECT id FROM notes WHERE tags @> '{t102}' ORDER BY id"
    with server.connect() as reader, server.connect() as writer:
        writer.execute("SET lock_timeout = 100")
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        reader.execute(RETAG.format(101, 102))
        writer.execute(RETAG.format(102, 103))
        writer.execute(RETAG.format(104, 102))
        writer.execute("SET lock_timeout = 0; CREATE TABLE others (id int); SET lock_timeout = 100")
        assert reader.execute(search).fetchall() == [(101,), (102,)]
        reader.execute("ROLLBACK; BEGIN ISOLATION LEVEL SERIALIZABLE")
        assert reader.execute(search).fetchall() == [(104,)]
        for phantom in (RETAG.format(105, 102), "INSERT INTO notes VALUES (999, '{t102}')"):
            with pytest.raises(psycopg.errors.LockNotAvailable):
                writer.execute(phantom)
        writer.execute("UPDATE notes SET title = 'no scan has locked this row' WHERE id = 105")
        reader.execute("ROLLBACK")
        # This index is younger than the snapshot, and so lacks the old version of the row.
        writer.execute("SET lock_timeout = 0; DROP INDEX notes_tags")
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE others")
        writer.execute(RETAG.format(104, 104))
        writer.execute("CREATE INDEX ON notes USING gin (tags)")
        assert reader.execute(search).fetchall() == [(104,)]
        reader.execute("ROLLBACK")


@pytest.mark.long
def test_the_tokens_survive_a_split_and_a_crash(tmp_path: Path) -> None:
    with running_cluster(tmp_path, **SINGLE_NODE) as cluster:
        with cluster.client() as client:
            for sql in SCHEMA:
                client.execute(sql)
            cluster.split("s1", "s2")
            client.execute(RETAG.format(101, 102))
        cluster.kill(1)
        cluster.start(1)
        cluster.wait_ready()
        with cluster.client() as client:
            assert [found(client, number) for number in (101, 102)] == [[], [101, 102]]
            every_tenth = [f"t{number}" for number in range(10, 601, 10)]
            assert len(client.query("SELECT id FROM notes WHERE tags && $1", [every_tenth])) == 60


@pytest.mark.parametrize("release", [*map(long, RELEASES[:-1]), RELEASES[-1]])
def test_the_upgrade_fills_the_indexes_of_a_release(tmp_path: Path, release: str) -> None:
    cluster = LocalCluster(tmp_path, **SINGLE_NODE)
    with tarfile.open(ROOT / "tests/releases" / release / "gin.tar.xz") as archive:
        archive.extractall(cluster.data_dir(1))
    cluster.start_all()
    try:
        cluster.wait_ready()
        with cluster.client() as client:
            moved: list[int] = []

            def is_filled() -> bool:
                """Writes and searches go on meanwhile."""
                moved.append(len(moved) + 1)
                client.execute(f"UPDATE notes SET tags = tags || '{{moved}}' WHERE id = {moved[-1]}")
                assert [
                    id for (id,) in client.query("SELECT id FROM notes WHERE tags @> '{moved}' ORDER BY 1")
                ] == moved
                return all(reads_few(client, search.format(600)) for search in SEARCHES)

            eventually(is_filled)
            assert found(client, 599) == [599]
            assert list(client.query("SELECT obj_description('notes_title'::regclass)")) == [["for the admin"]]
    finally:
        cluster.terminate()
    assert "WARNING" not in (cluster.data_dir(1) / "log").read_text()
