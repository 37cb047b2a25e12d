"""Runs a Django application and REST clients through the load balancer, and records their history.

Each transaction reads or appends to three lists. The lists in use move on with time, so that none grows long.
"""

from __future__ import annotations

import itertools
import os
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from random import Random
from typing import Any

import django
import httpx
from django import db
from django.conf import settings
from django.db import models, transaction
from django.db.models.functions import Concat
from psycopg import IsolationLevel

from monitoring.selfcheck.checker.history import HistoryTxn, MicroOp, OpKind
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.errors import TxnOutcome

URL = "https://store.example.com"
LISTS = 1_000
IN_USE = 24
MOVE_S = 5.0
PAUSE_S = 0.2
OWNER = "Confidential Customer"  # every append writes this too, and the capture must not show it
SQL = {
    OpKind.APPEND: "UPDATE shop_ledger SET entries = entries || $2, owner = $3 WHERE id = $1",
    OpKind.LIST: "SELECT entries, owner FROM shop_ledger WHERE id = $1",
}


def rest_client(url: str = URL, token: str = "") -> httpx.Client:
    tls = ssl.create_default_context(cafile=os.path.expanduser("~/ca.crt"))
    headers = {"Authorization": f"Bearer {token or os.environ['API_TOKEN']}"}
    return httpx.Client(base_url=url, verify=tls, headers=headers, timeout=TIMEOUT_S)


def create_model(databases: dict[str, Any]) -> Any:
    # The history is checked for strict serializability, which SQL sessions have only on request.
    databases["default"].setdefault("OPTIONS", {})["isolation_level"] = IsolationLevel.SERIALIZABLE
    settings.configure(DATABASES=databases)
    django.setup()

    class Ledger(models.Model):
        id = models.IntegerField(primary_key=True)
        owner = models.TextField(default="")
        entries = models.TextField(default="")

        class Meta:
            app_label = "shop"

    with db.connection.schema_editor() as editor:
        editor.create_model(Ledger)
    Ledger.objects.bulk_create(Ledger(id=key) for key in range(LISTS))
    db.connection.close()
    return Ledger


def _read(key: Any, entries: str) -> MicroOp:
    return MicroOp(OpKind.LIST, key, tuple(map(int, entries.split())))


class Clients:
    """Runs three clients of each kind between `start` and `stop`. Their times are those of `time.monotonic_ns`.

    The kinds are "django", "rest", and "new", which is Django with a new connection for each transaction.
    """

    def __init__(self, databases: dict[str, Any]) -> None:
        self.history: list[HistoryTxn] = []
        self._ledgers = create_model(databases).objects
        self._numbers = itertools.count()
        self._began = time.monotonic()
        self._stopped = threading.Event()
        self._running: dict[str, Future[None]] = {}

    def start(self) -> None:
        self._stopped.clear()
        pool = ThreadPoolExecutor(9)
        for number in range(3):
            self._running[f"django {number}"] = pool.submit(self._run, f"django {number}", self._django)
            self._running[f"rest {number}"] = pool.submit(self._run, f"rest {number}", _RestTransactions())
            self._running[f"new {number}"] = pool.submit(self._run, f"new {number}", self._on_new_connection)

    def stop(self) -> None:
        self._stopped.set()
        for each in self._running.values():
            each.result()

    def wait_until_served(self) -> None:
        """Waits until every client has committed a transaction that begins after now."""
        now = time.monotonic_ns()

        def waiting() -> set[str]:
            for each in self._running.values():
                assert not each.done(), each.result()
            return self._running.keys() - {txn.process for txn in self.writes() if txn.begun > now}

        eventually(lambda: not waiting(), waiting)

    def writes(self) -> list[HistoryTxn]:
        """Returns the acknowledged transactions, each of which begins with an append."""
        return [
            txn for txn in list(self.history) if txn.outcome == TxnOutcome.HAPPENED and txn.process in self._running
        ]

    def longest_wait_s(self, kind: str, since_ns: int) -> float:
        """Returns the longest time in which one of the clients of a kind had no commit."""
        names = [name for name in self._running if name.startswith(kind)]
        ends = [[txn.ended for txn in self.writes() if txn.process == name and txn.ended > since_ns] for name in names]
        return max(b - a for times in ends for a, b in itertools.pairwise([since_ns, *times])) / 1e9

    def use_password(self, password: str) -> None:
        db.connection.settings_dict["PASSWORD"] = password

    def read_all(self) -> HistoryTxn:
        begun = time.monotonic_ns()
        reads = [_read(each.id, each.entries) for each in self._ledgers.all()]
        db.connection.close()
        return HistoryTxn(next(self._numbers), "final", reads, TxnOutcome.HAPPENED, begun, time.monotonic_ns())

    def _run(self, name: str, transact: Callable[[list[MicroOp]], str]) -> None:
        rng = Random(name)
        while not self._stopped.wait(PAUSE_S):
            first = int((time.monotonic() - self._began) / MOVE_S) % (LISTS - IN_USE)
            operations = [
                MicroOp(OpKind.LIST, key)
                if index and rng.random() < 0.5
                else MicroOp(OpKind.APPEND, key, next(self._numbers))
                for index, key in enumerate(sorted(rng.sample(range(first, first + IN_USE), 3)))
            ]
            begun = time.monotonic_ns()
            outcome = transact(operations)
            self.history.append(HistoryTxn(next(self._numbers), name, operations, outcome, begun, time.monotonic_ns()))

    def _on_new_connection(self, operations: list[MicroOp]) -> str:
        """Connects, runs a query that needs the embedded PostgreSQL, and then the transaction."""
        try:
            with db.connection.cursor() as cursor:
                cursor.execute("SELECT count(*) FROM generate_series(1, 3)")
        except db.OperationalError, db.InterfaceError:
            return TxnOutcome.DID_NOT_HAPPEN
        else:
            return self._django(operations)
        finally:
            db.connection.close()

    def _django(self, operations: list[MicroOp]) -> str:
        outcome = TxnOutcome.DID_NOT_HAPPEN
        try:
            with transaction.atomic():
                for index, (kind, key, value) in enumerate(operations):
                    ledger = self._ledgers.filter(id=key)
                    if kind == OpKind.APPEND:
                        ledger.update(
                            entries=Concat("entries", models.Value(f" {value}"), output_field=models.TextField()),
                            owner=OWNER,
                        )
                    else:
                        operations[index] = _read(key, ledger.get().entries)
                outcome = TxnOutcome.UNKNOWN
        except (db.OperationalError, db.InterfaceError) as error:
            db.connection.close()
            return (
                TxnOutcome.DID_NOT_HAPPEN if getattr(error.__cause__, "sqlstate", "") in ("40001", "40P01") else outcome
            )
        return TxnOutcome.HAPPENED


class _RestTransactions:
    def __init__(self) -> None:
        self._client = rest_client()

    def __call__(self, operations: list[MicroOp]) -> str:
        statements = [
            {"sql": SQL[kind], "params": [key, f" {value}", OWNER] if kind == OpKind.APPEND else [key]}
            for kind, key, value in operations
        ]
        try:
            response = self._client.post("/api/v1/transactions", json={"statements": statements})
        except httpx.TransportError:
            return TxnOutcome.UNKNOWN
        if not response.is_success:
            assert response.status_code in (409, 503, 504) or response.json()["code"] == "results_lost", response.text
            return response.json()["outcome"]
        for index, result in enumerate(response.json()["results"]):
            if operations[index].kind == OpKind.LIST:
                operations[index] = _read(operations[index].key, result["rows"][0][0])
        return TxnOutcome.HAPPENED
