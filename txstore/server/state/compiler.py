"""Notices the writes of shared tables. Unlike signals, the compilers also see bulk writes, cascades and relations.

*Left out*: raw SQL, and the historical models of migrations.
"""

from typing import Any

from django.db import transaction
from django.db.models.sql import compiler
from django.db.models.sql.compiler import SQLAggregateCompiler as SQLAggregateCompiler
from django.db.models.sql.compiler import SQLCompiler as SQLCompiler

from txstore.server.state.tables import SharedTable, shared_tables


class WriteTracker(SQLCompiler):
    def execute_sql(self, *args: Any, **kwargs: Any) -> Any:
        model = self.query.get_meta().concrete_model
        table = shared_tables().get(model._meta.db_table)
        if table is None or table.model is not model or not self.connection.is_replica or self.is_local(table):
            return super().execute_sql(*args, **kwargs)
        with transaction.atomic(savepoint=False):
            if table.name not in self.connection.rows_before:
                self.connection.rows_before[table.name] = table.rows()
            return super().execute_sql(*args, **kwargs)

    def is_local(self, table: SharedTable) -> bool:
        """Returns whether the statement can change only columns that each host has for itself."""
        return False


class SQLInsertCompiler(WriteTracker, compiler.SQLInsertCompiler):
    pass


class SQLDeleteCompiler(WriteTracker, compiler.SQLDeleteCompiler):
    pass


class SQLUpdateCompiler(WriteTracker, compiler.SQLUpdateCompiler):
    def is_local(self, table: SharedTable) -> bool:
        return all(field.column in table.local for field, _, _ in self.query.values)
