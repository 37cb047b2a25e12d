"""Decides when a database of the embedded PostgreSQL is vacuumed.

Tasks roll their transactions back, which leaves dead rows in the tables and in PostgreSQL's catalogs. This module
estimates their numbers, and starts a VACUUM between two tasks, so that the task which has left them does not wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager

from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.client.prepared import Command

# Every scan has to skip the rows that were rolled back. A table that was analysed (loader.py) must exceed this number,
# so that it loses its statistics.
MAX_DEAD_ROWS = 500
MAX_DEAD_ENTRIES = 300  # after about this many changes of PostgreSQL's catalogs, they are vacuumed
ROLE_VACUUM_TRANSACTIONS = 200  # each leaves dead memberships (`txstore_lend_role`); so many are vacuumed together
# Loading and DDL leave dead rows in these catalogs.
_CATALOGS = "pg_class, pg_attribute, pg_type, pg_depend, pg_constraint, pg_index, pg_attrdef, pg_trigger, pg_statistic"
# Without statistics, PostgreSQL plans as it does for a new table.
_CLEAR_STATISTICS = """SELECT pg_clear_relation_stats(nspname, relname) FROM pg_class
    JOIN pg_namespace AS n ON n.oid = relnamespace WHERE pg_class.oid = $1::regclass"""


class Vacuum:
    """Counts the dead rows of one database, and removes them.

    `tables` are the SQL names of what earlier workers have loaded. `maintenance` encloses work that serves all tasks.
    """

    def __init__(
        self, connection: PostgresConnection, maintenance: Callable[[], AbstractContextManager[None]], tables: list[str]
    ) -> None:
        self._connection = connection
        self._maintenance = maintenance
        self._is_vacuuming = False
        self._transactions = 0  # since the last VACUUM of the memberships
        # This counts each table's rolled-back rows. Those of earlier workers are unknown, so it assumes the most.
        self._dead_rows = Counter[str](dict.fromkeys(tables, MAX_DEAD_ROWS))
        # This is a rough count of the changes of PostgreSQL's catalogs since their last VACUUM.
        self._dead_entries = 0

    def forget_table(self, sql_name: str) -> None:
        """Forgets the dead rows of a dropped table."""
        del self._dead_rows[sql_name]

    def after_rollback(self, filled: dict[str, int] | None) -> None:
        """Counts what a transaction has left, and starts a VACUUM if one is due. `EmbeddedDatabase.roll_back` explains
        `filled`.
        """
        self._dead_rows.update(filled or {})
        self._dead_entries += 10 if filled is None else 0
        statements = []
        for name in [name for name in filled or () if self._dead_rows[name] > MAX_DEAD_ROWS]:
            del self._dead_rows[name]
            self._dead_entries += 1
            statements += [
                Command("CALL txstore_shrink($1)", (name,)),
                _vacuum(name),
                Command(_CLEAR_STATISTICS, (name,)),
            ]
        if self._dead_entries > MAX_DEAD_ENTRIES:
            self._dead_entries = 0
            self._is_vacuuming = True
            statements.append(_vacuum(f"{_CATALOGS}, pg_proc, pg_statistic_ext, txstore_loaded"))
        self._transactions += self._connection.is_watched
        if self._transactions > ROLE_VACUUM_TRANSACTIONS:  # all workers share this catalog, so none may wait for it
            self._transactions = 0
            statements.append(_vacuum("pg_auth_members", ", SKIP_LOCKED, TRUNCATE false"))
        if statements:
            self._connection.send_each(statements)

    def count_dead_entries(self, count: int) -> None:
        """Counts changes of PostgreSQL's catalogs that will be rolled back, towards the next VACUUM."""
        self._dead_entries += count

    def wait(self) -> None:
        """Waits for the VACUUM that an earlier task has started."""
        if self._is_vacuuming:
            self._is_vacuuming = False
            with self._maintenance():
                self._connection.run("")


def _vacuum(tables: str, options: str = "") -> Command:
    """Returns a VACUUM that skips the search for the database's oldest transaction, which reads all of pg_class."""
    return Command(f"VACUUM (SKIP_DATABASE_STATS{options}) {tables}", scope=None)
