"""Creates the same database in the store and in PostgreSQL by plain DDL, as a move leaves them at its cutover."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import psycopg
from psycopg.conninfo import make_conninfo

from monitoring.server.backups import dump
from monitoring.server.moving import verify, way_back
from monitoring.server.moving.changes import Table
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.source.catalog import list_tables
from monitoring.server.moving.source.snapshots import open_snapshot
from monitoring.server.moving.source.write_fence import raise_write_fence
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster

NAME = "txstore_move_0123abcd"


class Twins:
    """One database on both sides. `store` and `application` are the application's connections to the two."""

    def __init__(self, cluster: Cluster, database: str, address: str, application: Connection, conn: Connection):
        self.cluster = cluster
        self.database = database
        self.store = cluster.in_database(database)
        self.source = Source(address)
        self.application = application
        self.conn = conn
        self.tables: list[Table] = []

    def create(self, statements: Sequence[str]) -> None:
        """Runs the statements on both sides, raises the write fence, and begins the way back."""
        for sql in statements:
            self.application.execute(sql)
        self.commit(*statements)
        self.tables = list_tables(self.conn)
        raise_write_fence(self.conn, NAME, TIMEOUT_S)
        self.application.execute(f"SET txstore.mover = '{NAME}'")  # so that a test can falsify the source
        way_back.begin(self.conn, NAME, dump.now(self.cluster))

    def commit(self, *statements: str) -> int:
        """Runs the statements in one transaction of the store, and returns its commit timestamp."""
        with self.store.transaction() as txn:
            for sql in statements:
                txn.execute(sql)
        assert txn.reply is not None
        return txn.reply.commit_ts

    def way_back(self) -> way_back.WayBack:
        return way_back.WayBack(self.cluster, self.database, self.conn, NAME)

    def position(self) -> int:
        return self.at_source(f"SELECT ts FROM {NAME}.position")[0][0]

    def at_source(self, sql: str) -> list[tuple[Any, ...]]:
        return self.application.execute(sql).fetchall()

    def assert_equal(self, ts: int | str = "") -> None:
        """Compares both sides without the code under test."""
        for table in self.tables:
            sql = f"SELECT ROW(whole.*)::text FROM {table.sql_name} AS whole"
            in_store = Counter(text for (text,) in self.store.stream(sql, as_of=ts))
            assert Counter(text for (text,) in self.at_source(sql)) == in_store, table

    def compare(self, show: verify.Show = lambda step, rows: None) -> verify.Comparison:
        with open_snapshot(self.source) as snapshot:
            return verify.compare(snapshot, self.cluster, self.database, dump.now(self.cluster), self.tables, show)


@contextmanager
def twin_databases(cluster: Cluster, postgres: str) -> Iterator[Twins]:
    """Yields two empty databases, and drops them afterwards."""
    database = f"shop_{uuid4().hex[:8]}"
    address = make_conninfo(postgres, dbname=database, options="-c TimeZone=UTC")
    cluster.execute(f"CREATE DATABASE {database}")
    with psycopg.connect(postgres, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {database}")
        try:
            with psycopg.connect(address, autocommit=True) as application, Source(address).connect() as conn:
                yield Twins(cluster, database, address, application, conn)
        finally:
            admin.execute(f"DROP DATABASE {database} WITH (FORCE)")
    cluster.execute(f"DROP DATABASE {database}")
