"""Runs archivers as processes, with a folder and with a real S3 server."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from monitoring.server.backups import dump, targets
from monitoring.server.backups.archive import HEAD, LOG, Archive, BackupError, Head, Timeline
from monitoring.server.backups.archiver import Archiver
from monitoring.server.backups.targets import Target
from tests.support import s3
from tests.support.admin import AdminClient
from tests.support.backups import restore_from, start_log
from tests.support.cluster import ROOT, LocalCluster, drop_everything, running_cluster
from tests.support.docs import examples
from tests.support.processes import die_with_parent
from tests.support.up import Up, ports, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config.data_dir import DataDir

KEY = "0123456789abcdef" * 2

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Yields a function that starts a process, which is killed after the test."""

    def start_process(*command: str | Path, **variables: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen([*die_with_parent(), *command], cwd=ROOT, env={**os.environ, **variables})
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start_process


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with s3.running_server(tmp_path) as variables:
        s3.use(monkeypatch, variables)
        yield s3.new_bucket()


def start_archiver(start: Start, nodes: LocalCluster, archive: Archive) -> subprocess.Popen[bytes]:
    variables = {"TXSTORE_BACKUPS": archive.location, "TXSTORE_BACKUP_KEY": archive.key}
    return start(sys.executable, "-m", "txstore.server.backups", TXSTORE_HOME=str(nodes.directory), **variables)


def commit_and_wait(client: Cluster, archive: Archive, sql: str) -> None:
    """Returns once the commit can be restored."""
    ts = client.execute_many([(sql, [])]).commit_ts
    timeline = Timeline(archive, dump.cluster_id(client))
    eventually(lambda: any(each.last >= ts for each in timeline.inventory().ranges()), f"the archive has {sql}")


def test_another_archiver_continues_the_log_of_a_paused_one(
    local_cluster: LocalCluster, client: Cluster, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(targets, "ASK_S", TIMEOUT_S)
    first = start_archiver(start, local_cluster, archive := Archive(str(tmp_path)))
    commit_and_wait(client, archive, "CREATE TABLE notes (id int)")
    first.send_signal(signal.SIGSTOP)
    start_archiver(start, local_cluster, archive)
    commit_and_wait(client, archive, "INSERT INTO notes VALUES (1), (2)")
    first.send_signal(signal.SIGCONT)
    wrong = client.execute_many([("DELETE FROM notes", [])]).id
    assert restore_from(client, archive, Target(before=wrong, table="notes"), "copy").rows == 2
    assert len(archive.timelines()[0].inventory().ranges()) == 1


@pytest.mark.long
def test_folders_that_are_not_shared_each_get_a_complete_archive(
    local_cluster: LocalCluster, client: Cluster, start: Start, tmp_path: Path
) -> None:
    client.execute("CREATE TABLE apart (id int)")
    for count, name in enumerate("ab", 1):
        start_archiver(start, local_cluster, archive := Archive(str(tmp_path / name)))
        commit_and_wait(client, archive, "INSERT INTO apart VALUES (1)")
        assert restore_from(client, archive, Target(table="apart"), name).rows == count
    (tmp_path / "a").rename(tmp_path / "unmounted")
    commit_and_wait(client, archive := Archive(str(tmp_path / "a")), "INSERT INTO apart VALUES (1)")
    assert restore_from(client, archive, Target(table="apart"), "again").rows == 3


@pytest.mark.long
def test_an_encrypted_archive_in_s3_outlasts_its_cluster(
    client: Cluster, bucket: str, start: Start, tmp_path: Path
) -> None:
    archive = Archive(bucket, KEY)
    fill = "INSERT INTO notes SELECT repeat('secret', 99) FROM generate_series(1, 3000)"
    with running_cluster(tmp_path / "lost", shards=2) as lost, lost.client() as source:
        first = start_archiver(start, lost, archive)
        commit_and_wait(source, archive, "CREATE TABLE notes (body text)")
        second = start_archiver(start, lost, archive)
        first.kill()
        lost.kill(1)
        lost.wait_ready()
        commit_and_wait(source, archive, fill)
        commit_and_wait(source, archive, "COMMENT ON TABLE notes IS 'the head is now beyond the rows'")
        second.kill()
    drop_everything(client)
    assert restore_from(client, archive).rows == 3_000

    (timeline,) = archive.timelines()
    timeline.delete(timeline.files([LOG]).values())
    with pytest.raises(BackupError, match="is incomplete"):
        restore_from(client, archive, Target(timeline.inventory().end))


@pytest.mark.long
def test_a_lost_file_is_no_longer_offered_and_a_new_full_backup_follows(
    client: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dump, "INLINE_BYTES", 0)
    client.execute_many([(f"CREATE TABLE {name} AS SELECT 1 AS id", []) for name in ("intact", "hit")])
    timeline, log = start_log(client, archive := Archive(str(tmp_path)))
    inserted = client.execute_many([("INSERT INTO hit VALUES (2)", [])]).commit_ts
    log.extend()
    for file in tmp_path.glob("*/*/*"):
        moved = file.rename(tmp_path / "moved")
        assert not timeline.inventory().has(inserted), file
        moved.rename(file)
    max(tmp_path.glob("*/rows/*")).unlink()
    with pytest.raises(BackupError, match="is incomplete"):
        restore_from(client, archive, Target(inserted, table="hit"), "hit_copy")
    assert restore_from(client, archive, Target(inserted, table="intact"), "intact_copy").rows == 1
    Archiver(lambda: client, archive, 7, "test")._maintain(timeline, log)
    log.extend()
    before, after = timeline.read(HEAD, Head).ranges
    assert before.last < inserted < after.first
    assert restore_from(client, archive, Target(table="hit"), "hit_copy").rows == 2


def test_by_default_a_dropped_table_comes_back_and_an_archive_that_is_too_small_keeps_what_it_has(
    tmp_path: Path,
) -> None:
    text = "SELECT string_agg(md5(id || '.' || n), '') FROM generate_series(1, 60) n"
    noise = f"SELECT ({text}) FROM generate_series(1, 1500) id"
    data_dir = DataDir(tmp_path / "data")
    variables = {**ports(), "TXSTORE_NODES": "1", "TXSTORE_REPLICAS": "1", "TXSTORE_LOCAL_BACKUPS_MB": "1"}
    up = Up(data_dir, "up", "--without-celery", **variables)
    try:
        up.wait_ready()
        assert f"the backups are in {data_dir.local_backups}, and do not survive this host" in up.output()
        with Cluster.connect(**data_dir.client_options(), timeout=TIMEOUT_S) as client:
            client.execute("CREATE TABLE notes AS SELECT 7 AS id")
            drop = client.execute_many([("DROP TABLE notes", [])]).id
            command = [sys.executable, ROOT / "manage.py", "restore", "--before", drop, "--table=notes", "--as=notes"]
            subprocess.run(command, env={**os.environ, "TXSTORE_HOME": str(data_dir.path)}, check=True)
            assert client.query("TABLE notes")[:] == [[7]]

            (timeline,) = (archive := Archive(str(data_dir.local_backups))).timelines()
            first = timeline.full_backups()[0]
            client.execute(f"CREATE TABLE noise AS {noise}")  # this is larger than the whole archive
            eventually(lambda: "a full backup does not fit into the 1 MB" in timeline.read(HEAD, Head).error)
            assert timeline.full_backups() == [first]
            assert restore_from(client, archive, Target(before=drop, table="notes"), "again").rows == 1
    finally:
        terminate(up)


@pytest.mark.long
def test_the_commands_of_the_guide_run_and_the_admin_shows_the_range(tmp_path: Path) -> None:
    script = "".join(code for code, _ in examples(ROOT / "docs" / "how-to/backups.md", "sh"))
    data_dir = DataDir(tmp_path / "data")
    variables = ports()
    up = Up(data_dir, **variables)
    try:
        up.wait_ready()
        admin = AdminClient(f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}")
        admin.log_in(data_dir.admin_password())
        eventually(lambda: "What can be restored" in admin.get("/admin/backups/"))
        environment = {**os.environ, **variables, "TXSTORE_HOME": str(data_dir.path)}
        result = subprocess.run(["sh", "-ec", script], cwd=ROOT, env=environment, capture_output=True, text=True)
    finally:
        terminate(up)
    assert result.returncode == 0, result.stderr
    assert "Done: undid 2 rows" in result.stdout
    assert "Restored and compared 2 rows of 1 tables" in result.stdout
