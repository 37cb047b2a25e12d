"""Replicas compare their rows part by part, using one digest for each part (comparison.py).

A *part* is a run of consecutive rows at one timestamp, ordered by table and key.
"""

from __future__ import annotations

from typing import Any

import msgspec


class TablePart(msgspec.Struct, array_like=True, frozen=True):
    """Selects the rows of a physical table that follow the key `after`, or all its rows if `after` is empty."""

    table: int
    physical: str
    columns: list[str]
    keys: list[str]
    after: list[Any] = []


class Digest(msgspec.Struct, array_like=True, frozen=True):
    """Holds the hash of a part, which ends with the key `last` in the table at `index`. If `index` equals the number of
    tables, no rows follow."""

    hash: bytes
    index: int
    last: tuple[Any, ...] = ()
