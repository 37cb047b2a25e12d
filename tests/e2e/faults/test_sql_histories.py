"""Records histories through the SQL server, over tables with indexes and a foreign key, while nodes fail."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import psycopg
import pytest

from monitoring.selfcheck.checker.dependencies import check
from monitoring.selfcheck.checker.history import HistoryTxn, MicroOp, OpKind
from tests.e2e.faults.histories import FAULT_S, Nemesis, faulty_cluster
from tests.support.sql_server import SqlServer
from tests.support.waiting import eventually
from txstore.errors import TxnOutcome

KEYS = 6
CLIENTS = 5
COMMITS_PER_FAULT = 60
SCHEMA = """
CREATE TABLE lists (id int PRIMARY KEY, code int UNIQUE, items text NOT NULL DEFAULT '');
CREATE TABLE members (id serial PRIMARY KEY, list int REFERENCES lists INITIALLY DEFERRED, value int UNIQUE);
CREATE INDEX ON members (list)"""
_APPEND = "UPDATE lists SET items = items || ' {value}'"
STATEMENTS = [
    (OpKind.APPEND, _APPEND + " WHERE id = {key}"),
    (OpKind.APPEND, _APPEND + ", code = {key} WHERE id = {key}"),
    (OpKind.APPEND, _APPEND + " WHERE code = {key}"),
    (OpKind.INSERT, "INSERT INTO members (list, value) VALUES ({key}, {value})"),
    (OpKind.LIST, "SELECT items FROM lists WHERE id = {key}"),
    (OpKind.LIST, "SELECT items FROM lists WHERE code = {key}"),
    (OpKind.SCAN, "SELECT value FROM members WHERE list = {key}"),
    (OpKind.SCAN, "SELECT value FROM lists JOIN members ON list = lists.id WHERE code = {key}"),
]
AUTOCOMMIT = ""
READ_COMMITTED = "BEGIN ISOLATION LEVEL READ COMMITTED"
SERIALIZABLE = "BEGIN ISOLATION LEVEL SERIALIZABLE"


class Workload:
    def __init__(self, server: SqlServer) -> None:
        self.history: list[HistoryTxn] = []
        self.is_running = True
        self._server = server
        self._numbers = itertools.count()

    def commits(self) -> int:
        return sum(each.outcome == TxnOutcome.HAPPENED for each in list(self.history))

    def client(self, seed: int) -> None:
        rng = Random(seed)
        while self.is_running:
            # A connection ends with its node.
            with suppress(psycopg.OperationalError), self._server.connect() as connection:
                while self.is_running and not connection.closed:
                    begin = rng.choice((AUTOCOMMIT, AUTOCOMMIT, SERIALIZABLE, READ_COMMITTED))
                    self._transaction(connection, rng, begin)

    def _begin(self) -> HistoryTxn:
        number = next(self._numbers)
        return HistoryTxn(number, number, [], TxnOutcome.HAPPENED, time.monotonic_ns(), 0)

    def _end(self, txn: HistoryTxn) -> None:
        txn.ended = time.monotonic_ns()
        self.history.append(txn)

    def _transaction(self, connection: psycopg.Connection[Any], rng: Random, begin: str) -> None:
        """Under READ COMMITTED, each query counts as a transaction of its own, so the keys of a block differ."""
        txn = self._begin()
        try:
            connection.execute(begin)
            for key in rng.sample(range(KEYS), 3 if begin else 1):
                kind, sql = rng.choice(STATEMENTS)
                if kind in (OpKind.APPEND, OpKind.INSERT):
                    txn.operations.append(MicroOp(kind, key, value := next(self._numbers)))
                    connection.execute(sql.format(key=key, value=value))
                    continue
                reader = self._begin() if begin == READ_COMMITTED else txn
                values = [row[0] for row in connection.execute(sql.format(key=key))]
                found = frozenset(values) if kind == OpKind.SCAN else tuple(map(int, values[0].split()))
                reader.operations.append(MicroOp(kind, key, found))
                if reader is not txn:
                    self._end(reader)
            connection.commit()
        except psycopg.OperationalError as error:
            txn.outcome = (
                TxnOutcome.DID_NOT_HAPPEN if error.sqlstate in ("40001", "40P01", "57P01") else TxnOutcome.UNKNOWN
            )
        self._end(txn)
        connection.rollback()


@pytest.mark.fuzz
def test_histories_are_strictly_serializable_under_kills_pauses_and_partitions(tmp_path: Path, seed: int) -> None:
    with (
        faulty_cluster(tmp_path) as cluster,
        SqlServer(cluster, TXSTORE_NODES_AT=",".join(cluster.addresses.values())) as server,  # proxies are for nodes
        ThreadPoolExecutor(CLIENTS) as pool,
    ):
        with server.connect() as connection:
            connection.execute(SCHEMA)
            connection.execute(f"INSERT INTO lists SELECT n, n FROM generate_series(0, {KEYS}) n")
        workload = Workload(server)
        nemesis = Nemesis(cluster, print)
        nemesis.rng.seed(seed)

        def partition() -> None:
            cluster.proxies.isolated = nemesis.rng.choice(cluster.node_ids)
            time.sleep(FAULT_S)
            cluster.proxies.isolated = 0

        def survive(fault: Callable[[], None]) -> None:
            fault()
            goal = workload.commits() + COMMITS_PER_FAULT
            eventually(lambda: workload.commits() >= goal or any(each.done() for each in clients))

        clients = [pool.submit(workload.client, seed + number) for number in range(CLIENTS)]
        try:
            for fault in (lambda: None, nemesis.kill_one, nemesis.stop_one, partition, nemesis.kill_all):
                survive(fault)
        finally:
            workload.is_running = False
        for each in clients:
            each.result()
    verdict = check(workload.history)
    assert verdict.holds, "\n".join(map(str, verdict.anomalies))
    assert all(verdict.edges[kind] for kind in ("ww", "wr", "rw")), verdict.edges
