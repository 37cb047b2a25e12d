"""Reads the health of a PostgreSQL database, and reports problems in `manage.py check --database default`.

All problems are warnings, because `migrate` runs the same checks and an error would stop it. The health check
`databases` applies the same rules to registered databases.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from django.core import checks
from django.db import Error, connections

from txstore.atomic.databases import is_postgresql
from txstore.atomic.decisions import GID_PREFIX


class Severity(StrEnum):
    """How bad a problem is. The values are those of the states of health checks."""

    WARN = "warn"
    FAIL = "fail"


# `manage.py check` passes these thresholds to `find_problems`.
MIN_SLOTS = 25
WARN_S = 60
FAIL_S = 600
WARN_XID_AGE_MILLIONS = 10

# This query always returns one row. Without a prepared transaction, all its columns but the first are NULL.
HEALTH_QUERY = """SELECT current_setting('max_prepared_transactions')::int, gid, owner::text,
        extract(epoch FROM clock_timestamp() - prepared)::float8, age(transaction)
    FROM (SELECT) AS one LEFT JOIN pg_prepared_xacts ON database = current_database()
    ORDER BY prepared LIMIT 1"""


@dataclass(frozen=True)
class PreparedTxn:
    """Describes the oldest prepared transaction of a database.

    `xid_age` counts the transactions that have begun to write since. Vacuum must keep the rows that they deleted.
    """

    name: str
    owner: str
    age_s: float
    xid_age: int


@dataclass(frozen=True)
class DatabaseHealth:
    """Says how fit a PostgreSQL database is for two-phase commit.

    `reason` is the error if the database is unreachable, or else "". `slots` is its `max_prepared_transactions`, and
    `oldest` is None if it has no prepared transaction.
    """

    name: str
    reason: str = ""
    slots: int = 0
    oldest: PreparedTxn | None = None


def find_problems(
    database: DatabaseHealth, slots: float, warn_s: float, fail_s: float, xid_age_millions: float
) -> Iterator[tuple[Severity, str]]:
    """Yields the severity and a message for each problem of the database.

    The numbers are thresholds. The database should allow at least `slots` prepared transactions. Its oldest one causes
    a warning after `warn_s` seconds or `xid_age_millions` million transactions, and a failure after `fail_s` seconds.
    """
    if database.reason:
        yield Severity.FAIL, f"{database.name} cannot be reached: {database.reason}"
        return
    if database.slots < slots:
        severity = Severity.WARN if database.slots else Severity.FAIL
        setting = "`max_prepared_transactions = 100`"
        message = f"{database.name} allows only {database.slots} prepared transactions"
        yield severity, f"{message}: set {setting} in its postgresql.conf, and restart it"
    oldest = database.oldest
    if oldest is None:
        return
    if oldest.age_s >= warn_s:
        message = f"{database.name} holds the prepared transaction {oldest.name!r} of {oldest.owner}"
        severity = Severity.FAIL if oldest.age_s >= fail_s else Severity.WARN
        yield severity, f"{message} for {oldest.age_s:.0f} s: {_advice(oldest.name)}"
    if oldest.xid_age >= xid_age_millions * 1_000_000:
        message = f"vacuum of {database.name} is held back by a prepared transaction (age {oldest.xid_age:,})"
        # The advice is given only once.
        yield Severity.WARN, message if oldest.age_s >= warn_s else f"{message}: {_advice(oldest.name)}"


def _advice(name: str) -> str:
    """Says who will end the prepared transaction with this name."""
    if name.startswith(GID_PREFIX):
        return "txstore ends it as soon as a majority of its nodes and the transaction's other databases answer"
    return "its program, or you, must end it with COMMIT PREPARED or ROLLBACK PREPARED"


def read_health(alias: str, name: str) -> DatabaseHealth:
    """Reads the health of the database `alias`, which messages will call `name`. Raises Django's database errors."""
    with connections[alias].cursor() as cursor:
        cursor.execute(HEALTH_QUERY)
        # `oldest` has the fields of PreparedTxn. Its first, the name, is None if nothing is prepared.
        slots, *oldest = cursor.fetchone()
    return DatabaseHealth(name, "", slots, PreparedTxn(*oldest) if oldest[0] else None)


def check_databases(databases: Sequence[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Returns warnings about the databases that the command names."""
    messages = []
    for alias in databases or ():
        if is_postgresql(alias):
            try:
                health = read_health(alias, alias)
            except Error as error:
                health = DatabaseHealth(alias, str(error).strip())
            problems = find_problems(health, MIN_SLOTS, WARN_S, FAIL_S, WARN_XID_AGE_MILLIONS)
            messages.append("; ".join(message for _, message in problems))
    return [checks.Warning(message, id="txstore.W001") for message in messages if message]
