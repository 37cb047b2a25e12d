"""Computes over one snapshot with Parquet files and on real Celery workers. `make analytics` runs Spark too."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date
from decimal import Decimal
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pyarrow.parquet as pq
import pytest

from tests.support.cluster import ROOT, LocalCluster
from tests.support.docs import DOCS, examples
from tests.support.waiting import TIMEOUT_S
from tests.support.web import WebServer
from txstore import JsonFloat
from txstore.client import Cluster
from txstore.errors import BadRequest, LockLost, OutcomeUnknown, Unavailable
from txstore.mapreduce import table, tasks
from txstore.protocol import library_sql

pytestmark = pytest.mark.smoke


NUMBERS = range(200)


class AnalyticsTestbed:
    """Runs programs and one worker at a time on the cluster's data directory. It needs no web server."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.web = WebServer(cluster)
        self.web.prepare()
        self.worker = self.web.start_worker()
        self._environment = {**os.environ, "TXSTORE_HOME": str(cluster.directory)}

    @contextmanager
    def spawn(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        command = [sys.executable, *arguments]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=pipe, stderr=pipe, text=True) as program:
            try:
                yield program
            finally:
                program.kill()

    def run(self, *arguments: str) -> tuple[str, str]:
        """Returns the standard output and the standard error."""
        with self.spawn(*arguments) as program:
            return program.communicate(timeout=TIMEOUT_S)


@pytest.fixture(scope="module")
def client(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        client.execute("CREATE TABLE numbers (id INT PRIMARY KEY)")
        client.load("numbers", [{"id": id} for id in NUMBERS])
        yield client


@pytest.fixture(scope="module")
def testbed(local_cluster: LocalCluster, client: Cluster) -> Iterator[AnalyticsTestbed]:
    testbed = AnalyticsTestbed(local_cluster)
    yield testbed
    testbed.web.stop()


@pytest.fixture
def job(client: Cluster) -> Iterator[str]:
    """Creates a job with a task for s1, which no caller sends."""
    id = uuid4().hex
    ts = client.query("SELECT count(*) FROM numbers").session_token
    definition = table.JobSpec(
        "SELECT id, '' FROM numbers WHERE id < 9", [], "tests.e2e.data.map_functions.refuse", "operator.add", ts
    )
    table.create(client, id, ["s1"], definition)
    yield id
    table.delete(client, id)


@pytest.mark.long
def test_the_methods_of_the_example_agree_while_transfers_run(testbed: AnalyticsTestbed, tmp_path: Path) -> None:
    (command, expected), _ = examples(DOCS / "examples" / "analytics" / "README.md", "sh")
    assert testbed.run(*command.split()[1:], "--parquet", str(tmp_path)) == (expected, "")
    parts = [pq.read_table(file)["id"].to_pylist() for file in tmp_path.iterdir()]
    assert [len(part) > 0 for part in parts] == [True] * 6
    assert sorted(id for part in parts for id in part) == list(range(10_000))
    ((code, expected),) = examples(DOCS / "how-to/mapreduce.md", "python")
    assert testbed.run("-c", code) == (expected, "")


@pytest.mark.long
def test_the_command_unloads_one_shard(testbed: AnalyticsTestbed, client: Cluster, tmp_path: Path) -> None:
    testbed.web.manage("unload", "numbers", str(tmp_path / "s2.parquet"), "--shard", "s2", timeout=TIMEOUT_S)
    ids = pq.read_table(tmp_path / "s2.parquet")["id"].to_pylist()
    assert ids == [id for (id,) in client.stream("SELECT id FROM numbers", shard="s2")]
    assert 0 < len(ids) < len(NUMBERS)


@pytest.mark.long
def test_a_task_runs_again_on_the_same_snapshot_when_its_worker_is_killed(
    testbed: AnalyticsTestbed, client: Cluster, tmp_path: Path
) -> None:
    with testbed.spawn("-m", "tests.e2e.data.map_functions", "die_once", str(tmp_path / "died")) as caller:
        assert testbed.worker.wait(TIMEOUT_S) == -signal.SIGKILL
        client.execute("INSERT INTO numbers SELECT generate_series(1000, 1100)")
        testbed.worker = testbed.web.start_worker()
        output = caller.communicate(timeout=TIMEOUT_S)
    client.execute("DELETE FROM numbers WHERE id >= 1000")
    assert output == (f"{[(0, sum(NUMBERS[::2])), (1, sum(NUMBERS[1::2]))]} (0, 0.0) ({len(NUMBERS)}, 1.0)\n", "")
    assert client.query("SELECT count(*) FROM txstore_map_tasks")[0] == [0]


@pytest.mark.long
def test_an_exception_in_the_map_function_fails_the_job(testbed: AnalyticsTestbed) -> None:
    printed, errors = testbed.run("-m", "tests.e2e.data.map_functions", "refuse", "not this one")
    assert printed == ""
    assert "JobFailed: the task for s" in errors
    assert errors.endswith(" failed: ValueError: not this one\n")


def test_a_task_that_arrives_again_or_after_its_job_does_nothing(client: Cluster, job: str) -> None:
    for each in (job, job, "ended"):
        tasks.attempt(client, each, "s1", ttl=60)
    done = "SELECT attempts, result IS NOT NULL FROM txstore_map_tasks WHERE job = $1"
    assert client.query(done, [job])[:] == [[1, True]]


def test_a_worker_that_has_lost_its_task_stores_nothing_and_attempts_are_limited(client: Cluster, job: str) -> None:
    for _ in range(tasks.MAX_ATTEMPTS):
        with client.lock(table.lock_name(job, "s1"), ttl=60) as lock:
            (task := table.MapTask(client, job, "s1", lock)).begin()
        with pytest.raises(LockLost):
            task.finish({})
    tasks.attempt(client, job, "s1", ttl=60)
    (state,) = table.states(client, job)
    assert not state.is_done
    assert "begun 5 times" in str(state.error)


def test_a_fault_of_the_store_leaves_a_task_open_and_one_of_the_job_fails_it(
    client: Cluster, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for error in (Unavailable("no leader"), OutcomeUnknown("no answer"), LockLost("too slow")):
        monkeypatch.setattr(tasks, "_map_and_reduce", Mock(side_effect=error))
        tasks.attempt(client, job, "s1", ttl=60)
        (state,) = table.states(client, job)
        assert (state.is_done, state.error) == (False, None), error
    monkeypatch.setattr(tasks, "_map_and_reduce", Mock(side_effect=BadRequest("division by zero")))
    tasks.attempt(client, job, "s1", ttl=60)
    (state,) = table.states(client, job)
    assert state.error == "BadRequest: division by zero"


def test_a_user_cannot_choose_the_code_that_workers_run(client: Cluster, job: str) -> None:
    for sql in ("UPDATE txstore_map_tasks SET definition = ''", "DROP TABLE txstore_map_tasks"):
        with pytest.raises(BadRequest, match="permission denied"):
            client.on_behalf_of(1).execute(sql)


@pytest.mark.parametrize("name", ["txstore_map_tasks", "txstore_feeds"])
def test_no_user_reads_the_jobs_and_feed_positions_of_all_databases(client: Cluster, job: str, name: str) -> None:
    client.execute(library_sql.FEED_CREATE)
    user = client.on_behalf_of(1)
    with pytest.raises(BadRequest, match="permission denied"):
        user.query(f"SELECT * FROM {name}")
    with pytest.raises(BadRequest, match="permission denied"):
        user.changes(name)


def test_a_result_reaches_the_caller_as_the_worker_has_computed_it(client: Cluster, job: str) -> None:
    reduced = {
        "pair": (1, (2.5, [Decimal("1.10")])),
        (date(2025, 1, 1), b"\xff"): {9: 1, "9": 2, None: 3, (1, 2): 4},
        "document": [{"__type__": "decimal", "__value__": "1"}, JsonFloat("0.1234567890123456789")],
    }
    with client.lock(table.lock_name(job, "s1"), ttl=60) as lock:
        table.MapTask(client, job, "s1", lock).finish(reduced)
    assert repr(dict(table.result(client, job, "s1"))) == repr(reduced)
