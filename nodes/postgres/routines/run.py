"""Makes one run of a statement with code: an evaluation during which PostgreSQL reports all that the code does.

With few rows, the statement shares a pipeline with the filling of its tables. That is the only round trip of a read. A
write needs a second one, because we return to our own role only after the sandbox has seen all reports.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property

import msgspec
from msgspec.structs import replace

from nodes.postgres import loader
from nodes.postgres.catalog.objects import ObjectNames
from nodes.postgres.catalog.oids import id_array
from nodes.postgres.catalog.privileges import as_json, json_text
from nodes.postgres.catalog.vacuum import MAX_DEAD_ROWS
from nodes.postgres.client.connection import Result, missing_function, texts
from nodes.postgres.client.prepared import Command, commands_of
from nodes.postgres.client.routine_plans import forgetting
from nodes.postgres.client.sandbox import Sandbox, relations_in
from nodes.postgres.execution.evaluation import Evaluation, Tables
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.program import Compare
from nodes.postgres.execution.results import EncodedResult
from nodes.postgres.execution.sequences import read_sequences
from nodes.postgres.execution.transaction import RunTransaction
from nodes.postgres.planning import permission_checks
from nodes.postgres.routines import reuse, withholding
from nodes.postgres.routines.checkpoints import LogReader, Recording
from nodes.postgres.routines.dependencies import Dependencies
from nodes.postgres.routines.discovery import CodeResult, Discovery, ExecutionProfile
from nodes.postgres.routines.locking import has_handler
from nodes.postgres.routines.lookups import MAX_LOOKUPS, expect_lookups, lookups_in
from nodes.postgres.routines.modes import MODES_QUERY, begin_modes_sql, parse_modes
from nodes.postgres.routines.reach import load_reach
from nodes.postgres.routines.recorder import SAVEPOINT, START_SQL, BeforeCode, EventRecorder, Recorder
from nodes.postgres.routines.refreshing import compare_refreshed, refuse_unauthorized_refresh
from nodes.postgres.routines.replay import ReplayRecorder
from nodes.postgres.routines.versions import install_checks
from nodes.postgres.session.context import enter_sql, leave_sql
from nodes.sql import routines, sequences
from nodes.sql.gather import rows
from nodes.sql.gather.changes import Deltas
from nodes.sql.gather.constraints import is_deferred
from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.rows import Row
from nodes.sql.plans.gathered import IndexedTable, TriggerEvent
from nodes.sql.schema import ConstraintTiming, EntryKind, TableDef
from txstore.errors import NotSupported, StoreError, TooLarge
from txstore.protocol import temporary
from txstore.protocol.limits import MAX_ROW_BYTES
from txstore.protocol.quoting import quote, quote_literal

MAX_EVENT_BYTES = 2 * MAX_ROW_BYTES  # of one statement
# These kinds of plan nodes are switched off, so that the plans show their conditions at plain scans.
_SWITCHES = ("indexonlyscan", "bitmapscan", "mergejoin", "memoize", "incremental_sort")
_USED_SEQUENCES = Command("CALL pg_catalog.txstore_used_sequences(NULL)")
_OPTIONAL_KINDS = (EntryKind.INDEX, EntryKind.TRIGGER)  # a broken one matters only if its table is written


class CodeRun:
    """The `Program` that lets code use tables, and records what it does.

    Its rows are in files if it `is_external`. If it `expects_more_rows`, it does not compare the tables.
    """

    def __init__(self, txn: RunTransaction, discovery: Discovery, is_external: bool, expects_more_rows: bool) -> None:
        self._txn = txn
        self._database = txn.database
        self._work = txn.work
        self._plan = txn.plan
        self._discovery = discovery
        self._expects_more_rows = expects_more_rows
        self._is_external = is_external
        self._is_large = is_external or sum(map(len, txn.rows)) > loader.ANALYSED_ROWS
        self._outcome = CodeResult(GatherResult(is_stale=True), txn.plan, txn.work.gathered.entries, discovery)
        self._locked_ids: list[str] | None = None  # of the sequences that it has used; None until the statement has run
        self._has_succeeded = False
        self._started_at = 0.0

    def discover(self, tables: Tables, whole: set[int]) -> CodeResult:
        """Runs the statement once, and returns its outcome with all that it has depended on. The run has all rows of
        the tables at the positions `whole`.
        """
        database = self._database
        plan = self._plan
        discovery = self._discovery
        outcome = self._outcome
        self._txn.replaces_time_input = True
        self._with_rows = [stored.table for at, stored in enumerate(plan.tables) if at in whole or self._work.rows[at]]
        self._txn.written = [] if discovery.is_replayed else self._txn.written
        if not all(database.entries.table(event.trigger) for event in discovery.events):
            return outcome
        database.connection.watch()
        database.recompile()
        self._recorder = Recorder(database.connection.clock_readings)
        self._missing_functions = database.names.missing_functions  # its query must not get the client's search path
        self._nested = reuse.NestedStatements(database)
        outcome.result = Evaluation(self._txn, tables, self).run()
        outcome.notices = self._recorder.notices
        outcome.seq_starts = self._work.seq_states
        if self._locked_ids is not None and database.connection.is_open:
            self._dependencies().add(self._locked_ids, self._txn.before, whole)
            outcome.profile = self._profile()
        elif self._recorder.plans:  # the sandbox has ended the run, perhaps only because rows were missing
            with database.connection.reopened():
                self._dependencies().add([], self._txn.before, whole)
        lacks_rows = outcome.plan.scans or outcome.result.dependent_reads
        if outcome.is_complete and not lacks_rows and not outcome.lacks_changes:
            database.release_rows()
        return outcome

    def _dependencies(self) -> Dependencies:
        return Dependencies(
            self._database, self._work, self._recorder, self._outcome, self._code, self._guard, self._acting_roles
        )

    def _profile(self) -> ExecutionProfile | None:
        """Returns what the statement's next execution should expect if this run counts, or None if that is unknown."""
        plan = self._outcome.plan
        discovery = self._discovery
        if self._reach.may_use_any_entry or plan.sets_sequences:
            return None
        written = [plan.tables[at].table.name for at in plan.written]
        drawn = [sequence.name for sequence, count in plan.sequences if count]
        profile = ExecutionProfile(written, drawn, discovery.exact_keys)
        discovery.seen_lookups = [*discovery.seen_lookups, *lookups_in(plan)][:MAX_LOOKUPS]
        if self._guard.has_withheld_rows:  # their keys may be secrets
            return profile
        all_rows = self._txn.rows + [[] for _ in plan.tables[len(self._txn.rows) :]]
        values = self._work.gathered.values
        lookups = expect_lookups(plan, values, all_rows, discovery.seen_lookups, discovery.earlier_lookups)
        return replace(profile, lookups=lookups)

    # -- before the statement

    def referenced(self) -> list[TableDef]:
        return []  # they belong to its reach

    def load(self, entries: list[TableDef]) -> None:
        """Loads all entries that the code may use, chooses the recorder, and has the written rows reported."""
        database = self._database
        discovery = self._discovery
        plan = self._plan
        names = {name for name, _, _ in self._work.gathered.entries}
        names |= discovery.exact_keys | {event.trigger for event in discovery.events}
        written = {plan.tables[at].table.name for at in plan.written}
        self._reach = reach = load_reach(database, plan.sql, discovery.is_block, names, written)
        self._code = reach.code
        self._txn.may_release_locks = bool(self._work.marked_tables) and any(map(has_handler, self.texts()))
        if any(map(database.needs_loading, entries)):
            database.load(entries)
        if reach.may_run_ddl and not discovery.events:
            database.is_changing = True
            has_rows = self._is_large or any(self._txn.rows)
            self._recorder = ReplayRecorder(database, discovery.is_replayed, has_rows, plan.times)
        self._recorder.may_refresh = not self._is_external  # its cursors keep the view in use
        # Without index scans, plans show more exactly which rows they need. But they are too slow for many rows, and
        # for queries of information_schema, which can then take seconds.
        self._uses_indexes = self._is_large or (reach.may_run_ddl and reach.names_catalogs)
        self._uses_indexes |= self._work.avoids_full_scans or (discovery.is_bulk and discovery.needs_details)
        discovery.is_guarded |= reach.has_own_code
        self._guard = withholding.Guard(database, reach.usable, self._with_rows, reach.has_own_code, bool(written))
        database.objects.by_id()  # it must not list what the code creates
        database.refuse_broken(entry for entry in reach.entries if entry.kind not in _OPTIONAL_KINDS)
        self._txn.refuse_broken_parts()
        self._added_checks: list[str] = []
        if discovery.has_run_ddl or discovery.omits_details:
            database.version_checks.drop_all()
        else:
            self._added_checks = install_checks(database, plan, self.may_read_catalogs())
            self._recorder.reported = {str(plan.tables[at].table.id) for at in plan.written}
        self._deferred, self._immediate_triggers = self._constraint_triggers()
        self._immediate = list(self._immediate_triggers)
        indexes = [index for at in self._plan.written for index in self._plan.tables[at].indexes if not index.job_id]
        for index in indexes:
            timing = detail_of(index).timing
            if timing != ConstraintTiming.IMMEDIATE and not is_deferred(self._discovery.modes, index.name, timing):
                self._immediate.append(self._ids[index.name])

    @cached_property
    def _ids(self) -> dict[str, str]:
        """Returns PostgreSQL's ids of all loaded entries, by their names."""
        return {obj.name: id for id, obj in self._database.objects.by_id().items()}

    def _constraint_triggers(self) -> tuple[list[str], list[str]]:
        """Returns the ids of the deferrable triggers that are deferred now, and those of the others."""
        database = self._database
        discovery = self._discovery
        parts = [part for at in self._plan.written for part in database.entries.parts(self._plan.tables[at].table)]
        names = {self._ids[part.name]: part.name for part in parts if part.script.startswith("CREATE CONSTRAINT")}
        query = f"SELECT oid, tginitdeferred FROM pg_trigger WHERE tgdeferrable AND oid = ANY({id_array(list(names))})"
        fired = {event.trigger for event in discovery.events}
        deferred = list[str]()
        immediate = list[str]()
        for id, initially in database.connection.rows(query) if names else ():
            waits = is_deferred(
                discovery.modes,
                names[id],
                ConstraintTiming.DEFERRED if initially == "t" else ConstraintTiming.DEFERRABLE,
            )
            (deferred if waits or names[id] in fired else immediate).append(id)
        return deferred, immediate

    def may_keep_rows(self) -> bool:
        # With withheld rows, the time of a run must not depend on what the last one has looked for.
        return not (self._guard.has_withheld_rows or self._discovery.unlocked)

    def first_commands(self) -> Sequence[Command]:
        keys = loader.prepare_keys_sql(self._indexes, self._plan.times, skips_loaded=True)
        # The marked tables are read even after the code has given them new indexes.
        guard = loader.GUARD_CODE_SQL if self._reach.may_run_ddl and self._work.marked_tables else ""
        return commands_of("; ".join([self._txn.begin_sql(), guard, *self._added_checks, keys]))

    @property
    def _indexes(self) -> list[TableDef]:
        return [index for stored in self._txn.written for index in stored.indexes]

    def suits_pipeline(self) -> bool:
        """A bulk run lets PostgreSQL cache any plan, and DDL changes the tables of the prepared statements."""
        is_small = not self._is_external and not self._discovery.omits_details
        return is_small and not self._reach.may_run_ddl

    def setup_commands(self) -> list[Command]:
        """Queues the deferred events that are to fire, makes constraints immediate, and installs the probes."""
        discovery = self._discovery
        script = []
        if events := [(self._ids[event.trigger], event.role, event.old, event.new) for event in discovery.events]:
            encoded = as_json(events)
            script.append(f"CALL txstore_queue_events({id_array(list({id for id, _, _, _ in events}))}, {encoded})")
        if discovery.sets_constraints:
            script.append(self._begin_modes_sql())
        elif immediate := self._immediate + [self._ids[name] for name in discovery.exact_keys]:
            script.append(f"CALL txstore_make_immediate({id_array(immediate)})")
        if self._puts_temp_last:
            script.append("SET LOCAL txstore.puts_temp_last = on")
        if self._settings["plan_cache_mode"] == "auto" and self._plan.references:
            keyed = {at for reference in self._plan.references for at in (reference.child, reference.parent)}
            ids = [self._ids[self._plan.tables[at].table.name] for at in keyed]
            script.append(f"CALL txstore_forget_key_plans({id_array(ids)})")
            self._database.vacuum.count_dead_entries(len(ids))
        if probed := [self._ids[name] for name in discovery.probed if name in self._ids]:
            script.append(f"CALL txstore_probe({id_array(probed)}, {discovery.lock_errors is not None})")
            self._database.vacuum.count_dead_entries(len(probed))
        return [Command(sql, scope=None) for sql in script]

    def _begin_modes_sql(self) -> str:
        discovery = self._discovery
        references = discovery.exact_references(self._plan)
        keys = [self._ids[reference.key.name] for reference in references]
        immediate = self._immediate + [
            self._ids[reference.key.name]
            for reference in references
            if not is_deferred(discovery.modes, reference.key.name, reference.detail.timing)
        ]
        written = [self._ids[self._plan.tables[at].table.name] for at in self._plan.written]
        self._database.vacuum.count_dead_entries(len(keys))
        return begin_modes_sql(keys, immediate, written, discovery.has_run_ddl)

    @cached_property
    def _puts_temp_last(self) -> bool:
        """Returns whether the temporary schema moves to the end of the search paths, because PostgreSQL would put new
        objects there. That changes the meaning of no name, unless a temporary object hides another one.
        """
        entries = self._database.entries
        schema = entries.schema(self._plan.context.temp_schema) if self._reach.may_run_ddl else None
        if schema is None:
            return False
        same_named = entries.mentioned({entry.short_name for entry in entries.dependents(schema)})
        return all(temporary.schema_of(entry.name) for entry in same_named)

    def commands_ahead(self) -> list[Command]:
        """Returns none if the run must look at the filled tables first, or forget the plans of routines."""
        txn = self._txn
        discovery = self._discovery
        connection = self._database.connection
        if discovery.events or discovery.unlocked or self._closes_tables or connection.routine_plans.reported:
            return []
        # PostgreSQL checks the right to use a schema only when it analyses a statement, so no other role may reuse it.
        if len(permission_checks.acting_roles(self._database, self._plan, self._reach.entries)) == 1:
            connection.routine_plans.begin_run((self._database.context, self._plan.times))
            self._recorder.nested = self._nested
        txn.statement = Command(txn.statement_sql(), tuple(txn.params()), scope=None)
        if (prepared := reuse.prepared_statement(self._database, txn.statement.sql, self._plan.times)) is not None:
            self._recorder.query = prepared.query
            txn.statement = txn.statement._replace(scope=prepared.scope)
        return [*self._begin_code(), txn.statement, *([] if txn.reads_back else [_USED_SEQUENCES])]

    @cached_property
    def _settings(self) -> dict[str, str]:
        """Returns the settings under which the code runs."""
        discovery = self._discovery
        settings = {f"enable_{name}": "off" for name in (*_SWITCHES, *([] if self._uses_indexes else ["indexscan"]))}
        reuses_plans = discovery.omits_details and not isinstance(self._recorder, ReplayRecorder)
        settings["plan_cache_mode"] = "auto" if reuses_plans else "force_custom_plan"
        if reuses_plans and self._uses_indexes:  # a table may grow long after its plan was made
            settings["enable_seqscan"] = "off"
        settings["statement_timeout"] = str(discovery.timeout_ms)
        settings["txstore.table_locks"] = json_text(discovery.table_locks)
        if discovery.lock_errors is not None:
            settings["txstore.lock_errors"] = json_text(discovery.lock_errors)
        if discovery.is_guarded:
            settings["txstore.salt"] = secrets.token_hex()
        return settings | {"debug_print_plan": "on"}

    def _begin_code(self) -> list[Command]:
        """Returns the last commands before the statement. The recorder gets all reports that follow them."""
        connection = self._database.connection
        connection.sandbox = BeforeCode(connection, self._recorder)
        self._started_at = time.monotonic()
        return self._begin_commands

    @cached_property
    def _begin_commands(self) -> list[Command]:
        commands = [_set_local(self._settings)]
        path = self._database.entries.search_path
        if self._puts_temp_last and path[:1] == (self._plan.context.temp_schema,):
            commands.append(Command(f"SET LOCAL search_path = {', '.join(map(quote, (*path[1:], path[0])))}"))
        return [*commands, Command(START_SQL, scope=None)]

    def may_read_catalogs(self) -> bool:
        return self._reach.may_use_any_entry or self._txn.names_catalogs()

    def texts(self) -> list[str]:
        return [self._plan.sql, *[routine.script for routine in self._code]]

    def _firing_sql(self) -> str:
        """Returns the statement that fires the queued events, in place of a client's text."""
        names = {f"txstore_{self._ids[event.trigger]}" for event in self._discovery.events}
        listed = id_array(list(names))
        query = f"SELECT connamespace::regnamespace, conname FROM pg_constraint WHERE conname = ANY({listed})"
        qualified = self._aside(query)
        return f"SET CONSTRAINTS {', '.join(map('.'.join, qualified))} IMMEDIATE"

    # -- the statement

    def run(self, chunk_rows: int) -> EncodedResult:
        """Runs the statement in a savepoint, while PostgreSQL reports all its plans to the recorder."""
        connection = self._database.connection
        discovery = self._discovery
        sql = self._firing_sql() if discovery.events else self._txn.statement_sql()
        free = self._txn.select_all(list(discovery.unlocked), "")
        if self._closes_tables:
            self._close_tables()
        if isinstance(self._recorder, ReplayRecorder):
            self._recorder.begin(discovery.may_write, discovery.failures)
        is_sent = self._txn.statement is not None
        # PostgreSQL does not report a plan that it has cached, such as one of a routine that loading has run.
        if not is_sent and connection.routine_plans.reported:
            self._txn.run_own(self._forget_plans_commands())
        self._txn.run_own(self._begin_commands if is_sent else self._begin_code())
        assert connection.sandbox is self._recorder, "the recorder has taken over"
        try:
            result = self._txn.result(sql, chunk_rows)
            self._has_succeeded = True
        finally:
            connection.sandbox = Sandbox()
            self._outcome.has_timed_out = time.monotonic() - self._started_at >= discovery.timeout_ms / 1000
            if connection.is_open:
                self._end_code(free)
        self._raise_caught_refusal()
        if isinstance(self._recorder, ReplayRecorder) and self._recorder.changes_schema:
            self._txn.written = []
            if discovery.is_replayed and not self._work.is_dry_run:
                self._outcome.recording = self._recording(self._recorder)
            return result
        if self._recorder.modes:
            self._outcome.modes = parse_modes(self._database, connection.rows(MODES_QUERY)[0][0])
        deferred = self._deferred + (self._immediate_triggers if discovery.sets_constraints else [])
        if deferred and self._txn.written:
            self._outcome.events = self._captured_events(deferred, self._database.objects.by_id())
        return result

    @property
    def _closes_tables(self) -> bool:
        """Returns whether the run is guarded, and has a row that is withheld from its caller."""
        return self._discovery.is_guarded and self._guard.has_withheld_rows

    def _close_tables(self) -> None:
        """Closes the tables that a guarded run must not scan yet, or gives them sentinels."""
        database = self._database
        discovery = self._discovery
        guard = self._guard
        self._recorder.keeps_inserts = True
        plan = self._plan
        loaded = list(filter(None, map(database.entries.table, self._ids)))
        # DDL would see the sentinels.
        sentinels = {} if discovery.has_run_ddl else withholding.sentinels(discovery.read_lookups(), loaded)
        # PostgreSQL checks a foreign key with ONLY, which passes any sentinel. It may then miss a child. If it misses a
        # parent, its error ends the run, unless a handler catches that.
        catches = any(routines.may_catch_violations(database.entries, script) for script in self.texts())
        exact_keys = discovery.exact_references(plan)
        for reference in exact_keys:
            if reference.parent in plan.written:
                sentinels.pop(plan.tables[reference.child].table.name, None)
            if catches:
                sentinels.pop(plan.tables[reference.parent].table.name, None)
        names = guard.with_related(exact_keys) & self._ids.keys()
        closing = {self._ids[name]: sentinels.get(name) for name in names - discovery.open_tables(plan)}
        writes = {
            self._ids[name]: discovery.passed_writes.get(name, [])
            for name in names
            if not discovery.passes_all_writes(name)
        }
        if names:
            database.vacuum.count_dead_entries(len(closing) + 2 * len(writes) + 10 * len(sentinels))
            ((ids,),) = self._aside(f"CALL txstore_close_tables({as_json(closing)}, {as_json(writes)}, NULL)")
            guard.closed_ids = ids.split()

    # -- after the statement

    def _raise_caught_refusal(self) -> None:
        """Raises the error for a feature that we have refused, even if the code has caught it. A real PostgreSQL would
        have raised no error, so a handler that has caught ours has led the code astray.
        """
        if self._recorder.refusal:
            raise NotSupported(self._recorder.refusal)
        if called := self._recorder.functions & self._missing_functions.keys():
            raise missing_function(self._missing_functions[min(called)])

    def _recording(self, recorder: ReplayRecorder) -> Recording:
        """Returns the steps that the gateway must take for code that has changed the schema."""
        database = self._database
        recorder.refuse_other_roles()
        called = [*self._code, *filter(None, map(database.entry_of, recorder.functions))]
        scripts = [self._plan.sql, *[routine.script for routine in called]]
        may_be_caught = any(map(has_handler, scripts))
        database.connection.run("SET LOCAL search_path = pg_catalog")
        if self._puts_temp_last:
            database.connection.run(f"CALL txstore_refuse_namesakes({quote_literal(self._plan.context.temp_schema)})")
        directory = self._discovery.log_directory
        steps = LogReader(database, recorder, directory).steps()
        recording = Recording(steps, directory, self._acting_roles(), may_be_caught)
        # The code may have created or renamed the deferred triggers and their tables.
        triggers = database.connection.rows(
            "SELECT oid, tgrelid FROM pg_trigger WHERE tgdeferrable AND NOT tgisinternal"
        )
        if triggers:
            names = database.objects.read([id for ids in triggers for id in ids])
            recording.events = self._captured_events([id for id, _ in triggers], names)
        return recording

    def _end_code(self, free: list[Result]) -> None:
        """Undoes the settings of the run, leaves the client's context, and opens the closed tables. It
        also notes the sequences that the code has used, and moves the rows that SKIP LOCKED has chosen from `unlocked`
        to the outcome. `free` has the rows of these tables from before the run.
        """
        connection = self._database.connection
        has_failed = not self._has_succeeded
        if self._txn.statement is not None and not (has_failed or self._txn.reads_back or self._recorder.modes):
            self._note_used_sequences([_USED_SEQUENCES])  # only the rollback follows
            return
        commands = [Command(f"ROLLBACK TO {SAVEPOINT}")] if has_failed else []
        commands.append(_set_local(dict.fromkeys(reversed(self._settings))))
        commands += commands_of(leave_sql(self._database, self._plan.times))
        if not self._txn.is_pipeline:  # reading the tables may run routines, which the sandbox must then judge anew
            commands += self._forget_plans_commands()
        if self._guard.closed_ids:
            commands.append(Command(f"CALL txstore_reopen_tables({id_array(self._guard.closed_ids)})", scope=None))
        commands.append(_USED_SEQUENCES)
        if self._txn.is_pipeline and not has_failed:
            connection.send_ahead([*commands, *self._txn.read_back_queries()])
        self._note_used_sequences(commands)
        self._txn.has_left = True
        unlocked = self._discovery.unlocked
        self._discovery.unlocked = {}
        touched = {} if self._recorder.changes_schema else self._txn.touched(list(unlocked), free)
        for at, (scan, packed) in unlocked.items():
            table = self._plan.tables[at].table
            candidates = {rows.key_of(table, row): row for row in rows.unpack(table, packed)}
            keys = [rows.key_of(table, row) for row in rows.unpack(table, [touched[at]] if at in touched else packed)]
            if chosen := [key for key in keys if candidates.pop(key, None) is not None]:
                # An EXCEPTION block may release them. The last run tells that, unless it changes the schema.
                is_short = not self._recorder.changes_schema and any(map(has_handler, self.texts()))
                self._outcome.chosen.append(self._txn.locking_read(scan, chosen, is_short))
            if candidates:
                self._discovery.unlocked[at] = scan, [rows.pack(list(candidates.values()))]

    def _note_used_sequences(self, commands: list[Command]) -> None:
        """Runs the first commands after the code, of which the last one is _USED_SEQUENCES."""
        try:
            (used,) = self._txn.run_own(commands)
        except StoreError:  # the run may have left anything
            self._database.connection.close()
            raise
        self._locked_ids = texts(used)[0][0].split()

    def _forget_plans_commands(self) -> list[Command]:
        """Returns the commands that make the session forget the plans within the routines that it has run."""
        reported = self._database.connection.routine_plans.reported
        self._database.vacuum.count_dead_entries(len(reported))
        return forgetting(reported)

    def _keep_plans(self) -> None:
        """Keeps the statement prepared, and the plans of its routines cached, as far as that can hide nothing."""
        connection = self._database.connection
        statement = self._txn.statement
        keeps = False
        if self._has_succeeded and statement is not None:
            if statement.scope is None:
                reuse.note_statement(self._database, statement.sql, self._plan.times, self._recorder.query)
            # By set_config, which is an effect, the code may have asked for generic plans.
            nested = self._recorder.nested
            keeps = nested is not None and not connection.effects and nested.may_stay_cached(self._code)
        connection.routine_plans.end_run(keeps)
        self._database.vacuum.count_dead_entries(len(connection.routine_plans.reported))

    def _cannot_count(self) -> bool:
        """Returns whether another run must follow anyway, so that comparing the tables would be wasted. That is so if
        this run has used a sequence that its plan lacks. It is also so if a large run has drawn arbitrary values, and
        most likely if it `expects_more_rows`.
        """
        if self._expects_more_rows and not self._guard.has_withheld_rows:  # a preview would need the changes
            return True
        plan = self._plan
        drawn = self._discovery.drawn
        used = filter(None, map(self._database.entry_of, self._locked_ids or ()))
        if {entry.id for entry in used if entry.kind == EntryKind.SEQUENCE} - {entry.id for entry, _ in plan.sequences}:
            return True
        is_large = self._is_large or self._discovery.is_bulk or self._recorder.is_bulk
        if not plan.sequences or plan.sets_sequences or not is_large:
            return False
        ends = read_sequences(self._database, [sequence for sequence, _ in plan.sequences])
        return any(
            count and sequence.id not in drawn and end and sequences.distance(sequence, start, end) > 0
            for (sequence, count), start, end in zip(plan.sequences, self._work.seq_states, ends, strict=True)
        )

    def add_changes(self, compare_tables: Callable[[Compare], None]) -> None:
        if self._cannot_count():
            self._outcome.lacks_changes = True
            return
        with loader.refusing_path_errors(self._indexes):
            compare_tables(self._compare)

    def _compare(
        self, stored: IndexedTable, gathered: list[Row], before: Result, after: Result, key_prefix: bytes
    ) -> Deltas:
        database = self._database
        if self._recorder.refreshed and self._ids[stored.table.name] in self._recorder.refreshed:
            deltas = compare_refreshed(database, stored, gathered, before, after, key_prefix)
            refuse_unauthorized_refresh(database, self._acting_roles(), deltas[stored.table.id])
            return deltas
        deltas = self._txn.compare(stored, gathered, before, after, key_prefix, self._recorder.may_have_deleted)
        if not database.is_admin:
            permission_checks.refuse_unauthorized(database, self._acting_roles(), deltas[stored.table.id])
        return deltas

    def _acting_roles(self) -> set[int]:
        database = self._database
        ids = [*self._recorder.functions, *[id for printed in self._recorder.plans for id in relations_in(printed)]]
        direct = [*self._code, *filter(None, map(database.entry_of, ids))]
        key = permission_checks.acting_roles, frozenset([entry.name for entry in direct]), database.context
        used = database.derived(key, lambda: database.with_named(direct))
        deferring = [database.roles.by_name.get(event.role) for event in self._discovery.events]
        return permission_checks.acting_roles(database, self._plan, used, [role.id for role in deferring if role])

    def _aside(self, script: str) -> list[list[str]]:
        """Runs our own query under the server's settings while the client's are in force, and returns its rows."""
        database = self._database
        times = self._plan.times
        results = database.connection.run(f"{leave_sql(database, times)}; {script}; {enter_sql(database, times)}")
        return texts(results[-1]) if results else []

    def _captured_events(self, ids: list[str], names: ObjectNames) -> list[TriggerEvent]:
        """Returns the pending events of the deferred triggers with these ids, so that a later task can fire them."""
        database = self._database
        recorder = EventRecorder()
        database.connection.sandbox = recorder
        try:
            database.connection.run(f"CALL txstore_capture_events({id_array(ids)})")
        finally:
            database.connection.sandbox = Sandbox()
        if sum(map(len, recorder.events)) > MAX_EVENT_BYTES:
            raise TooLarge(f"a statement defers triggers for over {MAX_EVENT_BYTES >> 20} MiB of rows: split it")
        events = map(msgspec.json.decode, recorder.events)
        return [TriggerEvent(names[id].name, names[id].table, role, old, new) for id, role, old, new in events]

    def end(self, filled: dict[str, int]) -> bool:
        # Queueing an event inserts, updates and deletes a row, which leaves two dead versions.
        for event in self._discovery.events:
            name = self._database.entries.by_name[event.table].sql_name
            filled[name] = filled.get(name, 0) + 2
        # The reports tell the number of new rows even if the run has failed, which spares it a VACUUM.
        versions = self._recorder.versions
        discovery = self._discovery
        is_counted = versions is not None and not discovery.omits_details and not discovery.has_run_ddl
        for at in self._plan.written:
            written = self._plan.tables[at].table
            count = [table for table, _ in versions or ()].count(str(written.id))
            filled[written.sql_name] += count - self._txn.added if is_counted else MAX_DEAD_ROWS
        self._database.connection.sandbox = Sandbox()
        self._keep_plans()
        self._database.vacuum.count_dead_entries(10 * (self._recorder.changes_schema or bool(self._recorder.refreshed)))
        if self._recorder.changes_schema:
            self._database.forget_types()
        has_run = self._locked_ids is not None and self._database.connection.is_open
        return has_run and not (self._recorder.changes_schema or self._recorder.refreshed)


def _set_local(settings: Mapping[str, str | None]) -> Command:
    """Returns the command that changes these settings in their order. None stands for a default."""
    return Command("CALL pg_catalog.txstore_set_local($1)", (json_text(list(settings.items())),))
