"""Defines the statements with which `txstore move` writes what its source has (monitoring/server/moving/writing.py).

All need `Statement.is_restore`, and so the cluster secret. The source has accepted these rows, so they fire no trigger,
and no CHECK, domain or foreign key validates them again. Values are PostgreSQL's texts, as in moving/changes.py.

- MOVE_ROWS is followed by the name of a table. Its parameters are encoded `RemovedRows`, or b"" if there are none, and
  encoded `AddedRows`. It raises ExpectationFailed if a removed row does not exist, ConstraintViolation if an added one
  is a duplicate, and TooLarge if it must be split.
- CLEAR_ROWS is followed by the name of a table. It deletes any of its rows, up to about the number in its parameter.
  Its row count is 0 only if the table is empty.
- SET_SEQUENCES is followed by a JSON list of the names of sequences. Its parameter is an encoded list with the
  `last_value` and `is_called` of each. Unlike setval, it takes effect only if its transaction commits.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

MOVE_ROWS = "MOVE ROWS OF "
CLEAR_ROWS = "CLEAR ROWS OF "
SET_SEQUENCES = "SET SEQUENCES "

Texts = Sequence[str | None]


class RemovedRows(msgspec.Struct, array_like=True):
    """Describes rows to delete by their values in some `columns`. Each item of `rows` stands for exactly one row.

    The columns are a key if it `has_key`. Otherwise they are all columns but the generated ones.
    """

    columns: Sequence[str]
    rows: list[Texts]
    has_key: bool


class KeptValues(msgspec.Struct, array_like=True, gc=False):
    """Says that an `added` row takes its values in some `columns` from a `removed` row, which is found by its key.

    The rows are given by their places in their lists, and the columns by their places in `AddedRows.columns`.
    """

    added: int
    removed: int
    columns: list[int]


class AddedRows(msgspec.Struct, array_like=True):
    """Holds rows to insert after the deletions. They have all `columns` of their table but the generated ones."""

    columns: Sequence[str]
    rows: list[Texts]
    kept: list[KeptValues] = []
