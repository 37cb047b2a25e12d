"""Extends Django's backend for SQLite, so that a transaction commits only if the store has taken its shared rows.

*Shared* rows, such as users and tokens, are the same on all hosts (tables.py). The store has the original, and this
host's SQLite file is a replica of it (docs/architecture/servers.md#shared-state).
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, cast

from django import db
from django.db.backends.sqlite3 import base, operations

from monitoring.server.state import replica
from monitoring.server.state.tables import Rows, decrypted
from txstore.errors import StoreError


class DatabaseOperations(operations.DatabaseOperations):
    """Makes Django use the SQL compilers that notice writes of shared tables."""

    compiler_module = "monitoring.server.state.compiler"


class DatabaseWrapper(base.DatabaseWrapper):
    """A connection to SQLite that sends its changes of shared tables to the store before it commits.

    `rows_before` has the shared tables that the open transaction has written, as they were at its start.
    """

    ops_class = DatabaseOperations

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.rows_before: dict[str, Rows] = {}
        self._is_detached = False

    @property
    def is_replica(self) -> bool:
        """Returns whether writes go through the store. A database in memory, such as that of Django's test runner,
        belongs to no cluster.
        """
        return not self._is_detached and not self.is_in_memory_db()

    @contextmanager
    def detached(self) -> Iterator[None]:
        """Lets the block write without the store, to prepare the rows that a new cluster begins with."""
        self._is_detached = True
        try:
            yield
        finally:
            self._is_detached = False

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        self.rows_before = {}
        sqlite = super().get_new_connection(conn_params)
        sqlite.create_function("txstore_decrypted", 1, decrypted)
        return sqlite

    def commit(self) -> None:
        """Sends the changed shared rows to the store, and then commits in SQLite. Raises StoreError if the store
        or the review of access refuses.

        It rolls back by itself in that case, because Django's `atomic` would do so only for a DatabaseError.
        """
        before = self.rows_before
        try:
            if before:
                from monitoring.server.state.access.review import review  # it needs the models, which need this backend

                replica.publish(before, review)
        except BaseException:
            self.rollback()
            raise
        self.rows_before = {}
        super().commit()
        if any(name.startswith(replica.ROLE_TABLES) for name in before):
            # This does what `on_commit(_publish_roles, robust=True)` does, which works only within the atomic block.
            # Django's entry is (ids of savepoints, function, robust).
            self.run_on_commit.append((set(), _publish_roles, True))

    def rollback(self) -> None:
        self.rows_before = {}
        super().rollback()


# This is `django.db.connection`, for the callers that need the additions above.
connection = cast("DatabaseWrapper", db.connection)


def _publish_roles() -> None:
    """Sends the changed users and groups to the nodes, which check privileges with them (roles.py)."""
    from monitoring.server.state import roles  # it needs the models, which need this backend

    with suppress(StoreError):  # the follower tries again
        roles.publish()
