"""Runs transfers between ten hot accounts. The baseline is one PostgreSQL server with SERIALIZABLE and retries.

No client may starve, so the report has the most attempts that one transfer needed. The baseline updates the accounts
in the order of their ids to avoid deadlocks, and retries at once after a conflict.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import psycopg
from psycopg.errors import DeadlockDetected, SerializationFailure

from benchmarks import report
from benchmarks.postgres import CREDIT, DEBIT, PostgresServer, fill, settings_of, total_balance, wal_syncs

HOT_ACCOUNTS = 10


def draw_hot(rng: Random) -> tuple[int, int]:
    """Returns (source, target)."""
    source, target = rng.sample(range(1, HOT_ACCOUNTS + 1), 2)
    return source, target


class PostgresSubject:
    """This subject is one server with all accounts."""

    name = report.PG_HOT
    replicas = 1
    is_durable = True

    def __init__(self, directory: Path) -> None:
        self.server = PostgresServer(directory / "p1")

    def start(self) -> None:
        self.server.start()

    def load(self, rows: int, balance: int) -> None:
        fill(self.server, range(1, rows + 1), balance)

    def total(self) -> int:
        return total_balance([self.server])

    def facts(self) -> dict[str, Any]:
        return settings_of([self.server]) | {"isolation": "serializable"}

    def counters(self) -> dict[str, int]:
        return wal_syncs([self.server])

    def pids(self) -> list[int]:
        return self.server.pids()

    def arguments(self) -> dict[str, Any]:
        return {"module": "contended", "dsn": self.server.dsn}

    def stop(self) -> None:
        self.server.stop()


class SqlClient:
    """One client runs one transfer after another, and retries each until it commits."""

    def __init__(self, connection: psycopg.Connection[Any], draw: Callable[[], tuple[int, int]]) -> None:
        self.connection = connection
        self.draw = draw
        self.most_attempts = 0

    def transfer(self) -> None:
        source, target = self.draw()
        attempts = 1
        while not self._try_transfer(source, target):
            attempts += 1
        self.most_attempts = max(self.most_attempts, attempts)

    def _try_transfer(self, source: int, target: int) -> bool:
        try:
            with self.connection.transaction():
                for account in sorted((source, target)):
                    parameters = (1, account, 1) if account == source else (1, account)
                    cursor = self.connection.execute(DEBIT if account == source else CREDIT, parameters)
                    if cursor.rowcount != 1:
                        raise RuntimeError(f"account {account} was not there or empty")
        except SerializationFailure, DeadlockDetected:
            return False
        return True

    def close(self) -> None:
        self.connection.close()


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[SqlClient]:
    def client(rng: Random) -> SqlClient:
        connection = psycopg.connect(arguments["dsn"])
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        return SqlClient(connection, lambda: draw_hot(rng))

    return [client(Random(f"{process}-{number}")) for number in range(clients)]
