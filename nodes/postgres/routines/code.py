"""Runs a statement with functions or triggers once, and finds out what that run depended on.

No plan tells in advance which rows such *code* will read. So a run works like execution/evaluation.py or
execution/external.py, on the rows that are known so far. Its plan gets its tables, scans and sequences from what
PostgreSQL reports (recorder.py). The gateway reads these scans, and repeats the run (nodes/gateway/execution/code.py).
A run *counts* if they find no new row, because it would have been the same on the whole database.

For example, a function that looks up an order and then its customer takes three runs. The first one finds no order, but
reports that scan. The second one has the order, and reports the scan for the customer. The third one counts.

A run may report *details*: each row that it writes, and the values of each execution of a nested statement. They narrow
the reads, but are costly for a *bulk* run, which has very many. A run may also start a sequence at an *arbitrary*
value, only to learn how many real values the gateway must take.

`_Run` makes one run, and `_Dependencies` evaluates its reports.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, ClassVar, cast

import msgspec
import xxhash
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.bodies import is_recorded
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.catalog.vacuum import MAX_DEAD_ROWS
from nodes.postgres.client.connection import FIRST_USER_ID, Result, missing_function
from nodes.postgres.client.sandbox import Sandbox, relations_in
from nodes.postgres.execution.evaluation import EvaluateGathered, Evaluation, GatherResult, as_changes, read_sequences
from nodes.postgres.execution.external import EvaluateExternal, ExternalEvaluation
from nodes.postgres.planning import time_input
from nodes.postgres.planning.analysis import refuse_physical
from nodes.postgres.planning.creation import refuse_other_sessions
from nodes.postgres.planning.permission_checks import acting_roles, refuse_explaining_barriers
from nodes.postgres.routines import withholding
from nodes.postgres.routines.locking import TableLockRequest, lock_timeout_ms
from nodes.postgres.routines.nested_privileges import NestedPrivileges
from nodes.postgres.routines.recorder import NEXTVAL, SETVAL, EventRecorder, Recorder
from nodes.postgres.routines.replay import Replayed, ReplayRecorder
from nodes.postgres.session import effects
from nodes.postgres.session.context import enter_sql, leave_sql
from nodes.postgres.worker import with_database
from nodes.sql import routines, sequences, tree
from nodes.sql.gather import changes, rows
from nodes.sql.gather.constraints import is_deferred, sides_of
from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.nested import Executions, Lookup, NestedPlanner, is_read_whole, writes_in
from nodes.sql.gather.planner import SEQUENCE_STATES, without_ddl
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.plan import ForeignKeyRef, GatherPlan, Scan, TriggerEvent
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.schema import ROUTINES, ConstraintTiming, EntryKind, SequenceState, TableDef
from nodes.sql.tree import CmdType, Node
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.effects import EffectKind
from txstore.protocol.limits import MAX_ROW_BYTES
from txstore.protocol.quoting import quote_literal

MAX_EVENT_BYTES = 2 * MAX_ROW_BYTES  # of one statement
MAX_CACHED_CHARACTERS = 100_000  # a longer plan is parsed anew each time; see `_parsed`
# These kinds of plan nodes are switched off, so that the plans show their conditions at plain scans.
_SWITCHES = ("indexonlyscan", "bitmapscan", "mergejoin", "memoize", "incremental_sort")
# This finds a call whose sequence or setting is not a plain constant, or that changes the search path.
_COMPUTES_NAME = re.compile(
    r"\b(?:nextval|setval|currval|set_config)\b(?!\s*\(\s*'(?!search_path')[^']*'\s*(?:[,)]|::regclass))", re.I
)
_REPLAYABLE_SETTING = re.compile(r"\w+_timeout|client_min_messages|search_path")
# No seed decides what these functions of pgcrypto return.
_UNREPEATABLE = "^(gen_salt|pgp_..._encrypt.*)$"
_FIELD = re.compile(r'("(?:[^"]|"")*+"|[^,]*+),')  # in the text of a record


class ExecutionProfile(msgspec.Struct, array_like=True, frozen=True):
    """Names the tables that a statement has written, and the sequences from which it has drawn. The first run of its
    next execution expects these, instead of only finding them. A wrong guess only costs time."""

    written: list[str]
    sequences: list[str]
    exact_keys: set[str]  # see `Discovery`
    draws: dict[int, int] = {}  # by sequence id, the values drawn per row of the statement; empty if code reads rows
    is_steady: bool = False  # the execution before had the same `draws`


class Discovery(msgspec.Struct, array_like=True):
    """Holds what the runs of one statement pass on to each other, besides its plan and its rows."""

    is_block: bool  # the statement is a DO
    modes: dict[str, bool]  # what SET CONSTRAINTS has said; see `is_deferred`
    events: list[TriggerEvent]  # if there are any, it fires these instead of running its text
    timeout_ms: int  # limits a run, because missing rows can make a loop endless
    may_write: bool
    known: set[bytes] = set()  # the hashes of the scans that were read
    exact_keys: set[str] = set()  # the foreign keys that PostgreSQL checks after each nested statement
    unlocked: dict[int, tuple[Scan, PackedRows]] = {}  # the rows of each table that SKIP LOCKED may choose
    probed: set[str] = set()  # see nested_privileges.py
    offers_all_rows: bool = False  # SKIP LOCKED gets all free rows to choose from, and not only enough for its LIMIT
    reads_whole_tables: bool = False  # too many runs have found new rows, so scans ignore their conditions
    is_replayed: bool = False  # the last run has changed the schema
    has_run_ddl: bool = False  # any run has changed it, so `_begin_sql` adds no CHECKs, which DDL would notice
    profile: ExecutionProfile | None = None  # for the first run
    drawn: set[int] = set()  # the ids of the sequences whose values are no longer arbitrary
    is_bulk: bool = False  # a run has written many rows, or run many statements
    needs_details: bool = False  # without the report of each row and each execution, more rows would be read
    has_overflowed: bool = False  # these reports were too many
    table_locks: dict[str, bool] = {}  # whether each `TableLockRequest.key` was granted
    # The messages of failed row locks, which the run raises in the nested statement with that `Scan.planning`. It is
    # None until the code may have to catch such an error.
    lock_errors: dict[int, str] | None = None
    is_guarded: bool = False  # see withholding.py
    passed_writes: dict[str, list[str]] = {}  # by the table's name, the digests of the writes that have stopped a run
    closed_lookups: dict[bytes, list[Lookup]] = {}  # see `NestedPlanner`; they are read if their hash is `known`
    has_previews: bool = False  # some rows are not locked yet, so the run asks again for those that conflict
    stops: int = 0  # the number of runs that have met a closed table or a sentinel

    def open_tables(self, plan: GatherPlan) -> set[str]:
        """Returns the names of the tables that are read whole, so that a guarded run may scan them."""
        return {stored.table.name for at, stored in enumerate(plan.tables) if is_read_whole(at, self.known)}

    def passes_all_writes(self, table: str) -> bool:
        """Returns whether so many writes of the table with this name have stopped a run that no further one does."""
        return len(self.passed_writes.get(table, ())) >= withholding.MAX_STOPS

    def exact_references(self, plan: GatherPlan) -> list[ForeignKeyRef]:
        return [reference for reference in plan.references if reference.key.name in self.exact_keys]

    def read_lookups(self) -> list[Lookup]:
        """Returns the lookups in closed tables whose rows the run has."""
        return [lookup for digest, group in self.closed_lookups.items() if digest in self.known for lookup in group]

    @property
    def omits_details(self) -> bool:
        """Returns whether PostgreSQL may reuse its plans, and need not report the rows that it writes."""
        return self.has_overflowed or (self.is_bulk and not self.needs_details)


class CodeResult(msgspec.Struct, array_like=True):
    """Holds the outcome of one run, and what the next one needs.

    `result` is that of the evaluation. `plan` and `entries` are extended by what the run has used. The run
    `is_complete` if it has found out nothing that it should have known from its start (`_assumptions`). It counts if it
    is complete, and if neither the scans of `plan` nor its dependent reads find new rows.

    `chosen` has the reads that lock the rows which SKIP LOCKED has chosen. The statement `writes` if the run has tried
    to. It `writes_at_once` if already its first use of a table writes, so that no missing row can have caused that.
    `events` are the triggers that it has deferred, and `replay` has its statements if it has changed the schema
    (replay.py).
    """

    result: GatherResult
    plan: GatherPlan
    entries: list[tuple[str, int, int]]
    discovery: Discovery
    is_complete: bool = True
    has_timed_out: bool = False
    writes: bool = False
    writes_at_once: bool = False
    chosen: list[ReadPlan] = []
    events: list[TriggerEvent] = []
    replay: list[Replayed] = []
    notices: list[dict[str, str]] = []
    profile: ExecutionProfile | None = None
    seq_starts: list[SequenceState] = []  # the states before the run
    lacks_changes: bool = False  # it could not count, so its tables were not compared
    table_lock: TableLockRequest | None = None  # the run has stopped at this LOCK TABLE
    lock_timeout_ms: int = 0  # that the code has asked for
    may_catch_lock_errors: bool = False
    # These count the readings of the clock before each scan of `plan`, the first written row, and the first table.
    readings_before_scans: list[int] = []
    readings_before_writes: int | None = None
    readings_before_tables: int | None = None
    has_unrepeatable_values: bool = False  # the next run would draw others
    has_met_closed_table: bool = False  # it has stopped there, and so cannot count (withholding.py)
    # It has had rows that its caller may not read, and has gone on where it lacked others. So the keys that it has
    # looked for may be secrets which the real run would never use.
    may_have_secret_keys: bool = False
    withholding_keys: set[str] = set()  # the foreign keys whose error might have ended it, had PostgreSQL checked them


class EvaluateCode(msgspec.Struct, array_like=True, tag="code"):
    """A task that makes one run of a statement with code. Unless it `is_external`, the rows fit in memory, and only the
    `work` of `task` counts.
    """

    result_type: ClassVar[Any] = CodeResult

    task: EvaluateExternal
    is_external: bool
    discovery: Discovery

    def run(self, evaluator: Evaluator) -> CodeResult:
        work = self.task.work
        return with_database(evaluator, work.catalog_ts, self._run, work.layer, work.gathered.plan.context)

    def _run(self, database: EmbeddedDatabase) -> CodeResult:
        work = self.task.work
        discovery = replace(self.discovery, profile=None)
        if (profile := self.discovery.profile) is not None:
            work = _expecting(database, work, profile)
            keys = _immediate_keys(work.gathered.plan, discovery)
            discovery.exact_keys = profile.exact_keys & {reference.key.name for reference in keys}
        run = _ExternalRun(database, self.task) if self.is_external else _Run(database, work)
        whole_tables = {at for at, names in enumerate(self.task.files) if names}
        return run.discover(discovery, self.is_external, whole_tables)


def _expecting(database: EmbeddedDatabase, work: EvaluateGathered, profile: ExecutionProfile) -> EvaluateGathered:
    """Extends the task of a first run with the written tables and the sequences of the statement's profile. These
    sequences start at arbitrary values.
    """
    catalog = database.entries
    plan = work.gathered.plan
    names = [*[plan.tables[at].table.name for at in plan.written], *profile.written]
    planner = NestedPlanner(plan, catalog, database.entry_of, database.names)
    planner.write_to([entry for entry in map(catalog.table, names) if entry and entry.kind == EntryKind.TABLE])
    drawn = [
        without_ddl(entry)
        for entry in map(catalog.table, profile.sequences)
        if entry and entry.kind == EntryKind.SEQUENCE
    ]
    drawn = [sequence for sequence in drawn if all(sequence.id != planned.id for planned, _ in plan.sequences)]
    plan = replace(planner.plan, sequences=plan.sequences + [(sequence, -1) for sequence in drawn])
    tables = [stored.table for stored in plan.tables]
    used = [(entry.name, entry.id, entry.version) for entry in [*tables, *drawn]]
    gathered = replace(work.gathered, plan=plan, entries=list(dict.fromkeys(work.gathered.entries + used)))
    fraction = xxhash.xxh3_64_intdigest(work.seed) / 2**64
    starts = [SequenceState(sequences.arbitrary_value(sequence, fraction), False) for sequence in drawn]
    own_rows = work.rows + [[] for _ in plan.tables[len(work.rows) :]]
    return replace(work, gathered=gathered, rows=own_rows, seq_states=work.seq_states + starts)


class _Run(Evaluation):
    """An evaluation that lets code use tables, and records what it does."""

    _locked_ids: list[str] | None = None  # the ids of the sequences that it has used; None until the statement has run

    def discover(self, discovery: Discovery, is_external: bool, whole: set[int]) -> CodeResult:
        """Runs the statement once, and returns its outcome with all that it has depended on. The run has all rows of
        the tables at the positions `whole`.
        """
        database = self._database
        plan = self._plan
        self._discovery = discovery
        self._replaces_time_input = True
        self._is_large = is_external or sum(map(len, self._rows)) > loader.ANALYSED_ROWS
        self._outcome = outcome = CodeResult(GatherResult(is_stale=True), plan, self._work.gathered.entries, discovery)
        self._before: list[Result] = []
        self._with_rows = [stored.table for at, stored in enumerate(plan.tables) if at in whole or self._work.rows[at]]
        self._written = [] if discovery.is_replayed else self._written
        if not all(database.entries.table(event.trigger) for event in discovery.events):
            return outcome
        database.connection.watch()
        database.recompile()
        self._recorder = Recorder(database.connection.clock_readings)
        self._missing_functions = database.names.missing_functions  # its query must not get the client's search path
        outcome.result = self.run()
        outcome.notices = self._recorder.notices
        outcome.seq_starts = self._work.seq_states
        if self._locked_ids is not None and database.connection.is_open:
            dependencies = _Dependencies(database, self._work, self._recorder, outcome, self._code, self._guard)
            dependencies.add(self._locked_ids, self._before, whole)
            if not self._may_use_any_entry and not (plan := outcome.plan).sets_sequences:
                written = [plan.tables[at].table.name for at in plan.written]
                drawn = [sequence.name for sequence, count in plan.sequences if count]
                outcome.profile = ExecutionProfile(written, drawn, discovery.exact_keys)
        elif self._recorder.plans:  # the sandbox has ended the run, perhaps only because rows were missing
            with database.connection.reopened():
                dependencies = _Dependencies(database, self._work, self._recorder, outcome, self._code, self._guard)
                dependencies.add([], self._before, whole)
        return outcome

    # -- before the statement

    def _load(self, entries: list[TableDef]) -> None:
        """Loads all entries that the code may use, and chooses the recorder.

        It follows the names in the bodies of routines until it finds no more, because one routine's search path also
        holds for those that it calls. Computed names and queries of the catalogs may need any entry.
        """
        database = self._database
        catalog = self._database.entries
        names = {*self._discovery.exact_keys, *[event.trigger for event in self._discovery.events]}
        own = [catalog.by_name[name] for name in {*names, *[planned for planned, _, _ in self._work.gathered.entries]}]
        in_text = self._identifiers
        words: set[str] = set()
        while True:
            reached = database.with_named([*own, *catalog.mentioned(in_text | words)])
            self._code = [entry for entry in reached if entry.kind in ROUTINES]
            earlier_words = words
            words = set[str]().union(*[routines.names_in(routine.script) for routine in self._code])
            if words == earlier_words:
                break
        may_run_ddl = (
            self._discovery.is_block or "execute" in words or any(is_recorded(routine.script) for routine in self._code)
        )
        if may_run_ddl and not self._discovery.events and not self._work.is_dry_run:
            database.is_changing = True
            self._recorder = ReplayRecorder(database, self._discovery.is_replayed, self._is_large or any(self._rows))
        # Without index scans, plans show more exactly which rows they need. But they are too slow for many rows, and
        # for queries of information_schema, which can then take seconds.
        self._uses_indexes = self._is_large or (may_run_ddl and database.reads_catalogs(words | in_text, []))
        self._uses_indexes |= self._discovery.is_bulk and self._discovery.needs_details
        may_use_any = may_run_ddl or database.reads_catalogs(words, reached)
        may_use_any = may_use_any or any(
            map(_COMPUTES_NAME.search, [self._plan.sql, *[routine.script for routine in self._code]])
        )
        self._may_use_any_entry = may_use_any
        # For a statement that names pg_catalog, `referenced` returns all entries.
        usable = [*reached, *(database.referenced({"pg_catalog"}) if may_use_any else ())]
        database.load([*entries, *usable])
        written = {self._plan.tables[at].table.name for at in self._plan.written}
        has_own_code = not database.is_admin and (
            self._discovery.is_block or withholding.has_own_code(database, reached, written)
        )
        self._discovery.is_guarded |= has_own_code
        usable = usable if "execute" in words | in_text else reached
        self._guard = withholding.Guard(database, usable, self._with_rows, has_own_code, bool(written))
        database.refuse_broken(entry for entry in reached if entry.kind not in (EntryKind.INDEX, EntryKind.TRIGGER))
        self._refuse_broken_parts()
        self._ids = {obj.name: id for id, obj in database.objects.by_id().items()}
        self._deferred, self._immediate = self._constraint_triggers()
        indexes = [index for at in self._plan.written for index in self._plan.tables[at].indexes if not index.job_id]
        for index in indexes:
            timing = detail_of(index).timing
            if timing != ConstraintTiming.IMMEDIATE and not is_deferred(self._discovery.modes, index.name, timing):
                self._immediate.append(self._ids[index.name])

    def _constraint_triggers(self) -> tuple[list[str], list[str]]:
        """Returns the ids of the deferrable triggers that are deferred now, and those of the others."""
        database = self._database
        discovery = self._discovery
        parts = [part for at in self._plan.written for part in database.entries.parts(self._plan.tables[at].table)]
        names = {self._ids[part.name]: part.name for part in parts if part.script.startswith("CREATE CONSTRAINT")}
        query = f"SELECT oid, tginitdeferred FROM pg_trigger WHERE tgdeferrable AND oid = ANY({_ids(list(names))})"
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

    def _begin_sql(self) -> str:
        """Also adds a CHECK to each written table that reports its rows. A CHECK sees each row that the statement tries
        to write, before the indexes do.
        """
        script = [super()._begin_sql()]
        for at in () if self._discovery.has_run_ddl or self._discovery.omits_details else self._plan.written:
            report = f"txstore_version({at}, ROW({', '.join(_reported_items(self._plan, at))}))"
            check = f"CASE txstore_real_current_setting('debug_print_plan') WHEN 'on' THEN {report} END"
            table = self._plan.tables[at].table
            # PostgreSQL runs CHECKs in the order of their names, so "~" comes after the usual ones.
            statement = f'ALTER TABLE {table.sql_name} ADD CONSTRAINT "~" CHECK ({check}) NOT VALID'
            script.append(loader.as_table(table, statement))
        return "; ".join(script)

    def _session_sql(self) -> str:
        """Also queues the deferred events that are to fire, makes constraints immediate, and installs the probes."""
        discovery = self._discovery
        script = []
        if events := [(self._ids[event.trigger], event.role, event.old, event.new) for event in discovery.events]:
            encoded = quote_literal(msgspec.json.encode(events).decode())
            script.append(f"CALL txstore_queue_events({_ids(list({id for id, _, _, _ in events}))}, {encoded})")
        if immediate := self._immediate + [self._ids[name] for name in discovery.exact_keys]:
            script.append(f"CALL txstore_make_immediate({_ids(immediate)})")
        if probed := [self._ids[name] for name in discovery.probed if name in self._ids]:
            script.append(f"CALL txstore_probe({_ids(probed)}, {discovery.lock_errors is not None})")
            self._database.vacuum.count_dead_entries(len(probed))
        script.append("DISCARD PLANS")  # code that has run while the rows were loaded must pass its checks again
        return "; ".join([*script, super()._session_sql()])

    def _may_read_catalogs(self) -> bool:
        return self._may_use_any_entry or super()._may_read_catalogs()

    def _texts(self) -> list[str]:
        return [*super()._texts(), *[routine.script for routine in self._code]]

    def _firing_sql(self) -> str:
        """Returns the statement that fires the queued events, in place of a client's text."""
        names = {f"txstore_{self._ids[event.trigger]}" for event in self._discovery.events}
        query = (
            f"SELECT connamespace::regnamespace, conname FROM pg_constraint WHERE conname = ANY({_ids(list(names))})"
        )
        qualified = self._aside(query)
        return f"SET CONSTRAINTS {', '.join(map('.'.join, qualified))} IMMEDIATE"

    # -- the statement

    def _execute(self, before: list[Result]) -> GatherResult:
        self._before = before
        result = super()._execute(before)
        for name in [effect.name for effect in result.effects if effect.kind == EffectKind.SET_LOCAL]:
            if any(routines.may_undo_setting(self._database.entries, routine, name) for routine in self._code):
                raise NotSupported(f"a local set_config of {name} in a function with a SET clause for it: use only one")
        for effect in result.effects if self._outcome.replay else ():  # the replay has only one value of each setting
            if effect.kind in (EffectKind.SET, EffectKind.SET_LOCAL) and not _REPLAYABLE_SETTING.fullmatch(effect.name):
                raise NotSupported(f"set_config of {effect.name} in code that changes the schema: use SET before it")
        return result

    def _result(self, sql: str) -> GatherResult:
        """Runs the statement in a savepoint, while PostgreSQL reports all its plans to the recorder."""
        connection = self._database.connection
        discovery = self._discovery
        sql = self._firing_sql() if discovery.events else sql
        free = self._select_all(list(discovery.unlocked), "")
        settings = {f"enable_{name}": "off" for name in (*_SWITCHES, *([] if self._uses_indexes else ["indexscan"]))}
        reuses_plans = discovery.omits_details and not isinstance(self._recorder, ReplayRecorder)
        settings |= {"debug_print_plan": "on", "plan_cache_mode": "auto" if reuses_plans else "force_custom_plan"}
        if reuses_plans and self._uses_indexes:  # a table may grow long after its plan was made
            settings["enable_seqscan"] = "off"
        settings |= {
            "statement_timeout": str(discovery.timeout_ms),
            "txstore.table_locks": as_json(discovery.table_locks),
        }
        if discovery.lock_errors is not None:
            settings["txstore.lock_errors"] = as_json(discovery.lock_errors)
        if discovery.is_guarded:
            settings["txstore.salt"] = quote_literal(secrets.token_hex())
        script = [f"SET LOCAL {name} = {value}" for name, value in settings.items()]
        self._close_tables()
        if isinstance(self._recorder, ReplayRecorder):
            self._recorder.begin(discovery.may_write)
        connection.run("; ".join(["SAVEPOINT code", *script]))
        connection.sandbox = self._recorder
        started_at = time.monotonic()
        ending = "ROLLBACK TO code"  # this undoes the settings after an error
        try:
            result = super()._result(sql)
            ending = "; ".join([f"SET LOCAL {name} TO DEFAULT" for name in reversed(settings)])
        finally:
            connection.sandbox = Sandbox()
            self._outcome.has_timed_out = time.monotonic() - started_at >= discovery.timeout_ms / 1000
            if connection.is_open:
                self._end_code(ending, free)
        self._raise_caught_refusal()
        if isinstance(self._recorder, ReplayRecorder) and self._recorder.changes_schema:
            self._written = []
            self._outcome.replay = self._replay(self._recorder) if discovery.is_replayed else []
        elif self._deferred and self._written:
            self._capture_events()
        return result

    def _close_tables(self) -> None:
        """Closes the tables that a guarded run must not scan yet, or gives them sentinels.

        That is needless while the run has no row that is withheld from its caller.
        """
        database = self._database
        discovery = self._discovery
        guard = self._guard
        if not discovery.is_guarded or not guard.has_withheld_rows:
            return
        self._recorder.keeps_inserts = True
        plan = self._plan
        loaded = list(filter(None, map(database.entries.table, self._ids)))
        # DDL would see the sentinels.
        sentinels = {} if discovery.has_run_ddl else withholding.sentinels(discovery.read_lookups(), loaded)
        # PostgreSQL checks a foreign key with ONLY, which passes any sentinel. It may then miss a child. If it misses a
        # parent, its error ends the run, unless a handler catches that.
        catches = any(routines.may_catch_violations(database.entries, script) for script in self._texts())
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

    def _replay(self, recorder: ReplayRecorder) -> list[Replayed]:
        """Returns the statements that the gateway must replay for code that has changed the schema."""
        called = [*self._code, *filter(None, map(self._database.entry_of, recorder.functions))]
        scripts = [self._plan.sql, *[routine.script for routine in called]]
        self._database.connection.run("SET LOCAL search_path = pg_catalog")
        return recorder.replay(any({"exception", "when"} <= routines.names_in(script) for script in scripts))

    def _end_code(self, ending: str, free: list[Result]) -> None:
        """Runs `ending`, which switches the reports off, and opens the closed tables. Then it notes the sequences
        that the code has used, and moves the rows that SKIP LOCKED has chosen from `unlocked` to the outcome. `free`
        has the rows of these tables from before the run.
        """
        connection = self._database.connection
        try:
            connection.run(f"{ending}; DISCARD PLANS")
        except StoreError:  # a plan that stays cached could later run without being reported
            connection.close()
            raise
        if self._guard.closed_ids:
            self._aside(f"CALL txstore_reopen_tables({_ids(self._guard.closed_ids)}); SELECT")
        self._locked_ids = self._aside("CALL txstore_used_sequences(NULL)")[0][0].split()
        unlocked = self._discovery.unlocked
        self._discovery.unlocked = {}
        touched = {} if self._recorder.changes_schema else self._touched(list(unlocked), free)
        for at, (scan, packed) in unlocked.items():
            table = self._plan.tables[at].table
            candidates = {rows.key_of(table, row): row for row in rows.unpack(table, packed)}
            keys = [rows.key_of(table, row) for row in rows.unpack(table, [touched[at]] if at in touched else packed)]
            if chosen := [key for key in keys if candidates.pop(key, None) is not None]:
                self._outcome.chosen.append(self._locking_read(scan, chosen))
            if candidates:
                self._discovery.unlocked[at] = scan, [rows.pack(list(candidates.values()))]

    def _cannot_count(self) -> bool:
        """Returns whether another run must follow anyway, so that comparing the tables would be wasted. That is so if
        this run has used a sequence that its plan lacks. It is also so if a large run has drawn arbitrary values.
        """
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

    def _add_changes(self, outcome: GatherResult, before: list[Result]) -> None:
        if self._cannot_count():
            self._outcome.lacks_changes = True
            return
        for stored in self._written:
            loader.refuse_unstable(self._database, stored.table)
        loader.refuse_unstable_keys(self._database, self._written, self._plan.times, only_written=True)
        super()._add_changes(outcome, before)

    def _acting_roles(self) -> set[int]:
        database = self._database
        ids = [*self._recorder.functions, *[id for printed in self._recorder.plans for id in relations_in(printed)]]
        used = database.with_named([*self._code, *filter(None, map(database.entry_of, ids))])
        deferring = [database.roles.by_name.get(event.role) for event in self._discovery.events]
        return acting_roles(database, self._plan, used, [role.id for role in deferring if role])

    def _aside(self, script: str) -> list[list[str]]:
        """Runs our own query under the server's settings while the client's are in force, and returns its rows."""
        database = self._database
        times = self._plan.times
        return database.connection.rows(f"{leave_sql(database, times)}; {script}; {enter_sql(database, times)}")

    def _capture_events(self) -> None:
        """Adds the pending events of the deferred triggers to the outcome, so that a later task can fire them."""
        database = self._database
        recorder = EventRecorder()
        database.connection.sandbox = recorder
        try:
            self._aside(f"CALL txstore_capture_events({_ids(self._deferred)}); SELECT")
        finally:
            database.connection.sandbox = Sandbox()
        if sum(map(len, recorder.events)) > MAX_EVENT_BYTES:
            raise TooLarge(f"a statement defers triggers for over {MAX_EVENT_BYTES >> 20} MiB of rows: split it")
        for id, role, old, new in map(msgspec.json.decode, recorder.events):
            trigger = database.objects.by_id()[id]
            self._outcome.events.append(TriggerEvent(trigger.name, trigger.table, role, old, new))

    def _roll_back(self, filled: dict[str, int]) -> None:
        # Queueing an event inserts, updates and deletes a row, which leaves two dead versions.
        for event in self._discovery.events:
            name = self._database.entries.by_name[event.table].sql_name
            filled[name] = filled.get(name, 0) + 2
        # The reports tell the number of new rows even if the run has failed, which spares it a VACUUM.
        versions = self._recorder.versions
        discovery = self._discovery
        is_counted = versions is not None and not discovery.omits_details and not discovery.has_run_ddl
        for at in self._plan.written:
            count = [table for table, _ in versions or ()].count(str(at))
            filled[self._plan.tables[at].table.sql_name] += count - self._added if is_counted else MAX_DEAD_ROWS
        self._database.vacuum.count_dead_entries(len(self._plan.written) + 10 * self._recorder.changes_schema)
        if self._recorder.changes_schema:
            self._database.forget_types()
        super()._roll_back(filled)


class _ExternalRun(_Run, ExternalEvaluation):
    """A run whose rows and changes are in temporary files."""


class _Dependencies:
    """Completes the `outcome` of a run from its reports. `code` has the routines that the run may have called.

    If the run has done something forbidden, that refusal becomes its error, instead of being raised. So the gateway
    reports it only if the run had all its rows: with more rows, the code might have taken another branch.
    """

    def __init__(
        self,
        database: EmbeddedDatabase,
        work: EvaluateGathered,
        recorder: Recorder,
        outcome: CodeResult,
        code: list[TableDef],
        guard: withholding.Guard,
    ) -> None:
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
        planner.add_writes([statement for statement, _ in statements])
        readings_before = list(self._recorder.readings_before.values())
        for (statement, executions), readings in zip(statements, readings_before, strict=False):
            planner.add_scans(statement, None if discovery.reads_whole_tables else executions, readings)
        if stops and not self._may_open_by_keys():
            planner.add_scans(statements[-1][0], None, readings_before[stops[0]])
        has_stopped_at_write = self._pass_stopped_write([statement for statement, _ in statements])
        discovery.stops += bool(stops)
        planner.finish()
        discovery.closed_lookups = discovery.closed_lookups | planner.closed_lookups
        self._add_sequences(locked_ids)
        withholding_keys = {ref.key.name for ref in _immediate_keys(planner.plan, discovery) if self._may_withhold(ref)}
        discovery.exact_keys = discovery.exact_keys | self._exact_keys()
        if discovery.is_guarded or discovery.reads_whole_tables:
            discovery.exact_keys |= withholding_keys
        outcome.withholding_keys = withholding_keys - discovery.exact_keys
        discovery.is_replayed = self._recorder.changes_schema
        needs_details = self._needs_details(whole)
        self._add_conflicts(None if self._recorder.is_bulk and not needs_details else versions, before)
        discovery.has_run_ddl |= discovery.is_replayed
        outcome.plan = planner.plan
        outcome.readings_before_scans = planner.readings_before
        outcome.readings_before_writes = self._recorder.readings_before_writes
        outcome.readings_before_tables = min(readings_before, default=None)
        outcome.has_unrepeatable_values = self._has_unrepeatable_values()
        outcome.is_complete = assumed == _assumptions(planner.plan, discovery)
        outcome.has_met_closed_table = bool(stops) or has_stopped_at_write
        outcome.may_have_secret_keys = self._guard.has_withheld_rows and not discovery.is_guarded
        writes = [bool(statement["resultRelations"] or statement["rowMarks"]) for statement, _ in statements]
        outcome.writes = any(writes) or discovery.is_replayed or bool(self._recorder.functions & (NEXTVAL | SETVAL))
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

    def _add_table_lock(self) -> None:
        """Passes on the LOCK TABLE at which the run has stopped, if any (locking.py)."""
        request = self._recorder.table_lock
        if request is not None and self._refusal is None and (table := self._database.entry_of(request.oid)):
            with self._deferring_refusals():
                self._refuse_closed_tables([table])
                self._outcome.table_lock = replace(request, table=without_ddl(table))

    def _has_unrepeatable_values(self) -> bool:
        """Returns whether the run has drawn random values that come from no seed of ours."""
        if any("{SAMPLESCAN " in plan for plan in self._recorder.plans):
            return True
        ids = [id for id in self._recorder.functions if int(id) >= FIRST_USER_ID and not self._database.entry_of(id)]
        query = f"SELECT FROM pg_proc WHERE oid = ANY({_ids(ids)}) AND proname ~ '{_UNREPEATABLE}'"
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
        resolves = self._catches or self._planner.has_upserts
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
        """Returns the statements up to the first one whose privileges are missing or not proven yet
        (nested_privileges.py).
        """
        if self._database.is_admin:
            return statements
        privileges = NestedPrivileges(self._database, self._recorder, [statement for statement, _ in statements])
        count, self._discovery.probed = privileges.check(self._discovery.probed, self._outcome.has_timed_out)
        if privileges.refusal:  # it comes before any other
            self._refusal = NotSupported(privileges.refusal)
        return statements[:count]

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
        for at in self._plan.written:
            stored = self._plan.tables[at]
            records = [record for table, record in reported if table == str(at)]
            result = cast("Result", _Records(records, len(_reported_items(self._plan, at))))
            try:
                by_table[at] = loader.parse_rows(result, stored.table, stored.indexes, set())
            except StoreError, ValueError, LookupError:
                return None
            if stored.table.has_hidden_key:
                loader.assign_hidden_keys(stored.table, by_table[at], b"")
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
        samples = any(database.names.function(id) in SEQUENCE_STATES for id in functions if int(id) < FIRST_USER_ID)
        sampled = [*self._planner.sampled.values(), *(used if samples or self._recorder.changes_schema else ())]
        used = [
            sequence
            for sequence in used
            if not any(count and sequence.id == planned.id for planned, count in plan.sequences)
        ]
        counts = dict.fromkeys(
            [*plan.sequences, *[(sequence, 0) for sequence in sampled], *[(sequence, -1) for sequence in used]]
        )
        plan.sequences = sorted(counts, key=lambda counted: counted[1] != 0)
        plan.sets_sequences |= bool(functions & SETVAL)
        if plan.sets_sequences and functions & NEXTVAL and not self._recorder.changes_schema:
            self._refusal = self._refusal or NotSupported("setval and nextval in one statement")

    def _exact_keys(self) -> set[str]:
        """Returns the foreign keys that PostgreSQL must check itself, after each nested statement. A check after the
        whole statement is too late if a handler or a later write could mend the violation.
        """
        names = set()
        operations = self._planner.operations
        for reference in _immediate_keys(self._planner.plan, self._discovery):
            may_catch = self._catches and (reference.child in operations or reference.parent in operations)
            if may_catch or self._planner.may_mend(reference):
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
        if versions is None:
            for at in self._conflicting_tables():
                planner.add_table(at, self._recorder.readings_before_writes or 0)
            return
        plan = replace(self._plan, resolves_conflicts=True)
        reads = list[ReadPlan]()
        for number, (at, new) in enumerate(versions.items()):
            stored = plan.tables[at]
            is_comparable = new and before and not self._work.is_dry_run and not stored.table.has_hidden_key
            is_comparable = is_comparable and not self._discovery.has_previews
            old = loader.parse_rows(before[number], stored.table, stored.indexes, set()) if is_comparable else []
            deltas = as_changes(stored, old, new)
            keys = {rows.key_of(stored.table, fetched.row) for fetched in old}
            deltas[stored.table.id].added = [
                version.row for version in new if rows.key_of(stored.table, version.row) not in keys
            ]
            reads += changes.conflict_reads(context, plan, stored, deltas)
        for reference in self._discovery.exact_references(plan) if result.error else ():
            child, parent = sides_of(reference.detail, plan.tables[reference.child], plan.tables[reference.parent])
            wanted = {child.key_in(version.row) for version in versions.get(reference.child, ())}
            reads.append(parent.find(context, [key for key in wanted if None not in key]))
        result.dependent_reads = [read for read in reads if read.parts]
        result.needed_tables = set()

    def _add_volatile_reads(self) -> None:
        """Notes the tables whose later changes a cursor with this statement would see in PostgreSQL."""
        database = self._database
        plan = self._outcome.plan
        triggers = [routine for routine in self._code if plan.written and routines.returns_trigger(routine.script)]
        called = self._called + triggers
        tables = [stored.table for stored in plan.tables]
        plan.volatile_reads = [table.id for table in routines.read_by_volatile(database.entries, called, tables)]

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


def _immediate_keys(plan: GatherPlan, discovery: Discovery) -> list[ForeignKeyRef]:
    """Returns the foreign keys that PostgreSQL may check after each nested statement."""
    return [
        reference
        for reference in plan.references
        if not is_deferred(discovery.modes, reference.key.name, reference.detail.timing)
    ]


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
    return plan.written, plan.sequences, stores_setval, discovery.exact_keys, discovery.probed, discovery.is_replayed


class _Records:
    """Shows the texts of records, such as `(1,"a b",)`, as a result of libpq, so that `loader.parse_rows` can read
    them.
    """

    def __init__(self, records: list[str], width: int) -> None:
        self._rows = [_FIELD.findall(f"{record[1:-1]},") for record in records]
        self.ntuples = len(records)
        self.nfields = width

    def get_value(self, row: int, column: int) -> bytes | None:
        field: str = self._rows[row][column]
        if field.startswith('"'):
            return field[1:-1].replace('""', '"').replace("\\\\", "\\").encode()
        return field.encode() or None


def _reported_items(plan: GatherPlan, at: int) -> list[str]:
    """Returns the select list by which the CHECK reports a row of the table at this position. It has placeholders for
    the ctid, and for large values by which no row is looked up.
    """
    table = plan.tables[at].table
    items = loader.selected_items(plan.tables[at].table, plan.tables[at].indexes)
    keys = {column for reference in plan.references if reference.child == at for column in reference.detail.columns}
    keys |= {column for index in plan.tables[at].indexes for column in detail_of(index).columns}
    for number, column in enumerate(table.visible, 1):
        if column not in keys and table.columns[column].type in ("JSON", "JSONB", "TSVECTOR", "XML"):
            items[number] = "NULL::text"
    return ["0", *items[1:]]


def _ids(ids: list[str]) -> str:
    return f"'{{{','.join(ids)}}}'"
