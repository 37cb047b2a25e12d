"""Keeps the decisions of distributed transactions in a table of the store, with one row for each prepared branch.

A *branch* is the part of a transaction in one database. One transaction of the store inserts all rows of a decision.
From then on, every branch must be committed. A row stays while its database holds the branch, so a database may be down
for days. If recovery cannot prove that the branch has committed, the row stays forever as a *kept decision*.

Recovery forbids a decision that has not arrived. It *fences* the key of the store's transaction, which aborts that
transaction unless it has committed. If there is no key, it inserts an *abort record* under the primary key of the
branch's row, so that a late decision fails as a duplicate. That record stays forever. The store forgets a fence after
`outcomes_kept_ms`, an hour by default, and a decision could slip through then. So a CHECK of the table refuses a
decision that arrives more than EXPIRES after the first PREPARE. *Assumes*: clocks differ by less than EXPIRES.

An *application* is a program with a credential and a user number of its own (txstore/protocol/applications.py). The ids
of its rows begin with that number, and the nodes let it change no others.
"""

from __future__ import annotations

import itertools
import os
import re
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import NamedTuple
from uuid import uuid4

from txstore.atomic.databases import name_of
from txstore.client import Cluster
from txstore.errors import UNIQUE_VIOLATION, ConstraintViolation, NotFound, StoreError, Unavailable
from txstore.protocol import library_sql
from txstore.protocol.applications import decision_owner, decision_prefix
from txstore.protocol.requests import TxnState
from txstore.protocol.workload import TxnSearch

GID_PREFIX = "txstore:"  # begins the names of txstore's prepared transactions
EXPIRES = timedelta(minutes=10)
ABORT_MARKER = "veto"  # an abort record has this in the column `database`
KEPT_MARKER = "kept"  # and a kept decision has this
NEVER = datetime(9999, 1, 1, tzinfo=UTC)  # when these two expire
PAGE = 500  # the most rows that one request reads
DELETE_BATCH_SIZE = 64

_creation_locks: dict[int, threading.Lock] = {}  # by process id, because a fork may inherit one that is held

Insert = tuple[str, list[str | int | datetime]]  # a statement and its parameters
DecisionKey = tuple[str, int]  # the primary key of a row: its id and its number


class Branch(NamedTuple):
    """One database's part of a distributed transaction.

    `prefix` begins the names of all branches of this cluster. `key` can fence the store's transaction; it is "" if that
    transaction only inserts the decision. `row` is the primary key of the branch's row in the decision. `alias` is this
    program's name for the database, and `database` is its identity (databases.py). `prepared` is the time when its
    PREPARE began. `after` is the number of the row whose branch must commit before this one, if there is one.
    """

    prefix: str
    key: str
    row: DecisionKey
    alias: str
    database: str
    prepared: datetime
    after: int | None = None

    @property
    def name(self) -> str:
        """Returns the name of the prepared transaction, as pg_prepared_xacts shows it: `txstore:CLUSTER:KEY:ID:NUMBER`.

        `>AFTER` may follow. Recovery finds all that it needs in this name (`parse`, `predecessor`).
        """
        after = "" if self.after is None else f">{self.after}"
        return f"{self.prefix}{self.key}:{self.row[0]}:{self.row[1]}{after}"


class Location(NamedTuple):
    """Says where a branch was prepared: the identity of the database (databases.py), and the program's name for it."""

    database: str
    name: str


class DecisionRef(NamedTuple):
    """Says which transaction of the store has inserted a decision.

    One transaction may insert several (see group_commit.py), and `position` is the index of this one among them.
    """

    transaction: str
    position: int = 0


def is_branch(name: str, prefix: str) -> bool:
    """Returns whether a prepared transaction belongs to this cluster. Such a name needs no quoting."""
    return re.fullmatch(rf"{prefix}[a-z0-9-]*:[a-z0-9-]+:[0-9]{{1,10}}(>[0-9]{{1,10}})?", name) is not None


def is_inherited(name: str, prefix: str) -> bool:
    """Returns whether a branch was prepared before this cluster was rebuilt by `recover`.

    The id of a rebuilt cluster begins with its former id, so the branch's prefix is a shorter form of `prefix`.
    """
    match = re.match(rf"{GID_PREFIX}[0-9a-f]{{32,}}:", name)
    if match is None:
        return False
    old_prefix = match[0]
    return old_prefix != prefix and prefix.startswith(old_prefix[:-1]) and is_branch(name, old_prefix)


def parse(name: str) -> tuple[str, DecisionKey]:
    """Returns the key and the row in the name of a branch."""
    _, key, id, number = name.partition(">")[0].rsplit(":", 3)
    return key, (id, int(number))


def predecessor(name: str) -> DecisionKey | None:
    """Returns the row of the branch that must commit before the branch with this name, if there is one."""
    after = name.partition(">")[2]
    return (parse(name)[1][0], int(after)) if after else None


@lru_cache(maxsize=1)
def prefix(cluster: Cluster) -> str:
    """Returns the beginning of the names of this cluster's branches, and creates the table if it is missing."""
    cluster_id = cluster.status(wide=False)["cluster_id"]
    if not cluster_id:
        raise Unavailable("the cluster has not begun its work yet; nothing happened")
    if not _has_table(cluster):
        # Schema changes take turns, even if the table exists by then. So only one of the first threads sends one.
        with _creation_locks.setdefault(os.getpid(), threading.Lock()):
            if not _has_table(cluster):
                cluster.execute(library_sql.DECISION_CREATE)
    return f"{GID_PREFIX}{cluster_id}:"


def _has_table(cluster: Cluster) -> bool:
    try:
        cluster.table("txstore_decisions")
    except NotFound:
        return False
    return True


@lru_cache(maxsize=1)
def user(cluster: Cluster) -> int:
    """Returns the user number of this application, or 0 in the cluster's own programs."""
    return int(cluster.status(wide=False).get("user", 0))


def may_settle(cluster: Cluster, name: str) -> bool:
    """Returns whether a prepared transaction is a branch whose decision this program may write."""
    return is_branch(name, prefix(cluster)) and user(cluster) in (0, decision_owner(parse(name)[1][0]))


def new_row(user: int = 0) -> DecisionKey:
    """Returns an unused primary key for a row of this user.

    The rows of a process share their id, which is the table's shard key. So one shard can commit them without a
    two-phase commit in the store.
    """
    id, numbers = _key_sequence(os.getpid())
    # The number must fit into a 32-bit column, so the id changes whenever it wraps around.
    overflows, number = divmod(next(numbers), 1 << 31)
    return f"{decision_prefix(user)}{id}-{overflows}", number


@lru_cache(maxsize=1)
def _key_sequence(pid: int) -> tuple[str, Iterator[int]]:
    """Returns the random id and the counter from which this process makes its keys. `pid` is only the cache's key."""
    return uuid4().hex, itertools.count()


os.register_at_fork(after_in_child=_key_sequence.cache_clear)  # a descendant may get the same process id


def insert(branches: Sequence[Branch]) -> Insert:
    """Returns the statement whose commit decides that these branches commit."""
    values: list[str | int | datetime] = []
    for branch in branches:
        # The values are in the order of `library_sql.DECISION_COLUMNS`.
        values += [*branch.row, branch.database, name_of(branch.alias), branch.prepared, branch.prepared + EXPIRES]
    return library_sql.decision_insert(len(branches)), values


def record_abort(cluster: Cluster, row: DecisionKey, alias: str) -> None:
    """Inserts an abort record unless the row exists already, so that no decision can arrive afterwards."""
    try:
        cluster.execute_many([(library_sql.decision_insert(1), [*row, ABORT_MARKER, name_of(alias), now(), NEVER])])
    except ConstraintViolation as error:
        if error.info.sqlstate != UNIQUE_VIOLATION:  # a decision or another abort record was first
            raise


def find(cluster: Cluster, row: DecisionKey) -> Location | None:
    """Returns where the row's branch was prepared. For an abort record or a kept decision, `database` is the marker."""
    return next((Location(*fields) for fields in cluster.query(library_sql.DECISION_FIND, list(row))), None)


def is_commit(cluster: Cluster, row: DecisionKey) -> bool:
    """Returns whether the row exists and is no abort record, so that its branch must be committed."""
    location = find(cluster, row)
    return location is not None and location.database != ABORT_MARKER


def decided(cluster: Cluster, names: Sequence[str]) -> list[str]:
    """Returns those of these prepared transactions that this cluster has decided to commit."""
    ours = [name for name in names if is_branch(name, prefix(cluster)) or is_inherited(name, prefix(cluster))]
    finds = [(library_sql.DECISION_FIND, list(parse(name)[1])) for name in ours]
    batches = itertools.batched(finds, PAGE, strict=False)
    results = [result.rows for batch in batches for result in cluster.execute_many(batch).results]
    return [name for name, rows in zip(ours, results, strict=True) if rows and rows[0][0] != ABORT_MARKER]


def unfinished_in(cluster: Cluster, row: DecisionKey) -> str:
    """Returns the name of the database that may still have to commit this row's branch, or "" if it has done so."""
    location = find(cluster, row)
    return "" if location is None or location.database in (ABORT_MARKER, KEPT_MARKER) else location.name


def transaction_of(cluster: Cluster, row: DecisionKey) -> str:
    """Returns the id of the transaction that inserted the row, for its trace, or "" if no node remembers it."""
    with suppress(StoreError):
        summaries = cluster.transactions(
            search=TxnSearch("INSERT", "txstore_decisions", f"{row[0]},{row[1]}")
        ).transactions
        return next((summary.id for summary in summaries if summary.state == TxnState.COMMITTED), "")
    return ""


def older_than(cluster: Cluster, age: timedelta, location: Location) -> dict[DecisionKey, Location]:
    """Returns up to PAGE rows that are older than `age` and that this program may change, each with its location.

    They are those of this run of the database, and those with the same name that differ only in the server's run.
    """
    any_run = f"{location.database.rpartition('/')[0]}%"
    params = [location.database, any_run, location.name, now() - age, f"{decision_prefix(user(cluster))}%", PAGE]
    return {(id, number): Location(*fields) for id, number, *fields in cluster.query(library_sql.DECISION_OLD, params)}


def keep(cluster: Cluster, row: DecisionKey, alias: str) -> None:
    """Replaces a decision's row with a kept decision, which commits the branch wherever that may still appear."""
    kept = (library_sql.decision_insert(1), [*row, KEPT_MARKER, name_of(alias), now(), NEVER])
    cluster.execute_many([(library_sql.decision_delete(1), list(row)), kept])


def delete(cluster: Cluster, rows: Collection[DecisionKey]) -> None:
    """Deletes these rows in batches, each with one id and up to DELETE_BATCH_SIZE numbers.

    Such a small statement locks only its rows, and does not wait for one of the node's worker processes.
    """
    for id, group in itertools.groupby(sorted(rows), key=lambda row: row[0]):
        numbers = [number for _, number in group]
        for start in range(0, len(numbers), DELETE_BATCH_SIZE):
            batch = numbers[start : start + DELETE_BATCH_SIZE]
            # Repeating a number pads the batch to a multiple of 16, so the nodes have few different texts to plan.
            batch += batch[:1] * (-len(batch) % 16)
            cluster.execute_many([(library_sql.decision_delete(len(batch)), [id, *batch])])


def now() -> datetime:
    return datetime.now(UTC)
