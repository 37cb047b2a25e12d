"""Measures rows, in Python and in the engine's SQL.

*Invariant*: a row that `check_row` accepts fits into one message in each of its forms (txstore/protocol/limits.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from nodes.sql.pushdown.expressions import joined
from nodes.sql.schema import BOOLEAN, ColumnDef
from nodes.sql.values.types import FLOATS, STORED_AS_INTEGERS
from txstore.errors import TooLarge
from txstore.protocol.limits import MAX_ROW_BYTES

SAFE_BYTES = MAX_ROW_BYTES // 4  # a row with fewer bytes of texts is within the limit, whatever characters they have
NARROW_BYTES = 2 << 10  # `byte_limit_sql` does not count smaller rows, which saves a call of Python for each
COUNT_BYTES = "count_bytes"  # the SQL function that adds up the sizes of the others (storage/sqlite/connection.py)

_NUMBERS = frozenset((*STORED_AS_INTEGERS, *FLOATS, BOOLEAN))


def check_row(row: Sequence[Any]) -> None:
    """Raises TooLarge if no table may hold this row."""
    size = sum([_size(value) for value in row if value is not None])
    if size > MAX_ROW_BYTES:
        message = f"row is too big: size {size}, maximum size {MAX_ROW_BYTES}"
        raise TooLarge(f"{message}; the statement changed nothing. Split its long values over several rows")


def _size(value: Any) -> int:
    """Returns the bytes that a value counts as.

    JSON takes six bytes for most control characters. So a text counts as its bytes in UTF-8, or as half of its length
    in JSON if that is more.
    """
    if isinstance(value, str):
        return max(len(value.encode()), len(msgspec.json.encode(value)) // 2 - 1)
    return len(value) if isinstance(value, bytes) else 8


def bytes_sql(columns: Iterable[ColumnDef]) -> str:
    """Returns the engine's expression for the total bytes of a row's values, without those that it stores
    as numbers."""
    lengths = [f"ifnull(octet_length({column.sql}), 0)" for column in columns if column.type not in _NUMBERS]
    return joined("+", lengths or ["0"])


def byte_limit_sql(columns: Iterable[ColumnDef], max_bytes: int) -> str:
    """Returns a condition that is true for every row, but adds up the sizes of those with NARROW_BYTES or more. It
    raises TooLarge once their total in the statement exceeds `max_bytes`.
    """
    size = bytes_sql(columns)
    return f"({size} < {NARROW_BYTES} OR {COUNT_BYTES}({size}, {max_bytes}))"
