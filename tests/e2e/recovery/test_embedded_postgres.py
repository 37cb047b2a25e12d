"""Checks that a node survives whatever happens to its embedded PostgreSQL, and that no transaction suffers from it."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from nodes.hangs import KEEP_HUNG
from nodes.postgres.client.connection import MAX_BACKEND_BYTES, PostgresConnection
from nodes.postgres.server.process import PostgresServer
from nodes.workers.priority import KEEP_PRIORITY, MAX_NICENESS
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.logs import log_errors
from tests.support.node_processes import directory_of, kill_all, pids_of
from tests.support.processes import peak_rss_kb
from tests.support.tiers import sampled
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import ExpectationFailed, StoreError, TooLarge

JOIN = "SELECT count(*) FROM counters AS a FULL JOIN counters AS b USING (id)"  # only PostgreSQL has this join
LONG = "SELECT sum(n) FROM generate_series(1, 100000) AS n, generate_series(1, 100000) AS m"
GATHERED_WRITE = "UPDATE counters SET value = value + 1 WHERE id = (SELECT min(id) FROM counters)"


@pytest.fixture(scope="module")
def local_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """The node keeps the processes that these tests stop on purpose."""
    with pytest.MonkeyPatch.context() as monkeypatch, ExitStack() as stack:
        monkeypatch.setenv(KEEP_HUNG, "1")
        cluster = stack.enter_context(
            running_cluster(tmp_path_factory.mktemp("cluster"), nodes=1, shards=2, replicas=1)
        )
        with cluster.client() as client:
            client.execute("CREATE TABLE counters (id INT PRIMARY KEY, value INT NOT NULL)")
            client.execute("INSERT INTO counters VALUES (1, 0), (2, 0)")
        yield cluster
        assert log_errors(cluster.directory) == []


@pytest.fixture(autouse=True)
def server_is_up(client: Cluster) -> None:
    """The test before may have left the server while it was starting again."""
    client.query(JOIN)


def sessions_of(cluster: LocalCluster) -> list[int]:
    return [pid for pid in pids_of(cluster, "postgres") if "txstore worker" in " ".join(psutil.Process(pid).cmdline())]


def test_a_closed_connection_frees_its_trees_without_a_garbage_collection(local_cluster: LocalCluster) -> None:
    """A worker that changes between databases closes one for each statement."""
    connection = PostgresConnection(directory_of(local_cluster))
    reference = weakref.ref(connection)
    connection.close()
    del connection
    assert reference() is None


FAULTS: dict[str, Callable[[LocalCluster], None]] = {
    "the server is killed": lambda cluster: kill_all(pids_of(cluster, "postgres")[:1]),
    "its other processes are killed": lambda cluster: kill_all(pids_of(cluster, "postgres")[1:]),
    "its supervisor is killed": lambda cluster: kill_all(pids_of(cluster, "txstore-pgctl")),
    "its files are deleted": lambda cluster: shutil.rmtree(directory_of(cluster), ignore_errors=True),
}


@pytest.mark.parametrize("fault", sampled(FAULTS, 4))
def test_it_comes_back_and_each_write_happens_once(local_cluster: LocalCluster, client: Cluster, fault: str) -> None:
    client.execute("UPDATE counters SET value = 0")
    server = pids_of(local_cluster, "postgres")[0]
    stop = threading.Event()

    def write() -> list[float]:
        latencies = []
        while not stop.is_set():
            begun = time.monotonic()
            client.execute(GATHERED_WRITE)
            latencies.append(time.monotonic() - begun)
        return latencies

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            assert client.query(JOIN)[0] == [2]
            FAULTS[fault](local_cluster)
            eventually(
                lambda: pids_of(local_cluster, "postgres")[:1] not in ([], [server]), "no new server has started"
            )
            assert client.query(JOIN)[0] == [2]
        finally:
            stop.set()
        latencies = writer.result()
    print(f"the slowest of {len(latencies)} writes took {max(latencies):.2f} s")
    assert client.query("SELECT value FROM counters WHERE id = 1")[0] == [len(latencies)]


def test_an_object_id_of_an_earlier_server_names_nothing(local_cluster: LocalCluster, client: Cluster) -> None:
    """pgAdmin keeps the ids of its tree, and drops whatever has the chosen one by then."""

    def view_ids_of_new_server() -> set[int]:
        server = pids_of(local_cluster, "postgres")[0]
        kill_all([server])
        eventually(lambda: pids_of(local_cluster, "postgres")[:1] not in ([], [server]), "no new server has started")
        return {id for (id,) in client.query("SELECT oid::int8 FROM pg_class WHERE relname IN ('kept', 'obsolete')")}

    client.execute("CREATE VIEW obsolete AS SELECT 1")
    (stale_id,) = view_ids_of_new_server()
    client.execute("DROP VIEW obsolete")
    client.execute("CREATE VIEW kept AS SELECT 1")
    (new_id,) = view_ids_of_new_server()
    client.execute("DROP VIEW kept")
    assert new_id != stale_id


@pytest.mark.long
def test_a_known_simple_statement_does_not_wait_for_it(local_cluster: LocalCluster, client: Cluster) -> None:
    statements = ["SELECT value FROM counters WHERE id = $1", "UPDATE counters SET value = value + 1 WHERE id = $1"]
    for sql in statements:
        client.execute(sql, [1])
    stopped = pids_of(local_cluster, "postgres")
    try:
        for pid in stopped:
            os.kill(pid, signal.SIGSTOP)
        assert [client.execute(sql, [2]).row_count for sql in statements] == [1, 1]
        with pytest.raises(StoreError) as caught:
            client.execute(GATHERED_WRITE, timeout=5)
        assert caught.value.info.outcome == "did_not_happen"
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
    assert client.query(JOIN)[0] == [2]


@pytest.mark.long
def test_a_session_that_does_not_end_is_killed(local_cluster: LocalCluster, client: Cluster) -> None:
    """PostgreSQL has loops that no signal ends. The next worker must do without the database of such a session."""
    sessions = sessions_of(local_cluster)
    assert sessions
    try:
        for pid in sessions:
            os.kill(pid, signal.SIGSTOP)
        for _ in range(len(sessions) + 1):
            with suppress(StoreError):
                client.query(JOIN, timeout=1)
        assert client.query(JOIN)[0] == [2]
        eventually(lambda: set(sessions).isdisjoint(pids_of(local_cluster, "postgres")))
    finally:
        for pid in set(sessions) & set(pids_of(local_cluster, "postgres")):
            os.kill(pid, signal.SIGCONT)


def test_a_statement_that_needs_too_much_memory_fails_alone(local_cluster: LocalCluster, client: Cluster) -> None:
    server = pids_of(local_cluster, "postgres")[0]
    with pytest.raises(TooLarge) as caught:
        client.query("SELECT length(lpad('x', 268000000))")  # it asks for four bytes a character
    assert caught.value.info.sqlstate == "53200"
    assert client.query(JOIN)[0] == [2]
    assert pids_of(local_cluster, "postgres")[0] == server


@pytest.mark.long
def test_a_worker_does_not_take_in_a_huge_result(local_cluster: LocalCluster, client: Cluster) -> None:
    with pytest.raises(TooLarge):
        client.query("SELECT repeat('a', 30000000 + n) FROM generate_series(1, 99) AS n")
    for pid in pids_of(local_cluster, "txstore-worker"):
        assert peak_rss_kb(pid) < 1_200_000
    assert client.query(JOIN)[0] == [2]


@pytest.mark.long
def test_no_statement_leaves_memory_behind_for_the_next(local_cluster: LocalCluster, client: Cluster) -> None:
    """PostgreSQL keeps about 30 kB for each name of a time zone that a session has used."""
    zones = "SELECT count(now() AT TIME ZONE ('<A' || n || '>1')) FROM generate_series(1, 12000) AS n"
    assert client.query(zones)[0] == [12_000]

    def max_bytes() -> int:
        with suppress(psutil.NoSuchProcess):
            return max(psutil.Process(pid).memory_info().data for pid in pids_of(local_cluster, "postgres"))
        return MAX_BACKEND_BYTES

    eventually(lambda: max_bytes() < MAX_BACKEND_BYTES)


@pytest.mark.long
def test_a_killed_statement_frees_its_disk_space(local_cluster: LocalCluster, client: Cluster) -> None:
    def used() -> int:
        listed = subprocess.run(["du", "-sb", *directory_of(local_cluster).glob("data*/base")], capture_output=True)
        return int(listed.stdout.split()[0])

    client.execute("CREATE TABLE IF NOT EXISTS filled (id INT, t TEXT)")
    before = used()
    endless = "EXPLAIN INSERT INTO filled SELECT generate_series(1, 1000000000), repeat('x', 1900)"
    with ThreadPoolExecutor(1) as thread, local_cluster.client() as caller:
        running = thread.submit(caller.execute, endless, timeout=TIMEOUT_S)
        eventually(lambda: used() > before + (50 << 20))
        caller.close()  # the statement goes on, but is not tried again
        kill_all(pids_of(local_cluster, "txstore-worker"))
    assert isinstance(running.exception(), StoreError)
    eventually(lambda: client.query(JOIN) and used() < before + (40 << 20))


@pytest.mark.long
def test_the_node_gets_the_plan_of_a_repeated_text_only_once(local_cluster: LocalCluster, client: Cluster) -> None:
    def peak_kb() -> int:
        return peak_rss_kb(local_cluster.processes[1].pid)

    client.execute(f"CREATE TABLE wide (id INT PRIMARY KEY, {', '.join(f'c{n} INT' for n in range(990))})")
    before = peak_kb()
    text = "SELECT md5(c{}::text) FROM wide WHERE id = 2"
    with pytest.raises(TooLarge, match="plans"):
        client.execute_many([(text.format(n), []) for n in range(200)])
    with pytest.raises(ExpectationFailed):
        client.execute_many([("SELECT md5(c7::text) FROM wide WHERE id = 3", [], 1)] * 1_000)
    assert peak_kb() - before < 100_000
    client.execute("DROP TABLE wide")


@pytest.mark.long
def test_its_files_go_when_the_node_is_killed(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        with cluster.client() as client:
            client.query("SELECT pi()")
        directory = directory_of(cluster)
        cluster.kill(1)
        eventually(lambda: not directory.exists(), f"{directory} is left behind")


@pytest.mark.long
def test_a_node_that_stops_has_ended_it_and_deleted_its_files(tmp_path: Path) -> None:
    """A session is paused, as it may be on a busy machine. PostgreSQL then needs five seconds to end."""
    with running_cluster(tmp_path, nodes=1, shards=1, replicas=1, restart_s=None) as cluster:
        with cluster.client() as client:
            client.query("SELECT pi()")
        directory = directory_of(cluster)
        node = cluster.processes[1]
        os.kill(sessions_of(cluster)[0], signal.SIGSTOP)
    assert node.returncode == 0
    assert not directory.exists()


def test_a_node_without_it_says_what_to_install(local_cluster: LocalCluster, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "nodes", "serve", "--config", str(local_cluster.data_dir(1) / "config.toml")]
    environment = {**os.environ, "TXSTORE_POSTGRES": str(tmp_path)}
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert ended.returncode != 0
    assert "Correct TXSTORE_POSTGRES" in ended.stderr
    assert "Traceback" not in ended.stderr


def test_an_error_of_the_supervisor_stops_the_server_and_does_not_wait_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    server = PostgresServer()
    (shutdown, other_end) = os.pipe()
    monkeypatch.delattr("nodes.postgres.server.process.pidfd_open")
    with open(shutdown), open(other_end, "w"), pytest.raises(NameError):
        server.supervise(shutdown)


def test_its_programs_can_be_stopped_at_once_in_a_background_job() -> None:
    """`sleep` stands for a server that has not yet installed its signal handlers."""
    server = PostgresServer()
    previous = signal.signal(signal.SIGQUIT, signal.SIG_IGN)
    try:
        with server._start("/bin/sleep", str(TIMEOUT_S), stderr=None) as process:
            process.send_signal(signal.SIGQUIT)
        assert process.returncode == -signal.SIGQUIT
    finally:
        signal.signal(signal.SIGQUIT, previous)
        shutil.rmtree(server.socket_dir)


@pytest.mark.long
def test_a_long_statement_loses_its_priority_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reniced() -> list[int]:
        with suppress(ProcessLookupError):
            return [pid for pid in pids_of(cluster, "postgres") if os.getpriority(os.PRIO_PROCESS, pid) == MAX_NICENESS]
        return []

    monkeypatch.delenv(KEEP_PRIORITY)
    with (
        running_cluster(tmp_path, nodes=1, shards=1, replicas=1) as cluster,
        cluster.client() as client,
        ThreadPoolExecutor(1) as pool,
    ):
        assert not reniced()
        pool.submit(client.query, LONG)
        eventually(reniced, "the statement kept its priority")
        client.cancel(client.running().running[0].id)
