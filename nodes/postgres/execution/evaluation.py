"""Has PostgreSQL run a statement on gathered rows, and finds out what it changed.

    BEGIN ── fill the tables ── the client's own text ── compare the tables with what they held ── ROLLBACK

The gateway has *gathered* these rows from the shards. An evaluation has no effect, so the gateway may repeat it with
more rows. It returns the changes as *steps*, which the gateway sends to the shards. It also returns *dependent reads*
for the rows that the changes may concern although they were not gathered, such as those with which ON CONFLICT
collides, and the children of a deleted row.

An evaluation is given two independent parts, which share its transaction (transaction.py):

| part | decides | kinds |
|---|---|---|
| `Tables` | where the rows are | in memory (memory_tables.py), in files (external.py), or cached (table_cache.py) |
| `Program` | what runs on them | a plain statement (program.py), or one with code (routines/run.py) |

See docs/architecture/sql.md#gathered-statements.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import cached_property, partial
from itertools import chain
from typing import Any, ClassVar, Protocol

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.rewriting import mentions_relative_time
from nodes.postgres.client.connection import (
    PostgresLost,
    Result,
)
from nodes.postgres.client.prepared import commands_of
from nodes.postgres.execution import statement_setup
from nodes.postgres.execution.memory_tables import MemoryTables
from nodes.postgres.execution.messages import GatherInput, GatherResult
from nodes.postgres.execution.nested_loops import avoid_quadratic_joins, may_be_quadratic
from nodes.postgres.execution.program import BODY_COLUMNS, Compare, PlainStatement, Program
from nodes.postgres.execution.sequences import read_sequences
from nodes.postgres.execution.transaction import PreparedPlan, RunTransaction
from nodes.postgres.planning import time_input
from nodes.postgres.planning.creation import refuse_other_sessions
from nodes.postgres.session import effects
from nodes.postgres.worker import process, with_database
from nodes.sql import routines
from nodes.sql.gather.rows import Row
from nodes.sql.plans.gathered import TimeInput
from nodes.sql.schema import TableDef
from nodes.sql.text import uses_name
from nodes.sql.values import types
from txstore.errors import NotSupported, StoreError


class EvaluateGathered(GatherInput, tag="gathered"):
    """A task that runs a plain statement on rows in memory."""

    result_type: ClassVar[Any] = GatherResult

    def run(self, evaluator: Evaluator) -> GatherResult:
        plan = self.gathered.plan
        # Only the database for tools (worker.py) has stable ids, and the bodies as they were written.
        is_for_tools = plan.reads_catalogs and (self.as_text or uses_name(plan.sql, BODY_COLUMNS))
        session = self.gathered.session
        with process.in_database_of(self.user, session, self.layer) if is_for_tools else nullcontext():
            return with_database(evaluator, self.catalog_ts, self._run, self.layer, plan.context)

    def _run(self, database: EmbeddedDatabase) -> GatherResult:
        txn = RunTransaction(database, self)
        return Evaluation(txn, MemoryTables(txn), PlainStatement(txn)).run()


class Tables(Protocol):
    """Holds the rows of an evaluation. Methods name a table by its position in `plan.tables`."""

    chunk_rows: int  # libpq holds this many rows of the result

    def can_hold(self, entry: TableDef) -> bool:
        """Returns whether the entry may be loaded into their database."""

    def suit_pipeline(self) -> bool: ...

    def row_count(self, at: int) -> int:
        """Returns the number of rows with which a table is filled."""

    def batches(self, at: int) -> Iterator[list[Row]]:
        """Yields these rows, in batches that fit in memory."""

    def fill(self, program: Program) -> list[Result]:
        """Begins the transaction, fills the tables, and enters the client's context. Returns `txn.before`."""

    def read_back(self, outcome: GatherResult) -> None:
        """Adds which rows the statement has locked or read."""

    def add_changes(self, outcome: GatherResult, compare: Compare) -> None:
        """Adds the steps that write the statement's changes, and the reads and checks that these need."""

    def roll_back(self, filled: dict[str, int], is_restorable: bool) -> None:
        """Ends the transaction. The arguments come from `Program.end`."""

    def find_conflicts(self, outcome: GatherResult, program: Program, filled: dict[str, int]) -> None:
        """Asks for the rows with which a failed statement with ON CONFLICT might have collided."""


class Evaluation:
    """One run of a program on tables."""

    def __init__(self, txn: RunTransaction, tables: Tables, program: Program) -> None:
        self._txn = txn
        self._tables = tables
        self._program = program
        self._database = txn.database
        self._work = txn.work
        self._plan = txn.plan

    def run(self) -> GatherResult:
        """Runs the statement, and rolls back. The statement's own error is returned in the result. Raises PostgresLost,
        or a StoreError if the statement cannot even begin.
        """
        outcome = self._run_once()
        has_invalid_time = outcome.error is not None and outcome.error.sqlstate in time_input.INVALID_TIME_STATES
        if not has_invalid_time or self._plan.runs_code or self._plan.time_input in (TimeInput.NONE, TimeInput.STRICT):
            return outcome
        # The error may be one that SQL/JSON would have handled. Only the built-in input functions let it do that.
        if self._plan.time_input == TimeInput.COMPOSED_WITH_SOFT_ERRORS or self._has_relative_time():
            outcome.error = NotSupported(time_input.SOFT_ERROR_REFUSAL).info
            return outcome
        self._txn.replaces_time_input = False
        return self._run_once()

    def _has_relative_time(self) -> bool:
        """Returns whether the statement's parameters or its rows have 'now' or the like."""
        batches = chain.from_iterable(map(self._tables.batches, range(len(self._plan.tables))))
        cells = (value for batch in batches for row in batch for value in row)
        return time_input.has_relative_time(self._database, chain(self._work.gathered.values, cells))

    def _run_once(self) -> GatherResult:
        database = self._database
        plan = self._plan
        entries = [database.entries.table(name) for name, _, _ in self._work.gathered.entries]
        if [(entry.name, entry.id, entry.version) for entry in entries if entry] != self._work.gathered.entries:
            return GatherResult(is_stale=True)
        if any(map(database.entries.table, self._work.gathered.absent)):
            return GatherResult(is_stale=True)
        self._prepare(list(filter(None, entries)))
        filled = {
            stored.table.sql_name: len(table_rows)
            for stored, table_rows in zip(plan.tables, self._txn.rows, strict=True)
        }
        is_filled = False  # until then, the sequences have an earlier task's states
        refuse_other_sessions([stored.table for stored in plan.tables], plan.context)
        database.connection.effects.clear()
        database.connection.clock_readings.clear()
        try:
            self._txn.before = self._tables.fill(self._program)
            is_filled = True
            outcome = self._execute()
        except PostgresLost:
            raise
        except StoreError as error:
            error.info.detail.pop("position", None)
            lock_calls, lock_needed = effects.of_failure(database.connection)
            outcome = GatherResult(error=(lock_needed or error).info, effects=lock_calls)
        finally:
            for stored in (plan.tables[at] for at in plan.written):
                filled[stored.table.sql_name] += self._txn.added
            self._tables.roll_back(filled, self._program.end(filled))
        outcome.spooled_pages = self._txn.results.spooled_pages
        outcome.clock_readings = list(database.connection.clock_readings)
        if plan.sequences and is_filled and database.connection.is_open:
            outcome.seq_states = outcome.seq_states or read_sequences(database, self._txn.sequences)
            outcome.effects += effects.of_sequences(database.connection, plan, outcome.seq_states)
        if outcome.error is not None and plan.resolves_conflicts and self._txn.written and database.connection.is_open:
            self._tables.find_conflicts(outcome, self._program, filled)
        return outcome

    def _prepare(self, entries: list[TableDef]) -> None:
        """Loads the plan's `entries` and all else that it needs, and decides whether the run is a pipeline."""
        database = self._database
        prepare = partial(self._prepared_plan, entries)
        plan_id = 0 if self._work.avoids_full_scans else self._work.plan_id
        key = PreparedPlan, plan_id, self._work.is_dry_run
        txn = self._txn
        txn.prepared = prepared = database.derived(key, prepare) if plan_id else prepare()
        txn.is_repeated = prepared.runs > 0
        prepared.runs += 1
        txn.enter = prepared.enter if prepared.enter is not None and self._fits_pipeline() else None
        if not txn.is_pipeline:
            tables = [stored.table for stored in self._plan.tables]
            database.vacuum.count_dead_entries(sum(map(loader.changes_catalog, tables)))
            if txn.is_repeated and self._program.may_read_catalogs():  # code may have run since the entries were loaded
                database.version_checks.drop_all()

    def _prepared_plan(self, entries: list[TableDef]) -> PreparedPlan:
        database = self._database
        acting = [reference.key.name for reference in self._plan.references if reference.detail.has_action]
        needed = [*entries, *[database.entries.by_name[name] for name in acting]]
        self._program.load(list(filter(self._tables.can_hold, [*needed, *self._program.referenced()])))
        database.refuse_broken(needed)
        if not self._suits_pipeline():
            return PreparedPlan(None)
        txn = self._txn
        may_run_code = self._plan.runs_code or routines.may_reach_routine(database.entries, txn.identifiers, needed)
        return PreparedPlan(commands_of(statement_setup.entering_sql(txn, may_run_code)), may_run_code)

    def _suits_pipeline(self) -> bool:
        """Returns whether the plan does not look at PostgreSQL's catalogs, and its tables need no preparation."""
        plan = self._plan
        program = self._program
        if plan.context.refilled or self._database.broken or self._work.avoids_full_scans:
            return False
        if plan.reads_catalogs or plan.reads_estimates or program.may_read_catalogs():
            return False
        if statement_setup.may_read_bodies(self._txn, program) or not program.suits_pipeline():
            return False
        return all(loader.takes_inserts(self._database, stored.table) for stored in plan.tables)

    def _fits_pipeline(self) -> bool:
        """Returns whether the rows of this run are few, and its parameters are known before it begins."""
        if self._work.gathered.cluster_rows or not self._tables.suit_pipeline() or self._is_large_join:
            return False
        return self._txn.replaces_time_input or not any(
            value and type not in (*types.TEXTS, *types.JSONS) and mentions_relative_time(value)
            for type, value in self._txn.typed_texts
        )

    @cached_property
    def _is_large_join(self) -> bool:
        return may_be_quadratic([self._tables.row_count(scan.table) for scan in self._plan.scans])

    def _execute(self) -> GatherResult:
        """Runs the statement on the filled tables, and collects its result, effects, locks and changes."""
        txn = self._txn
        plan = self._plan
        tables = self._tables
        # Code has its own switches for the planner, and SKIP LOCKED never has nested loops.
        if self._is_large_join and not plan.runs_code and not txn.skipping_tables:
            counts = sorted([(tables.row_count(at), stored.table.short_name) for at, stored in enumerate(plan.tables)])
            by_name = {name: count for count, name in counts}  # of tables with the same name, the largest counts
            avoid_quadratic_joins(self._database.connection, plan.sql, txn.params(), by_name)
        outcome = GatherResult(*self._program.run(tables.chunk_rows))
        outcome.effects = effects.reported(self._database.connection, plan)
        if txn.reads_back:
            txn.leave()
        tables.read_back(outcome)
        if txn.is_pipeline and plan.sequences and txn.has_left:
            outcome.seq_states = read_sequences(self._database, txn.sequences)
        if txn.written:
            self._program.add_changes(partial(tables.add_changes, outcome))
        return outcome
