"""Turns the reports of a run of code (recorder.py) into the tables, scans and sequences on which it has depended."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from nodes.postgres import loader
from nodes.postgres.catalog.bodies import HANDLER_CALL
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.oids import id_array
from nodes.postgres.client.connection import FIRST_USER_ID, Result
from nodes.postgres.client.sandbox import relations_in
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.execution.messages import GatherInput
from nodes.postgres.planning import time_input
from nodes.postgres.planning.analysis import refuse_physical
from nodes.postgres.planning.creation import refuse_other_sessions
from nodes.postgres.planning.permission_checks import refuse_explaining_barriers
from nodes.postgres.routines import withholding
from nodes.postgres.routines.discovery import CodeResult, Discovery, immediate_keys
from nodes.postgres.routines.locking import has_handler, lock_timeout_ms
from nodes.postgres.routines.nested_privileges import NestedPrivileges
from nodes.postgres.routines.recorder import NEXTVAL, SETVAL, Recorder, has_one_scan, has_scan
from nodes.postgres.routines.versions import parse_versions
from nodes.postgres.session import effects
from nodes.sql import routines, tree
from nodes.sql.gather import changes, indexes, rows
from nodes.sql.gather.constraints import sides_of
from nodes.sql.gather.nested import Executions, NestedPlanner, writes_in
from nodes.sql.gather.planner import SEQUENCE_STATES, without_ddl
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.plans.gathered import ForeignKeyRef, GatherPlan, IndexedTable
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.schema import EntryKind, MaterializedViewDef, TableDef
from nodes.sql.tree import CmdType, Node
from txstore.errors import BadRequest, NotSupported, StoreError
from txstore.protocol.effects import EffectKind

MAX_CACHED_CHARACTERS = 100_000  # a longer plan is parsed anew each time; see `_parsed`
# No seed decides what these functions of pgcrypto return.
_UNREPEATABLE = "^(gen_salt|pgp_..._encrypt.*)$"


class Dependencies:
    """Completes the `outcome` of a run from its reports. `code` has the routines that the run may have called, and
    `acting_roles` returns the roles as which it may have run.

    If the run has done something forbidden, that refusal becomes its error, instead of being raised. So the gateway
    reports it only if the run had all its rows: with more rows, the code might have taken another branch.
    """

    def __init__(
        self,
        database: EmbeddedDatabase,
        work: GatherInput,
        recorder: Recorder,
        outcome: CodeResult,
        code: list[TableDef],
        guard: withholding.Guard,
        acting_roles: Callable[[], set[int]],
    ) -> None:
        self._acting_roles = acting_roles
        self._guard = guard
        self._database = database
        self._work = work
        self._recorder = recorder
        self._outcome = outcome
        self._called = list(filter(None, map(database.entry_of, sorted(recorder.functions))))
        code = [*code, *self._called]  # dynamic SQL calls others
        self._plan = outcome.plan
        self._discovery = outcome.discovery
        self._code = code
        self._planner = NestedPlanner(self._plan, database.entries, database.entry_of, database.names)
        scripts = [self._plan.sql, *[routine.script for routine in code]]
        self._catches = any(routines.may_catch_violations(database.entries, script) for script in scripts)
        self._has_handler = any(map(has_handler, scripts))
        self._refusal: StoreError | None = None
        outcome.may_catch_lock_errors = any(map(routines.may_catch_lock_errors, scripts))
        # No plan shows the call of a routine that another object needs, such as the function of a trigger.
        active = [*self._called, *[routine for routine in code if database.entries.dependents(routine)]]
        outcome.lock_timeout_ms = lock_timeout_ms(active, effects.assigned_values(database.connection, "lock_timeout"))

    def add(self, locked_ids: list[str], before: list[Result], whole: set[int]) -> None:
        """Extends the outcome's plan by what the run has reported, and decides whether the run is complete.

        `locked_ids` are the sequences that it has used. `before` has the earlier rows of the written tables. The run
        has had all rows of the tables at the positions `whole`.
        """
        planner = self._planner
        outcome = self._outcome
        discovery = self._discovery
        assumed = _assumptions(self._plan, discovery)
        statements = self._permitted(self._statements())
        stops = [at for at, (statement, _) in enumerate(statements) if self._guard.stops(statement)]
        statements = statements[: stops[0] + 1] if stops else statements
        planner.closed = self._closed_tables([statement for statement, _ in statements])
        versions = self._versions()
        planner.known = set(discovery.known)
        planner.offers_all_rows = discovery.offers_all_rows
        if versions is None:
            planner.versions = None
        else:
            planner.versions = {at: [version.row for version in of_table] for at, of_table in versions.items()}
        refreshed = self._refreshed_views()
        planner.add_writes([statement for statement, _ in statements], refreshed)
        outcome.refreshed = list(map(planner.add_unscanned, refreshed))
        shapes = self._recorder.readings_before
        readings_before = list(shapes.values())
        for (statement, executions), (shape, readings) in zip(statements, shapes.items(), strict=False):
            if not self._finds_only_own_rows(shape):
                planner.add_scans(statement, None if discovery.reads_whole_tables else executions, readings)
        if stops and not self._may_open_by_keys():
            planner.add_scans(statements[-1][0], None, readings_before[stops[0]])
        has_stopped_at_write = self._pass_stopped_write([statement for statement, _ in statements])
        discovery.stops += bool(stops)
        self._add_refilled_tables()
        planner.finish()
        discovery.closed_lookups = discovery.closed_lookups | planner.closed_lookups
        self._add_sequences(locked_ids)
        discovery.sets_constraints |= bool(self._recorder.modes)
        outcome.checks_constraints = False in self._recorder.modes
        withholding_keys = {ref.key.name for ref in immediate_keys(planner.plan, discovery) if self._may_withhold(ref)}
        discovery.exact_keys = discovery.exact_keys | self._exact_keys()
        if discovery.is_guarded or discovery.reads_whole_tables:
            discovery.exact_keys |= withholding_keys
        outcome.withholding_keys = withholding_keys - discovery.exact_keys
        discovery.is_replayed = self._recorder.changes_schema
        self._leave_out_altered_sequences()
        needs_details = self._needs_details(whole)
        self._add_conflicts(None if self._recorder.is_bulk and not needs_details else versions, before)
        discovery.has_run_ddl |= discovery.is_replayed
        outcome.plan = planner.plan
        outcome.readings_before_scans = planner.readings_before
        outcome.readings_before_writes = self._recorder.readings_before_writes
        outcome.readings_before_tables = min(readings_before, default=None)
        if planner.has_upserts:
            both = {CmdType.CMD_INSERT, CmdType.CMD_UPDATE}
            outcome.upserted = [at for at, operations in planner.operations.items() if both <= operations]
        outcome.has_nested_scans = any(has_scan(shape) for shape in shapes if shape != self._recorder.own_shape)
        outcome.has_caught_error = self._has_called((HANDLER_CALL,))
        outcome.has_unrepeatable_values = self._has_unrepeatable_values()
        outcome.is_complete = assumed == _assumptions(planner.plan, discovery)
        outcome.has_met_closed_table = bool(stops) or has_stopped_at_write
        outcome.has_met_closed_table |= not self._recorder.refreshed.keys().isdisjoint(self._guard.closed_ids)
        outcome.may_have_secret_keys = self._guard.has_withheld_rows and not discovery.is_guarded
        writes = [bool(statement["resultRelations"] or statement["rowMarks"]) for statement, _ in statements]
        outcome.writes = any(writes) or discovery.is_replayed or bool(self._recorder.functions & (NEXTVAL | SETVAL))
        outcome.writes |= bool(refreshed or self._recorder.modes)  # only a transaction can keep these
        outcome.writes_at_once = writes[0] if writes else discovery.is_replayed
        # Without the details, these scans would read too much. The next run will have them.
        if needs_details and discovery.omits_details and not discovery.has_overflowed:
            outcome.plan = replace(outcome.plan, scans=[], rounds=[])
            outcome.is_complete = False
            outcome.result.dependent_reads = []
            outcome.result.needed_tables = set()
        else:
            discovery.known = planner.known
        discovery.is_bulk |= self._recorder.is_bulk
        discovery.needs_details |= needs_details and discovery.is_bulk
        discovery.has_overflowed |= self._recorder.has_overflowed
        self._add_entries()
        self._add_volatile_reads()
        self._add_table_lock()
        if self._recorder.has_invalid_time and time_input.has_times(self._database, self._recorder.tried_types):
            self._refusal = self._refusal or NotSupported(time_input.SOFT_ERROR_REFUSAL)
        if self._refusal is not None:
            outcome.result = replace(outcome.result, error=self._refusal.info, effects=[], seq_states=[])
            outcome.notices = []

    def _finds_only_own_rows(self, shape: str) -> bool:
        """Returns whether this is the plan of the client's statement, and the gateway has read its only scan."""
        is_read = self._discovery.has_own_rows and not self._planner.closed
        return is_read and shape == self._recorder.own_shape and has_one_scan(shape)

    @contextmanager
    def _deferring_refusals(self) -> Iterator[None]:
        """Keeps the first refusal as the error of the run, instead of raising it."""
        try:
            yield
        except (BadRequest, NotSupported) as error:
            self._refusal = self._refusal or error

    def _refuse_closed_tables(self, tables: list[TableDef]) -> None:
        """Raises an error for the temporary tables of other sessions, and for the store's own tables."""
        refuse_other_sessions(tables, self._plan.context)
        for table in tables:
            if table.name.startswith(RESERVED_PREFIX):
                raise BadRequest(f"permission denied for table {table.name}", sqlstate="42501")

    def _refreshed_views(self) -> list[TableDef]:
        """Returns the tables that triggers have refreshed or truncated. Filling a view would be a schema change."""
        views = list(filter(None, map(self._database.entry_of, self._recorder.refreshed)))
        filled = [view for view in views if view.detail != MaterializedViewDef(False)]
        if len(filled) < len(views):
            self._refusal = self._refusal or NotSupported("a trigger that refreshes an unfilled view: fill it first")
        return filled

    def _add_refilled_tables(self) -> None:
        """Reads a table whole if an ALTER has filled a column, and the code may have seen what the replay would draw
        differently: its values, or the state of its sequence.
        """
        recorder = self._recorder
        if not recorder.refilled:
            return
        names = (*SEQUENCE_STATES, "nextval", "setval", "currval", "lastval")
        scanned = {id for plan in recorder.plans if has_scan(plan) for id in relations_in(plan)}
        has_new_scan = not all(map(self._database.entry_of, scanned))
        uses_sequences = (
            recorder.functions & NEXTVAL or self._planner.sampled or has_new_scan or self._has_called(names)
        )
        for id, has_rows in recorder.refilled.items():
            if (has_rows or uses_sequences) and (table := self._database.entry_of(id)):
                self._planner.add_table(self._planner.add_unscanned(table), 0)

    def _leave_out_altered_sequences(self) -> None:
        """Drops the states of the sequences that DDL has altered, because only the replay may store these."""
        altered = {entry.id for entry in map(self._database.entry_of, self._recorder.altered) if entry}
        if altered:
            result = self._outcome.result
            ends = zip(self._work.gathered.plan.sequences, result.seq_states, strict=False)
            result.seq_states = [None if sequence.id in altered else end for (sequence, _), end in ends]

    def _add_table_lock(self) -> None:
        """Passes on the LOCK TABLE at which the run has stopped, if any (locking.py)."""
        request = self._recorder.table_lock
        if request is not None and self._refusal is None and (table := self._database.entry_of(request.oid)):
            with self._deferring_refusals():
                self._refuse_closed_tables([table])
                self._outcome.table_lock = replace(request, table=without_ddl(table), may_be_released=self._has_handler)

    def _has_called(self, names: Container[str]) -> bool:
        """Returns whether the run has called a built-in function with one of these names."""
        ids = [id for id in self._recorder.functions if int(id) < FIRST_USER_ID]
        return any(self._database.names.function(id) in names for id in ids)

    def _has_unrepeatable_values(self) -> bool:
        """Returns whether the run has drawn random values that come from no seed of ours."""
        if any("{SAMPLESCAN " in plan for plan in self._recorder.plans):
            return True
        ids = [id for id in self._recorder.functions if int(id) >= FIRST_USER_ID and not self._database.entry_of(id)]
        query = f"SELECT FROM pg_proc WHERE oid = ANY({id_array(ids)}) AND proname ~ '{_UNREPEATABLE}'"
        return bool(ids and self._database.connection.rows(query))

    def _needs_details(self, whole: set[int]) -> bool:
        """Returns whether more rows would be read without the report of each row and each execution."""
        recorder = self._recorder
        planner = self._planner
        if recorder.has_generic_scans or recorder.repeats_scans or planner.joins_written_rows:
            return True
        return bool(self._discovery.exact_keys) or not whole.issuperset(self._conflicting_tables())

    def _conflicting_tables(self) -> list[int]:
        """Returns the positions of the written tables whose conflicting rows a run must see. For a table that only gets
        plain INSERTs, and without a handler that may catch a violation, it suffices that the shards refuse duplicates
        at the end.
        """
        resolves = self._catches or self._planner.has_upserts or self._discovery.sets_constraints
        return [
            at for at, operations in self._planner.operations.items() if resolves or operations != {CmdType.CMD_INSERT}
        ]

    def _statements(self) -> list[tuple[Node, Executions]]:
        """Returns the reported plans as trees, each with its executions.

        It leaves out a last one that PostgreSQL has planned and then denied, so that nothing is read or locked for it.
        """
        database = self._database
        error = self._outcome.result.error
        plans = list(self._recorder.plans.items())
        if error is not None and error.sqlstate == "42501" and self._recorder.is_last_plan_new:
            used = filter(None, map(database.entry_of, relations_in(plans[-1][0])))
            if error.message in [f"permission denied for {entry.kind} {entry.short_name}" for entry in used]:
                plans.pop()
        statements: list[tuple[Node, Executions]] = []
        with self._deferring_refusals():
            for printed, executions in plans:
                self._refuse_closed_tables(list(filter(None, map(database.entry_of, relations_in(printed)))))
                statements.append((_parsed(printed), executions))
            for printed in self._recorder.physical:
                refuse_physical(database, tree.parse(printed, is_wrapped=False))
        return statements

    def _permitted(self, statements: list[tuple[Node, Executions]]) -> list[tuple[Node, Executions]]:
        """Returns the statements up to the first one whose privileges are missing or not proven yet, and without those
        that were certainly denied (nested_privileges.py).
        """
        if self._database.is_admin:
            return statements
        privileges = NestedPrivileges(self._database, self._recorder, [statement for statement, _ in statements])
        count, self._discovery.probed = privileges.check(
            self._discovery.probed, self._outcome.has_timed_out, self._has_one_role
        )
        if privileges.refusal:  # it comes before any other
            self._refusal = NotSupported(privileges.refusal)
        self._recorder.forget_plans(privileges.never_run)
        return [statement for at, statement in enumerate(statements[:count]) if at not in privileges.never_run]

    def _has_one_role(self) -> bool:
        """Returns whether all code has run as the caller, with the privileges that this had at the start."""
        if self._recorder.changes_schema or self._recorder.refreshed:
            return False
        return self._acting_roles() == {self._plan.context.role_id}

    def _closed_tables(self, statements: list[Node]) -> set[str]:
        """Decides whether the statement is guarded. Returns the names of the scanned tables that a later run would have
        to close (withholding.py).
        """
        database = self._database
        discovery = self._discovery
        if not (database.is_admin or discovery.is_guarded) and withholding.computes_with_results(
            database, self._recorder.query
        ):
            discovery.is_guarded = True
        if not discovery.is_guarded:
            return set()
        ids = {id for statement in statements for id in withholding.scanned_ids(statement)}
        scanned = filter(None, map(database.entry_of, ids))
        closable = self._guard.with_related(discovery.exact_references(self._plan))
        return ({table.name for table in scanned} & closable) - discovery.open_tables(self._plan)

    def _pass_stopped_write(self, statements: list[Node]) -> bool:
        """Adds what the next run needs in order to pass the write at which this one has stopped. Returns whether there
        is one, and all `statements` up to it are permitted.
        """
        recorder = self._recorder
        if recorder.stopped_write is None or len(statements) < len(recorder.plans):
            return False
        id, digest = recorder.stopped_write
        if (table := self._database.entry_of(id)) is None:
            return False
        passed = self._discovery.passed_writes
        self._discovery.passed_writes = passed | {table.name: [*passed.get(table.name, []), digest]}
        tables = self._planner.plan.tables
        at = [stored.table.name for stored in tables].index(table.name)
        writes = [write for statement in statements for target, write in writes_in(statement) if target == id]
        queries = [node for node in tree.walk(list(map(_parsed, recorder.inserts))) if node[""] == "QUERY"]
        inserts = [query for query in queries if query["commandType"] == CmdType.CMD_INSERT]
        may_collide = any(withholding.may_be_duplicate(self._database, tables[at], write, inserts) for write in writes)
        may_collide = may_collide or withholding.has_ambiguous_writes(table, self._code)
        if may_collide or self._discovery.passes_all_writes(table.name):
            self._planner.add_table(at, max(recorder.readings_before.values()))
        return True

    def _may_open_by_keys(self) -> bool:
        """Returns whether the run has found new keys, which may let the next one pass where this one has stopped."""
        read = self._discovery.read_lookups()
        is_new = any(lookup not in read for group in self._planner.closed_lookups.values() for lookup in group)
        return is_new and self._discovery.stops < withholding.MAX_STOPS

    def _versions(self) -> dict[int, list[loader.FetchedRow]] | None:
        """Returns the rows that the run has tried to write, by the position of their table, or None if they are
        unknown. A row may be unreadable, because it has not passed all checks yet.
        """
        reported = None if self._discovery.omits_details else self._recorder.versions
        by_table = {}
        if reported is None or self._discovery.has_run_ddl or self._discovery.reads_whole_tables:
            return None
        if self._recorder.refreshed:  # no CHECK sees these rows
            return None
        for at in self._plan.written:
            try:
                by_table[at] = parse_versions(self._plan, at, reported)
            except StoreError, ValueError, LookupError:
                return None
        return by_table

    def _add_sequences(self, locked_ids: list[str]) -> None:
        """Adds the sequences that the run has used to the plan: with the count 0 if it looks at their state, and with
        -1, which means an unknown number, if it draws from them.
        """
        database = self._database
        plan = self._planner.plan
        functions = self._recorder.functions
        used = [
            without_ddl(entry)
            for id in locked_ids
            if (entry := database.entry_of(id)) and entry.kind == EntryKind.SEQUENCE
        ]
        samples = self._has_called(SEQUENCE_STATES)
        sampled = [*self._planner.sampled.values(), *(used if samples or self._recorder.changes_schema else ())]
        used = [
            sequence
            for sequence in used
            if not any(count and sequence.id == planned.id for planned, count in plan.sequences)
        ]
        counts = dict.fromkeys(
            [*plan.sequences, *[(sequence, 0) for sequence in sampled], *[(sequence, -1) for sequence in used]]
        )
        sets_sequences = plan.sets_sequences or bool(functions & SETVAL)
        self._planner.amend(
            sequences=sorted(counts, key=lambda counted: counted[1] != 0), sets_sequences=sets_sequences
        )
        if sets_sequences and functions & NEXTVAL and not self._recorder.changes_schema:
            self._refusal = self._refusal or NotSupported("setval and nextval in one statement")

    def _exact_keys(self) -> set[str]:
        """Returns the foreign keys that PostgreSQL must check itself, after each nested statement. A check after the
        whole statement is too late if a handler or a later write could mend the violation.
        """
        names = set()
        for reference in immediate_keys(self._planner.plan, self._discovery):
            may_violate = self._planner.may_violate(reference)
            if self._recorder.changes_schema:  # the code may have added triggers, which the catalog lacks
                may_violate = not self._planner.operations.keys().isdisjoint((reference.child, reference.parent))
            may_catch = self._catches and may_violate
            if may_catch or self._discovery.sets_constraints or self._planner.may_mend(reference):
                names.add(reference.key.name)
        return names

    def _may_withhold(self, reference: ForeignKeyRef) -> bool:
        """Returns whether the error of this foreign key may be all that keeps withheld rows from the caller."""
        if not self._guard.has_withheld_rows:
            return False
        written = self._planner.operations.keys() & {reference.child, reference.parent}
        names = {self._planner.plan.tables[at].table.name for at in written} & self._guard.tables
        return bool(names) and (
            self._planner.may_violate(reference) or any(map(self._discovery.passes_all_writes, names))
        )

    def _add_conflicts(self, versions: dict[int, list[loader.FetchedRow]] | None, before: list[Result]) -> None:
        """Adds reads for the rows that a unique index or an exact foreign key would find, because no plan shows these.
        If the written `versions` are unknown, the whole tables are read.
        """
        planner = self._planner
        result = self._outcome.result
        context = self._work.context
        conflicting = self._conflicting_tables()
        if versions is None:
            for at in conflicting:
                planner.add_table(at, self._recorder.readings_before_writes or 0)
            return
        plan = self._plan
        reads = list[ReadPlan]()
        for number, (at, new) in enumerate(versions.items()):
            stored = plan.tables[at]
            is_loaded = new and before and not self._work.is_dry_run
            loaded = loader.parse_rows(before[number], stored.table, stored.indexes, set()) if is_loaded else []
            old = [] if stored.table.has_hidden_key or self._discovery.has_previews else loaded
            must_see = at in conflicting or self._would_show_going_on()
            only_skips = must_see and planner.operations.get(at) == {CmdType.CMD_INSERT}
            of_writes = planner.arbiters.get(at, set())
            arbiters = frozenset[int]().union(*of_writes)
            resolving = replace(plan, resolves_conflicts=must_see, skips_conflicts=only_skips, arbiters=arbiters)
            deltas = _new_keys(stored, old, new)
            if must_see and not arbiters:
                reads += changes.conflict_reads(context, resolving, stored.table, deltas.values())
                continue
            reads += changes.arbiter_reads(context, resolving, stored, deltas)
            if arbiters and len(of_writes) == 1:
                deltas = _new_keys(stored, old, _without_proposals(stored, arbiters, loaded, new))
            reads += changes.violation_reads(context, resolving, stored, deltas, must_see)
        for reference in self._discovery.exact_references(plan) if result.error else ():
            child, parent = sides_of(reference.detail, plan.tables[reference.child], plan.tables[reference.parent])
            wanted = {child.key_in(version.row) for version in versions.get(reference.child, ())}
            reads.append(parent.find(replace(context, is_short=True), [key for key in wanted if None not in key]))
        result.dependent_reads = [read for read in reads if read.parts]
        result.needed_tables = set()

    def _would_show_going_on(self) -> bool:
        """Returns whether the caller could tell that the run has gone on after a duplicate, at which it had to stop."""
        outcome = self._outcome
        has_effects = any(effect.kind != EffectKind.NEXTVAL for effect in outcome.result.effects)
        has_output = outcome.result.error is not None or bool(outcome.notices) or has_effects
        return (
            has_output or outcome.may_catch_lock_errors or self._discovery.is_guarded or self._guard.has_withheld_rows
        )

    def _add_volatile_reads(self) -> None:
        """Notes the tables whose later changes a cursor with this statement would see in PostgreSQL."""
        database = self._database
        plan = self._outcome.plan
        triggers = [routine for routine in self._code if plan.written and routines.returns_trigger(routine.script)]
        called = self._called + triggers
        tables = [stored.table for stored in plan.tables]
        read = routines.read_by_volatile(database.entries, called, tables)
        self._outcome.plan = replace(plan, volatile_reads=[table.id for table in read])

    def _add_entries(self) -> None:
        """Adds the tables, sequences, views and routines that the run has used to the entries on which its outcome
        relies.
        """
        outcome = self._outcome
        ids = {id for printed in self._recorder.plans for id in relations_in(printed)}
        if self._work.explains:  # PostgreSQL may have inlined a function that uses such a view
            with self._deferring_refusals():
                refuse_explaining_barriers(self._database, ids)
        used = [stored.table for stored in outcome.plan.tables]
        used += [sequence for sequence, _ in outcome.plan.sequences]
        used += [view for id in sorted(ids) if (view := self._database.entry_of(id)) and view.kind == EntryKind.VIEW]
        self._refuse_closed_tables([stored.table for stored in outcome.plan.tables])
        outcome.entries = list(
            dict.fromkeys(outcome.entries + [(entry.name, entry.id, entry.version) for entry in used + self._code])
        )


def _new_keys(stored: IndexedTable, old: list[loader.FetchedRow], versions: list[loader.FetchedRow]) -> changes.Deltas:
    """Returns changes that add the keys which these `versions` have, and the `old` rows do not."""
    deltas = as_changes(stored, old, versions)
    keys = {rows.key_of(stored.table, fetched.row) for fetched in old}
    deltas[stored.table.id].added = [new.row for new in versions if rows.key_of(stored.table, new.row) not in keys]
    return deltas


def _without_proposals(
    stored: IndexedTable, arbiters: frozenset[int], old: list[loader.FetchedRow], versions: list[loader.FetchedRow]
) -> list[loader.FetchedRow]:
    """Returns the `versions` without those that ON CONFLICT has certainly not inserted. All writes of the table must
    have these `arbiters`.

    An `old` row then stays as it is until a version conflicts with it. So the first version that has one of its keys
    was only proposed. A later one may be its update.
    """
    if stored.table.has_hidden_key:
        loader.assign_hidden_keys(stored.table, old, b"")
    untouched = {key: number for number, fetched in enumerate(old) for key in _keys_in(stored, arbiters, fetched)}
    touched = set[int]()
    written = []
    for version in versions:
        met = {untouched[key] for key in _keys_in(stored, arbiters, version) if key in untouched}
        if met <= touched:
            written.append(version)
        touched |= met
    return written


def _keys_in(stored: IndexedTable, arbiters: frozenset[int], fetched: loader.FetchedRow) -> list[tuple[object, ...]]:
    """Returns those keys of a row in the `arbiters` whose equality proves a conflict, each after its arbiter's id."""
    table = stored.table
    keys: list[tuple[object, ...]] = []
    if table.id in arbiters and not table.has_hidden_key:
        keys.append((table.id, *rows.key_of(table, fetched.row)))
    for index, entry in zip(stored.indexes, fetched.entries(table, stored.indexes), strict=True):
        is_known = index.id in arbiters and not (index.job_id or index.calls_routine)
        if is_known and entry is not None and not indexes.has_tie(index, entry):
            keys.append((index.id, *indexes.parts_of(index, entry)))
    return keys


def _parsed(plan: str) -> Node:
    """Returns the tree of a printed plan. The same plans return in each run, so small ones are cached. The planner
    changes its tree, so the cache has them encoded.
    """
    is_small = len(plan) <= MAX_CACHED_CHARACTERS
    parsed: Node = msgspec.msgpack.decode(_encoded(plan)) if is_small else tree.parse(plan, is_wrapped=False)
    return parsed


@lru_cache(maxsize=128)
def _encoded(plan: str) -> bytes:
    return msgspec.msgpack.encode(tree.parse(plan, is_wrapped=False))


def _assumptions(plan: GatherPlan, discovery: Discovery) -> tuple[object, ...]:
    """Returns what a run must know before it begins, such as the written tables and the sequences. If the run itself
    changes any of this, it must be repeated.
    """
    stores_setval = plan.sets_sequences and not discovery.is_replayed
    checked = discovery.exact_keys, discovery.sets_constraints
    return plan.written, plan.sequences, stores_setval, checked, discovery.probed, discovery.is_replayed
