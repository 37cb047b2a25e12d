"""Lists the kinds of columns. Each kind has few values, so that joins match and unique keys collide."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from tests.nodes.sql.differential import as_text


class Kind(NamedTuple):
    """`types` are named as PostgreSQL prints them. `values` have the client's form. `exprs` are expressions of this
    kind over `{0}` that cannot fail, and that an index may have."""

    types: tuple[str, ...]
    values: tuple[Any, ...]
    exprs: tuple[str, ...] = ()
    has_min: bool = True
    is_key: bool = True  # SHARD BY may name such a column

    def __hash__(self) -> int:
        return hash(self.types)


INT = Kind(("integer", "bigint", "smallint", "amount"), (*range(-1, 12), 20, 21), ("{0} % 3", "abs({0})", "-{0}"))
TEXT = Kind(
    ("text", "character varying(8)"),
    ("", "a", "A", "ab", "aB", "b", "b ", "é", "a'\\", "1", "z\n", "NaN", "null"),
    ("lower({0})", "upper({0})", "substr({0}, 1, 1)", "left({0}, 1)"),
)
NUMERIC = Kind(
    ("numeric", "numeric(6,2)"), ("0", "1", "1.0", "1.50", "1.5", "-1.5", "2", "10", "9.99", "NaN"), ("abs({0})",),
    is_key=False,
)  # fmt: skip
FLOAT = Kind(("double precision", "real"), (0.0, -0.0, 0.1, 1.0, 1.5, -1.5, 2.0, math.inf, -math.inf, math.nan))
BOOLEAN = Kind(("boolean",), (True, False), ("NOT {0}",), has_min=False)
DATE = Kind(("date",), ("1969-12-31", "2024-02-28", "2024-02-29", "2024-03-01", "infinity", "-infinity"))
TIMESTAMP = Kind(
    ("timestamp without time zone",),
    ("1969-12-31T23:59:59.5", "2024-02-29T00:00:00", "2024-02-29T12:00:00", "2024-03-01T00:00:00", "infinity"),
    ("date_trunc('day', {0})",),
)
TIMESTAMPTZ = Kind(
    ("timestamp with time zone",),
    ("1969-12-31T00:00:00Z", "2024-02-29T00:00:00Z", "2024-02-29T01:00:00+01:00", "2024-02-29T12:00:00Z", "-infinity"),
)
TIME = Kind(("time without time zone",), ("00:00:00", "09:30:00", "12:00:00.25", "23:59:59"))
UUID = Kind(("uuid",), tuple(f"{digit * 8}-0000-0000-0000-{digit * 12}" for digit in "019af"), has_min=False)
BYTES = Kind(("bytea",), (b"", b"\0", b"\0\0", b"\0\xff", b"a", b"\\", b"\xff"))
JSONB = Kind(("jsonb",), ({}, {"a": 1}, {"a": 1.0}, {"a": [2]}, {"b": None}), has_min=False, is_key=False)
INTERVAL = Kind(("interval",), ("1 day", "24 hours", "2 hours", "-1 hour", "1 year"), is_key=False)
CHARACTER = Kind(("character(3)",), ("", "a", "a ", "b", "abc"), is_key=False)
ARRAY = Kind(("integer[]",), ([], [1], [1, 2], [2, None], [10]), is_key=False)
ENUM = Kind(("mood",), ("sad", "fine", "glad"), is_key=False)
INET = Kind(("inet",), ("10.0.0.1", "9.0.0.1", "10.0.0.0/8", "::1"), is_key=False)

TYPES = ("CREATE TYPE mood AS ENUM ('sad', 'fine', 'glad')", "CREATE DOMAIN amount AS INT CHECK (VALUE > -1000)")
RARE = (BOOLEAN, DATE, TIMESTAMP, TIMESTAMPTZ, TIME, UUID, BYTES, JSONB, INTERVAL, CHARACTER, ARRAY, ENUM, INET)
KINDS = (*[INT] * 16, *[TEXT] * 6, *[NUMERIC] * 3, *[FLOAT] * 2, *RARE)  # as often as they are chosen
KIND_OF = {type: kind for kind in KINDS for type in kind.types}
COMPARABLE = ((INT, NUMERIC, FLOAT), (DATE, TIMESTAMP, TIMESTAMPTZ), (TEXT, CHARACTER))


def literal(value: Any) -> str:
    """Returns a literal that takes its type from its context."""
    if value is None:
        return "NULL"
    return f"({value})" if type(value) is int else "'" + as_text(value).replace("'", "''") + "'"
