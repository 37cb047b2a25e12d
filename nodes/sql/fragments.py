"""Defines the *fragment*, which is the part of a statement that one shard runs, and the rows that it returns.

The gateway makes fragments from a plan and its parameters. A fragment names the versions of the entries that it was
planned with, so that a shard can refuse it if it is stale.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any

import msgspec

from nodes.sql.locks import Lock, RowLocks
from nodes.sql.schema import Change
from txstore.protocol.versions import VersionScan


class FeedPart(IntEnum):
    """Says which of a table's changes a `FeedScan` returns. The values are sent to shards."""

    ALL_CHANGES = 0
    # A table with a hidden key has these two parts instead, because a row may move to another key.
    DELETES = 1
    UPSERTS = 2
    FIRST_ROWS = 3  # inserts all rows of a new table
    LAST_ROWS = 4  # deletes all rows of a replaced table


class FeedScan(msgspec.Struct, array_like=True, frozen=True):
    """Asks a shard for the changes of a table, for a change feed (feed.py).

    The changes are those committed after `ts`, except for those of the commit `ts + 1` up to the row `key`. `table`,
    `keys` (the primary key) and `columns` are the engine's SQL. The shard stops after `limit` changes, or when it has
    `max_bytes` and a whole transaction. `identity` has the positions in `columns` of a primary key that is not the
    engine's.
    """

    ts: int
    key: list[Any]
    table: str
    keys: list[str]
    columns: list[str]
    limit: int
    max_bytes: int
    part: FeedPart = FeedPart.ALL_CHANGES
    identity: list[int] = []


# In `Revocation.users`, this stands for all applications, because a transaction's id does not tell their roles apart.
ALL_APPLICATIONS = -1


class Revocation(msgspec.Struct, array_like=True, frozen=True):
    """Marks a schema change that takes privileges away, and that these `users` must not hold off.

    If one of their transactions has a lock that it needs on one of the `entries`, the change does not wait long, but
    aborts it. These are ids as in `Lock.table`.
    """

    entries: tuple[int, ...]
    users: tuple[int, ...]


class Fragment(msgspec.Struct, array_like=True):
    """A fragment is the part of a bound statement that one shard runs."""

    statement: int  # the number of the statement within its request
    sql: str  # in the engine's dialect, over the physical tables; `?1`..`?n` are `params`
    params: list[Any]
    tables: list[tuple[int, int]]  # the (table id, version) pairs that it was planned with
    locks: list[Lock]  # these cover the keys that it searches, and include the intention locks above them
    writes: bool
    snapshot_sql: str = ""  # a read's SQL as of the timestamp in `?{n+1}`; without a table it takes no timestamp
    ddl: Change | None = None
    catalog: int = -1  # the catalog version that it was planned with, which `s0` compares; -1 skips the check
    expect_rows: int = -1  # -1 if no count is expected, or if the gateway checks it over all shards
    point: bool = False  # it reads or writes by full key only
    rows: RowLocks | None = None  # with SKIP_LOCKED and a `limit`, the last two parameters are LIMIT and OFFSET
    condition: tuple[int, int] = (0, 0)  # the start and end of the WHERE clause in `sql`, if it has one
    dependencies: tuple[tuple[int, int], ...] = ()  # like `tables`, for other entries that the plan relies on
    is_narrow: bool = False  # it reads a key prefix, which usually has few rows
    since: FeedScan | None = None  # the snapshot reads these changes instead of running SQL (nodes/sql/feed.py)
    read_ts: int = 0  # a step of a transaction reads this snapshot and its own writes, and does not take the `locks`
    versions: VersionScan | None = None  # the snapshot reads these for a backup instead of running SQL
    spills_ddl: bool = False  # the `ddl` takes effect for the transaction's next step, and not only at its commit
    absent: tuple[str, ...] = ()  # the plan is stale if an entry has one of these names
    needs_rows: bool = False  # on an empty table it does nothing and returns nothing, so a shard may skip it
    revocation: Revocation | None = None
    unchanged_since: int = 0  # it fails if a commit after this snapshot has changed a row that it locks
    # The name, id and version (0: absent) of each entry that gives the role its privileges. These are not locked.
    grants: list[tuple[str, int, int]] = []
    batch: list[list[Any]] = []  # a write by key runs once with each of these, in place of `params`
    is_ready: bool = False  # the `batch` has the new rows as they are stored, and the `locks` have X on their keys
    keeps_rows: bool = False  # it deletes no row, and changes no key
    # If the error of a duplicate may show its key, an INSERT's rows begin here in `params`, or in each item of `batch`.
    shows_rows_from: int = -1
    is_scan: bool = False  # it reads its table without a bound on the first key column; only the statistics use this
    # If the entries of an index do not keep their values, this has the texts for such an error (gather/duplicates.py).
    shown_values: dict[bytes, str] | None = None
    shows_row_key: bool = False  # such an error may show the primary key of the row to which an entry points
    # A leader sets this when it runs the `snapshot_sql` in a transaction, which sees its own spills beside `read_ts`.
    reader: bytes = b""

    @property
    def is_insert(self) -> bool:
        """Returns whether this is an INSERT, which is the only write by key that has no WHERE clause."""
        return self.writes and self.point and self.condition[0] == self.condition[1]

    @property
    def can_read_snapshot(self) -> bool:
        """Returns whether it only reads a table, and has the SQL to do that as of a timestamp."""
        return bool(self.sql and self.snapshot_sql and self.tables) and not self.writes

    def locked_keys(self, table: int) -> list[bytes]:
        """Returns the encoded keys and key prefixes under which it may use rows of the table. b"" stands for all."""
        return [lock.key for lock in self.locks if lock.table == table and not lock.is_intention] or [b""]


def has_only_ready_rows(fragments: Sequence[Fragment]) -> bool:
    """Returns whether every write among the fragments only inserts finished rows (`Fragment.is_ready`)."""
    return all(fragment.is_ready or not fragment.writes for fragment in fragments)


class ShardRows(msgspec.Struct, array_like=True):
    """Holds a fragment's rows (from SELECT or RETURNING), and the number of rows that it changed or returned. A
    search also says how many rows it has `scanned`."""

    rows: list[list[Any]]
    row_count: int
    scanned: int = 0
