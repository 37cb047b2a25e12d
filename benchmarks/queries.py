"""Measures queries: point reads beside psycopg on one PostgreSQL server, and the latencies of one client."""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import psycopg

from benchmarks import contended, report, store
from txstore.client import Cluster

READ = "SELECT balance FROM accounts WHERE id = $1"
OWNERS = "CREATE TABLE owners (id INT PRIMARY KEY, account INT NOT NULL REFERENCES accounts, name TEXT NOT NULL)"
JOIN = "SELECT name, balance FROM owners JOIN accounts ON accounts.id = account WHERE owners.id = $1"
INSERT = "INSERT INTO owners VALUES ($1, $1, 'an owner')"
SAMPLES = 500


class ReadSubject(store.ClusterSubject):
    """This subject is a cluster with three replicas, whose clients read single rows."""

    is_durable = False  # it writes nothing

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, replicas=3, multiplexed=False, kind="reads")

    def arguments(self) -> dict[str, Any]:
        return super().arguments() | {"module": "queries"}


class PgReads(contended.PostgresSubject):
    """This subject is one PostgreSQL server, whose clients read single rows outside of transactions."""

    name = report.PG_READS
    is_durable = False

    def arguments(self) -> dict[str, Any]:
        return super().arguments() | {"module": "queries"}


class ReadClient:
    """Reads random accounts. `transfer` is the name that the measurement has for any unit of work."""

    def __init__(self, read: Callable[[int], object], close: Callable[[], None], rows: int, rng: Random) -> None:
        self.transfer = lambda: read(rng.randint(1, rows))
        self.close = close


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[ReadClient]:
    def pg_client(rng: Random) -> ReadClient:
        connection = psycopg.connect(arguments["dsn"], autocommit=True)
        sql = READ.replace("$1", "%s").encode()
        return ReadClient(lambda id: connection.execute(sql, [id]).fetchall()[0], connection.close, rows, rng)

    rngs = [Random(f"{process}-{client}") for client in range(clients)]
    if "dsn" in arguments:
        return [pg_client(rng) for rng in rngs]
    cluster = Cluster.connect(arguments["endpoints"], secret=arguments["secret"])
    return [ReadClient(lambda id: cluster.query(READ, [id])[0], cluster.close, rows, rng) for rng in rngs]


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns median milliseconds at one client: of a point read (`read_ms`), of one whose text is new
    (`new_text_ms`), of an INSERT with a foreign key (`insert_ms`), and of a join by key (`join_ms`)."""
    subject = ReadSubject(directory)
    ids = range(1, min(SAMPLES, options.rows) + 1)

    def median_ms(run: Callable[[int], object]) -> float:
        latencies = []
        for id in ids:
            started = time.monotonic()
            run(id)
            latencies.append(time.monotonic() - started)
        return round(statistics.median(latencies) * 1000, 2)

    try:
        subject.start()
        subject.load(options.rows, balance=1)
        with subject.cluster.client() as client:
            client.execute(OWNERS)
            return {
                "read_ms": median_ms(lambda id: client.query(READ, [id])[0]),
                "new_text_ms": median_ms(lambda id: client.query(READ.replace("FROM", f"AS b{id} FROM"), [id])[0]),
                "insert_ms": median_ms(lambda id: client.execute(INSERT, [id])),
                "join_ms": median_ms(lambda id: client.query(JOIN, [id])[0]),
            }
    finally:
        subject.stop()
