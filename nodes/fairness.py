"""Shares time among debtors in equal parts, as in fair queueing (Demers, Keshav and Shenker, 1989)."""

from __future__ import annotations

from collections.abc import Hashable
from typing import TypeVar

Debtor = TypeVar("Debtor", bound=Hashable)


def repaid(debts: dict[Debtor, float], seconds: float) -> dict[Debtor, float]:
    """Returns what is left after `seconds` are shared equally. A small debtor leaves the rest of its part to others."""
    left = {}
    for place, (debtor, debt) in enumerate(sorted(debts.items(), key=lambda item: item[1])):
        part = min(debt, seconds / (len(debts) - place))
        seconds -= part
        if debt > part:
            left[debtor] = debt - part
    return left
