"""Has PostgreSQL run a statement on gathered rows, and finds out what it changed.

    BEGIN ── fill the tables ── the client's own text ── compare the tables with what they held ── ROLLBACK

The gateway has *gathered* these rows from the shards. An evaluation has no effect, so the gateway may repeat it with
more rows. It returns the changes as *steps*, which the gateway sends to the shards. It also returns *dependent reads*
for the rows that the changes may concern although they were not gathered, such as those with which ON CONFLICT
collides, and the children of a deleted row. loader.py explains *hidden keys* and a table's *rules*.

With few rows, all steps are prepared statements. They form one pipeline, and so take one round trip, unless code needs
a look at a step's outcome. Many rows need COPY and ANALYZE instead, and these run as scripts.

See docs/architecture/sql.md#gathered-statements.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from itertools import chain
from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.core.limits import MAX_BYTES, is_overflow, overflow
from nodes.postgres import loader
from nodes.postgres.catalog import public_schema
from nodes.postgres.catalog.bodies import written_body
from nodes.postgres.catalog.database import SCRATCH_SCHEMA, EmbeddedDatabase
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.catalog.rewriting import mentions_relative_time, time_parameter
from nodes.postgres.client.connection import (
    CHUNK_ROWS,
    PostgresLost,
    Result,
)
from nodes.postgres.client.prepared import Command, commands_of, script_of
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.execution.nested_loops import NO_NESTED_LOOPS, avoid_quadratic_joins, may_be_quadratic
from nodes.postgres.execution.results import ResultWriter
from nodes.postgres.execution.sequences import read_sequences, sequences_query, set_sequences_commands
from nodes.postgres.loader import report_damage
from nodes.postgres.planning import permission_checks, time_input
from nodes.postgres.planning.creation import refuse_other_sessions
from nodes.postgres.session import effects
from nodes.postgres.session.context import enter, enter_sql, leave, leave_sql
from nodes.postgres.worker import process, with_database
from nodes.sql import routines, text
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import Deltas, TableDelta
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.pages import SpoolCursor
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.read_fragments import by_keys
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import Tuples
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import IndexedTable, Scan, TimeInput
from nodes.sql.plans.kinds import ExplainFormat
from nodes.sql.schema import NO_LAYER, ROUTINES, CatalogLayer, SequenceState, TableDef
from nodes.sql.text import uses_name
from nodes.sql.values import types
from txstore.errors import BadRequest, ConstraintViolation, ErrorInfo, NotSupported, StoreError, TooLarge
from txstore.protocol.effects import Effect
from txstore.protocol.limits import MAX_ROW_BYTES
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import Column
from txstore.protocol.requests import Result as StatementResult

# A statement with more changes is evaluated by external.py.
MAX_CHANGED_ROWS = 50_000
MAX_CHANGED_BYTES = 5 * MAX_ROW_BYTES // 2

MAX_PIPELINED_BYTES = 1 << 20  # of the packed rows; escaping may multiply them
MAX_LOADED_ENTRIES = 10_000  # of one table's indexes; more take longer than suspending those that are not needed
MAX_GENERIC_ARRAY_CHARACTERS = 500

_BODY_COLUMNS = re.compile(r"\b(prosrc|routine_definition)\b", re.I)  # these show the bodies of routines
_UNTOUCHED = "WHERE xmax = '0' OR txstore_is_earlier_locker(xmax)"  # finds the rows that the run has not locked


class PreparedPlan:
    """Holds what follows from a plan and the catalog, once the plan's entries are loaded.

    `enter` has the commands that come last before the client's text, or is None if the plan cannot run as a pipeline.
    The attributes after `runs` are None until a run has needed them. A run of code has a `PreparedPlan` of its own.
    """

    def __init__(self, enter: tuple[Command, ...] | None) -> None:
        self.enter = enter
        self.runs = 0
        self.first_commands: Sequence[Command] | None = None
        self.written_queries: Sequence[Command] | None = None
        self.changes_queries: Sequence[Command] | None = None  # of a pipeline
        self.acting_roles: set[int] | None = None


class GatherResult(msgspec.Struct, array_like=True):
    """Holds what an evaluation found.

    - `result` is an encoded Result for the client. The default is MessagePack's nil.
    - `steps` are the encoded messages that write the changes on the shards. They, or the `error`, are final unless the
      `dependent_reads` find new rows.
    - `checks` are the checks of constraints that must follow the writes.
    - `seq_states` has the state of each sequence, even after an error.
    - With `is_stale`, the catalog has changed since the statement was planned, and nothing has run.
    - With SKIP LOCKED, `locked` maps a table's position to the number of rows that PostgreSQL has locked, and a read
      that locks them on the shards.
    """

    result: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"\xc0"))
    row_count: int = 0
    steps: list[msgspec.Raw] = []
    dependent_reads: list[ReadPlan] = []
    checks: list[ConstraintCheck] = []
    seq_states: list[SequenceState | None] = []
    error: ErrorInfo | None = None
    is_stale: bool = False
    locked: dict[int, tuple[int, ReadPlan]] = {}
    is_converted: bool = False  # a schema change has copied rows, and changed their values (ddl/changes.py)
    spooled_pages: int = 0  # that follow the `result`, or that were written before the `error`
    change_files: list[str] = []  # each has a GatherResult with further `steps` and `checks`
    needed_tables: set[int] = set()  # the ids of tables for which there would be too many `dependent_reads`
    locked_files: list[str] = []  # each has ChosenRows, in place of `locked`
    # The packed rows that it has changed or locked, by table position. If a table is missing here, all its rows count.
    touched: dict[int, bytes] = {}
    effects: list[Effect] = []
    cached_rows_read: list[int] = []  # from each table of the plan, if it has run on their copies (table_cache.py)
    clock_readings: list[int] = []  # the first times that clock_timestamp() has returned, if the run may be repeated

    @classmethod
    def of(cls, result: StatementResult) -> GatherResult:
        """Returns an outcome that has nothing but this result."""
        return cls(msgspec.Raw(msgspec.msgpack.encode(result)), result.row_count)


class EvaluateGathered(msgspec.Struct, array_like=True, tag="gathered"):
    """A task that runs a statement on the `rows` of its tables. `seq_states` has the state of each of its sequences.

    `seed` is different for each statement, and makes its hidden keys. The result continues the encoded Result
    `prior_result`, if there is one. `catalog_ts` and `layer` are as in `with_database`. If it `is_dry_run`, nothing is
    to be written. With `explains`, the result is PostgreSQL's account of the run. `as_text` is as in `Statement`.
    `earlier_effects` are those on the session that `gathered.session` does not show yet.
    """

    result_type: ClassVar[Any] = GatherResult

    context: ReadContext
    gathered: GatherStatement
    columns: tuple[Column, ...]
    rows: list[PackedRows]
    seq_states: list[SequenceState]
    seed: bytes
    prior_result: bytes = b""
    as_json: bool = False
    is_dry_run: bool = False
    explains: bool = False
    catalog_ts: int = 0
    as_text: bool = False
    user: int = 0
    scanned: list[int] = []  # how many items of each table's `rows` are from its scans; the rest is locked already
    spool: SpoolCursor | None = None  # where the rest of a large result may go
    marked_tables: list[int] = []  # the positions of the tables for which `GatherResult.touched` is wanted
    layer: CatalogLayer = NO_LAYER
    earlier_effects: list[Effect] = []
    explain_format: ExplainFormat = ExplainFormat.TEXT
    random_key: bytes = b""  # is secret, and makes the random values of all runs
    clock_readings: list[int] = []  # of an earlier run; this one gets them again
    plan_id: int = 0  # is the same for a worker's tasks with the same plan, unless it is 0 (workers/kept_plans.py)
    avoids_full_scans: bool = False  # see nodes/gateway/execution/foreign_rows.py

    def run(self, evaluator: Evaluator) -> GatherResult:
        plan = self.gathered.plan
        # Only the database for tools (worker.py) has stable ids, and the bodies as they were written.
        is_for_tools = plan.reads_catalogs and (self.as_text or uses_name(plan.sql, _BODY_COLUMNS))
        session = self.gathered.session
        with process.in_database_of(self.user, session, self.layer) if is_for_tools else nullcontext():
            return with_database(
                evaluator,
                self.catalog_ts,
                lambda database: Evaluation(database, self, may_pipeline=True).run(),
                self.layer,
                self.gathered.plan.context,
            )


class Evaluation:
    """One run of a statement on rows that fit in memory.

    external.py, table_cache.py and routines/run.py replace some of its steps. Methods name a table by its position in
    `plan.tables`.
    """

    chunk_rows = CHUNK_ROWS

    def __init__(self, database: EmbeddedDatabase, work: EvaluateGathered, may_pipeline: bool = False) -> None:
        self._database = database
        self._work = work
        self._plan = work.gathered.plan
        self._written = [] if work.is_dry_run else [self._plan.tables[at] for at in self._plan.written]
        self._rows = [
            rows.unpack(stored.table, packed) for stored, packed in zip(self._plan.tables, work.rows, strict=True)
        ]
        self._replaces_time_input = self._plan.time_input != TimeInput.NONE
        self._results = ResultWriter(database, work)
        self._added = MAX_CHANGED_ROWS  # the number of rows that the statement added, which is unknown if it fails
        self._may_pipeline = may_pipeline and not work.avoids_full_scans
        self._enter: tuple[Command, ...] | None = None  # as in `PreparedPlan`; is None if this run uses scripts
        self._prepared = PreparedPlan(None)
        self._is_repeated = False  # this worker has run the plan before
        self._statement: Command | None = None  # the client's, if it was sent with the rows
        self._has_left = False  # the transaction has left the client's context for good
        # These are the rows before the statement: of each scan with SKIP LOCKED, and of each marked table.
        self._free_rows: list[Result] = []
        self._marked_rows: list[Result] = []

    @cached_property
    def _identifiers(self) -> set[str]:
        return text.identifiers_in(self._plan.sql)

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
        self._replaces_time_input = False
        return self._run_once()

    def _has_relative_time(self) -> bool:
        """Returns whether the statement's parameters or its rows have 'now' or the like."""
        batches = chain.from_iterable(map(self._batches, range(len(self._plan.tables))))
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
            stored.table.sql_name: len(table_rows) for stored, table_rows in zip(plan.tables, self._rows, strict=True)
        }
        before: list[Result] | None = None  # until the tables are filled, the sequences have an earlier task's states
        refuse_other_sessions([stored.table for stored in plan.tables], plan.context)
        database.connection.effects.clear()
        database.connection.clock_readings.clear()
        try:
            before = self._fill()
            outcome = self._execute(before)
        except PostgresLost:
            raise
        except StoreError as error:
            error.info.detail.pop("position", None)
            lock_calls, lock_needed = effects.of_failure(database.connection)
            outcome = GatherResult(error=(lock_needed or error).info, effects=lock_calls)
        finally:
            for stored in (plan.tables[at] for at in plan.written):
                filled[stored.table.sql_name] += self._added
            self._roll_back(filled)
        outcome.spooled_pages = self._results.spooled_pages
        outcome.clock_readings = list(database.connection.clock_readings)
        if plan.sequences and before is not None and database.connection.is_open:
            outcome.seq_states = outcome.seq_states or read_sequences(database, self._sequences)
            outcome.effects += effects.of_sequences(database.connection, plan, outcome.seq_states)
        if outcome.error is not None and plan.resolves_conflicts and self._written and database.connection.is_open:
            self._find_conflicts(outcome, filled)
        return outcome

    @property
    def _sequences(self) -> list[TableDef]:
        return [sequence for sequence, _ in self._plan.sequences]

    def _prepare(self, entries: list[TableDef]) -> None:
        """Loads the plan's `entries` and all else that it needs, and decides whether the run is a pipeline."""
        database = self._database
        prepare = partial(self._prepared_plan, entries)
        plan_id = self._work.plan_id if self._may_pipeline else 0
        key = PreparedPlan, plan_id, self._work.is_dry_run
        self._prepared = prepared = database.derived(key, prepare) if plan_id else prepare()
        self._is_repeated = prepared.runs > 0
        prepared.runs += 1
        self._enter = prepared.enter if prepared.enter is not None and self._fits_pipeline() else None
        if self._enter is None:
            tables = [stored.table for stored in self._plan.tables]
            database.vacuum.count_dead_entries(sum(map(loader.changes_catalog, tables)))
            if self._is_repeated and self._may_read_catalogs():  # code may have run since the entries were loaded
                database.version_checks.drop_all()

    def _prepared_plan(self, entries: list[TableDef]) -> PreparedPlan:
        database = self._database
        acting = [reference.key.name for reference in self._plan.references if reference.detail.has_action]
        needed = [*entries, *[database.entries.by_name[name] for name in acting]]
        self._load([*needed, *self._referenced()])
        database.refuse_broken(needed)
        if not (self._may_pipeline and self._suits_pipeline()):
            return PreparedPlan(None)
        may_run_code = self._plan.runs_code or routines.may_reach_routine(database.entries, self._identifiers, needed)
        return PreparedPlan(commands_of(self._enter_sql(may_run_code)))

    def _referenced(self) -> list[TableDef]:
        """Returns the entries that the statement's text may name."""
        return self._database.referenced(self._identifiers)

    def _suits_pipeline(self) -> bool:
        """Returns whether the plan does not look at PostgreSQL's catalogs, and its tables need no preparation."""
        plan = self._plan
        if plan.context.refilled or self._database.broken:
            return False
        if plan.reads_catalogs or plan.reads_estimates or self._may_read_catalogs() or self._may_read_bodies():
            return False
        return all(loader.takes_inserts(self._database, stored.table) for stored in plan.tables)

    def _fits_pipeline(self) -> bool:
        """Returns whether the rows of this run are few, and its parameters are known before it begins (`_params`)."""
        work = self._work
        if work.gathered.cluster_rows or max(map(len, self._rows), default=0) > loader.ANALYSED_ROWS:
            return False
        if self._is_large_join or sum([len(piece) for packed in work.rows for piece in packed]) > MAX_PIPELINED_BYTES:
            return False
        return self._replaces_time_input or not any(
            value and type not in (*types.TEXTS, *types.JSONS) and mentions_relative_time(value)
            for type, value in self._typed_texts
        )

    def _load(self, entries: list[TableDef]) -> None:
        self._database.load(entries)
        self._refuse_broken_parts()

    def _refuse_broken_parts(self) -> None:
        for at in self._plan.written if self._database.broken else ():
            self._database.refuse_broken(self._database.entries.parts(self._plan.tables[at].table))

    def _roll_back(self, filled: dict[str, int]) -> None:
        self._database.roll_back(filled)

    def _find_conflicts(self, outcome: GatherResult, filled: dict[str, int]) -> None:
        """Adds dependent reads to a failed statement with ON CONFLICT (see `_conflict_reads`)."""
        if outcome.error is not None and not is_overflow(outcome.error):
            with suppress(BadRequest, ConstraintViolation):
                outcome.dependent_reads = self._conflict_reads(filled)

    def _conflict_reads(self, filled: dict[str, int]) -> list[ReadPlan]:
        """Returns the reads for the rows with which a failed statement's new rows may conflict.

        A row that has caused an error might not have been inserted, had PostgreSQL seen the row that it conflicts with.
        So the statement runs once more, only to list the rows that it wants to insert. They are diverted to tables
        without constraints.
        """
        connection = self._database.connection
        reads = list[ReadPlan]()
        self._enter = None
        try:
            self._fill()
            leave(self._database, self._plan.times)
            for at, stored in enumerate(self._written):
                connection.run(f"CALL txstore_divert({quote_literal(stored.table.sql_name)}, '{SCRATCH_SCHEMA}{at}')")
            enter(self._database, self._plan.times)
            connection.execute(self._plan.sql, self._params(), MAX_BYTES)
            leave(self._database, self._plan.times)
            for at, stored in enumerate(self._written):
                table = msgspec.structs.replace(
                    stored.table, sql_name=f"{SCRATCH_SCHEMA}{at}.{quote(stored.table.short_name)}"
                )
                (result,) = connection.run(loader.select_all_sql(table, stored.indexes, f"LIMIT {MAX_CHANGED_ROWS}"))
                if result.ntuples >= MAX_CHANGED_ROWS:
                    raise _too_many_changes()
                candidates = loader.parse_rows(result, table, stored.indexes, set())
                if table.has_hidden_key:
                    loader.assign_hidden_keys(table, candidates, self._work.seed)
                candidates = [new for new in candidates if None not in rows.key_of(table, new.row)]
                reads += changes.conflict_reads(
                    self._work.context, self._plan, stored, as_changes(stored, [], candidates)
                )
        finally:
            self._database.roll_back(filled)
            self._database.roll_back()
        return reads

    @cached_property
    def _typed_texts(self) -> list[tuple[str, str | None]]:
        """Returns the type and the text of each parameter."""
        values = zip(self._plan.parameters, self._work.gathered.values, strict=False)
        return [(type, None if value is None else types.printer(type)(value)) for type, value in values]

    def _params(self) -> list[str | None]:
        """Returns the statement's parameters as texts for PostgreSQL."""
        texts = self._typed_texts
        if self._replaces_time_input:
            return [value for _, value in texts]
        return [value and time_parameter(self._database.connection, type, value) for type, value in texts]

    def _execute(self, before: list[Result]) -> GatherResult:
        """Runs the statement on the filled tables, and collects its result, effects, locks and changes. `before` has
        the earlier rows of the written tables.
        """
        plan = self._plan
        # Code has its own switches for the planner, and SKIP LOCKED never has nested loops.
        if self._is_large_join and not plan.runs_code and not self._skipping_tables:
            counts = sorted([(self._row_count(at), stored.table.short_name) for at, stored in enumerate(plan.tables)])
            by_name = {name: count for count, name in counts}  # of tables with the same name, the largest counts
            avoid_quadratic_joins(self._database.connection, plan.sql, self._params(), by_name)
        outcome = self._result(self._statement_sql())
        outcome.effects = effects.reported(self._database.connection, self._plan)
        if self._reads_back:
            self._leave()
        self._add_locked(outcome, self._free_rows)
        if self._marked_rows:
            outcome.touched = self._touched(self._work.marked_tables, self._marked_rows)
        if self._enter is not None and self._plan.sequences and self._has_left:
            outcome.seq_states = read_sequences(self._database, self._sequences)
        if self._written:
            self._add_changes(outcome, before)
        return outcome

    def _row_count(self, at: int) -> int:
        """Returns the number of rows with which a table is filled."""
        return len(self._rows[at])

    @cached_property
    def _is_large_join(self) -> bool:
        return may_be_quadratic([self._row_count(scan.table) for scan in self._plan.scans])

    def _statement_sql(self) -> str:
        work = self._work
        options = "COSTS OFF" if work.explain_format == ExplainFormat.TEXT else "FORMAT JSON"
        return f"EXPLAIN (ANALYZE, BUFFERS OFF, {options}) {self._plan.sql}" if work.explains else self._plan.sql

    @property
    def _reads_back(self) -> bool:
        """Returns whether tables are read after the statement."""
        return bool(self._written or self._work.marked_tables or self._skipping_tables)

    @cached_property
    def _skipping_tables(self) -> list[int]:
        """Returns the table of each scan with SKIP LOCKED."""
        return [scan.table for scan in self._plan.skip_locked_scans]

    def _leave(self) -> None:
        """Leaves the client's context for the rest of the transaction, unless that has happened already."""
        if not self._has_left:
            self._run_own(commands_of(leave_sql(self._database, self._plan.times)))
            self._has_left = True

    def _run_own(self, commands: Sequence[Command]) -> list[Result]:
        """Runs our own commands, or reads their results if they were sent ahead. Returns those that have columns."""
        connection = self._database.connection
        return connection.run(script_of(commands)) if self._enter is None else connection.fetch(commands)

    def _add_changes(self, outcome: GatherResult, before: list[Result]) -> None:
        """Adds the steps that write the statement's changes, and the reads and checks that these need."""
        context = self._work.context
        changed = self._changes(before)
        outcome.dependent_reads = changes.dependent_reads(context, self._plan, changed)
        outcome.checks = changes.checks(context, self._plan, changed)
        outcome.steps = encoded_steps(context, list(changed.values()), self._plan.shown_keys)

    def _queries_of(self, tables: list[int], where: str = "") -> list[Command]:
        """Returns the queries for the rows of these tables that match `where`."""
        return [Command(loader.select_all_sql(self._plan.tables[at].table, [], where)) for at in tables]

    def _select_all(self, tables: list[int], where: str) -> list[Result]:
        """Reads the rows of these tables that match `where`, under the server's settings. It then returns to the
        client's, unless it had left these already.
        """
        queries = self._queries_of(tables, where)
        if not queries or self._has_left:
            return self._run_own(queries) if queries else []
        times = self._plan.times
        script = [leave_sql(self._database, times), script_of(queries), enter_sql(self._database, times)]
        return self._database.connection.run("; ".join(script))

    def _touched(self, tables: list[int], filled: list[Result]) -> dict[int, bytes]:
        """Returns the packed rows that the statement has changed or locked, for each of these tables. `filled` has all
        their rows from before it ran. A table is left out if some of these rows cannot be matched to the gathered ones.
        """
        by_table = {}
        for at, before, after in zip(tables, filled, self._select_all(tables, _UNTOUCHED), strict=True):
            table = self._plan.tables[at].table
            marked = loader.parse_rows(before, table, [], loader.ctids_in(after))
            if table.has_hidden_key:
                loader.restore_hidden_keys(table, marked, self._rows[at])
            keys = {rows.key_of(table, fetched.row) for fetched in marked}
            touched = [row for row in self._rows[at] if rows.key_of(table, row) in keys]
            # If the counts differ, PostgreSQL spells some key differently, and that row would not get its lock.
            if len(touched) == len(keys):
                by_table[at] = rows.pack(touched)
        return by_table

    def _add_locked(self, outcome: GatherResult, free: list[Result]) -> None:
        """Adds the rows that SKIP LOCKED has chosen, with the reads that lock them on the shards. `free` has the
        rows of these scans' tables from before the statement.
        """
        unlocked = self._select_all(self._skipping_tables, _UNTOUCHED)
        for scan, before, after in zip(self._plan.skip_locked_scans, free, unlocked, strict=True):
            table = self._plan.tables[scan.table].table
            locked = loader.parse_rows(before, table, [], loader.ctids_in(after))
            if table.has_hidden_key:
                loader.restore_hidden_keys(table, locked, self._rows[scan.table])
            offered = rows.unpack(table, self._work.rows[scan.table][: self._work.scanned[scan.table]])
            chosen = {rows.key_of(table, fetched.row) for fetched in locked}
            keys = [key for row in offered if (key := rows.key_of(table, row)) in chosen]
            outcome.locked[scan.table] = len(keys), self._locking_read(scan, keys)

    def _locking_read(self, scan: Scan, keys: Tuples) -> ReadPlan:
        """Returns the read that locks the rows with these keys on the shards, in the way that the scan asks for."""
        table = self._plan.tables[scan.table].table
        context = msgspec.structs.replace(
            self._work.context, writes=scan.writes, wait=scan.wait, row_mode=scan.row_mode
        )
        return ReadPlan(context, table, by_keys(context, table, keys), "by key")

    def _fill(self) -> list[Result]:
        """Begins the transaction, fills the tables, and enters the client's context. Returns the rows of the tables
        that may be written.

        Suspending the tables' rules (loader.py) takes milliseconds. So that happens only after one of them has refused
        a stored row, if they would run a user's code, or if their indexes would take longer.
        """
        entries = self._database.entries
        self._has_left = False
        self._statement = None
        tables = [stored.table for stored in self._plan.tables]
        if self._enter is not None or not (
            self._with_costly_indexes() or any(routines.is_checked_by_routine(entries, table) for table in tables)
        ):
            try:
                return self._try_to_fill(suspends=False)
            except BadRequest, ConstraintViolation, NotSupported, TooLarge:
                if not self._database.connection.is_open:
                    raise
        self._enter = self._statement = None
        self._database.roll_back()
        for at, stored in enumerate(self._plan.tables):
            for batch in self._batches(at):
                self._database.load(loader.named_in(self._database.entries, stored.table, batch))
        try:
            return self._try_to_fill(suspends=True)
        except BadRequest, TooLarge:
            for at, stored in enumerate(self._plan.tables if self._database.connection.is_open else ()):
                for batch in self._batches(at):
                    with suppress(ConstraintViolation):  # a projection has left out a column that is NOT NULL
                        report_damage(self._database, stored.table, batch)
            raise

    def _with_costly_indexes(self) -> list[int]:
        """Returns the tables with unused columns whose rows would get many entries in PostgreSQL's indexes."""
        tables = self._plan.tables
        entry_counts = {at: len(self._rows[at]) * len(tables[at].indexes) for at in self._plan.loaded_columns}
        return [at for at, count in entry_counts.items() if count > MAX_LOADED_ENTRIES]

    def _unused_indexes_sql(self, at: int, keeps_any_kind: bool = True) -> str:
        """Returns an expression for the ids of a table's indexes that have columns which the statement does not use.

        Unless it `keeps_any_kind`, it also has all that are no B-trees.
        """
        name = quote_literal(self._plan.tables[at].table.sql_name)
        return f"txstore_other_indexes({name}, {self._used_columns_sql(at)}, {keeps_any_kind})"

    def _used_columns_sql(self, at: int) -> str:
        """Returns an array with PostgreSQL's numbers of the columns that the statement uses."""
        table = self._plan.tables[at].table
        used = self._plan.projections.get(at, table.visible)
        return f"ARRAY{[number for number, column in enumerate(table.visible, 1) if column in used]}::int2[]"

    def _batches(self, at: int) -> Iterator[list[Row]]:
        """Yields the rows of one table, in batches that fit in memory."""
        if self._rows[at]:
            yield self._rows[at]

    def _try_to_fill(self, suspends: bool) -> list[Result]:
        """Makes one attempt of `_fill`, which `suspends` the rules or not."""
        queries = [*self._written_queries(), *self._queries_of([*self._skipping_tables, *self._work.marked_tables])]
        if self._enter is None:
            results = self._fill_by_script(queries, suspends)
        else:
            results = self._fill_by_pipeline(queries, self._enter)
        in_order = iter(results)
        before = [next(in_order) for _ in self._written]
        self._free_rows = [next(in_order) for _ in self._skipping_tables]
        self._marked_rows = [next(in_order) for _ in self._work.marked_tables]
        return before

    def _written_queries(self) -> Sequence[Command]:
        if self._prepared.written_queries is None:
            queries = [loader.select_all_sql(stored.table, stored.indexes) for stored in self._written]
            self._prepared.written_queries = list(map(Command, queries))
        return self._prepared.written_queries

    def _first_commands(self) -> Sequence[Command]:
        if self._prepared.first_commands is None:
            self._prepared.first_commands = commands_of(self._begin_sql())
        return self._prepared.first_commands

    def _fill_by_pipeline(self, queries: list[Command], enter: Sequence[Command]) -> list[Result]:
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
            *self._first_commands(),
            *self._enclosed(inserts),
            *queries,
            *self._session_commands(),
            *enter,
        ]
        connection.send_ahead([*commands, *self._commands_ahead()])
        return connection.fetch(commands)

    def _missing_rows(self) -> dict[int, list[Row]]:
        """Returns the rows that are to be filled in, for each table that has any."""
        return {at: table_rows for at, table_rows in enumerate(self._rows) if table_rows}

    def _enclosed(self, fills: list[Command]) -> list[Command]:
        """Returns the commands that fill in the `_missing_rows`, with those that must surround them."""
        filled = [self._plan.tables[at].table for at in self._missing_rows()]
        return loader.without_triggers(self._database, filled, fills)

    def _commands_ahead(self) -> list[Command]:
        """Returns the first commands of `_execute`, as far as they are known before the tables are filled."""
        work = self._work
        scope = work.plan_id if self._is_repeated and not work.explains else None  # it stands for role and settings
        self._statement = Command(self._statement_sql(), tuple(self._params()), scope)
        if self._plan.has_effects or not self._reads_back:
            return [self._statement]
        return [self._statement, *commands_of(leave_sql(self._database, self._plan.times)), *self._read_back_queries()]

    def _may_use_generic_plan(self) -> bool:
        """Returns whether a plan for any values suits this run. It would search a long array anew for each row."""
        return self._plan.may_be_generic and not any(
            value is None or (type.endswith("[]") and len(value) > MAX_GENERIC_ARRAY_CHARACTERS)
            for type, value in self._typed_texts
        )

    def _read_back_queries(self) -> list[Command]:
        """Returns the queries that `_execute` runs once it has left the client's context."""
        queries = self._queries_of([*self._skipping_tables, *self._work.marked_tables], _UNTOUCHED)
        queries += [sequences_query(self._sequences)] if self._plan.sequences else []
        return [*queries, *self._changes_queries()] if self._written else queries

    def _fill_by_script(self, queries: list[Command], suspends: bool) -> list[Result]:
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
        large = [plan.tables[at].table for at in missing if is_analysed and len(self._rows[at]) > loader.ANALYSED_ROWS]
        script = [self._begin_sql()]
        script += [loader.suspend_rules_sql(stored.table for stored in plan.tables)] if suspends else []
        copies = [Command(statement) for statement, _ in fills]
        copies += [Command(loader.analyze_sql(table.sql_name)) for table in large]
        script.append(script_of([*(copies if suspends else self._enclosed(copies)), *queries]))
        if suspends:
            skipped = ["'{}'", *map(self._unused_indexes_sql, self._with_costly_indexes())]
            script.append(self._resume_sql(" || ".join(skipped)))
        script.append(self._session_sql())
        return self._database.connection.run("; ".join(script), [data for _, data in fills])

    def _begin_sql(self) -> str:
        """Returns the statements that begin the transaction, and create the indexes that a schema change is still
        building.
        """
        staged = self._database.staged_indexes_sql(stored.table for stored in self._written)
        guard = loader.guard_code_sql(self._database, [stored.table for stored in self._plan.tables])
        return f"BEGIN; SET CONSTRAINTS ALL DEFERRED; {staged}; {guard}"

    def _resume_sql(self, skipped: str = "'{}'") -> str:
        plan = self._plan
        written = [self._plan.tables[at].table for at in self._plan.written]
        return loader.resume_rules_sql(written, plan.resolves_conflicts, skipped)

    def _session_sql(self) -> str:
        """Returns the statements between the filling and the client's text. They set the clock, the session, the
        sequences and the planner's switches, and enter the client's context.
        """
        plan = self._plan
        work = self._work
        script = [script_of(self._session_commands()), self._bodies_sql()]
        # The sizes in pg_class would reveal the loaded rows. `database` is "" for a worker's ordinary database.
        if not self._database.connection.database and self._may_read_catalogs():
            self._database.vacuum.count_dead_entries(1 + len(plan.tables))
            script += ["CALL txstore_hide_sizes()"]
        if estimates := effects.estimates_sql(work.gathered):
            self._database.vacuum.count_dead_entries(len(self._database.entries.by_name))
            script += estimates
        return "; ".join([*script, self._enter_sql()])

    def _session_commands(self) -> list[Command]:
        """Returns the commands that give this run its sequences, its clock, its session and its random values.

        All runs of a statement get the same random values and times. The results of random() give its seed away, so
        that comes from another part of the key than the other values. See
        docs/architecture/sql.md#functions-and-triggers.
        """
        plan = self._plan
        work = self._work
        session = effects.session_after(work.gathered.session, work.earlier_effects, self._database.entries)
        now_us = work.gathered.values[-1]  # the transaction's time follows the parameters
        seed = str(int.from_bytes(work.random_key[:8]) / 2**64)
        is_custom = self._enter is not None and not plan.runs_code and not self._may_use_generic_plan()
        may_repeat = plan.runs_code or plan.resolves_conflicts or plan.has_effects
        values = (
            *loader.clock_texts(now_us, work.gathered.statement_us),
            session,
            seed,
            str(work.is_dry_run),
            "force_custom_plan" if is_custom else "auto",
            f"\\x{work.random_key[8:].hex()}" if may_repeat else None,
            ",".join(map(str, work.clock_readings)),
        )
        commands = set_sequences_commands(self._sequences, work.seq_states) if plan.sequences else []
        commands.append(Command("CALL pg_catalog.txstore_begin_statement($1, $2, $3, $4, $5, $6, $7, $8)", values))
        commands += map(Command, effects.cluster_rows_sql(plan, work.gathered.cluster_rows))
        if self._replaces_time_input:
            commands.append(Command(time_input.REPLACE_SQL))
            self._database.vacuum.count_dead_entries(1)
        return commands

    def _enter_sql(self, may_run_code: bool = True) -> str:
        """Returns the last statements before the client's text, which depend only on the plan and the catalog."""
        plan = self._plan
        script = ["CALL txstore_show_temporary()"] if plan.reads_catalogs and not plan.sequences else []
        if plan.context.temp_schema and plan.runs_code:
            script += [f"CALL txstore_search_temp_schema({quote_literal(plan.context.temp_schema)})"]
        script += [] if plan.tables else [public_schema.hiding_sql(self._database)]
        # A nested loop could run the LIMIT again for each outer row, and get other rows each time.
        script += [NO_NESTED_LOOPS] if plan.skip_locked_scans else []
        script += ["SET LOCAL enable_seqscan = off"] if self._work.avoids_full_scans else []
        script += [loader.avoid_indexes_sql(self._database.entries, [stored.table for stored in plan.tables])]
        return "; ".join([*script, enter_sql(self._database, plan.times, may_run_code)])

    def _used_entries(self) -> list[TableDef]:
        return [self._database.entries.by_name[name] for name, _, _ in self._work.gathered.entries]

    def _may_read_catalogs(self) -> bool:
        return self._database.reads_catalogs(self._identifiers, self._used_entries())

    def _may_read_bodies(self) -> bool:
        return self._database.entries.has_code and any(uses_name(sql, _BODY_COLUMNS) for sql in self._texts())

    def _bodies_sql(self) -> str:
        """Returns the statement that shows a query the bodies of routines as they were written, or else ""."""
        database = self._database
        if not self._may_read_bodies():
            return ""
        entries = {id: database.entry_of(id) for id, obj in database.objects.by_id().items() if obj.kind in ROUTINES}
        bodies = {id: body for id, entry in entries.items() if entry and (body := written_body(entry.script))}
        if bodies and self._plan.runs_code:
            raise NotSupported("prosrc or routine_definition in or beside code: use pg_get_functiondef")
        database.vacuum.count_dead_entries(len(bodies))
        return "" if database.connection.database else f"CALL txstore_show_bodies({as_json(bodies)})"

    def _texts(self) -> list[str]:
        """Returns the statement, and all code that it may run."""
        return [self._plan.sql]

    def _result(self, sql: str) -> GatherResult:
        """Runs the statement, and returns the first page of its result."""
        connection = self._database.connection
        if self._statement is not None:
            chunks = connection.receive(self._statement, self.chunk_rows)
        else:
            chunks = connection.stream(sql, self._params(), self.chunk_rows)
        return GatherResult(*self._results.write(chunks))

    @property
    def _max_compared_rows(self) -> int:
        return MAX_CHANGED_ROWS + max(map(len, self._rows))

    def _changes_queries(self) -> Sequence[Command]:
        """Returns the queries for the rows of the written tables, and last the one whether they have any."""
        if self._enter is None:
            return self._limited_queries(self._max_compared_rows)
        # A pipeline has the same limit for all runs, so that they share its prepared statements.
        if self._prepared.changes_queries is None:
            self._prepared.changes_queries = self._limited_queries(MAX_CHANGED_ROWS + loader.ANALYSED_ROWS)
        return self._prepared.changes_queries

    def _limited_queries(self, limit: int) -> Sequence[Command]:
        names = [stored.table.sql_name for stored in self._written]
        sizes = " + ".join(  # a bare `t` would mean a column of that name
            f"(SELECT coalesce(sum(octet_length(ROW(t.*)::text)), 0) FROM {name} AS t)" for name in names
        )
        # If the tables are too large, this condition makes PostgreSQL send no rows at all, so that they never reach our
        # memory.
        clauses = f"WHERE (SELECT {sizes}) <= {MAX_CHANGED_BYTES} LIMIT {limit}"
        queries = [loader.select_all_sql(stored.table, stored.indexes, clauses) for stored in self._written]
        has_rows = " OR ".join([f"EXISTS (SELECT FROM {name})" for name in names])
        return [*map(Command, queries), Command(f"SELECT {has_rows}")]

    def _changes(self, before: list[Result]) -> Deltas:
        """Returns what the statement has changed in the written tables and their indexes, compared with the rows
        `before`. Raises TooLarge if that is too much for memory.
        """
        with loader.refusing_virtual_errors([stored.table for stored in self._written]):
            *after, has_rows = self._run_own(self._changes_queries())
        counts = [result.ntuples for result in after]
        if (has_rows.get_value(0, 0) == b"t" and not any(counts)) or max(counts) >= self._max_compared_rows:
            raise _too_many_changes()
        deltas: Deltas = {}
        self._added = 0
        for at, stored, old, new in zip(self._plan.written, self._written, before, after, strict=False):
            deltas |= self._compare(stored, self._rows[at], old, new, self._work.seed)
        return deltas

    def _compare(
        self, stored: IndexedTable, gathered: list[Row], before: Result, after: Result, key_prefix: bytes
    ) -> Deltas:
        """Returns the changes of one table and its indexes, and refuses those that must not be stored.

        An updated row has a new ctid. So the rows whose ctids are only in `before` count as removed, and those only in
        `after` as added. `key_prefix` begins the hidden keys of new rows.
        """
        table = stored.table
        removed = loader.parse_rows(before, table, stored.indexes, loader.ctids_in(after))
        added = loader.parse_rows(after, table, stored.indexes, loader.ctids_in(before))
        self._added += len(added)
        entries = self._database.entries
        new_rows = [fetched.row for fetched in added]
        loader.refuse_new_names(entries, table, new_rows, loader.named_in(entries, table, gathered))
        loader.refuse_unreadable(self._database.connection, table)
        if len(removed) == len(added) == 1 and not self._may_have_replaced_rows():
            updates = [(removed[0].row, added[0].row)]  # the statement cannot both delete and insert
        else:
            updates = loader.updated_rows(self._database.connection, table, removed, added)
        if table.has_hidden_key:
            loader.restore_hidden_keys(table, removed, gathered)
            loader.assign_hidden_keys(table, added, key_prefix)
            loader.keep_hidden_keys(table, updates)
        deltas = as_changes(stored, removed, added)
        deltas[table.id].updated_keys = changes.kept_keys(table, updates)
        if not self._database.is_admin:
            permission_checks.refuse_unauthorized(self._database, self._acting_roles(), deltas[table.id])
        return deltas

    def _may_have_replaced_rows(self) -> bool:
        return self._plan.may_replace_rows or self._plan.runs_code

    def _acting_roles(self) -> set[int]:
        if self._prepared.acting_roles is None:
            entries = self._used_entries()
            self._prepared.acting_roles = permission_checks.acting_roles(self._database, self._plan, entries)
        return self._prepared.acting_roles


def encoded_steps(context: ReadContext, changed: list[TableDelta], shown_keys: Sequence[int] = ()) -> list[msgspec.Raw]:
    """Returns the steps that write these changes. Raises TooLarge if they have too many bytes.

    Each is encoded by itself, so that the gateway can decode one at a time, and its event loop is never busy for long.
    """
    steps = [msgspec.msgpack.encode(step) for step in changes.steps(context, changed, shown_keys=shown_keys)]
    if sum(map(len, steps)) > MAX_CHANGED_BYTES:
        raise _too_many_changes()
    return [msgspec.Raw(step) for step in steps]


def _too_many_changes() -> TooLarge:
    message = f"this statement may change {MAX_CHANGED_ROWS} rows or {MAX_CHANGED_BYTES >> 20} MiB at once"
    return overflow(f"{message}; it had no effect. Split it into several statements")
