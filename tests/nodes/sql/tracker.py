"""Creates the tables of an issue tracker, for the tests that count the rows which a statement reads."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from tests.nodes.sql.differential import DatabasePair, StoreClient, difference

TICKETS = 1_000
TABLES = f"""
CREATE TABLE teams (id INT PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE tickets (id INT PRIMARY KEY, team INT NOT NULL, owner INT, due INT, title TEXT NOT NULL, parent INT);
CREATE TABLE watchers (id INT PRIMARY KEY, ticket INT NOT NULL, person INT NOT NULL);
CREATE TABLE notes (id INT PRIMARY KEY, ticket INT, author INT, words INT NOT NULL);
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
INSERT INTO notes SELECT n, nullif(n / 2, 400), n % 300, n % 11 FROM generate_series(1, {TICKETS}) AS n"""


def create(databases: DatabasePair) -> None:
    databases.clear()
    for sql in TABLES.split(";"):
        databases.run(sql)


def compare(databases: DatabasePair, sql: str, params: Sequence[Any] = ()) -> None:
    """Asserts that the statement succeeds, with PostgreSQL's answer."""
    theirs, ours = databases.query(sql, params)
    assert not theirs.error, f"{sql}: {theirs}"
    assert not (differs := difference(theirs, ours, is_ordered=False)), f"{sql}{differs}"


def rows_read(store: StoreClient, sql: str, params: Sequence[Any] = ()) -> int:
    """Returns how many rows and index entries the shards look at for the statement."""
    explained = store.explain(sql, params)
    assert not explained.startswith("The shards"), explained
    return sum(map(int, re.findall(r"^Read .*\(rows=(\d+)", explained, re.M)))
