"""These workloads run beside the shop. Each has a `verify`, which asserts and returns one line for the report."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from monitoring.selfcheck.run import WORKLOADS, WorkloadRunner
from monitoring.selfcheck.scratch import ScratchTables
from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive, Timeline
from tests.e2e.faults import histories
from tests.support.backups import restore_from
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.feeds import Replay
from tests.support.processes import die_with_parent
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import StoreError


@contextmanager
def repeating(step: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Repeats `step` in a thread during the block. Its first exception is raised when the block ends."""

    def repeat() -> None:
        while not ended.wait(pause_s):
            step()

    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            future.result()


class Histories:
    """Runs the self-check's workloads in turns, each with two clients at once."""

    def __init__(self, client: Cluster) -> None:
        scratch = ScratchTables(client)
        for workload in WORKLOADS.values():
            scratch.create(workload.tables)
        self._runners = [WorkloadRunner(client, scratch, workload(scratch), 2) for workload in WORKLOADS.values()]
        self._turns = itertools.cycle(self._runners)

    def step(self) -> None:
        runner = next(self._turns)
        with ThreadPoolExecutor() as pool:
            for session in runner.sessions[:-1]:
                pool.submit(runner.run_client, session, 0)

    def verify(self) -> str:
        for runner in self._runners:
            runner.final_read()
        results = [runner.result() for runner in self._runners]
        assert not histories.failures(results), "\n".join(histories.failures(results))
        return f"no anomaly in {sum(each.happened for each in results)} transactions of {len(results)} workloads"


class Feed:
    """Follows a table that is still empty, and whose key is `id`."""

    def __init__(self, client: Cluster, table: str) -> None:
        self._client = client
        self._table = table
        self._replay = Replay("id")
        self._position = client.changes(table).position

    def step(self) -> None:
        try:
            page = self._client.changes(self._table, self._position)
        except StoreError as error:
            if not error.info.retryable:
                raise
        else:
            self._replay.add(page)
            self._position = page.position

    def verify(self) -> str:
        now = dump.now(self._client)
        eventually(lambda: self.step() or self._replay.resolved >= now, "the feed does not catch up")
        replayed = sorted(list(row.values()) for row in self._replay.rows.values())
        assert replayed == sorted(_rows(self._client, self._table)), "the feed does not add up to the table"
        return f"{len(self._replay.changes)} changes came once and in order, and add up to the table"


class Backup:
    """Runs an archiver. Its only full backup precedes the run, so the restore needs the whole log."""

    def __init__(self, cluster: LocalCluster, client: Cluster, folder: Path) -> None:
        self._client = client
        self._folder = folder
        self._timeline = Timeline(Archive(str(folder / "archive")), dump.cluster_id(client))
        variables = {"TXSTORE_BACKUPS": self._timeline.archive.location, "TXSTORE_HOME": str(cluster.directory)}
        command = [*die_with_parent(), sys.executable, "-m", "txstore.server.backups"]
        with (folder / "archiver.log").open("wb") as log:
            self._archiver = subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stderr=log)
        eventually(self._timeline.full_backups, f"there is no full backup; see {folder}")

    def close(self) -> None:
        self._archiver.terminate()
        self._archiver.wait()

    def verify(self) -> str:
        now = dump.now(self._client)
        eventually(lambda: self._timeline.inventory().has(now), f"the archive is behind; see {self._folder}")
        self.close()
        assert len(self._timeline.full_backups()) == 1, "the log had a gap"
        tables = [each.name for each in self._client.tables() if each.name.startswith("grow_")]
        with running_cluster(self._folder / "restored", nodes=1, shards=2, replicas=1) as new, new.client() as copy:
            rows = restore_from(copy, self._timeline.archive).rows
            for table in tables:
                assert sorted(_rows(copy, table)) == sorted(_rows(self._client, table)), f"the copy of {table} differs"
        return f"{rows} rows were restored into a new cluster, and {len(tables)} tables equal their originals"


class Counters:
    """Measures how long one-shot writes to one shard take. None of them may fail."""

    def __init__(self, client: Cluster, rows: int) -> None:
        self._client = client
        self._counts = [0] * rows
        client.execute("CREATE TABLE grow_counter (id bigint PRIMARY KEY, count bigint NOT NULL)")
        client.execute(f"INSERT INTO grow_counter SELECT n, 0 FROM generate_series(0, {rows - 1}) AS n")

    @contextmanager
    def writing_to(self, shard: str) -> Iterator[list[float]]:
        """Yields a list that gets the seconds of each write."""

        def write() -> None:
            row = next(rows)
            began = time.monotonic()
            self._client.execute("UPDATE grow_counter SET count = count + 1 WHERE id = $1", [row])
            seconds.append(time.monotonic() - began)
            self._counts[row] += 1

        seconds: list[float] = []
        found = list(self._client.stream("SELECT id FROM grow_counter", shard=shard))
        rows = itertools.cycle(row for (row,) in found)
        write()
        seconds.clear()  # that write may have had to plan the statement
        with repeating(write, 0.02):
            yield seconds
        for _ in found:
            write()

    def verify(self) -> str:
        assert [count for _, count in sorted(_rows(self._client, "grow_counter"))] == self._counts
        return f"{sum(self._counts)} one-shot writes to splitting shards happened once each, and none failed"


def _rows(client: Cluster, table: str) -> list[list[Any]]:
    return [list(row) for row in client.stream(f"SELECT * FROM {table}")]
