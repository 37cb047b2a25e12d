"""Defines what an evaluation (evaluation.py) runs: a plain statement, or one with code (routines/run.py)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Protocol

from nodes.postgres.client.connection import Result
from nodes.postgres.client.prepared import Command, commands_of
from nodes.postgres.execution.results import EncodedResult
from nodes.postgres.execution.transaction import RunTransaction
from nodes.postgres.planning import permission_checks
from nodes.postgres.session.context import leave_sql
from nodes.sql.gather.changes import Deltas
from nodes.sql.gather.rows import Row
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import TableDef

BODY_COLUMNS = re.compile(r"\b(prosrc|routine_definition)\b", re.I)  # these show the bodies of routines

# This takes the arguments of `RunTransaction.compare`, except for the last one.
type Compare = Callable[[IndexedTable, list[Row], Result, Result, bytes], Deltas]


class Program(Protocol):
    """A statement or code that runs on an evaluation's tables. A run needs its methods in this order."""

    def referenced(self) -> list[TableDef]:
        """Returns the entries that it may name, besides those of its plan."""

    def load(self, entries: list[TableDef]) -> None:
        """Loads these entries, and prepares the database outside of a transaction."""

    def suits_pipeline(self) -> bool: ...

    def may_read_catalogs(self) -> bool: ...

    def texts(self) -> list[str]:
        """Returns the statement, and all code that it may run."""

    def may_keep_rows(self) -> bool:
        """Returns whether its rows may stay in the tables for its next run (catalog/kept_rows.py)."""

    def first_commands(self) -> Sequence[Command]:
        """Returns the commands that begin its transaction."""

    def setup_commands(self) -> list[Command]:
        """Returns its own commands that follow the filling."""

    def commands_ahead(self) -> list[Command]:
        """Returns the first commands of `run`, as far as they are known before the tables are filled."""

    def run(self, chunk_rows: int) -> EncodedResult:
        """Runs the statement, and returns the first page of its result."""

    def add_changes(self, compare_tables: Callable[[Compare], None]) -> None:
        """Has the written tables compared, if their changes are needed."""

    def end(self, filled: dict[str, int]) -> bool:
        """Corrects the number of rows that the transaction has put into each table, by SQL name. Returns whether a
        rollback to a savepoint would restore the filled tables.
        """


class PlainStatement:
    """A statement whose plan has all its scans, because it runs no code that uses tables."""

    def __init__(self, txn: RunTransaction) -> None:
        self._txn = txn
        self._database = txn.database
        self._plan = txn.plan

    def referenced(self) -> list[TableDef]:
        return self._database.referenced(self._txn.identifiers)

    def load(self, entries: list[TableDef]) -> None:
        self._database.load(entries)
        self._txn.refuse_broken_parts()

    def suits_pipeline(self) -> bool:
        return True

    def may_read_catalogs(self) -> bool:
        return self._txn.names_catalogs()

    def texts(self) -> list[str]:
        return [self._plan.sql]

    def may_keep_rows(self) -> bool:
        return False

    def first_commands(self) -> Sequence[Command]:
        txn = self._txn
        if not txn.is_pipeline:
            return commands_of(txn.begin_sql())
        if txn.prepared.first_commands is None:
            txn.prepared.first_commands = commands_of(txn.begin_sql())
        return txn.prepared.first_commands

    def setup_commands(self) -> list[Command]:
        return []

    def commands_ahead(self) -> list[Command]:
        txn = self._txn
        work = txn.work
        if not txn.prepared.may_run_code:
            self._database.connection.routine_plans.begin_without_code()
        scope = work.plan_id if txn.is_repeated and not work.explains else None  # it stands for role and settings
        txn.statement = Command(txn.statement_sql(), tuple(txn.params()), scope)
        if self._plan.has_effects or not txn.reads_back:
            return [txn.statement]
        return [txn.statement, *commands_of(leave_sql(self._database, self._plan.times)), *txn.read_back_queries()]

    def run(self, chunk_rows: int) -> EncodedResult:
        return self._txn.result(self._txn.statement_sql(), chunk_rows)

    def add_changes(self, compare_tables: Callable[[Compare], None]) -> None:
        compare_tables(self._compare)

    def _compare(
        self, stored: IndexedTable, gathered: list[Row], before: Result, after: Result, key_prefix: bytes
    ) -> Deltas:
        may_replace_rows = self._plan.may_replace_rows or self._plan.runs_code
        deltas = self._txn.compare(stored, gathered, before, after, key_prefix, may_replace_rows)
        if not self._database.is_admin:
            permission_checks.refuse_unauthorized(self._database, self._acting_roles(), deltas[stored.table.id])
        return deltas

    def _acting_roles(self) -> set[int]:
        if self._txn.prepared.acting_roles is None:
            entries = self._txn.used_entries()
            self._txn.prepared.acting_roles = permission_checks.acting_roles(self._database, self._plan, entries)
        return self._txn.prepared.acting_roles

    def end(self, filled: dict[str, int]) -> bool:
        return False
