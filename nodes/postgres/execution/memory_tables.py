"""Fills the tables of an evaluation (evaluation.py) with rows that fit in memory, and reads them back.

loader.py explains *hidden keys* and a table's *rules*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from nodes.core.limits import MAX_BYTES, is_overflow
from nodes.postgres import loader
from nodes.postgres.catalog import kept_rows
from nodes.postgres.catalog.database import SCRATCH_SCHEMA
from nodes.postgres.catalog.kept_rows import KeptRows
from nodes.postgres.client.connection import (
    CHUNK_ROWS,
    Result,
)
from nodes.postgres.client.prepared import Command, commands_of, script_of
from nodes.postgres.execution import change_limits, statement_setup
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.program import Compare, Program
from nodes.postgres.execution.transaction import UNLOCKED, UNTOUCHED, RunTransaction
from nodes.postgres.loader import report_damage
from nodes.postgres.session.context import enter, leave
from nodes.sql import routines
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import Deltas
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import Row
from nodes.sql.schema import TableDef
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, TooLarge
from txstore.protocol.quoting import quote, quote_literal

MAX_PIPELINED_BYTES = 1 << 20  # of the packed rows; escaping may multiply them
MAX_LOADED_ENTRIES = 10_000  # of one table's indexes; more take longer than suspending those that are not needed


class MemoryTables:
    """The `Tables` whose rows come with the task."""

    chunk_rows = CHUNK_ROWS

    def __init__(self, txn: RunTransaction) -> None:
        self._txn = txn
        self._database = txn.database
        self._work = txn.work
        self._plan = txn.plan
        # These are the rows before the statement: of each scan with SKIP LOCKED, and of each marked table.
        self._free_rows: list[Result] = []
        self._marked_rows: list[Result] = []
        self._resumed: KeptRows | None = None  # the rows that the tables have from the last run
        self._kept: KeptRows | None = None  # all rows, if they are filled in before a savepoint

    def can_hold(self, entry: TableDef) -> bool:
        return True

    def suit_pipeline(self) -> bool:
        if max(map(len, self._txn.rows), default=0) > loader.ANALYSED_ROWS:
            return False
        return sum([len(piece) for packed in self._work.rows for piece in packed]) <= MAX_PIPELINED_BYTES

    def row_count(self, at: int) -> int:
        return len(self._txn.rows[at])

    def batches(self, at: int) -> Iterator[list[Row]]:
        if self._txn.rows[at]:
            yield self._txn.rows[at]

    # -- before the statement

    def fill(self, program: Program) -> list[Result]:
        """Suspending the tables' rules takes milliseconds. So that happens only after one of them has refused a stored
        row, if they would run a user's code, or if their indexes would take longer.
        """
        txn = self._txn
        txn.has_left = False
        txn.statement = None
        entries = self._database.entries
        if txn.is_pipeline or not (
            self._with_costly_indexes()
            or any(routines.is_checked_by_routine(entries, stored.table) for stored in self._plan.tables)
        ):
            try:
                return self._try_to_fill(program, suspends=False)
            except BadRequest, ConstraintViolation, NotSupported, TooLarge:
                if not self._database.connection.is_open:
                    raise
        return fill_again(txn, self.batches, partial(self._try_to_fill, program, suspends=True))

    def _with_costly_indexes(self) -> list[int]:
        """Returns the tables with unused columns whose rows would get many entries in PostgreSQL's indexes."""
        tables = self._plan.tables
        entry_counts = {at: len(self._txn.rows[at]) * len(tables[at].indexes) for at in self._plan.loaded_columns}
        return [at for at, count in entry_counts.items() if count > MAX_LOADED_ENTRIES]

    def _try_to_fill(self, program: Program, suspends: bool) -> list[Result]:
        """Makes one attempt of `fill`, which `suspends` the rules or not."""
        first_commands = self._first_commands(program, suspends)
        lockable = [*self._txn.skipping_tables, *self._work.marked_tables]
        queries = [*self._written_queries(), *self._txn.queries_of(lockable)]
        if self._txn.enter is None:
            results = self._fill_by_script(program, first_commands, queries, suspends)
        else:
            results = self._fill_by_pipeline(program, first_commands, queries, self._txn.enter)
        in_order = iter(results)
        before = [next(in_order) for _ in self._txn.written]
        self._free_rows = [next(in_order) for _ in self._txn.skipping_tables]
        self._marked_rows = [next(in_order) for _ in self._work.marked_tables]
        return before

    def _first_commands(self, program: Program, suspends: bool) -> Sequence[Command]:
        """Returns the commands that begin the transaction. They go on with the rows that the last run has kept, if
        this one begins with the same.
        """
        database = self._database
        commands = program.first_commands()
        self._resumed = self._kept = None
        if not suspends and program.may_keep_rows() and sum(map(len, self._txn.rows)) >= kept_rows.MIN_ROWS:
            begin_sql = script_of(commands)
            by_id = {stored.table.id: some for stored, some in zip(self._plan.tables, self._txn.rows, strict=True)}
            self._kept = KeptRows.of(self._work.seed, begin_sql, by_id)
            earlier = database.kept_rows
            if earlier is not None and database.connection.is_at_savepoint and earlier.begins(begin_sql, by_id):
                self._resumed = earlier
                database.connection.resume()
                return commands_of(kept_rows.RESUME_SQL)
        database.release_rows()
        return commands

    def _written_queries(self) -> Sequence[Command]:
        if self._txn.prepared.written_queries is None:
            queries = [loader.select_loaded_sql(stored.table, stored.indexes) for stored in self._txn.written]
            self._txn.prepared.written_queries = list(map(Command, queries))
        return self._txn.prepared.written_queries

    def _fill_by_pipeline(
        self, program: Program, first_commands: Sequence[Command], queries: list[Command], enter: Sequence[Command]
    ) -> list[Result]:
        """Fills the tables, and returns the results of the `queries` on them. It also sends the commands that follow,
        so that the later steps only read their results.
        """
        connection = self._database.connection
        plan = self._plan
        inserts = [
            loader.insert_rows(plan.tables[at].table, table_rows, plan.loaded_columns.get(at, ()))
            for at, table_rows in self._missing_rows().items()
        ]
        commands = [
            *first_commands,
            *self._enclosed(inserts),
            *queries,
            *statement_setup.commands(self._txn, program),
            *enter,
        ]
        connection.send_ahead([*commands, *program.commands_ahead()])
        return connection.fetch(commands)

    def _fill_by_script(
        self, program: Program, first_commands: Sequence[Command], queries: list[Command], suspends: bool
    ) -> list[Result]:
        """Fills the tables by COPY, and returns the results of the `queries` on them."""
        plan = self._plan
        missing = self._missing_rows()
        fills = [
            loader.copy_in(
                plan.tables[at].table,
                table_rows,
                runs_code=routines.has_index_with_code(self._database.entries, plan.tables[at].table),
                analyses=False,
                projection=plan.loaded_columns.get(at, ()),
            )
            for at, table_rows in missing.items()
        ]
        is_analysed = plan.runs_code or len(plan.scans) > 1  # a single scan leaves PostgreSQL little to choose
        large = [plan.tables[at].table for at in missing if is_analysed and self.row_count(at) > loader.ANALYSED_ROWS]
        script = [script_of(first_commands)]
        script += [loader.suspend_rules_sql(stored.table for stored in plan.tables)] if suspends else []
        copies = [Command(statement) for statement, _ in fills]
        copies += [Command(loader.analyze_sql(table.sql_name)) for table in large]
        script.append(script_of([*(copies if suspends else self._enclosed(copies)), *queries]))
        if suspends:
            skipped = ["'{}'", *map(self._txn.unused_indexes_sql, self._with_costly_indexes())]
            script.append(self._txn.resume_sql(" || ".join(skipped)))
        script.append(statement_setup.script(self._txn, program))
        return self._database.connection.run("; ".join(script), [data for _, data in fills])

    def _missing_rows(self) -> dict[int, list[Row]]:
        """Returns the rows that are to be filled in, for each table that has any."""
        resumed = self._resumed
        counts = [0 if resumed is None else resumed.count(stored.table.id) for stored in self._plan.tables]
        return {at: some[counts[at] :] for at, some in enumerate(self._txn.rows) if len(some) > counts[at]}

    def _enclosed(self, fills: list[Command]) -> list[Command]:
        """Returns the commands that fill in the `_missing_rows`, with those that must surround them."""
        filled = [self._plan.tables[at].table for at in self._missing_rows()]
        savepoint = [] if self._kept is None else [Command(f"SAVEPOINT {kept_rows.SAVEPOINT}")]
        return [*loader.without_triggers(self._database, filled, fills), *savepoint]

    # -- after the statement

    def read_back(self, outcome: GatherResult) -> None:
        self._add_locked(outcome, self._free_rows)
        if self._marked_rows:
            outcome.touched = self._txn.touched(self._work.marked_tables, self._marked_rows)
        if self._marked_rows and self._txn.may_release_locks:
            held = self._txn.touched(self._work.marked_tables, self._marked_rows, UNLOCKED)
            outcome.released = {at: packed for at, packed in outcome.touched.items() if held.get(at, packed) != packed}
            outcome.touched |= held

    def _add_locked(self, outcome: GatherResult, free: list[Result]) -> None:
        """Adds the rows that SKIP LOCKED has chosen, with the reads that lock them on the shards. `free` has the
        rows of these scans' tables from before the statement.
        """
        unlocked = self._txn.select_all(self._txn.skipping_tables, UNTOUCHED)
        for scan, before, after in zip(self._plan.skip_locked_scans, free, unlocked, strict=True):
            table = self._plan.tables[scan.table].table
            locked = loader.parse_rows(before, table, [], loader.ctids_in(after))
            if table.has_hidden_key:
                loader.restore_hidden_keys(table, locked, self._txn.rows[scan.table])
            offered = rows.unpack(table, self._work.rows[scan.table][: self._work.scanned[scan.table]])
            chosen = {rows.key_of(table, fetched.row) for fetched in locked}
            keys = [key for row in offered if (key := rows.key_of(table, row)) in chosen]
            outcome.locked[scan.table] = len(keys), self._txn.locking_read(scan, keys)

    def add_changes(self, outcome: GatherResult, compare: Compare) -> None:
        context = self._work.context
        changed = self._changes(compare)
        outcome.dependent_reads = changes.dependent_reads(context, self._plan, changed)
        outcome.checks = changes.checks(context, self._plan, changed)
        outcome.steps = encoded_steps(context, list(changed.values()), self._plan.shown_keys)

    def _changes(self, compare: Compare) -> Deltas:
        """Returns what the statement has changed in the written tables and their indexes. Raises TooLarge if that is
        too much for memory.
        """
        with loader.refusing_virtual_errors([stored.table for stored in self._txn.written]):
            *after, has_rows = self._txn.run_own(self._txn.changes_queries())
        counts = [result.ntuples for result in after]
        if (has_rows.get_value(0, 0) == b"t" and not any(counts)) or max(counts) >= self._txn.max_compared_rows:
            raise change_limits.too_many_changes()
        deltas: Deltas = {}
        self._txn.added = 0
        for at, stored, old, new in zip(self._plan.written, self._txn.written, self._txn.before, after, strict=False):
            deltas |= compare(stored, self._txn.rows[at], old, new, self._work.seed)
        return deltas

    def roll_back(self, filled: dict[str, int], is_restorable: bool) -> None:
        if self._resumed is not None:
            for stored in self._plan.tables:
                filled[stored.table.sql_name] -= self._resumed.count(stored.table.id)
        if self._kept is not None and is_restorable:
            self._database.keep_rows(self._kept, filled)
        else:
            self._database.roll_back(filled)

    def find_conflicts(self, outcome: GatherResult, program: Program, filled: dict[str, int]) -> None:
        if outcome.error is not None and not is_overflow(outcome.error):
            with suppress(BadRequest, ConstraintViolation):
                outcome.dependent_reads = self._conflict_reads(program, filled)

    def _conflict_reads(self, program: Program, filled: dict[str, int]) -> list[ReadPlan]:
        """Returns the reads for the rows with which a failed statement's new rows may conflict.

        A row that has caused an error might not have been inserted, had PostgreSQL seen the row that it conflicts with.
        So the statement runs once more, only to list the rows that it wants to insert. They are diverted to tables
        without constraints.
        """
        connection = self._database.connection
        reads = list[ReadPlan]()
        self._txn.enter = None
        try:
            self.fill(program)
            leave(self._database, self._plan.times)
            for at, stored in enumerate(self._txn.written):
                connection.run(f"CALL txstore_divert({quote_literal(stored.table.sql_name)}, '{SCRATCH_SCHEMA}{at}')")
            enter(self._database, self._plan.times)
            connection.execute(self._plan.sql, self._txn.params(), MAX_BYTES)
            leave(self._database, self._plan.times)
            for at, stored in enumerate(self._txn.written):
                table = msgspec.structs.replace(
                    stored.table, sql_name=f"{SCRATCH_SCHEMA}{at}.{quote(stored.table.short_name)}"
                )
                (result,) = connection.run(
                    loader.select_all_sql(table, stored.indexes, f"LIMIT {change_limits.MAX_CHANGED_ROWS}")
                )
                if result.ntuples >= change_limits.MAX_CHANGED_ROWS:
                    raise change_limits.too_many_changes()
                candidates = loader.parse_rows(result, table, stored.indexes, set())
                if table.has_hidden_key:
                    loader.assign_hidden_keys(table, candidates, self._work.seed)
                candidates = [new for new in candidates if None not in rows.key_of(table, new.row)]
                reads += changes.arbiter_reads(
                    self._work.context, self._plan, stored, as_changes(stored, [], candidates)
                )
        finally:
            self._database.roll_back(filled)
            self._database.roll_back()
        return reads


def fill_again(
    txn: RunTransaction, batches: Callable[[int], Iterator[list[Row]]], fill: Callable[[], list[Result]]
) -> list[Result]:
    """Begins anew, loads the entries that the rows name, and calls `fill`, which suspends the tables' rules. If that
    fails, it looks for a damaged row in the `batches` of each table.
    """
    database = txn.database
    txn.enter = txn.statement = None
    database.roll_back()
    for at, stored in enumerate(txn.plan.tables):
        for batch in batches(at):
            database.load(loader.named_in(database.entries, stored.table, batch))
    try:
        return fill()
    except BadRequest, TooLarge:
        for at, stored in enumerate(txn.plan.tables if database.connection.is_open else ()):
            for batch in batches(at):
                with suppress(ConstraintViolation):  # a projection has left out a column that is NOT NULL
                    report_damage(database, stored.table, batch)
        raise
