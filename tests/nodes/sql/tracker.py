"""Creates the tables of an issue tracker, for the tests that count the rows which a statement reads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import psycopg

from tests.nodes.sql.differential import DatabasePair, StoreClient, difference

TICKETS = 1_000
TABLES = f"""
CREATE TABLE teams (id INT PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE tickets (id INT PRIMARY KEY, team INT NOT NULL, owner INT, due INT, title TEXT NOT NULL, parent INT);
CREATE TABLE watchers (id INT PRIMARY KEY, ticket INT NOT NULL, person INT NOT NULL);
CREATE TABLE notes (id INT PRIMARY KEY, ticket INT, author INT, words INT NOT NULL);
CREATE TABLE labels (id INT PRIMARY KEY, target TEXT NOT NULL);
CREATE INDEX ON labels (target);
CREATE INDEX ON tickets (team, id);
CREATE INDEX ON tickets (owner);
CREATE INDEX ON tickets (due);
CREATE INDEX ON watchers (ticket);
CREATE INDEX ON watchers (person);
CREATE INDEX ON notes (ticket);
CREATE INDEX ON notes (author);
INSERT INTO teams SELECT n, 'team ' || n FROM generate_series(1, 4) AS n;
INSERT INTO tickets SELECT n, 1 + n % 3, CASE WHEN n % 250 > 0 THEN n % 200 END, n * 7 % {TICKETS}, 't' || n,
    CASE WHEN n % 2 = 0 THEN n / 2 END FROM generate_series(1, {TICKETS}) AS n;
INSERT INTO watchers SELECT n, 1 + n * 13 % 800, n % 250 FROM generate_series(1, {TICKETS}) AS n;
INSERT INTO labels SELECT n, coalesce((ARRAY[' 007', '0x1_0', '+9'])[n], n::text) FROM generate_series(1, 500) AS n;
INSERT INTO notes SELECT n, nullif(n / 2, 400), n % 300, n % 11 FROM generate_series(1, {TICKETS}) AS n"""
# A transaction may put off writing its new index entries until it reads that index.
FLUSH = "SELECT FROM tickets WHERE owner = -1"


def create(databases: DatabasePair) -> None:
    databases.clear()
    for sql in TABLES.split(";"):
        databases.run(sql)
    with databases.ours.sql_server().connect() as session:
        session.execute("ANALYZE")


def compare(databases: DatabasePair, sql: str, params: Sequence[Any] = ()) -> None:
    """Asserts that the statement succeeds, with PostgreSQL's answer."""
    theirs, ours = databases.query(sql, params)
    assert not theirs.error, f"{sql}: {theirs}"
    assert not (differs := difference(theirs, ours, is_ordered=False)), f"{sql}{differs}"


def rows_read(store: StoreClient, sql: str, params: Sequence[Any] = ()) -> int:
    """Returns how many rows and index entries the shards look at for the statement."""
    return int(store.explain(sql, params).rpartition("Rows read: ")[2].partition(",")[0])


def blocked_by(store: StoreClient, sql: str, writes: Sequence[str]) -> list[str]:
    """Returns those of the writes that must wait for a serializable transaction which has run `sql`."""
    blocked = []
    with store.sql_server().connect() as reader, store.sql_server().connect() as writer:
        reader.execute("BEGIN ISOLATION LEVEL SERIALIZABLE")
        reader.execute(sql)
        writer.execute("SET lock_timeout = 100")
        for write in writes:
            try:
                with writer.transaction(force_rollback=True):
                    writer.execute(write)
                    writer.execute(FLUSH)
            except psycopg.errors.LockNotAvailable:
                blocked.append(write)
    return blocked
