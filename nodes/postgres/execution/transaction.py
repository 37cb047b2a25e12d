"""Holds the transaction of one evaluation (evaluation.py), which its tables and its program share.

With few rows, all its commands are prepared statements. They form one pipeline, and so take one round trip, unless code
needs a look at a step's outcome. Many rows need COPY and ANALYZE instead, and these run as scripts.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import msgspec

from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.rewriting import time_parameter
from nodes.postgres.client.connection import Result
from nodes.postgres.client.prepared import Command, commands_of, script_of
from nodes.postgres.execution import change_limits
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.execution.messages import GatherInput
from nodes.postgres.execution.results import EncodedResult, ResultWriter
from nodes.postgres.execution.sequences import sequences_query
from nodes.postgres.session.context import enter_sql, leave_sql
from nodes.sql import text
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import Deltas
from nodes.sql.gather.read_fragments import by_keys
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import Tuples
from nodes.sql.gather.rows import Row
from nodes.sql.plans.gathered import IndexedTable, Scan, TimeInput
from nodes.sql.plans.kinds import ExplainFormat
from nodes.sql.schema import TableDef
from nodes.sql.values import types
from txstore.protocol.quoting import quote_literal

UNTOUCHED = "WHERE xmax = '0' OR txstore_is_earlier_locker(xmax)"  # finds the rows that the run has not locked
UNLOCKED = f"{UNTOUCHED} OR txstore_is_aborted_locker(xmax)"  # also finds those that it has released


class PreparedPlan:
    """Holds what follows from a plan and the catalog, once the plan's entries are loaded.

    `enter` has the commands that come last before the client's text, or is None if the plan cannot run as a pipeline.
    The attributes after `runs` are None until a run has needed them. A run of code has a `PreparedPlan` of its own.
    """

    def __init__(self, enter: tuple[Command, ...] | None, may_run_code: bool = True) -> None:
        self.enter = enter
        self.may_run_code = may_run_code
        self.runs = 0
        self.first_commands: Sequence[Command] | None = None
        self.written_queries: Sequence[Command] | None = None
        self.changes_queries: Sequence[Command] | None = None  # of a pipeline
        self.acting_roles: set[int] | None = None


class RunTransaction:
    """The transaction in which a statement runs once. Methods name a table by its position in `plan.tables`."""

    def __init__(self, database: EmbeddedDatabase, work: GatherInput) -> None:
        self.database = database
        self.work = work
        self.plan = plan = work.gathered.plan
        self.written = [] if work.is_dry_run else [plan.tables[at] for at in plan.written]
        self.rows = [rows.unpack(stored.table, packed) for stored, packed in zip(plan.tables, work.rows, strict=True)]
        self.replaces_time_input = plan.time_input != TimeInput.NONE
        self.results = ResultWriter(database, work)
        self.added = change_limits.MAX_CHANGED_ROWS  # the rows that the statement added, which is unknown if it fails
        self.prepared = PreparedPlan(None)
        self.enter: tuple[Command, ...] | None = None  # as in `PreparedPlan`; is None if this run uses scripts
        self.is_repeated = False  # this worker has run the plan before
        self.statement: Command | None = None  # the client's, if it was sent with the rows
        self.may_release_locks = False  # its code has an EXCEPTION block
        self.has_left = False  # it has left the client's context for good
        self.before: list[Result] = []  # the rows of the written tables before the statement, if they are in memory

    @property
    def is_pipeline(self) -> bool:
        """Says whether this run sends prepared statements in a pipeline, and not scripts."""
        return self.enter is not None

    @cached_property
    def identifiers(self) -> set[str]:
        return text.identifiers_in(self.plan.sql)

    @property
    def sequences(self) -> list[TableDef]:
        return [sequence for sequence, _ in self.plan.sequences]

    def used_entries(self) -> list[TableDef]:
        return [self.database.entries.by_name[name] for name, _, _ in self.work.gathered.entries]

    @cached_property
    def typed_texts(self) -> list[tuple[str, str | None]]:
        """Returns the type and the text of each parameter."""
        values = zip(self.plan.parameters, self.work.gathered.values, strict=False)
        return [(type, None if value is None else types.printer(type)(value)) for type, value in values]

    def params(self) -> list[str | None]:
        """Returns the statement's parameters as texts for PostgreSQL."""
        texts = self.typed_texts
        if self.replaces_time_input:
            return [value for _, value in texts]
        return [value and time_parameter(self.database.connection, type, value) for type, value in texts]

    def statement_sql(self) -> str:
        work = self.work
        options = "COSTS OFF" if work.explain_format == ExplainFormat.TEXT else "FORMAT JSON"
        return f"EXPLAIN (ANALYZE, BUFFERS OFF, {options}) {self.plan.sql}" if work.explains else self.plan.sql

    @property
    def reads_back(self) -> bool:
        """Returns whether tables are read after the statement."""
        return bool(self.written or self.work.marked_tables or self.skipping_tables)

    @cached_property
    def skipping_tables(self) -> list[int]:
        """Returns the table of each scan with SKIP LOCKED."""
        return [scan.table for scan in self.plan.skip_locked_scans]

    # -- before the statement

    def names_catalogs(self) -> bool:
        """Returns whether the statement's text, or a view or a default in it, may look at PostgreSQL's catalogs."""
        return self.database.reads_catalogs(self.identifiers, self.used_entries())

    def refuse_broken_parts(self) -> None:
        for at in self.plan.written if self.database.broken else ():
            self.database.refuse_broken(self.database.entries.parts(self.plan.tables[at].table))

    def begin_sql(self) -> str:
        """Returns the statements that begin the transaction, and create the indexes that a schema change is still
        building.
        """
        staged = self.database.staged_indexes_sql(stored.table for stored in self.written)
        guard = loader.guard_code_sql(self.database, [stored.table for stored in self.plan.tables])
        return f"BEGIN; SET CONSTRAINTS ALL DEFERRED; {staged}; {guard}"

    def resume_sql(self, skipped: str = "'{}'") -> str:
        plan = self.plan
        written = [self.plan.tables[at].table for at in self.plan.written]
        return loader.resume_rules_sql(written, plan.resolves_conflicts, skipped)

    def unused_indexes_sql(self, at: int, keeps_any_kind: bool = True) -> str:
        """Returns an expression for the ids of a table's indexes that have columns which the statement does not use.

        Unless it `keeps_any_kind`, it also has all that are no B-trees.
        """
        name = quote_literal(self.plan.tables[at].table.sql_name)
        return f"txstore_other_indexes({name}, {self.used_columns_sql(at)}, {keeps_any_kind})"

    def used_columns_sql(self, at: int) -> str:
        """Returns an array with PostgreSQL's numbers of the columns that the statement uses."""
        table = self.plan.tables[at].table
        used = self.plan.projections.get(at, table.visible)
        return f"ARRAY{[number for number, column in enumerate(table.visible, 1) if column in used]}::int2[]"

    # -- the statement

    def result(self, sql: str, chunk_rows: int) -> EncodedResult:
        """Runs the statement, unless it was sent ahead, and returns the first page of its result."""
        connection = self.database.connection
        if self.statement is not None:
            return self.results.write(connection.receive(self.statement, chunk_rows))
        return self.results.write(connection.stream(sql, self.params(), chunk_rows))

    # -- after the statement

    def leave(self) -> None:
        """Leaves the client's context for the rest of the transaction, unless that has happened already."""
        if not self.has_left:
            self.run_own(commands_of(leave_sql(self.database, self.plan.times)))
            self.has_left = True

    def run_own(self, commands: Sequence[Command]) -> list[Result]:
        """Runs our own commands, or reads their results if they were sent ahead. Returns those that have columns."""
        connection = self.database.connection
        return connection.fetch(commands) if self.is_pipeline else connection.run(script_of(commands))

    def queries_of(self, tables: list[int], where: str = "") -> list[Command]:
        """Returns the queries for the rows of these tables that match `where`."""
        return [Command(loader.select_all_sql(self.plan.tables[at].table, [], where)) for at in tables]

    def select_all(self, tables: list[int], where: str) -> list[Result]:
        """Reads the rows of these tables that match `where`, under the server's settings. It then returns to the
        client's, unless it had left these already.
        """
        queries = self.queries_of(tables, where)
        if not queries or self.has_left:
            return self.run_own(queries) if queries else []
        times = self.plan.times
        script = [leave_sql(self.database, times), script_of(queries), enter_sql(self.database, times)]
        return self.database.connection.run("; ".join(script))

    def touched(self, tables: list[int], filled: list[Result], others: str = UNTOUCHED) -> dict[int, bytes]:
        """Returns the packed rows that the statement has changed or locked, for each of these tables. `filled` has all
        their rows from before it ran. A table is left out if some of these rows cannot be matched to the gathered ones.
        `others` is the clause that finds the remaining rows.
        """
        by_table = {}
        for at, before, after in zip(tables, filled, self.select_all(tables, others), strict=True):
            table = self.plan.tables[at].table
            marked = loader.parse_rows(before, table, [], loader.ctids_in(after))
            if table.has_hidden_key:
                loader.restore_hidden_keys(table, marked, self.rows[at])
            keys = {rows.key_of(table, fetched.row) for fetched in marked}
            touched = [row for row in self.rows[at] if rows.key_of(table, row) in keys]
            # If the counts differ, PostgreSQL spells some key differently, and that row would not get its lock.
            if len(touched) == len(keys):
                by_table[at] = rows.pack(touched)
        return by_table

    def locking_read(self, scan: Scan, keys: Tuples, is_short: bool = False) -> ReadPlan:
        """Returns the read that locks the rows with these keys on the shards, in the way that the scan asks for."""
        table = self.plan.tables[scan.table].table
        context = msgspec.structs.replace(self.work.context, writes=scan.writes, wait=scan.wait, row_mode=scan.row_mode)
        context = msgspec.structs.replace(context, is_short=is_short)
        return ReadPlan(context, table, by_keys(context, table, keys), "by key")

    def read_back_queries(self) -> list[Command]:
        """Returns the queries that run once the transaction has left the client's context."""
        queries = self.queries_of([*self.skipping_tables, *self.work.marked_tables], UNTOUCHED)
        queries += self.queries_of(self.work.marked_tables, UNLOCKED) if self.may_release_locks else []
        queries += [sequences_query(self.sequences)] if self.plan.sequences else []
        return [*queries, *self.changes_queries()] if self.written else queries

    @property
    def max_compared_rows(self) -> int:
        return change_limits.MAX_CHANGED_ROWS + max(map(len, self.rows))

    def changes_queries(self) -> Sequence[Command]:
        """Returns the queries for the rows of the written tables, and last the one whether they have any."""
        if self.enter is None:
            return self._limited_queries(self.max_compared_rows)
        # A pipeline has the same limit for all runs, so that they share its prepared statements.
        if self.prepared.changes_queries is None:
            self.prepared.changes_queries = self._limited_queries(change_limits.MAX_CHANGED_ROWS + loader.ANALYSED_ROWS)
        return self.prepared.changes_queries

    def _limited_queries(self, limit: int) -> Sequence[Command]:
        names = [stored.table.sql_name for stored in self.written]
        sizes = " + ".join(  # a bare `t` would mean a column of that name
            f"(SELECT coalesce(sum(octet_length(ROW(t.*)::text)), 0) FROM {name} AS t)" for name in names
        )
        # If the tables are too large, this condition makes PostgreSQL send no rows at all, so that they never reach our
        # memory.
        clauses = f"WHERE (SELECT {sizes}) <= {change_limits.MAX_CHANGED_BYTES} LIMIT {limit}"
        queries = [loader.select_all_sql(stored.table, stored.indexes, clauses) for stored in self.written]
        has_rows = " OR ".join([f"EXISTS (SELECT FROM {name})" for name in names])
        return [*map(Command, queries), Command(f"SELECT {has_rows}")]

    def compare(
        self,
        stored: IndexedTable,
        gathered: list[Row],
        before: Result,
        after: Result,
        key_prefix: bytes,
        may_have_replaced_rows: bool,
    ) -> Deltas:
        """Returns the changes of one table and its indexes, and refuses those that must not be stored.

        An updated row has a new ctid. So the rows whose ctids are only in `before` count as removed, and those only in
        `after` as added. `key_prefix` begins the hidden keys of new rows.
        """
        table = stored.table
        removed = loader.parse_rows(before, table, stored.indexes, loader.ctids_in(after))
        added = loader.parse_rows(after, table, stored.indexes, loader.ctids_in(before))
        self.added += len(added)
        entries = self.database.entries
        new_rows = [fetched.row for fetched in added]
        loader.refuse_new_names(entries, table, new_rows, loader.named_in(entries, table, gathered))
        loader.refuse_unreadable(self.database.connection, table)
        if len(removed) == len(added) == 1 and not may_have_replaced_rows:
            updates = [(removed[0].row, added[0].row)]  # the statement cannot both delete and insert
        else:
            updates = loader.updated_rows(self.database.connection, table, removed, added)
        if table.has_hidden_key:
            loader.restore_hidden_keys(table, removed, gathered)
            loader.assign_hidden_keys(table, added, key_prefix)
            loader.keep_hidden_keys(table, updates)
        deltas = as_changes(stored, removed, added)
        deltas[table.id].updated_keys = changes.kept_keys(table, updates)
        return deltas
