"""The decisions of distributed transactions: a table of the store, with a row for each database that takes part.

One ordinary transaction of the store inserts all rows of a decision. From then on every part is to be committed. A row
stays while its database holds the part, so a database may be away for days.

A fence of the key forbids a decision that has not come yet, but the store keeps a fence for an hour only. So a decision
expires: the table refuses one that arrives more than EXPIRES after its transaction began to prepare, as when a process
was stopped for a night. *Assumes*: the clocks of programs and nodes differ by less than that.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import NamedTuple
from uuid import uuid4

from monitoring.checks.databases import OWN
from nodes.client import Cluster
from nodes.errors import NotFound, Unavailable
from txstore.atomic.databases import name_of

EXPIRES = timedelta(minutes=10)
TABLE = """CREATE TABLE IF NOT EXISTS txstore_decisions (
    id TEXT, part INT, database TEXT NOT NULL, alias TEXT NOT NULL, prepared TIMESTAMPTZ NOT NULL,
    decided TIMESTAMPTZ NOT NULL DEFAULT now(), expires TIMESTAMPTZ NOT NULL,
    PRIMARY KEY (id, part), CHECK (decided < expires)
) SHARD BY (id)"""
COLUMNS = "id", "part", "database", "alias", "prepared", "expires"
PAGE = 500

Insert = tuple[str, list[str | int | datetime]]
"""A statement and its parameters."""


class Part(NamedTuple):
    """What one database has of a distributed transaction. `key` is what fences it: a client key, or the id of a
    transaction of the store. `database` is the same text for all programs that use this database. `prepared`: when its
    PREPARE began."""

    prefix: str
    key: str
    decision: str
    number: int
    alias: str
    database: str
    prepared: datetime

    @property
    def name(self) -> str:
        """In pg_prepared_xacts, where it must be the only one on that server."""
        return f"{self.prefix}{self.key}:{self.decision}:{self.number}"


@lru_cache(maxsize=1)
def prefix(cluster: Cluster) -> str:
    """What the names of all prepared transactions of this cluster begin with. The table is there afterwards."""
    id = cluster.status(wide=False)["cluster_id"]
    if not id:
        raise Unavailable("the cluster has not begun its work yet; nothing happened")
    try:
        cluster.table("txstore_decisions")
    except NotFound:  # under load, CREATE TABLE waits for seconds, also if there is nothing to do
        cluster.execute(TABLE)
    return f"{OWN}{id}:"


def new_id() -> str:
    return str(uuid4())


def insert(parts: Sequence[Part]) -> Insert:
    """When this statement is committed, all parts are to be."""
    width = len(COLUMNS)
    rows = (", ".join(f"${at + n}" for n in range(1, width + 1)) for at in range(0, width * len(parts), width))
    values: list[str | int | datetime] = []
    for part in parts:
        values += [part.decision, part.number, part.database, name_of(part.alias), part.prepared]
        values.append(part.prepared + EXPIRES)
    return f"INSERT INTO txstore_decisions ({', '.join(COLUMNS)}) VALUES ({'), ('.join(rows)})", values


def is_there(cluster: Cluster, decision: str, number: int) -> bool:
    return len(cluster.query("SELECT id FROM txstore_decisions WHERE id = $1 AND part = $2", [decision, number])) == 1


def of_database(cluster: Cluster, database: str) -> set[tuple[str, int]]:
    """Decision and number of parts that the database is to commit, or has committed; not more than a page of them."""
    rows = cluster.query("SELECT id, part FROM txstore_decisions WHERE database = $1 LIMIT $2", [database, PAGE])
    return {(decision, number) for decision, number in rows}


def delete(cluster: Cluster, done: Collection[tuple[str, int]]) -> None:
    """Of parts that their databases have committed, by decision and number."""
    if done:
        sql = "DELETE FROM txstore_decisions WHERE id = $1 AND part = $2"
        cluster.execute_many([(sql, list(part)) for part in sorted(done)])


def now() -> datetime:
    return datetime.now(UTC)
