"""Maps a table to SQLite: its DDL, its constraint names, and the statements that install images.

A table becomes two STRICT, WITHOUT ROWID tables. `t{id}_{shape}` holds the current versions (`_ts`, columns), and
`t{id}_{shape}__history` the superseded ones (`_ts`, `_end`, columns). A user's INSERT gets `_ts` 0, which no committed
version has, and an UPDATE keeps the old `_ts`. `_ts` comes first, so that an added column is always the last one.

`_ts` is the commit timestamp at which a version began, and `_end` the one at which it was replaced or deleted.
An *evaluation* runs a user's statements and rolls them back. It leaves an *image* of each changed row, which every
replica *installs* at the commit (images.py).

If ADD COLUMN is rolled back after rows were written, their records still have a value for the column. So it stays as an
unused column, a *gap*. For each gap, `TableDef.gaps` has the position of the column that follows it.

*Invariants*: each statement is built once per table, not per call. A constraint's physical name consists of the
physical table and a number, so SQLite's message identifies exactly one constraint.
An index is a table of its own. See docs/architecture/storage.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import lru_cache
from typing import Any

import msgspec

from nodes.sql.gather.indexes import pointer_columns
from nodes.sql.schema import BOOLEAN, BYTEA, DOUBLE, INT, ColumnDef, EntryKind, TableDef
from nodes.sql.sizes import bytes_sql
from nodes.sql.values.engine_literals import literal
from nodes.sql.values.functions import TRUSTED
from nodes.sql.values.types import FLOATS, STORED_AS_INTEGERS
from nodes.storage.sqlite.postings import Postings
from txstore.protocol.quoting import quote

# The condition of the partial index on `_ts`. A query must repeat it to use the index. The rows that an evaluation
# inserts have `_ts` 0, so they stay out of the index.
COMMITTED = "_ts <> 0"
_GAP = "gap".ljust(64, "_")  # a gap's name is this and its number; no user's column has so long a name with that ending
BATCH_VALUES = 100  # measured: one INSERT with this many values takes half as long as one INSERT for each row

# A layout takes a few times the bytes of its definition. So definitions over SMALL_BYTES have a cache of their own,
# with fewer entries.
SMALL_BYTES = 4 << 10
SMALL_CACHE_SIZE = 10_000
LARGE_CACHE_SIZE = 50

# A DOUBLE column has the type ANY, because NaN is stored as text (nodes/sql/values/doubles.py).
_STORED_AS = {**dict.fromkeys((*STORED_AS_INTEGERS, BOOLEAN), "INTEGER"), **dict.fromkeys(FLOATS, "ANY"), BYTEA: "BLOB"}


class CheckKind(Enum):
    """The purpose of a CHECK constraint in SQLite. The first three enforce types that SQLite lacks."""

    RANGE = auto()  # for INT
    BOOL = auto()  # for BOOLEAN
    REAL = auto()  # for DOUBLE PRECISION
    USER = auto()  # a user's own constraint


class Layout:
    """Holds the SQL that creates one table in SQLite, and the statements that change its rows (see
    `_build_statements`).

    `constraints` maps a physical constraint name to (kind, the user's name for the constraint or its column). `key_of`
    extracts the key from a row of the table's columns, and `stored_key_of` from one that begins with `_ts`. Only an
    inverted index has `postings`.
    """

    __slots__ = ("archive", "clear", "constraints", "create", "create_indexes", "postings",
                 "create_history", "find", "insert", "insert_many", "key_of", "prune", "remove", "replace",
                 "stage", "stored_key_of", "table", "pruned_sizes", "cleared_sizes")  # fmt: skip

    def __init__(self, table: TableDef) -> None:
        self.table = table
        self.key_of = _key_reader(table.primary_key)
        self.stored_key_of = _key_reader(tuple(position + 1 for position in table.primary_key))
        self.constraints: dict[str, tuple[CheckKind, str]] = {}
        self.create = self._current_ddl()
        self.create_history = self._history_ddl()
        history = quote(f"{table.physical}__history")
        end_index = quote(f"{table.physical}__ends")
        self.create_indexes = [f"CREATE INDEX {end_index} ON {history} (_end)"]
        ts_index = f"CREATE INDEX {quote(f'{table.physical}__begins')} ON {quote(table.physical)} (_ts)"
        if table.kind == EntryKind.TABLE:  # the others have no change feed
            self.create_indexes.append(f"{ts_index} WHERE {COMMITTED}")
        elif table.is_inverted:  # a search finds the entries of its own transaction in this way
            self.create_indexes.append(ts_index)
        elif table.is_searched_by_pointer:
            self.create_indexes += pointer_indexes_sql(table)
        self.postings = Postings(table) if table.is_inverted else None
        self._build_statements()

    @property
    def create_readable(self) -> list[str]:
        """Returns the statements that create all SQLite tables which a read of this table may name."""
        return [self.create, self.create_history, *([] if self.postings is None else self.postings.create)]

    def values_of(self, stored: Sequence[Any]) -> list[Any]:
        """Returns the values of the table's columns from a stored row, which also has `_ts` and the gaps."""
        values = list(stored[1:])
        for position in self.table.gaps:
            del values[position]
        return values

    def _with_gaps(self, columns: list[str]) -> list[str]:
        """Inserts the definitions of the gaps into a list of column definitions, and returns that list."""
        for number, position in enumerate(self.table.gaps):
            columns.insert(position + number, f"{_GAP}{number} ANY")
        return columns

    def _build_statements(self) -> None:
        """Builds the statements that change the table's rows.

        | statement | parameters | what it does |
        |---|---|---|
        | `find` | *key | returns the `_ts` of the current version |
        | `archive` | commit_ts, *key, old_ts | copies the current version to the history |
        | `remove` | *key, old_ts | deletes the current version |
        | `replace` | *row, commit_ts, old_ts | overwrites the current version that has the row's own key |
        | `insert` | *row, commit_ts | adds a row, unless its history reaches past commit_ts |
        | `insert_many` | commit_ts, *values | does the same for `batch_rows` rows |
        | `stage` | *row, ts | adds a row without looking at the history |
        | `prune` | horizon, row limit | deletes expired versions from the history |
        | `clear` | horizon, row limit | deletes rows of a dropped table |

        `pruned_sizes` and `cleared_sizes` take the same parameters as the last two, and return the sizes of these rows.
        OR FAIL saves SQLite a statement journal, which is safe because a failed install is rolled back completely.
        """
        table = self.table
        width = len(self.table.columns)
        current = quote(table.physical)
        history = quote(f"{table.physical}__history")
        names = [column.sql for column in table.columns]
        keys = [names[position] for position in table.primary_key]
        by_key = " AND ".join(f"{key} = ?" for key in keys)
        by_row_key = " AND ".join(f"{names[position]} = ?{position + 1}" for position in table.primary_key)
        # `replace` need not set the key's columns, except those with floats, in which -0 may become 0.
        unchanging = [position for position in table.primary_key if table.columns[position].type not in FLOATS]
        assignments = [f"{name} = ?{position + 1}" for position, name in enumerate(names) if position not in unchanging]
        version_key = ", ".join([*keys, "_ts"])
        ended_versions = f"SELECT {version_key} FROM {history} WHERE _end <= ? ORDER BY _end LIMIT ?"
        self.prune = f"DELETE FROM {history} WHERE ({version_key}) IN ({ended_versions})"
        old_keys = f"SELECT {', '.join(keys)} FROM {current} WHERE _ts <= ? LIMIT ?"
        self.clear = f"DELETE FROM {current} WHERE ({', '.join(keys)}) IN ({old_keys})"
        size = bytes_sql(table.columns)
        self.pruned_sizes = f"SELECT {size} FROM {history} WHERE _end <= ? ORDER BY _end LIMIT ?"
        self.cleared_sizes = f"SELECT {size} FROM {current} WHERE _ts <= ? LIMIT ?"
        self.find = f"SELECT _ts FROM {current} WHERE {by_key}"
        columns = ", ".join(names)
        into = f"INTO {current} (_ts, {columns})"
        into_history = f"INTO {history} (_ts, _end, {columns})"
        from_version = f"FROM {current} WHERE {by_key} AND _ts = ?"
        self.archive = f"INSERT OR FAIL {into_history} SELECT _ts, ?, {columns} {from_version}"
        self.remove = f"DELETE {from_version}"
        assigned = ", ".join([*assignments, f"_ts = ?{width + 1}"])
        self.replace = f"UPDATE {current} SET {assigned} WHERE {by_row_key} AND _ts = ?{width + 2}"
        last_end = f"(SELECT _end FROM {history} WHERE {by_row_key} ORDER BY _ts DESC LIMIT 1)"
        row = ", ".join(f"?{position + 1}" for position in range(width))
        self.stage = f"INSERT {into} SELECT ?{width + 1}, {row}"
        is_new = f"coalesce({last_end}, 0) <= ?{width + 1}"
        self.insert = f"INSERT OR FAIL {into} SELECT ?{width + 1}, {row} WHERE {is_new}"
        by_value = " AND ".join(f"{names[position]} = added.column{position + 1}" for position in table.primary_key)
        rows = ", ".join([f"({','.join('?' * width)})"] * self.batch_rows)
        self.insert_many = (
            f"INSERT OR FAIL {into} SELECT ?1, * FROM (VALUES {rows}) AS added"
            f" WHERE coalesce((SELECT _end FROM {history} WHERE {by_value} ORDER BY _ts DESC LIMIT 1), 0) <= ?1"
        )

    @property
    def batch_rows(self) -> int:
        """Returns how many rows `insert_many` takes."""
        return max(1, BATCH_VALUES // len(self.table.columns))

    def _current_ddl(self) -> str:
        table = self.table
        parts = ["_ts INTEGER NOT NULL DEFAULT 0"]
        key = table.primary_key
        parts += self._with_gaps(
            [_column_ddl(column, column.not_null or position in key) for position, column in enumerate(table.columns)]
        )
        parts.append(f"PRIMARY KEY ({self._key_names()})")
        for column in table.columns:
            name = column.sql
            if column.type == INT:
                parts.append(
                    self._constraint(CheckKind.RANGE, column.name, f"{name} BETWEEN {-(2**31)} AND {2**31 - 1}")
                )
            elif column.type == BOOLEAN:
                parts.append(self._constraint(CheckKind.BOOL, column.name, f"{name} IN (0, 1)"))
            elif column.type == DOUBLE:
                parts.append(
                    self._constraint(CheckKind.REAL, column.name, f"typeof({name}) = 'real' OR {name} = 'NaN'")
                )
        # PostgreSQL checks CHECK constraints in the order of their names.
        for check in sorted(
            (check for check in table.checks if check.expression), key=lambda check: check.name.encode()
        ):
            parts.append(self._constraint(CheckKind.USER, check.name, _checked_once(check.expression)))
        return f"CREATE TABLE {quote(table.physical)} ({', '.join(parts)}) STRICT, WITHOUT ROWID"

    def _history_ddl(self) -> str:
        """Returns the CREATE TABLE for the history. Only key columns are NOT NULL there, because versions older than a
        column have no value for it.
        """
        table = self.table
        parts = ["_ts INTEGER NOT NULL", "_end INTEGER NOT NULL"]
        parts += self._with_gaps(
            [_column_ddl(column, position in table.primary_key) for position, column in enumerate(table.columns)]
        )
        parts.append(f"PRIMARY KEY ({self._key_names()}, _ts)")
        return f"CREATE TABLE {quote(table.physical + '__history')} ({', '.join(parts)}) STRICT, WITHOUT ROWID"

    def _constraint(self, kind: CheckKind, name: str, expression: str) -> str:
        """Returns the SQL of a CHECK constraint, and records its physical name in `constraints`."""
        physical = f"{self.table.physical}/{len(self.constraints)}"
        self.constraints[physical] = (kind, name)
        return f"CONSTRAINT {quote(physical)} CHECK ({expression})"

    def _key_names(self) -> str:
        return ", ".join(self.table.columns[position].sql for position in self.table.primary_key)


def pointer_indexes_sql(index: TableDef) -> list[str]:
    """Returns the statements that let a shard find the entry of a row, unless it can do so already. After a rollback,
    that entry may be in the history (spills.py).
    """
    columns = ", ".join([column.sql for column in pointer_columns(index)])
    return [
        f"CREATE INDEX IF NOT EXISTS {quote(f'{name}__pointers')} ON {quote(name)} ({columns})"
        for name in (index.physical, f"{index.physical}__history")
    ]


def _checked_once(expression: str) -> str:
    """Makes a CHECK that calls a function, which may be slow, run only during evaluation and not on each replica."""
    # TRUSTED is true while the connection `skips_checks`. The names of our own functions begin with `pg_`.
    return f"{TRUSTED} OR ({expression})" if "pg_" in expression else expression


def layout_of(definition: bytes) -> Layout:
    """Returns the layout of an encoded TableDef. It is cached, because all shards of a node have the same tables."""
    return _small_layout_of(definition) if len(definition) <= SMALL_BYTES else _large_layout_of(definition)


@lru_cache(maxsize=SMALL_CACHE_SIZE)
def _small_layout_of(definition: bytes) -> Layout:
    return Layout(msgspec.msgpack.decode(definition, type=TableDef))


@lru_cache(maxsize=LARGE_CACHE_SIZE)
def _large_layout_of(definition: bytes) -> Layout:
    return Layout(msgspec.msgpack.decode(definition, type=TableDef))


def _key_reader(positions: tuple[int, ...]) -> Callable[[Sequence[Any]], tuple[Any, ...]]:
    """Returns a function that extracts a row's key. One-column keys are common, and have a faster path."""
    if len(positions) == 1:
        position = positions[0]
        return lambda row: (row[position],)
    return lambda row: tuple([row[position] for position in positions])


def _column_ddl(column: ColumnDef, not_null: bool) -> str:
    parts = [column.sql, _STORED_AS.get(column.type, "TEXT")]
    if not_null:
        parts.append("NOT NULL")
    # Rows that are older than the column lack a value for it, so SQLite gives them this default.
    needs_default = column.has_default if column.before is None else column.missing_value is not None
    if needs_default:
        parts.append(f"DEFAULT {literal(column.missing_value)}")
    return " ".join(parts)
