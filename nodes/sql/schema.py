"""Defines tables, schema changes and fragments, which the catalog on `s0`, the engines and the planner share.

Every DDL statement increments the catalog version and stamps it on the table that it creates or alters. A table's id is
the version that created it, so ids are never reused. Its *shape* numbers its physical layout, and would increase only
if its rows were rewritten. Adding a column keeps the shape, so older plans can still read older snapshots. Physical
names consist of id and shape. Primary key columns are NOT NULL, and `shard_by` is a subset of them.
"""

from __future__ import annotations

from typing import Any

import msgspec

INT, BIGINT, TEXT, BOOLEAN = "INT", "BIGINT", "TEXT", "BOOLEAN"
DOUBLE, BYTEA, UUID, TIMESTAMPTZ = "DOUBLE PRECISION", "BYTEA", "UUID", "TIMESTAMPTZ"

SHARD_SLOTS = 1024
CATALOG_TABLE = 1  # the id of the system table on s0 that lists all others


class ColumnDef(msgspec.Struct, array_like=True, frozen=True):
    """`default` is a constant in the engine's form, and applies if `has_default`. With `default_is_now`, new rows get
    their transaction's time, and `default` applies only to rows that are older than the column."""

    name: str
    type: str
    not_null: bool = False
    has_default: bool = False
    default: Any = None
    default_is_now: bool = False


class CheckDef(msgspec.Struct, array_like=True, frozen=True):
    """Holds a CHECK constraint's name, as PostgreSQL would choose it, and its expression in the engine's dialect."""

    name: str
    expression: str


class TableDef(msgspec.Struct, array_like=True, frozen=True):
    """`primary_key` and `shard_by` hold positions in `columns`, in key order."""

    id: int
    name: str
    version: int
    shape: int
    columns: tuple[ColumnDef, ...]
    primary_key: tuple[int, ...]
    shard_by: tuple[int, ...]
    checks: tuple[CheckDef, ...] = ()

    @property
    def physical(self) -> str:
        """Returns the engine's name for the table of current rows. Old versions are in `physical + "__history"`."""
        return f"t{self.id}_{self.shape}"


class CreateTable(msgspec.Struct, array_like=True, frozen=True, tag=1):
    table: TableDef

    @property
    def version(self) -> int:
        return self.table.version


class AddColumns(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """`table` is the new definition, whose last `added` columns are new."""

    table: TableDef
    added: int

    @property
    def version(self) -> int:
        return self.table.version


class DropTable(msgspec.Struct, array_like=True, frozen=True, tag=3):
    table_id: int
    version: int


Ddl = CreateTable | AddColumns | DropTable


class Lock(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`key` is an encoded key or key prefix (`keys.encode`), or b"" for the whole table on that shard."""

    table: int
    key: bytes
    mode: str  # IS IX S SIX X


WAIT, NOWAIT, SKIP_LOCKED = range(3)


class RowLocks(msgspec.Struct, array_like=True, frozen=True):
    """Asks a shard to lock each row that SELECT … FOR UPDATE (`mode` X) or FOR SHARE (S) returns.

    The last `keys` values of a row are its key, and the shard strips them. If `keys` is 0, the plan's locks suffice.
    NOWAIT raises 55P03 unless all locks are free. SKIP_LOCKED omits locked rows and returns at most `limit` others (-1
    means all); it returns no rows if the fragment's own `locks` are not free.
    """

    mode: str
    wait: int
    keys: int
    limit: int = -1


class Fragment(msgspec.Struct, array_like=True):
    """A fragment is the part of a bound statement that one shard runs."""

    statement: int
    sql: str  # in the engine's dialect, over the physical tables; `?1`..`?n` are `params`
    params: list[Any]
    tables: list[tuple[int, int]]  # the (table id, version) pairs that it was planned with
    locks: list[Lock]  # these cover the keys that it searches, and include the intention locks above them
    writes: bool
    snapshot_sql: str = ""  # a read's SQL as of the timestamp in `?{n+1}`; without a table it takes no timestamp
    ddl: Ddl | None = None
    catalog: int = -1  # the catalog version that it was planned with, which `s0` compares; -1 skips the check
    expect_rows: int = -1  # -1 if no count is expected, or if the gateway checks it over all shards
    point: bool = False  # it reads or writes by full key only
    rows: RowLocks | None = None  # with SKIP_LOCKED and a `limit`, the last two parameters are LIMIT and OFFSET
    condition: tuple[int, int] = (0, 0)  # the start and end of the WHERE clause in `sql`, if it has one


class Image(msgspec.Struct, array_like=True, gc=False):
    """A row image describes one changed row and names the version that it replaces (docs/architecture/4-engine.md).

    `old_key` and `old_ts` identify that version. For an insert, `old_key` is None and the new key must be free. `row`
    has all column values in order, or is None for a delete. If the key changes, `row` has the new key.
    """

    table: int
    old_key: list[Any] | None
    old_ts: int
    row: list[Any] | None


class ShardRows(msgspec.Struct, array_like=True):
    """Holds a fragment's rows (from SELECT or RETURNING), and the number of rows that it changed or returned."""

    rows: list[list[Any]]
    row_count: int
