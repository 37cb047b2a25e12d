"""Runs the schema changes of migrations.

Django wraps each RunPython in a transaction, and applications for PostgreSQL change the schema there. Such a change
first commits what the operation has written so far. A transaction that began before the editor never commits early.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Self

from django.db import Error
from django.db.backends.postgresql import schema


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    def __enter__(self) -> Self:
        connection = self.connection
        self._is_outermost = not (self.collect_sql or connection.commits_before_ddl) and connection.get_autocommit()
        if self._is_outermost:
            self._commit_before_ddl(True)
        super().__enter__()
        return self

    def __exit__(self, *failure: Any) -> None:
        try:
            super().__exit__(*failure)
        finally:
            if self._is_outermost:
                with suppress(Error):  # a broken connection has lost the setting, and must not hide the first error
                    self._commit_before_ddl(False)

    def _commit_before_ddl(self, is_on: bool) -> None:
        self.connection.commits_before_ddl = False
        if self.connection.connection is not None:
            with self.connection.wrap_database_errors, self.connection.connection.cursor() as cursor:
                cursor.execute(f"SET txstore.commit_before_ddl = {'on' if is_on else 'DEFAULT'}")
            self.connection.commits_before_ddl = is_on

    def execute(self, sql: Any, params: Any = ()) -> None:
        """Lifts Django's ban on schema changes in a transaction, if the migration itself has begun that."""
        if self.collect_sql:
            super().execute(sql, params)
            return
        features = self.connection.features
        before, features.can_rollback_ddl = features.can_rollback_ddl, self.connection.commits_before_ddl
        try:
            super().execute(sql, params)
        finally:
            features.can_rollback_ddl = before

    def _create_like_index_sql(self, model: Any, field: Any) -> None:
        """Text compares bytewise, so a second index for LIKE would equal the first."""
