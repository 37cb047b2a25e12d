"""Notices the writes of the tables that all hosts share, so that base.py can send them to the store at the commit.

Django looks up its SQL compilers here by their names. Unlike signals, the compilers also see bulk writes, cascades and
relations.

*Left out*: raw SQL, and the historical models of migrations.
"""

from typing import Any

from django.db import transaction
from django.db.models.sql import compiler
from django.db.models.sql.compiler import SQLAggregateCompiler as SQLAggregateCompiler
from django.db.models.sql.compiler import SQLCompiler as SQLCompiler

from monitoring.server.state.base import DatabaseWrapper
from monitoring.server.state.tables import SharedTable, shared_tables


class WriteTracker(SQLCompiler):
    """A compiler that remembers all rows of a shared table before a transaction first writes it."""

    connection: DatabaseWrapper

    def execute_sql(self, *args: Any, **kwargs: Any) -> Any:
        model = self.query.get_meta().concrete_model
        assert model is not None, "a query has a model that is not abstract"
        table = shared_tables().get(model._meta.db_table)
        # The historical model of a migration has the same table, but is another class.
        if table is None or table.model is not model or not self.connection.is_replica or self.is_local(table):
            return super().execute_sql(*args, **kwargs)
        # Even a single statement needs a transaction, because only a commit reaches the store.
        with transaction.atomic(savepoint=False):
            if table.name not in self.connection.rows_before:
                self.connection.rows_before[table.name] = table.rows()
            return super().execute_sql(*args, **kwargs)

    def is_local(self, table: SharedTable) -> bool:
        """Returns whether the statement can change only columns that each host has for itself."""
        return False


class SQLInsertCompiler(WriteTracker, compiler.SQLInsertCompiler):
    """Compiles an INSERT, and tracks it."""


class SQLDeleteCompiler(WriteTracker, compiler.SQLDeleteCompiler):
    """Compiles a DELETE, and tracks it."""


class SQLUpdateCompiler(WriteTracker, compiler.SQLUpdateCompiler):
    """Compiles an UPDATE, and tracks it unless it sets only columns that each host has for itself."""

    def is_local(self, table: SharedTable) -> bool:
        assignments = self.query.values  # type: ignore[attr-defined]  # the stubs leave it out
        return all(field.column in table.local for field, _, _ in assignments)
