"""Defines what the check of a source reports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

MAX_NAMES = 20


class Finding(NamedTuple):
    """An obstacle or a difference. Its `problem` and its `remedy` are whole sentences."""

    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem} {self.remedy}"


def listed(names: Sequence[object], separator: str = ", ") -> str:
    """Returns the first names with separators between them, and says how many more there are."""
    shown = separator.join(str(name) for name in names[:MAX_NAMES])
    return f"{shown} and {len(names) - MAX_NAMES:,} more" if len(names) > MAX_NAMES else shown
