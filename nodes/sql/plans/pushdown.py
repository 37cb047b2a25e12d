"""Defines the plans of statements that the shards run themselves (nodes/sql/pushdown/)."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

from nodes.sql.locks import LockMode, RowLocks, WaitPolicy
from nodes.sql.schema import TableDef

CLOCKS = 2  # the time of the statement, and then that of its transaction


class KeyRoute(msgspec.Struct, array_like=True, frozen=True):
    """Says which nodes of the lock tree a statement names, and so which shards it needs.

    `key_columns` lists the first `depth` columns of the primary key, and then the other columns of the shard key if
    they are known. `parts` has the pool positions of each one's values. The nodes get the lock `mode`, and their
    ancestors `intention`.

    For the primary key (a, b, c) and `WHERE a = $1 AND b IN ($2, $3)`, `depth` is 2 and `parts` is [[0], [1, 2]].
    """

    key_columns: list[int]
    depth: int
    parts: list[list[int]]
    intention: LockMode
    mode: LockMode
    is_scan: bool = False  # see `Fragment`


class ShardSql(msgspec.Struct, array_like=True, frozen=True):
    """Holds SQL in the engine's dialect, which may be a whole statement or only some expressions.

    `current` reads the current rows, and `snapshot` those as of a timestamp. `condition` is the start and the end of
    the WHERE clause in `current`. `values` is the number of parameters that it takes.
    """

    current: str = ""
    snapshot: str = ""
    condition: tuple[int, int] = (0, 0)
    values: int = 0


MATCHES = "matches"  # the last of the `names` of a partial group, which counts its rows


class Aggregation(StrEnum):
    """Says which columns the aggregates of a pushdown need from the rows that an index finds (gather/aggregates.py)."""

    NONE = "none"  # the gateway gathers these rows
    OF_KEYS = "of keys"  # none but the primary key
    OF_ROWS = "of rows"


class SearchPlan(msgspec.Struct, array_like=True, tag="search", frozen=True):
    """Plans a SELECT, UPDATE or DELETE.

    A single shard runs `whole`. Several shards run `partial`, and the gateway runs `merged` over their rows, whose
    columns are `names`. `limit_positions` has the pool positions of LIMIT and OFFSET (-1: absent), which become two
    more values.
    """

    table: TableDef | None
    route: KeyRoute | None
    constants: list[Any]
    whole: ShardSql
    partial: ShardSql
    merged: ShardSql = msgspec.field(default_factory=ShardSql)
    names: tuple[str, ...] = ()
    limit_positions: tuple[int, int] | None = None
    locking: RowLocks | None = None
    aggregation: Aggregation = Aggregation.NONE

    @property
    def skips_locked(self) -> bool:
        return self.locking is not None and self.locking.wait == WaitPolicy.SKIP_LOCKED


class InsertPlan(msgspec.Struct, array_like=True, tag="insert", frozen=True):
    """Plans an INSERT that the shards run.

    `rows` has a pool position for each column of each row. The gateway evaluates the `computed` expressions, whose
    values follow the constants in the pool. `returning` is the RETURNING clause, or empty.
    """

    table: TableDef
    rows: list[list[int]]
    constants: list[Any]
    computed: list[ShardSql]
    returning: ShardSql
    shows_key: bool = False  # the error of a duplicate may show its key (gather/duplicates.py)
