"""Compares `distributed_atomic` with plain two-phase commit. Both run one UPDATE on each of two PostgreSQL servers.

The baseline records no decision, so a crash leaves its transactions prepared. Ours runs in a Django project, as for
users, and stores the decision in a cluster with three replicas.
"""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

from benchmarks import postgres, report
from benchmarks.postgres import CREDIT, DEBIT
from benchmarks.store import ClusterSubject
from tests.support.atomic_worker import DATABASES, configure


class PgAtomic(postgres.TwoPhaseSubject):
    name = report.PG_ATOMIC


class AtomicSubject(postgres.TwoPhaseSubject):
    """This subject consists of both servers and the cluster."""

    name = "atomic-3"
    replicas = 3

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / "servers")
        self.store = ClusterSubject(directory / "nodes", self.replicas, multiplexed=False)

    def start(self) -> None:
        super().start()
        self.store.start()

    def facts(self) -> dict[str, Any]:
        return self.store.facts() | super().facts() | {"replicas": self.replicas}

    def counters(self) -> dict[str, int]:
        return {"fsyncs": super().counters()["fsyncs"] + self.store.counters()["fsyncs"]}

    def pids(self) -> list[int]:
        return super().pids() + self.store.pids()

    def arguments(self) -> dict[str, Any]:
        cluster = self.store.cluster
        databases = dict(zip(DATABASES, [server.dsn for server in self.servers], strict=True))
        return {
            "module": "atomic",
            "settings": {"databases": databases, "nodes": cluster.endpoints(), "secret": cluster.secret.decode()},
        }

    def stop(self) -> None:
        self.store.stop()
        super().stop()


class AtomicClient:
    """One client runs one transfer after another."""

    def __init__(self, rows: int, rng: Random) -> None:
        self.rows = rows
        self.rng = rng

    def transfer(self) -> None:
        from django.db import connections

        from txstore.atomic import distributed_atomic

        source, target = postgres.draw_accounts(self.rows, self.rng)
        with distributed_atomic(using=DATABASES):
            for account in sorted((source, target), key=postgres.server_of):
                with connections[DATABASES[postgres.server_of(account)]].cursor() as cursor:
                    if account == source:
                        cursor.execute(DEBIT, (1, account, 1))
                    else:
                        cursor.execute(CREDIT, (1, account))
                    if cursor.rowcount != 1:
                        raise RuntimeError(f"account {account} was not there or empty")

    def close(self) -> None:
        """The connections belong to the thread, and end with it."""


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[AtomicClient]:
    """Configures Django in this process and returns its clients."""
    configure(**arguments["settings"])
    return [AtomicClient(rows, Random(f"{process}-{client}")) for client in range(clients)]
