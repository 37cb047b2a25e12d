"""Reads and writes durations as PostgreSQL's settings have them, such as `lock_timeout = '1.5s'`.

*Left out*: the values of the type interval, which PostgreSQL itself reads.
"""

from __future__ import annotations

import re
from functools import lru_cache

# `format_ms` relies on the order, from the largest unit to the smallest.
_UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1_000, "ms": 1, "": 1, "us": 0.001}
# PostgreSQL's longest timeout has 13 digits in microseconds.
_DURATION = re.compile(r"\s*(\d{1,13}(?:\.\d*)?|\.\d+)\s*(d|h|min|s|ms|us|)\s*", re.ASCII)


@lru_cache(maxsize=100)
def parse_ms(text: str) -> int:
    """Returns a duration in whole milliseconds, which are also the default unit. Raises ValueError for other text."""
    if (match := _DURATION.fullmatch(text)) is None:
        raise ValueError(text)
    return round(float(match[1]) * _UNITS_MS[match[2]])


def format_ms(ms: int) -> str:
    """Returns a duration in the largest unit that divides it, as PostgreSQL shows it."""
    return next(f"{int(ms // size)}{unit}" for unit, size in _UNITS_MS.items() if ms % size == 0) if ms else "0"
