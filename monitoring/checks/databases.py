"""Judges a PostgreSQL database that takes part in distributed transactions, with pure functions.

The health check `databases` uses them for registered databases, and `manage.py check` for a project's own.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from monitoring.checks.verdicts import FAIL, WARN

OWN = "txstore:"  # the name prefix of txstore's prepared transactions


@dataclass(frozen=True)
class Prepared:
    """Describes the oldest prepared transaction. Vacuum must keep the rows that the `newer` transactions deleted."""

    name: str
    owner: str
    age_s: float
    newer: int


@dataclass(frozen=True)
class Condition:
    """`why` is the error if the database is unreachable. `places` is its `max_prepared_transactions`."""

    name: str
    why: str = ""
    places: int = 0
    oldest: Prepared | None = None


def faults(
    database: Condition, places: float, warn_s: float, fail_s: float, newer_millions: float
) -> Iterator[tuple[str, str]]:
    """Yields a state and a message for each problem. The numbers are the health check's thresholds."""
    if database.why:
        yield FAIL, f"{database.name} cannot be reached: {database.why}"
        return
    if database.places < places:
        state, line = WARN if database.places else FAIL, "`max_prepared_transactions = 100`"
        words = f"{database.name} allows only {database.places} prepared transactions"
        yield state, f"{words}: set {line} in its postgresql.conf, and restart it"
    oldest = database.oldest
    if oldest is None:
        return
    if oldest.age_s >= warn_s:
        words = f"{database.name} holds the prepared transaction {oldest.name!r} of {oldest.owner}"
        yield FAIL if oldest.age_s >= fail_s else WARN, f"{words} for {oldest.age_s:.0f} s: {_help(oldest.name)}"
    if oldest.newer >= newer_millions * 1_000_000:
        words = f"vacuum of {database.name} is held back by a prepared transaction (age {oldest.newer:,})"
        yield WARN, words if oldest.age_s >= warn_s else f"{words}: {_help(oldest.name)}"


def _help(name: str) -> str:
    if name.startswith(OWN):
        return "txstore ends it as soon as a majority of its nodes answers"
    return "its program, or you, must end it with COMMIT PREPARED or ROLLBACK PREPARED"
