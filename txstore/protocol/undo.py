"""Defines the two statements with which `txstore undo` reverses changes of rows (docs/architecture/features.md#undo).

Both need `Statement.is_restore`, and so the cluster secret. The name of a table follows their text, and their only
parameter has encoded `ChangedRows`.

- JUDGE_UNDO changes nothing. Each row of its result has encoded `Findings`. In a transaction, it locks all that they
  depend on.
- UNDO_ROWS replaces each `after` with its `before`. It relies on an earlier JUDGE_UNDO of the same transaction. It
  fires no trigger and no action of a foreign key, and leaves the checks of foreign keys to the commit.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

JUDGE_UNDO = "JUDGE UNDO OF "
UNDO_ROWS = "UNDO ROWS OF "


class RowChange(msgspec.Struct, array_like=True, gc=False):
    """One row before and after a transaction, where None means that there was no row.

    The `key` and the values are as in a backup (versions.py). A change that `is_complete` has the values of all
    stored columns, whatever `ChangedRows.positions` says. If it `is_update`, both versions belong to one row, and
    otherwise one row has taken the key of another. UNDO_ROWS may get the versions of an update in two statements: the
    first then removes only the row's index entries.
    """

    key: bytes
    before: list[str | None] | None
    after: list[str | None] | None
    is_update: bool = False
    is_complete: bool = False


class ChangedRows(msgspec.Struct, array_like=True):
    """Some changes of the table with the id `table`. Their values are those of the columns at these `positions`.

    The other columns were added after the transaction. `is_copy` says that the transaction has changed an ancestor of
    the table. `earlier_deletions` counts the deleted rows in the table's earlier batches: a preview only looks ahead
    in a sequence, so it must skip the values that those would take.
    """

    table: int
    positions: list[int]
    rows: list[RowChange]
    is_copy: bool = False
    earlier_deletions: int = 0


class KeyKind(IntEnum):
    """Says which kind of key a row's value is in a constraint."""

    UNIQUE = 0  # no other row may have the value
    RIVAL = 1  # the value is the key of a row that it may not exist beside, as under an exclusion constraint
    PARENT = 2  # children may refer to the value
    CHILD = 3  # a parent must have the value
    NEW_PARENT = 4  # only in a conflict: the parent that has a child's value is not the one that had it


class KeyDelta(msgspec.Struct, array_like=True, gc=False):
    """Says that undoing a row makes it gain or lose a `value`. `row` is its place in `ChangedRows.rows`."""

    row: int
    constraint: int
    kind: KeyKind
    value: bytes
    is_gain: bool


class ValueCount(msgspec.Struct, array_like=True, gc=False):
    """Counts the rows that have a `value` at present. The counts of one statement's result add up.

    For the kind PARENT, `holder` is the key of the row that has the value. For CHILD, `spellings` has the value's
    distinct texts in these rows, such as 1.0 and 1.00, as in a backup and in the order of the table's columns.
    """

    constraint: int
    kind: KeyKind
    value: bytes
    count: int
    holder: bytes = b""
    spellings: list[list[str | None]] = []


class KeyColumns(msgspec.Struct, array_like=True, frozen=True):
    """The id of the `table` on one side of a foreign key, and the `positions` of the key's columns there. A parent has
    none if these are its primary key.
    """

    table: int
    positions: tuple[int, ...]


class Findings(msgspec.Struct, array_like=True):
    """A part of the answer to JUDGE_UNDO.

    `obstacles` says in words why some rows cannot be undone, whatever becomes of the others. For the remaining rows,
    that follows from the `deltas` and `value_counts` of all statements together. If the table has added columns, a
    transaction also gets these rows `completed`, as they were judged. It must send them to UNDO_ROWS in that form.
    `parents` describes the foreign keys for which `value_counts` has holders, by their ids, and `children` those for
    which it has spellings.
    """

    obstacles: dict[int, str] = {}
    deltas: list[KeyDelta] = []
    value_counts: list[ValueCount] = []
    completed: dict[int, RowChange] = {}
    parents: dict[int, KeyColumns] = {}
    children: dict[int, KeyColumns] = {}
