"""Runs real nodes on a small disk that fills up, and without free file descriptors.

Reads must continue, writes must be refused with a reason, and no acknowledged row may be lost. Nodes must not exit, and
must recover by themselves after the cause is gone.
"""

from __future__ import annotations

import os
import resource
import shutil
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from pathlib import Path

import httpx
import psutil
import psycopg
import pytest

from nodes.replicas.consistency_check import DAMAGE
from nodes.storage.reserve import DiskReserve
from tests.support.cluster import LONG_ELECTION_TIMEOUT, LocalCluster, running_cluster, serving
from tests.support.rest import ApiClient
from tests.support.small_disk import filled, mounted
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import DiskFull, StoreError, TxnOutcome

SMALL = {"segment_bytes": 200_000, "compact_bytes": 200_000}
THREE_CHECKS_S = 35
INSERT = "INSERT INTO notes (id, body) VALUES ($1, $2)"
INSERT_ENTRIES = "INSERT INTO entries (account, body) SELECT 1, repeat('x', 20000) FROM generate_series(1, 100)"
AUDIT = """CREATE TABLE deleted (id INT PRIMARY KEY);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO deleted VALUES (OLD.id); RETURN OLD; END';
    CREATE TRIGGER audit AFTER DELETE ON entries FOR EACH ROW EXECUTE FUNCTION audit()"""
WITHOUT_AUDIT = """BEGIN; ALTER TABLE entries DISABLE TRIGGER audit; DELETE FROM accounts;
    ALTER TABLE entries ENABLE TRIGGER audit; COMMIT"""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "disk") as mount_point:
        yield mount_point


class ClusterOnSmallDisks(LocalCluster):
    """Each node has its data and its embedded PostgreSQL on one of the `disks`."""

    disks: dict[int, Path]

    def wrapper_of(self, node: int) -> Sequence[str]:
        return ["env", f"TMPDIR={self.disks[node]}"]


@contextmanager
def on_small_disks(directory: Path, nodes: int = 3) -> Iterator[ClusterOnSmallDisks]:
    constants = {**LONG_ELECTION_TIMEOUT, "watermark_every_ms": 500, "rebalance_after_ms": 500}
    cluster = ClusterOnSmallDisks(directory, nodes, shards=2, constants=constants)
    cluster.disks = {}
    with ExitStack() as stack:
        mounts = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        mounts.chmod(0o755)  # the embedded PostgreSQL runs as nobody
        for node in cluster.node_ids:
            disk = cluster.disks[node] = stack.enter_context(mounted(mounts / f"n{node}"))
            folder = cluster.data_dir(node) / "data"
            folder.mkdir(exist_ok=True)
            folder.symlink_to(shutil.move(folder, disk))
        yield stack.enter_context(serving(cluster))


class Writer:
    """Inserts rows of 20 kB, one after the other."""

    def __init__(self, client: Cluster) -> None:
        self.acknowledged: list[int] = []
        self.refused: list[StoreError] = []
        self._client = client
        self._next = 0
        client.execute("CREATE TABLE notes (id INT PRIMARY KEY, body TEXT NOT NULL)")

    def write(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self.try_one(timeout=2)

    def try_one(self, timeout: float) -> bool:
        self._next += 1
        try:
            self._client.execute(INSERT, [self._next, "x" * 20_000], timeout=timeout)
        except StoreError as error:
            self.refused.append(error)
            return False
        self.acknowledged.append(self._next)
        return True

    def write_acked(self, count: int = 1) -> None:
        """Writes until `count` more rows are acknowledged."""
        for _ in range(count):
            eventually(lambda: self.try_one(TIMEOUT_S), lambda: self.refused[-1])

    def missing(self) -> set[int]:
        """Returns the acknowledged rows that are missing."""
        return set(self.acknowledged) - {row for (row,) in self._client.query("SELECT id FROM notes")}


@pytest.mark.long
def test_the_reserve_gives_a_stable_answer_while_disk_use_is_constant(disk: Path) -> None:
    reserve = DiskReserve(disk)
    responses = []
    for used in [*range(0, 300, 5), *range(300, -1, -5)]:
        with (disk / "filler").open("ab") as file, suppress(OSError):
            file.truncate(used << 20)
            os.posix_fallocate(file.fileno(), 0, max(1, used << 20))
        first, *later = [bool(reserve.check().problem) for _ in range(4)]
        assert later == [first] * 3, f"{used} MiB"
        responses.append(first)
    assert [response for response, _ in groupby(responses)] == [False, True, False]
    assert (disk / "reserve").stat().st_size > 0


@pytest.mark.system
def test_on_a_full_disk_reads_go_on_and_writes_are_refused_until_there_is_room(disk: Path) -> None:
    with running_cluster(disk / "cluster", constants=SMALL) as cluster, cluster.client() as client:
        writer = Writer(client)
        writer.write_acked(50)
        with filled(disk):
            eventually(lambda: all(node["refusal"] for node in cluster.status()["nodes"]))

            def is_refused_by_a_node() -> bool:
                """The client retries until its timeout, so a slow node may not have answered."""
                assert not writer.try_one(timeout=2)
                return "MiB free" in str(writer.refused[-1])

            eventually(is_refused_by_a_node, lambda: writer.refused[-1])
            refusal = writer.refused[-1]
            assert isinstance(refusal, DiskFull)
            assert refusal.info.outcome == TxnOutcome.DID_NOT_HAPPEN
            assert str(disk) in str(refusal)
            assert writer.missing() == set()
        writer.write_acked()
        assert writer.missing() == set()


@pytest.mark.long
@pytest.mark.parametrize(
    "remedy",
    [
        "DELETE FROM accounts",
        pytest.param(WITHOUT_AUDIT, id="DELETE without its trigger"),
        "TRUNCATE entries",
        "DROP TABLE entries",
    ],
)
def test_a_user_who_has_filled_the_disks_of_a_majority_gets_53100_and_can_free_them(
    tmp_path: Path, remedy: str
) -> None:
    with on_small_disks(tmp_path / "cluster") as cluster, SqlServer(cluster) as server:
        server.add_users()
        with server.connect("writer") as connection:
            connection.execute("CREATE TABLE accounts (id SERIAL PRIMARY KEY)")
            connection.execute(
                "CREATE TABLE entries"
                " (id SERIAL PRIMARY KEY, account INT REFERENCES accounts ON DELETE CASCADE, body TEXT)"
            )
            connection.execute("INSERT INTO accounts DEFAULT VALUES")
            is_audited = remedy != "DELETE FROM accounts"
            if is_audited:
                connection.execute(AUDIT)
            for node in (2, 3):  # this leaves them about 70 MB for rows
                free = shutil.disk_usage(cluster.disks[node]).free
                (cluster.disks[node] / "other").write_bytes(bytes(free - (145 << 20)))

            def takes(sql: str) -> bool:
                with suppress(psycopg.errors.DiskFull):  # any other error fails the test
                    connection.execute(sql)
                    return True
                return False

            def stored_bytes() -> int:
                return sum(file.stat().st_size for file in (cluster.data_dir(2) / "data" / "engines").glob("*.db"))

            eventually(lambda: not takes(INSERT_ENTRIES))
            for node in (2, 3):  # otherwise the release of a journal segment could already make enough room
                (cluster.disks[node] / "more").write_bytes(bytes(20 << 20))
            eventually(lambda: not takes(INSERT_ENTRIES))
            assert stored_bytes() > 15 << 20
            if is_audited:
                assert not takes("DELETE FROM accounts")
            connection.execute(remedy)
            eventually(lambda: stored_bytes() < 6 << 20, stored_bytes)
            eventually(lambda: takes("INSERT INTO accounts DEFAULT VALUES"))


@pytest.mark.long
def test_schema_changes_neither_end_nor_stall_a_node_without_a_free_byte(tmp_path: Path) -> None:
    with on_small_disks(tmp_path / "cluster") as cluster, cluster.client(1) as client, cluster.client(3) as at_full:
        writer = Writer(client)
        writer.write_acked(5)
        at_full.query("SELECT count(*) FROM notes")
        with filled(cluster.disks[3], is_greedy=True):
            eventually(lambda: "0 MiB free" in cluster.node_status(3)["refusal"])
            for number in range(20):
                client.execute(f"ALTER TABLE notes ADD c{number} INT")
                client.execute(f"CREATE TABLE t{number} (id INT PRIMARY KEY)")
                writer.write_acked(5)
            for sql in (
                "SELECT c19 FROM notes",
                "CREATE TABLE more (id INT)",
                "SELECT * FROM notes JOIN t19 USING (id)",
            ):
                with pytest.raises(DiskFull):
                    at_full.execute(sql, timeout=10)
        eventually(lambda: not cluster.node_status(3)["refusal"])
        assert at_full.query("SELECT count(*), count(c19) FROM notes")[:] == [[len(writer.acknowledged), 0]]


@pytest.mark.long
def test_the_balancer_moves_the_shards_off_a_full_disk(tmp_path: Path) -> None:
    with on_small_disks(tmp_path / "cluster", nodes=4) as cluster, cluster.operator() as operator:
        writer = Writer(operator)
        writer.write_acked(50)

        def holders() -> list[int]:
            return [node for group in operator.placement().groups if group.slots for node in group.voters]

        full = holders()[0]
        with filled(cluster.disks[full]):
            eventually(lambda: full not in holders(), operator.placement)
            writer.write_acked(5)
        assert writer.missing() == set()


@pytest.mark.long
def test_nothing_is_lost_when_not_even_the_reserve_is_left_and_a_node_is_killed(disk: Path) -> None:
    with running_cluster(disk / "cluster", constants=SMALL) as cluster, cluster.client() as client:
        writer = Writer(client)
        writer.write_acked(50)
        with filled(disk, is_greedy=True):
            writer.write(4)
            cluster.kill(2)
            writer.write(4)
        writer.write_acked()
        cluster.wait_ready(caught_up=True)
        cluster.ignore_failed_starts(2)
        assert writer.missing() == set()


@pytest.mark.long
def test_two_full_disks_do_not_make_the_node_with_room_give_up_its_stores(tmp_path: Path) -> None:
    """The two nodes have the same stale files, so they would outvote the third in the consistency check."""
    cluster = LocalCluster(tmp_path / "cluster")
    with ExitStack() as stack:
        disks = []
        for node in (2, 3):
            folder = cluster.data_dir(node) / "data"
            folder.mkdir(exist_ok=True)
            contents = folder.rename(tmp_path / f"n{node}")
            disks.append(stack.enter_context(mounted(folder)))
            shutil.copytree(contents, folder, dirs_exist_ok=True)
        stack.enter_context(serving(cluster))
        writer = Writer(stack.enter_context(cluster.client()))
        writer.write_acked(50)
        with filled(disks[0], is_greedy=True), filled(disks[1], is_greedy=True):
            writer.write(THREE_CHECKS_S)
        assert writer.refused
        assert not [node for node in cluster.node_ids if DAMAGE in (cluster.data_dir(node) / "log").read_text()]
        writer.write_acked()
        assert writer.missing() == set()


@contextmanager
def without_descriptors(pid: int) -> Iterator[None]:
    """Lowers the process's file limit below its current use, so that it can neither open nor accept anything."""
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    in_use = psutil.Process(pid).num_fds()
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (in_use // 2, limits[1]))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


@pytest.mark.long
def test_a_node_without_free_descriptors_survives_and_catches_up_later(local_cluster: LocalCluster) -> None:
    with local_cluster.client() as client:
        writer = Writer(client)
        writer.write_acked(20)
        local_cluster.is_dirty = True
        with without_descriptors(local_cluster.processes[1].pid):
            writer.write(12)
            assert local_cluster.alive(1)
        writer.write_acked()
        local_cluster.wait_ready(caught_up=True)
        assert writer.missing() == set()
        assert "n1 refuses writes: Too many open files" in (local_cluster.data_dir(1) / "log").read_text()


@pytest.mark.long
def test_a_web_server_without_a_free_descriptor_answers_again_when_it_has_some(local_cluster: LocalCluster) -> None:
    web = WebServer(local_cluster)
    web.start()
    try:
        host, port = web.address.split(":")
        with without_descriptors(web.pids()[0]), ExitStack() as stack:
            for _ in range(50):
                with suppress(OSError):
                    stack.enter_context(socket.create_connection((host, int(port)), timeout=0.2))
            time.sleep(2)

        def is_up() -> bool:
            with suppress(httpx.TransportError):
                return ApiClient(web.address, web.token).request("GET", "/api/v1/cluster").status == 200
            return False

        eventually(is_up)
    finally:
        web.stop()
