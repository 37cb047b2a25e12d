"""Computes the revenue with MapReduce. The Celery workers import `by_day_and_customer` and `add` from here."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import date
from decimal import Decimal

import txstore.celery  # noqa: F401 (the Celery app that sends the tasks)
from docs.examples.analytics.payments import ROWS, Revenue
from txstore import map_reduce
from txstore.server.management.bulk import progress_bar


def by_day_and_customer(day: str, customer: int, amount: str) -> Iterator[tuple[tuple[date, int], Decimal]]:
    yield (date.fromisoformat(day), customer), Decimal(amount)


def add(one: Decimal, other: Decimal) -> Decimal:
    return one + other


def revenue(ts: int) -> Revenue:
    with progress_bar("MapReduce") as show:
        return map_reduce(ROWS, f"{__name__}.by_day_and_customer", f"{__name__}.add", as_of=ts, progress=show).values
