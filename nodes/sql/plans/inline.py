"""Defines the part of a gathered plan by which the gateway can do without PostgreSQL (nodes/sql/inline/)."""

from __future__ import annotations

from typing import Any

import msgspec

from nodes.sql.plans.pushdown import KeyRoute, ShardSql

MAX_INSERTED_ROWS = 50  # by an inline plan


class InlinePlan(msgspec.Struct, array_like=True, dict=True, frozen=True):
    """The base of the plans by which the event loop runs a gathered statement without PostgreSQL (nodes/sql/inline/).

    It has a `__dict__`, in which a node caches what it has built to run the plan (`operators_of`).
    """


class InlineSelect(InlinePlan, tag="select", frozen=True):
    """Plans a SELECT for the event loop.

    The `query` runs over the rows that the plan's operators find (nodes/sql/inline/searches.py).
    """

    query: ShardSql
    folded: ShardSql  # see `InlineUpdate`


class InlineInsert(InlinePlan, tag="insert", frozen=True):
    """Plans an INSERT for the event loop.

    The `query` computes `count` new rows, and returns those that satisfy NOT NULL and the CHECKs, each followed by the
    values of RETURNING. Its parameters are those of the statement, the CLOCKS, and then the next value of each sequence
    in `draws`, which has positions in `GatherPlan.sequences`. `sized` has the positions of the columns whose values may
    be too long for an index.

    `arrays` are the positions of the parameters that the INSERT unnests. If there are any, the query makes one row from
    an element of each.
    """

    query: ShardSql
    count: int
    draws: list[int]
    sized: list[int]
    arrays: list[int] = []


class InlineUpdate(InlinePlan, tag="update", frozen=True):
    """Plans an UPDATE of one row by its key, for the event loop.

    It holds the pieces of SQL with which the row's shard updates it, and tells what that means for indexes and foreign
    keys. A *plain* index has an entry for every row, which consists of columns and needs no later check.
    """

    route: KeyRoute
    constants: list[Any]
    condition: ShardSql
    update: ShardSql  # up to its WHERE
    folded: ShardSql  # expressions such as `1 / $1`, whose errors PostgreSQL reports even if it finds no row
    tracked: str  # lists all columns, with NULL for those that no plain index or foreign key has
    opaque_changes: ShardSql  # the condition that a change needs PostgreSQL
    indexed_changes: ShardSql  # the condition that a change affects any index or foreign key
    indexes: list[int]  # the positions of the table's plain indexes
    sized: list[int]  # see `InlineInsert`
    tries_one_round: bool  # `indexed_changes` is probably false, so the UPDATE alone is tried first


class InlineChange(InlinePlan, tag="change", frozen=True):
    """Plans an UPDATE or a DELETE that searches its rows first, for the event loop.

    `search` returns each of the rows, followed by its new version unless the statement `is_delete`. `returning` runs
    over the new versions, or the deleted rows. `indexes` and `sized` are as in `InlineUpdate`.
    """

    search: InlineSelect
    is_delete: bool
    returning: InlineSelect | None
    indexes: list[int]
    sized: list[int]
