"""Backs up a running cluster, and restores it into another one."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
from django.utils import timezone

from monitoring import collect
from monitoring.checks.base import StatusPoll
from monitoring.checks.rules import BackupAge
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.docs import examples
from txstore.client import Cluster
from txstore.errors import ConstraintViolation
from txstore.server import store
from txstore.server.backups import archive, schema, tasks
from txstore.server.backups.archive import BackupError, RowsDigest
from txstore.server.backups.dump import back_up
from txstore.server.backups.jobs import ParallelJobs
from txstore.server.backups.restore import restore

ACCOUNTS = 6_000  # more rows than one batch has
SCHEMA = [
    "CREATE SCHEMA shop",
    "CREATE TYPE shop.mood AS ENUM ('fine', 'cross; very')",
    "CREATE SEQUENCE falling INCREMENT -2",
    "CREATE SEQUENCE unused START 7",
    "CREATE TABLE accounts (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, balance bigint CHECK (balance > -999))",
    """CREATE TABLE shop."Order's" (account bigint REFERENCES accounts, "No." serial, mood shop.mood, notes jsonb,
        price numeric, twice numeric GENERATED ALWAYS AS (2 * price) STORED, picture bytea, weight real, tags text[],
        PRIMARY KEY (account, "No.")) SHARD BY ("No.")""",
    "CREATE TABLE people (name text PRIMARY KEY, boss text REFERENCES people, mail text UNIQUE, old int)",
    "CREATE TABLE log (line text DEFAULT 'none', at timestamptz)",
    "CREATE TABLE empty (id jsonb PRIMARY KEY)",
    "CREATE VIEW bosses AS SELECT name, boss FROM people GROUP BY name",
    "CREATE TABLE files (id serial PRIMARY KEY, content text)",
    "INSERT INTO files (content) VALUES (repeat('a', 1000000)), (repeat('b', 1900000))",
    "CREATE TABLE deep (value jsonb, padded bpchar DEFAULT 'a  ')",
    "INSERT INTO deep VALUES ((repeat('[', 2000) || repeat(']', 2000))::jsonb)",
    "CREATE TABLE nothing ()",
    "INSERT INTO nothing DEFAULT VALUES",
    "CREATE DOMAIN years AS int CHECK (VALUE >= 0)",
    "ALTER TABLE people DROP old, ADD age years",
    "CREATE INDEX ON people (lower(mail)) WHERE age > 0",
    "ALTER TYPE shop.mood ADD VALUE 'calm' AFTER 'fine'",
    """ALTER TABLE people ADD CHECK (age < 200) NOT VALID, ADD FOREIGN KEY (boss) REFERENCES people NOT VALID,
        CLUSTER ON people_pkey, ALTER age SET STATISTICS 5""",
    "COMMENT ON COLUMN people.mail IS 'private; really'",
    "CREATE TABLE txstore_selfcheck_1 (id serial PRIMARY KEY)",
    f"INSERT INTO accounts (balance) SELECT 100 FROM generate_series(1, {ACCOUNTS})",
    r"""INSERT INTO shop."Order's" (account, mood, notes, price, picture, weight, tags) VALUES
        (1, 'fine', 'null', 1.50, '\x00ff', 'NaN', '{"a b",NULL}'), (2, NULL, NULL, 'NaN', '', 0.1, '[0:0]={x}')""",
    "INSERT INTO people VALUES ('a', 'z', NULL, 1), ('z', NULL, E'é\\n\\r\\u2028', NULL)",
    "INSERT INTO log VALUES (NULL, 'infinity'), ('twice', NULL), ('twice', NULL)",
    "SELECT nextval('falling'), nextval('falling')",
]
TABLES = ("accounts", 'shop."Order\'s"', "people", "log", "empty", "deep", "nothing", "bosses")
MOVE = "UPDATE accounts SET balance = balance + $1 WHERE id = $2"


@pytest.fixture(scope="module")
def nodes(local_cluster: LocalCluster) -> LocalCluster:
    with local_cluster.client() as client:
        for sql in SCHEMA:
            client.execute(sql)
    return local_cluster


@pytest.fixture
def source(nodes: LocalCluster) -> Iterator[Cluster]:
    with nodes.client() as client:
        yield client


@pytest.fixture
def empty(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "target", shards=2) as started:
        yield started


def schema_of(cluster: Cluster) -> list[Any]:
    found = schema.user_definitions(cluster.definitions())
    return sorted((each.name, each.kind, each.script, each.shard_by) for each in found)


def rows_of(cluster: Cluster, table: str, ts: int | str = "") -> list[Any]:
    return sorted(cluster.stream(f"SELECT t::text FROM {table} AS t", as_of=ts))


def test_a_backup_under_load_is_one_snapshot_and_its_restore_survives_a_kill(
    source: Cluster, empty: LocalCluster, tmp_path: Path
) -> None:
    killed = threading.Lock()

    def transfer(*_: object) -> None:
        steps = [(MOVE, [-1, 1]), (MOVE, [1, ACCOUNTS]), ("INSERT INTO log DEFAULT VALUES", [])]
        source.execute_many(steps)

    def kill_once(step: str, rows: int) -> None:
        if step == "loading" and rows and killed.acquire(blocking=False):
            empty.kill(1)

    backup, manifest = back_up(source, tmp_path / "backups", ParallelJobs(show=transfer))
    with empty.client() as target:
        restore(target, backup, ParallelJobs(show=kill_once))
        assert killed.locked()
        assert schema_of(target) == schema_of(source)
        assert not [each for each in target.definitions() if each.name.startswith("txstore_")]
        assert target.table("shop.Order's").shard_by == ["No."]
        for table in TABLES:
            assert rows_of(target, table) == rows_of(source, table, manifest.ts), table
        assert rows_of(target, "accounts") != rows_of(source, "accounts")
        next_values = "SELECT nextval('falling'), nextval('unused'), nextval('accounts_id_seq')"
        assert target.execute(next_values).rows == [[-5, 7, ACCOUNTS + 1]]
        with pytest.raises(ConstraintViolation):
            target.execute("DELETE FROM people WHERE name = 'z'")


@pytest.mark.long
def test_damage_is_refused_and_wrong_rows_are_found(source: Cluster, empty: LocalCluster, tmp_path: Path) -> None:
    backup, manifest = back_up(source, tmp_path / "backups", ParallelJobs())
    with pytest.raises(BackupError, match=r"already has the .* Nothing was restored"):
        restore(source, backup, ParallelJobs())
    with empty.client() as target:
        for file in backup.iterdir():
            intact = file.read_bytes()
            file.write_bytes(b"?" + intact[1:])
            with pytest.raises(BackupError, match=r"is damaged.* Nothing was restored"):
                restore(target, backup, ParallelJobs())
            file.write_bytes(intact)
        assert target.definitions() == []
        first = manifest.tables[0]
        manifest.tables[0] = msgspec.structs.replace(first, rows=RowsDigest(first.rows.count, "0"))
        archive.write_manifest(backup, manifest)
        with pytest.raises(BackupError, match=r"accounts differs from the backup.* The restore is incomplete"):
            restore(target, backup, ParallelJobs())


@pytest.mark.long
def test_a_backup_has_a_table_that_is_dropped_meanwhile(source: Cluster, tmp_path: Path) -> None:
    source.execute("CREATE TABLE meanwhile (id int)")
    source.execute("INSERT INTO meanwhile VALUES (1)")
    _, manifest = back_up(
        source, tmp_path, ParallelJobs(1, lambda *_: source.execute("DROP TABLE IF EXISTS meanwhile"))
    )
    assert [each.rows.count for each in manifest.tables if each.table == "meanwhile"] == [1]


def test_a_backup_that_fails_leaves_nothing_and_deletes_nothing(source: Cluster, tmp_path: Path) -> None:
    def fail(*_: object) -> None:
        raise BackupError("it has failed")

    backup, _ = back_up(source, tmp_path, ParallelJobs())
    with pytest.raises(BackupError, match="it has failed"):
        back_up(source, tmp_path, ParallelJobs(1, fail), keep=1)
    with archive.locked(tmp_path), pytest.raises(BackupError, match="another backup is being written"):
        back_up(source, tmp_path, ParallelJobs())
    assert [each for each in tmp_path.iterdir() if each.is_dir()] == [backup]


def test_the_schedule_keeps_the_newest_backups_and_the_check_evaluates_their_age(
    source: Cluster, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def state() -> str:
        return BackupAge().evaluate(collect.backups(), {})[0].state

    def backdate(hours: int) -> None:
        for name in archive.list_backups(tmp_path):
            earlier = archive.time_of(name) - timedelta(hours=hours)
            (tmp_path / name).rename(tmp_path / f"{earlier:%FT%H%M%S.%fZ}_{archive.cluster_of(name)}")

    monkeypatch.setattr(store, "cluster", lambda: source)
    tasks.back_up()
    assert state() == "ok"
    settings.BACKUPS = tmp_path
    (tmp_path / "of someone else").mkdir()
    (foreign := tmp_path / f"{timezone.now():%FT%H%M%S.%fZ}_another").mkdir()
    monkeypatch.setattr(collect, "status", lambda: StatusPoll(None, last=source.status(wide=False)))
    assert state() == "warn"
    foreign.rmdir()
    for before, count, hours in [("warn", 1, 23), ("ok", 1, 4), ("warn", 2, 51), ("fail", 2, 0)]:
        assert state() == before
        tasks.back_up(every_hours=24, keep=2)
        assert (state(), len(archive.list_backups(tmp_path))) == ("ok", count)
        backdate(hours)
    assert (tmp_path / "of someone else").exists()


def test_backups_of_a_former_cluster_or_of_the_future_stay_and_are_not_chosen(source: Cluster, tmp_path: Path) -> None:
    others = [tmp_path / "2020-01-01T000000.000000Z_former", tmp_path / "2999-01-01T000000.000000Z_former"]
    for each in others:
        each.mkdir()
    backup, _ = back_up(source, tmp_path, ParallelJobs(), keep=1)
    assert all(each.exists() for each in others)
    assert archive.find_backup(tmp_path, must_be_unambiguous=False) == backup
    with pytest.raises(BackupError, match="several clusters"):
        archive.find_backup(tmp_path, must_be_unambiguous=True)


@pytest.mark.long
def test_the_commands_of_the_guide_run(nodes: LocalCluster) -> None:
    script = "".join(code for code, _ in examples(ROOT / "docs" / "how-to/backups.md", "sh")) + "rm -r $BACKUPS"
    environment = {**os.environ, "TXSTORE_HOME": str(nodes.directory)}
    result = subprocess.run(["sh", "-ec", script], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "in a temporary cluster" in result.stdout
