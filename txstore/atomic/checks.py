"""Reads the condition of a PostgreSQL database, and reports problems in `manage.py check --database default`.

All problems are warnings, because `migrate` runs the same checks and an error would stop it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.core import checks
from django.db import Error, connections

from monitoring.checks.databases import Condition, Prepared
from monitoring.checks.rules import Databases
from monitoring.checks.verdicts import OK
from txstore.atomic.databases import is_postgresql

SAYS = """SELECT current_setting('max_prepared_transactions')::int, gid, owner::text,
        extract(epoch FROM clock_timestamp() - prepared)::float8, age(transaction)
    FROM (SELECT) AS one LEFT JOIN pg_prepared_xacts ON database = current_database()
    ORDER BY prepared LIMIT 1"""


def condition(alias: str, name: str) -> Condition:
    """Returns `max_prepared_transactions` and the oldest prepared transaction. Raises Django's database errors."""
    with connections[alias].cursor() as cursor:
        cursor.execute(SAYS)
        places, *oldest = cursor.fetchone()
    return Condition(name, "", places, Prepared(*oldest) if oldest[0] else None)


def check_databases(databases: Sequence[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Returns warnings about the databases that the command names."""
    found = []
    for alias in databases or ():
        if is_postgresql(alias):
            try:
                said = condition(alias, alias)
            except Error as error:
                said = Condition(alias, str(error).strip())
            found += Databases().judge([said], {})
    return [checks.Warning(each.words, id="txstore.W001") for each in found if each.state != OK]
