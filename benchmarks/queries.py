"""Measures the rate of point reads beside psycopg on one PostgreSQL server."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import psycopg

from benchmarks import contended, report, store
from txstore.client import Cluster

READ = "SELECT balance FROM accounts WHERE id = $1"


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
