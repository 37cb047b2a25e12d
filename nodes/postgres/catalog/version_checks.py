"""Keeps the CHECKs that report the rows which code writes (routines/versions.py) from one run to the next.

Adding one costs more than a small statement. Outside a run of code it does nothing, so it can stay on its table. But it
is no part of the catalog.

*Invariant*: the database has none of them while it follows a change of the catalog, runs DDL, or shows its catalogs.
"""

from __future__ import annotations

from nodes.postgres.catalog.scripts import with_paused_code
from nodes.postgres.client.connection import PostgresConnection

NAME = '"~txstore"'  # PostgreSQL runs CHECKs in the order of their names, so this comes after the usual ones


def add_sql(sql_name: str, condition: str) -> str:
    """Returns the statement that gives a table such a CHECK."""
    return f"ALTER TABLE {sql_name} ADD CONSTRAINT {NAME} CHECK ({condition}) NOT VALID"


class VersionChecks:
    """Knows which tables of one database have such a CHECK. Call its methods outside a transaction."""

    def __init__(self, connection: PostgresConnection) -> None:
        self._connection = connection
        self._conditions: dict[str, str] = {}  # by the SQL name of the table
        # An earlier worker may have left some. Code runs only in an ordinary database, whose `database` is "".
        self._may_have_any = not connection.database

    def keep(self, conditions: dict[str, str]) -> None:
        """Gives the tables with these SQL names their CHECKs, unless they have them."""
        if any(self._conditions.get(name, condition) != condition for name, condition in conditions.items()):
            self.drop_all()
        script = [add_sql(name, condition) for name, condition in conditions.items() if name not in self._conditions]
        if script:
            self._may_have_any = True
            self._connection.commit("; ".join(with_paused_code(["; ".join(script)])))
            self._conditions |= conditions

    def drop_all(self) -> None:
        if self._may_have_any:
            self._connection.run("CALL txstore_drop_version_checks()")
            self._conditions.clear()
            self._may_have_any = False
