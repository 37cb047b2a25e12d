"""Keeps the record of each move in the store, so that any host can show it, and any mover can resume it.

A record has *parts*, which are rows of their own, because different programs write them at different rates.

*Invariant*: a mover's transaction that changes rows or the state commits only while its token is in the record.
Each mover writes a new token before it reads the state. So no write of an earlier mover, or of an earlier attempt, can
take effect after that read.

The stored times are those of the cluster's timestamps, because the hosts' own clocks may differ.
"""

from __future__ import annotations

import time
from enum import StrEnum
from typing import TypeVar
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from monitoring.server.backups import dump
from monitoring.server.moving.access import submit
from monitoring.server.moving.changes import Table
from monitoring.server.moving.unfit import UnfitTable
from txstore.client import Cluster
from txstore.errors import UNDEFINED_TABLE, StoreError
from txstore.protocol import ids, schema_log
from txstore.protocol.requests import Statement

TIMEOUT_S = 30.0
SILENT_AFTER_S = 6.0  # a mover reports every second
ORDER_LIFETIME_S = 10.0  # the order of a killed command ends after this time

# No backup has a table whose name begins like this one's. A restored record would not fit the source's slot.
_CREATE = """CREATE TABLE IF NOT EXISTS txstore_system_host_moves
    (database TEXT, part TEXT, value TEXT NOT NULL, PRIMARY KEY (database, part))"""
_ADD = "INSERT INTO txstore_system_host_moves VALUES ($1, $2, $3)"
_UPDATE = "UPDATE txstore_system_host_moves SET value = $3 WHERE database = $1 AND part = $2"
_AMEND = f"{_UPDATE} AND strpos(value, $4) > 0"
_READ = "SELECT value FROM txstore_system_host_moves WHERE database = $1 AND part = $2"
_EXPECT = f"{_READ} AND value = $3 FOR SHARE"
_EXPECT_OPEN = f"{_READ} AND value::jsonb ->> 'id' = $3 AND (value::jsonb ->> 'expires_at')::float8 > $4 FOR SHARE"
_DELETE = "DELETE FROM txstore_system_host_moves WHERE database = $1"
_LIST = "SELECT database, part, value FROM txstore_system_host_moves WHERE part IN ('Identity', 'State', 'Progress')"


class Phase(StrEnum):
    """Says how far a move has come. docs/architecture/features.md#moves has the transitions."""

    PREPARING = "preparing"  # the publication, the slot and the schema are being made
    COPYING = "copying"
    FOLLOWING = "following"  # the source takes the writes, and the store follows it
    CUTTING_OVER = "cutting over"
    MOVED = "moved"  # the store takes the writes, and the source follows it
    RETURNING = "returning"
    REOPENING = "reopening"  # the source has all commits, and its write fence is being lifted
    RETURNED = "returned"  # the source takes the writes again, and the store's copy is outdated
    FINISHING = "finishing"
    ABANDONING = "abandoning"


class Action(StrEnum):
    """Lists what a command can ask of the mover."""

    VERIFY = "verify"
    CUTOVER = "cutover"
    BACK = "back"
    FINISH = "finish"
    ABANDON = "abandon"


class Identity(msgspec.Struct):
    """The part that never changes. `name` is that of all objects at the `source`, whose address has no password.

    `source_id` tells the source from another database that the address leads to, as `localhost` does on another host.
    `roles` has the operator's choices for the store's roles, by the source's names. It is None in a move of 0.5.0.
    """

    name: str
    source: str
    source_id: str = ""
    roles: dict[str, str] | None = None


class Token(msgspec.Struct):
    """The part that names the present mover."""

    token: str = ""


class Plan(msgspec.Struct):
    """The part that says what is moved. `fingerprints` describe the source's schema (source/schema_watch.py)."""

    tables: list[Table] = []
    fingerprints: dict[str, str] = {}


class State(msgspec.Struct):
    """The part that changes together with the rows.

    The store has all transactions of the source that have committed below `lsn`. During the copy, `copied_at` has the
    LSN of each complete table's snapshot, by the table's oid. `unfit` has the rows that the store lacks nonetheless.
    `view_versions` is described in materialized_views.py. The last verification has found the `differing_tables`.
    """

    phase: Phase = Phase.PREPARING
    lsn: int = 0
    copied_at: dict[int, int] = {}
    unfit: dict[int, UnfitTable] = {}
    view_versions: dict[int, str] = {}
    differing_tables: list[str] = []


class Progress(msgspec.Struct):
    """The part that the mover reports every second.

    `reported_at` is a time on this host's clock, in seconds since 1970, or 0 before the first report.

    `problem` says why it is waiting, or why it `has_stopped`. `total_rows` is an estimate. `lag_s` is the age of the
    oldest commit that the following side may lack. The slot makes the source keep `slot_bytes` of its log, which has
    grown by `wal_bytes_per_s` lately. The source drops the slot after `slot_room_bytes` more, or never if that is None.
    """

    reported_at: float = 0.0
    host: str = ""
    activity: str = ""
    problem: str = ""
    has_stopped: bool = False
    copied_tables: int = 0
    total_tables: int = 0
    copied_rows: int = 0
    total_rows: int = 0
    lag_s: float = 0.0
    slot_bytes: int = 0
    slot_room_bytes: int | None = None
    wal_bytes_per_s: float = 0.0

    @property
    def is_alive(self) -> bool:
        return not self.has_stopped and time.time() - self.reported_at < SILENT_AFTER_S


class Order(msgspec.Struct):
    """The part in which a command asks for an `action`. The command extends `expires_at` while it waits."""

    id: str = ""
    action: Action = Action.VERIFY
    expires_at: float = 0.0
    accepts_differences: bool = False  # for a cutover


class Answer(msgspec.Struct):
    """The part in which the mover answers the order with this `id`."""

    id: str = ""
    is_success: bool = False
    lines: list[str] = []


Part = TypeVar("Part", bound=msgspec.Struct)


class Summary(msgspec.Struct):
    """Describes the move into `database` for the terminal, the admin and the health check."""

    database: str
    identity: Identity
    state: State
    progress: Progress


def summaries(cluster: Cluster, timeout: float = TIMEOUT_S) -> list[Summary]:
    """Returns all moves, in the order of their databases. Raises a StoreError if the cluster does not answer."""
    by_database: dict[str, dict[str, str]] = {}
    for database, part, value in _query(cluster, _LIST, [], timeout):
        by_database.setdefault(database, {})[part] = value
    return [
        Summary(
            database,
            _decoded(cluster, parts["Identity"], Identity, timeout),
            _decoded(cluster, parts["State"], State, timeout),
            _decoded(cluster, parts["Progress"], Progress, timeout),
        )
        for database, parts in sorted(by_database.items())
    ]


def _cluster_time(cluster: Cluster, timeout: float = TIMEOUT_S) -> float:
    """Returns the seconds since 1970 on the cluster's clock."""
    return ids.time_at(dump.now(cluster, timeout)).timestamp()


def _decoded[Part: msgspec.Struct](cluster: Cluster, value: str, kind: type[Part], timeout: float) -> Part:
    part = msgspec.json.decode(value, type=kind)
    if isinstance(part, Progress) and part.reported_at:
        age_s = _cluster_time(cluster, timeout) - part.reported_at
        part.reported_at = time.time() - age_s
    return part


def _query(cluster: Cluster, sql: str, params: list[str], timeout: float) -> list[list[str]]:
    try:
        return cluster.execute(sql, params, timeout=timeout).rows
    except StoreError as error:
        if error.info.sqlstate != UNDEFINED_TABLE:  # nothing was ever moved
            raise
        return []


class Record:
    """The record of the move into one `database`. The client must be in the default database.

    A mover keeps `state` equal to the stored one, from `take_over` until an error.
    The methods raise a StoreError. That is ExpectationFailed if the record is gone, or if another mover has taken over.
    """

    def __init__(self, cluster: Cluster, database: str) -> None:
        self.cluster = cluster
        self.database = database
        self.state = State()
        self._token = Token()

    def create(self, identity: Identity) -> None:
        """Raises ConstraintViolation if the database has a move already."""
        self.cluster.execute(_CREATE, timeout=TIMEOUT_S)
        parts = [identity, Token(), Plan(), State(), Progress(), Order(), Answer()]
        self._submit([Statement(_ADD, self._params(part)) for part in parts])

    def read(self, kind: type[Part]) -> Part | None:
        """Returns None if the database has no move."""
        for (value,) in _query(self.cluster, _READ, [self.database, kind.__name__], TIMEOUT_S):
            return _decoded(self.cluster, value, kind, TIMEOUT_S)
        return None

    def take_over(self) -> None:
        """Makes this the record of the present mover, and so ends the writes of all earlier ones."""
        self._token = Token(uuid4().hex)
        self._submit([self.saving(self._token)])
        self.state = self.read(State) or self.state  # without a record, the next guard fails

    def advance(self, state: State, *statements: Statement) -> None:
        """Saves the state in one transaction with the statements, which may change the schema."""
        with self.cluster.transaction(timeout=TIMEOUT_S) as txn:
            for statement in statements:
                txn.submit([statement])
            txn.submit([self.guard(), self.saving(state)])
        self.state = state

    def guard(self) -> Statement:
        """Returns the statement that each transaction of a mover must have."""
        return Statement(_EXPECT, self._params(self._token), expect_rows=1)

    def order_guard(self, order: Order) -> Statement:
        """Returns a statement that fails once the order has expired, or was withdrawn or replaced."""
        now = _cluster_time(self.cluster)
        return Statement(_EXPECT_OPEN, [self.database, Order.__name__, order.id, now], expect_rows=1)

    def saving(self, part: msgspec.Struct) -> Statement:
        return Statement(_UPDATE, self._params(part), expect_rows=1)

    def save(self, part: State | Answer) -> None:
        """Saves a part for the mover."""
        self._submit([self.guard(), self.saving(part)])

    def report(self, progress: Progress) -> None:
        """Saves the progress. That needs no token, and neither do the orders."""
        age_s = time.time() - progress.reported_at
        self._submit([self.saving(replace(progress, reported_at=_cluster_time(self.cluster) - age_s))])

    def place(self, order: Order) -> None:
        """Replaces the present order with this one, which is open for ORDER_LIFETIME_S."""
        self._submit([self.saving(self._renewed(order))])

    def renew(self, order: Order) -> None:
        """Begins the order's lifetime again, unless another order has replaced it."""
        self._amend(self._renewed(order))

    def withdraw(self, order: Order) -> None:
        self._amend(replace(order, expires_at=0.0))

    def open_order(self) -> Order | None:
        """Returns the order for which a command is waiting, if there is one."""
        order = self.read(Order)
        if order is None or not order.expires_at or order.expires_at < _cluster_time(self.cluster):
            return None
        answer = self.read(Answer)
        return None if answer is None or answer.id == order.id else order

    def delete(self) -> None:
        self.cluster.execute(schema_log.CREATE_TABLE, timeout=TIMEOUT_S)
        deletions = [Statement(sql, [self.database]) for sql in (_DELETE, schema_log.CLEAR)]
        self._submit([self.guard(), *deletions])

    def _renewed(self, order: Order) -> Order:
        return replace(order, expires_at=_cluster_time(self.cluster) + ORDER_LIFETIME_S)

    def _amend(self, order: Order) -> None:
        self._submit([Statement(_AMEND, [*self._params(order), order.id])])

    def _params(self, part: msgspec.Struct) -> list[str]:
        return [self.database, type(part).__name__, msgspec.json.encode(part).decode()]

    def _submit(self, statements: list[Statement]) -> None:
        submit(self.cluster, statements, TIMEOUT_S)
