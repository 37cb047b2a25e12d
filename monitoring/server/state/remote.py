"""Reads and writes the store's system table that has the rows which all hosts share, such as users and tokens.

Each row has the name of its table in SQLite as `kind`, its primary key as `key`, and its columns as JSON in `data`.

One further row, the *head*, has a version of each shared table. Versions are random, so a replica also notices when a
restore or a recovery has put older rows back.

*Invariant*: each write also replaces the head, by compare-and-set in the same transaction. So it happens only if its
writer has seen the newest head, and the writes of all hosts are serialized.
"""

import math
import time
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from monitoring.server import store
from monitoring.server.state.tables import Changes, Rows
from txstore.errors import UNDEFINED_TABLE, ConstraintViolation, ExpectationFailed, StoreError, TxnOutcome
from txstore.protocol import audit, library_sql
from txstore.protocol.database_commands import set_locale_sql
from txstore.protocol.requests import MAX_TIMEOUT_MS, Request, Statement
from txstore.protocol.roles import STATE_TABLE

QUICK_TIMEOUT_S = 1.0
TIMEOUT_S = 5.0
CREATE_TIMEOUT_S = 30.0
ROW_TIMEOUT_S = 0.005  # a write gets this much more for each row
PAGE_ROWS = 2_000
NOT_EMPTY = "55000"  # the SQLSTATE with which a database that has tables refuses another locale

_CREATE = f"""CREATE TABLE IF NOT EXISTS {STATE_TABLE}
    (kind TEXT, key TEXT, data TEXT NOT NULL, PRIMARY KEY (kind, key)) SHARD BY (kind)"""
_READ_HEAD = f"SELECT data FROM {STATE_TABLE} WHERE kind = 'head' AND key = ''"
_INSERT_HEAD = f"INSERT INTO {STATE_TABLE} VALUES ('head', '', $1)"
_REPLACE_HEAD = f"UPDATE {STATE_TABLE} SET data = $1 WHERE kind = 'head' AND key = '' AND data = $2"
_READ = f"SELECT key, data FROM {STATE_TABLE} WHERE kind = $1 AND key > $2 ORDER BY key LIMIT {PAGE_ROWS}"
_DELETE = f"DELETE FROM {STATE_TABLE} WHERE kind = $1 AND key = ANY($2::text[])"
_INSERT = f"INSERT INTO {STATE_TABLE} SELECT * FROM unnest($1::text[], $2::text[], $3::text[])"

is_silent = False
"""The store has not answered this process's last attempt to follow it."""
asked_at = math.inf
"""Since this time of the monotonic clock, no read of the head has been answered."""


def read_timeout_s() -> float:
    """Returns the timeout for reading the head, which is short while the store is known to be silent."""
    return QUICK_TIMEOUT_S if is_silent else TIMEOUT_S


class Version(NamedTuple):
    """The version of one shared table.

    `id` is random, and changes with each write. `last_id` is the highest primary key that SQLite has ever given out in
    the table, so that no host gives it out again.
    """

    id: str
    last_id: int


Head = dict[str, Version]  # by the name of the table


def encode(head: Head) -> str:
    return msgspec.json.encode(head).decode()


def decode(text: str) -> Head:
    return msgspec.json.decode(text, type=Head)


def _set_up_cluster() -> None:
    """Gives a new cluster the locale C.UTF-8, and creates the table. A cluster that already has tables of users keeps
    the locale C.
    """
    try:
        store.cluster().submit(
            Request([Statement(set_locale_sql(True), is_restore=True)], round(CREATE_TIMEOUT_S * 1000))
        )
    except StoreError as error:
        if error.info.sqlstate != NOT_EMPTY:
            raise
    store.cluster().execute(_CREATE, timeout=CREATE_TIMEOUT_S)


class Snapshot:
    """Reads the head, and later the rows, as of one timestamp. All calls may raise StoreError.

    `head` is empty if no host has filled the table yet. If the table is missing, the constructor creates it.
    """

    def __init__(self, timeout_s: float) -> None:
        global asked_at
        self.head: Head = {}
        # It keeps the time of the oldest unanswered read, by which follower.py tells a silent store from a slow copy.
        asked_at = min(asked_at, time.monotonic())
        try:
            reply = store.cluster().submit(Request([Statement(_READ_HEAD)], round(timeout_s * 1000)))
        except StoreError as error:
            if error.info.sqlstate != UNDEFINED_TABLE:
                raise
            _set_up_cluster()
            return
        self._ts = reply.ts
        asked_at = math.inf
        for (text,) in reply.results[0].rows:
            self.head = decode(text)

    def rows(self, name: str) -> Rows:
        """Returns all rows of the shared table `name`, which are none if the head does not list it."""
        rows: Rows = {}
        while name in self.head:
            # Each page begins after the last key that was read.
            read = Statement(_READ, [name, next(reversed(rows), "")])
            page = store.cluster().submit(Request([read], round(TIMEOUT_S * 1000), as_of=str(self._ts))).results[0].rows
            rows.update((key, row) for key, row in page)
            if len(page) < PAGE_ROWS:
                break
        return rows


def write(before: Head, after: Head, changes: dict[str, Changes], effects: Sequence[Statement] = ()) -> bool:
    """Applies the `changes` of each table, and replaces the head `before` with `after`, in one transaction.

    That also runs the `effects` on the leases and the audit log. Returns False if the head is not `before` any more.
    An empty `before` fills the table for the first time. Raises StoreError.
    """
    if before:
        statements = [Statement(_REPLACE_HEAD, [encode(after), encode(before)], expect_rows=1)]
        statements += [Statement(_DELETE, [name, list(rows)]) for name, rows in changes.items()]
    else:
        statements = [Statement(_INSERT_HEAD, [encode(after)])]
    # The old versions of all changed rows are deleted above, and the new ones are inserted here.
    if added := [(name, key, text) for name, rows in changes.items() for key, text in rows.items() if text]:
        statements.append(Statement(_INSERT, [list(column) for column in zip(*added, strict=True)]))
    row_count = sum(map(len, changes.values()))
    timeout_s = (TIMEOUT_S if before else CREATE_TIMEOUT_S) + ROW_TIMEOUT_S * row_count
    try:
        store.cluster().submit(Request([*statements, *effects], min(round(timeout_s * 1000), MAX_TIMEOUT_MS)))
    except ExpectationFailed, ConstraintViolation:
        return False
    except StoreError as error:
        if error.info.sqlstate == UNDEFINED_TABLE and error.info.statement >= len(statements):
            is_of_locks = effects[error.info.statement - len(statements)].sql == library_sql.LOCK_REVOKE
            create = library_sql.LOCK_CREATE if is_of_locks else audit.CREATE_TABLE
            store.cluster().execute(create, timeout=CREATE_TIMEOUT_S)
            return write(before, after, changes, effects)
        if error.info.outcome != TxnOutcome.HAPPENED:
            raise
    return True
