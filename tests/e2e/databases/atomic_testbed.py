"""Runs two PostgreSQL servers next to a cluster, and programs that move money between them."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable
from typing import IO

import psycopg

from tests.support.atomic_worker import BALANCE, DATABASES, TABLES
from tests.support.cluster import ROOT, LocalCluster, NotReady
from tests.support.postgres import PostgresServer
from txstore.protocol.applications import DEFAULT_RIGHTS, MONITOR

RESOLVE_S = 5.0


class AtomicTestbed:
    """Each database has its own server. `bare` adds a server that does not allow prepared transactions. The programs
    log to `log`, or else to this process's standard error."""

    def __init__(self, cluster: LocalCluster, *, bare: bool = False, log: IO[str] | None = None) -> None:
        self.cluster = cluster
        self.log = log
        self.servers = {
            alias: PostgresServer("max_prepared_transactions=64", "shared_buffers=16MB") for alias in DATABASES
        }
        if bare:
            self.servers["bare"] = PostgresServer("shared_buffers=16MB")
        self.programs: list[subprocess.Popen[str]] = []

    def __enter__(self) -> AtomicTestbed:
        for server in self.servers.values():
            server.start()
            with psycopg.connect(server.address) as connection:
                connection.execute(TABLES)
        with self.cluster.client() as client:
            client.execute("CREATE TABLE moves (id TEXT PRIMARY KEY)")
        self._secret = self.cluster.application("shop", *DEFAULT_RIGHTS, MONITOR)
        self.recovery = self.program(recovery=True)
        return self

    def __exit__(self, *_: object) -> None:
        for program in self.programs:
            with program:  # closes its pipe and waits for its end
                program.kill()
        for server in self.servers.values():
            server.end()

    def settings(self) -> dict[str, object]:
        return {
            "databases": {alias: server.address for alias, server in self.servers.items()},
            "nodes": self.cluster.endpoints(),
            "secret": self._secret,
        }

    def program(self, **options: object) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "tests.support.atomic_worker", json.dumps(options | self.settings())]
        output = subprocess.DEVNULL if options.get("recovery") else subprocess.PIPE  # an unread pipe would fill up
        self.programs.append(subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=self.log, text=True))
        return self.programs[-1]

    def query(self, alias: str, sql: str, *values: object) -> list[tuple]:
        with psycopg.connect(self.servers[alias].address, autocommit=True) as connection:
            return connection.execute(sql, values).fetchall()

    def prepared(self) -> list[str]:
        return [name for alias in DATABASES for (name,) in self.query(alias, "SELECT gid FROM pg_prepared_xacts")]

    def decisions(self) -> list[str]:
        """Returns the ids of the decisions that are still to be deleted. Abort records and kept decisions stay."""
        with self.cluster.client() as client:
            rows = client.query("SELECT id FROM txstore_decisions WHERE database NOT IN ('veto', 'kept')")
            return [id for (id,) in rows]

    def wait_resolved(self, timeout_s: float = RESOLVE_S) -> float:
        """Returns the seconds until no transaction is prepared. Raises NotReady after `timeout_s`."""
        return _wait_empty("prepared", self.prepared, timeout_s)

    def wait_decisions_deleted(self, timeout_s: float = RESOLVE_S) -> float:
        """Returns the seconds until no decision is left. Raises NotReady after `timeout_s`."""
        return _wait_empty("decided", self.decisions, timeout_s)

    def changes(self, account: int) -> list[int]:
        """Returns how much the account's balance has changed in each database."""
        sql = "SELECT balance - %s FROM accounts WHERE id = %s"
        return [self.query(alias, sql, BALANCE, account)[0][0] for alias in DATABASES]


def _wait_empty(message: str, find: Callable[[], list[str]], timeout_s: float) -> float:
    begun = time.monotonic()
    while found := find():
        if time.monotonic() > begun + timeout_s:
            raise NotReady(f"still {message} after {timeout_s} s: {found[:5]}, {len(found)} in all")
        time.sleep(0.05)
    return time.monotonic() - begun
