"""Writes values as constants of the engine's SQL, for the places that cannot take a parameter."""

from __future__ import annotations

import math
from typing import Any

from txstore.protocol.quoting import quote_literal


def literal(value: Any) -> str:
    """Returns the engine's SQL for a value in the engine's form."""
    if value is None:
        return "NULL"
    if isinstance(value, str):
        return quote_literal(value)
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    if not isinstance(value, float):
        return f"({int(value)})" if value < 0 else str(int(value))
    # SQLite has no literal for infinity, but reads this number as it.
    text = "9e999" if math.isinf(value) else repr(abs(value))
    return f"(-{text})" if math.copysign(1.0, value) < 0 else text
