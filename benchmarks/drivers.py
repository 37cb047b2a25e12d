"""Measures the SQL server through psycopg. The baseline is one PostgreSQL server with a synchronous standby.

Both sides get the same clients. A transfer is BEGIN, two UPDATEs and COMMIT, in four round trips. A read is one SELECT
by key, outside a transaction.
"""

from __future__ import annotations

import argparse
import resource
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from benchmarks import contended, store
from benchmarks.postgres import Standby
from tests.support.sql_server import SqlServer

TRANSFERS = "transfers"
READS = "reads"
CONNECTIONS = 1_000

_MODULES = {TRANSFERS: "drivers", READS: "queries"}  # these have the clients


class PgwireSubject(store.ClusterSubject):
    """This subject is a cluster with three replicas, and its SQL server. `workload` is TRANSFERS or READS."""

    def __init__(self, directory: Path, workload: str) -> None:
        super().__init__(directory, replicas=3, multiplexed=False)
        self.name = f"sql-{workload}"
        self.is_durable = workload == TRANSFERS
        self._workload = workload
        self._running = ExitStack()

    def start(self) -> None:
        super().start()
        self.server = SqlServer(self.cluster)
        self.server.web.prepare()
        self._running.enter_context(self.server)

    def pids(self) -> list[int]:
        return [*super().pids(), self.server.process.pid]

    def arguments(self) -> dict[str, Any]:
        return {"module": _MODULES[self._workload], "dsn": make_conninfo(**self.server.options())}

    def stop(self) -> None:
        try:
            self._running.close()
        finally:
            super().stop()


class StandbySubject(contended.PostgresSubject):
    """This subject is the baseline. Its clients use PostgreSQL's default isolation level."""

    replicas = 2

    def __init__(self, directory: Path, workload: str) -> None:
        super().__init__(directory)
        self.name = f"standby-{workload}"
        self.is_durable = workload == TRANSFERS
        self._workload = workload
        self.standby = Standby(directory / "p2", self.server)

    def start(self) -> None:
        super().start()
        self.standby.start()

    def facts(self) -> dict[str, Any]:
        return {"servers": [self.server.settings(), self.standby.settings()], "replicas": self.replicas}

    def pids(self) -> list[int]:
        return super().pids() + self.standby.pids()

    def arguments(self) -> dict[str, Any]:
        return {"module": _MODULES[self._workload], "dsn": self.server.dsn}

    def stop(self) -> None:
        super().stop()
        self.standby.stop()


@contextmanager
def side_by_side(directory: Path, standbys: int = 1) -> Iterator[list[str]]:
    """Yields the connection strings of an empty store and of an empty PostgreSQL."""
    subjects = PgwireSubject(directory / "store", READS), StandbySubject(directory, READS)
    with ExitStack() as stack:
        for subject in subjects:
            stack.callback(subject.stop)
            subject.start()
        for number in range(1, standbys):
            standby = Standby(directory / f"p{2 + number}", subjects[1].server)
            stack.callback(standby.stop)
            standby.start()
        yield [subject.arguments()["dsn"] for subject in subjects]


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[contended.SqlClient]:
    def client(rng: Random) -> contended.SqlClient:
        return contended.SqlClient(psycopg.connect(arguments["dsn"]), lambda: store.draw_accounts(rows, rng))

    return [client(Random(f"{process}-{number}")) for number in range(clients)]


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Opens connections that each read one row and stay. Returns their number (`open`), and by how many kB each makes
    the SQL server and the nodes grow (`idle_kb`)."""
    subject = PgwireSubject(directory, READS)
    count = min(CONNECTIONS, options.rows)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        stack.callback(subject.stop)
        subject.start()
        subject.load(count, balance=1)
        before = subject.server.resident_mb()
        for id in range(1, count + 1):
            stack.enter_context(subject.server.connect()).execute("SELECT balance FROM accounts WHERE id = %s", [id])
        return {"open": count, "idle_kb": round((subject.server.resident_mb() - before) * 1024 / count, 1)}
