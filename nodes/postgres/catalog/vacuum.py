"""Decides when a database of the embedded PostgreSQL is vacuumed.

Tasks roll their transactions back, which leaves dead rows in the tables and in PostgreSQL's catalogs. This module
estimates their numbers, and starts a VACUUM between two tasks, so that the task which has left them does not wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager

from nodes.postgres.client.connection import PostgresConnection
from txstore.protocol.quoting import quote_literal

MAX_DEAD_ROWS = 200  # every scan has to skip the rows that were rolled back
MAX_DEAD_ENTRIES = 300  # after about this many changes of PostgreSQL's catalogs, they are vacuumed
ROLE_VACUUM_TRANSACTIONS = 200  # each leaves dead memberships (`txstore_lend_role`); so many are vacuumed together
# Loading and DDL leave dead rows in these catalogs.
_CATALOGS = "pg_class, pg_attribute, pg_type, pg_depend, pg_constraint, pg_index, pg_attrdef, pg_trigger, pg_statistic"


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
        for name in [name for name in filled or () if self._dead_rows[name] > MAX_DEAD_ROWS]:
            del self._dead_rows[name]
            self._dead_entries += 1
            self._connection.send(f"CALL txstore_shrink({quote_literal(name)})")
            self._connection.send(f"VACUUM {name}")
            # Without statistics, PostgreSQL plans as it does for a new table.
            self._connection.send(
                "SELECT pg_clear_relation_stats(nspname, relname) FROM pg_class JOIN pg_namespace AS n"
                f" ON n.oid = relnamespace WHERE pg_class.oid = {quote_literal(name)}::regclass"
            )
        if self._dead_entries > MAX_DEAD_ENTRIES:
            self._dead_entries = 0
            self._is_vacuuming = True
            self._connection.send(f"VACUUM {_CATALOGS}, pg_proc, pg_statistic_ext, txstore_loaded")
        self._transactions += self._connection.is_watched
        if self._transactions > ROLE_VACUUM_TRANSACTIONS:  # all workers share this catalog, so none may wait for it
            self._transactions = 0
            self._connection.send("VACUUM (SKIP_LOCKED, TRUNCATE false) pg_auth_members")

    def count_dead_entries(self, count: int) -> None:
        """Counts changes of PostgreSQL's catalogs that will be rolled back, towards the next VACUUM."""
        self._dead_entries += count

    def wait(self) -> None:
        """Waits for the VACUUM that an earlier task has started."""
        if self._is_vacuuming:
            self._is_vacuuming = False
            with self._maintenance():
                self._connection.run("")
