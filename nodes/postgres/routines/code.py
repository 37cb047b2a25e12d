"""Runs a statement with functions or triggers once, and finds out what that run depended on (decision 021).

It works like evaluation.py or external.py, on the rows that are known so far. The plan has no scans beforehand. It gets
its tables, scans and sequences from what PostgreSQL reports (recorder.py), and the gateway repeats the run with them.
"""

from __future__ import annotations

import re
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
from nodes.postgres.catalog.database import MAX_DEAD_ROWS, EmbeddedDatabase
from nodes.postgres.catalog.privileges import as_json
from nodes.postgres.client.connection import FIRST_USER_ID, Result, missing_function, quote_literal
from nodes.postgres.client.sandbox import Sandbox, relations_in
from nodes.postgres.execution.evaluation import EvaluateGathered, Evaluation, GatherResult, as_changes, read_sequences
from nodes.postgres.execution.external import EvaluateExternal, ExternalEvaluation
from nodes.postgres.planning.analysis import refuse_physical
from nodes.postgres.planning.creation import refuse_other_sessions
from nodes.postgres.planning.permission_checks import acting_roles, refuse_explaining_barriers
from nodes.postgres.routines.locking import TableLockRequest, lock_timeout_ms
from nodes.postgres.routines.nested_privileges import NestedPrivileges
from nodes.postgres.routines.recorder import NEXTVAL, OWN_TIMES_SQL, SETVAL, EventRecorder, Recorder
from nodes.postgres.routines.replay import Replayed, ReplayRecorder
from nodes.postgres.session import effects
from nodes.postgres.session.context import enter_sql, leave_sql
from nodes.postgres.worker import with_database
from nodes.sql import routines, sequences, tree
from nodes.sql.gather import changes, rows
from nodes.sql.gather.constraints import is_deferred, sides_of
from nodes.sql.gather.indexes import detail_of
from nodes.sql.gather.nested import Executions, NestedPlanner
from nodes.sql.gather.planner import INSERT, SEQUENCE_STATES, without_ddl
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows
from nodes.sql.plan import ForeignKeyRef, GatherPlan, Scan, TriggerEvent
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.schema import (
    DEFERRABLE,
    DEFERRED,
    IMMEDIATE,
    INDEX,
    ROUTINES,
    SEQUENCE,
    TABLE,
    TRIGGER,
    VIEW,
    SequenceState,
    TableDef,
)
from nodes.sql.tree import Node
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge
from txstore.protocol.effects import SET, SET_LOCAL
from txstore.protocol.limits import MAX_ROW_BYTES

MAX_EVENT_BYTES = 2 * MAX_ROW_BYTES  # of one statement
MAX_CACHED_CHARACTERS = 100_000  # of a plan
_SWITCHES = ("indexonlyscan", "bitmapscan", "mergejoin", "memoize", "incremental_sort")
_COMPUTES_NAME = re.compile(
    r"\b(?:nextval|setval|currval|set_config)\b(?!\s*\(\s*'(?!search_path')[^']*'\s*(?:[,)]|::regclass))", re.I
)
_REPLAYABLE_SETTING = re.compile(r"\w+_timeout|client_min_messages|search_path")
_FIELD = re.compile(r'("(?:[^"]|"")*+"|[^,]*+),')


class Footprint(msgspec.Struct, array_like=True, frozen=True):
    """Names the tables that a statement has written, and the sequences from which it has drawn. The first run of its
    next execution expects these, instead of only finding them. A wrong guess only costs time."""

    written: list[str]
    sequences: list[str]
    exact_keys: set[str]  # see `Discovery`
    draws: dict[int, int] = {}  # the values for each own row, by the id of the sequence, if its code has read no rows
    is_steady: bool = False  # the execution before had the same `draws`


class Discovery(msgspec.Struct, array_like=True):
    """Holds what the runs of one statement pass on to each other, besides its plan and its rows."""

    is_block: bool  # it is a DO
    modes: dict[str, bool]  # see `is_deferred`
    events: list[TriggerEvent]  # if there are any, it fires these instead of running its text
    timeout_ms: int  # missing rows can make a loop endless
    may_write: bool
    known: set[bytes] = set()  # the hashes of the scans that were read
    exact_keys: set[str] = set()  # the foreign keys that PostgreSQL checks after each nested statement
    peeked: dict[int, tuple[Scan, PackedRows]] = {}  # the rows of each table that SKIP LOCKED may choose
    probed: set[str] = set()  # see nested_privileges.py
    peeks_all: bool = False
    reads_whole_tables: bool = False
    is_replayed: bool = False  # the last run has changed the schema
    has_run_ddl: bool = False  # any run has; DDL must not meet the CHECKs that report rows
    footprint: Footprint | None = None  # for the first run
    drawn: set[int] = set()  # the ids of the sequences whose values are no longer arbitrary
    is_bulk: bool = False  # a run has written many rows, or run many statements
    needs_details: bool = False  # without the report of each row and each execution, more rows would be read
    has_overflowed: bool = False  # these reports were too many
    table_locks: dict[str, bool] = {}  # whether each `TableLockRequest.key` was granted
    lock_errors: dict[int, str] | None = None  # by `Scan.planning`; None until a handler may have to catch one

    @property
    def omits_details(self) -> bool:
        """Returns whether PostgreSQL may reuse its plans, and need not report the rows that it writes."""
        return self.has_overflowed or (self.is_bulk and not self.needs_details)


class CodeResult(msgspec.Struct, array_like=True):
    """The run counts if it `is_complete`, and if neither the scans of `plan` nor its dependent reads find new rows.
    `chosen` locks the rows that SKIP LOCKED has chosen. If it `writes_at_once`, no missing row has caused that."""

    found: GatherResult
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
    footprint: Footprint | None = None
    seq_starts: list[SequenceState] = []  # the states before the run
    lacks_changes: bool = False  # it could not count, so its tables were not compared
    table_lock: TableLockRequest | None = None  # it has stopped there
    lock_timeout_ms: int = 0  # that the code has asked for
    may_catch_lock_errors: bool = False


class EvaluateCode(msgspec.Struct, array_like=True, tag="code"):
    """Unless it `is_external`, only the `work` of `task` counts."""

    result_type: ClassVar[Any] = CodeResult

    task: EvaluateExternal
    is_external: bool
    discovery: Discovery

    def run(self, evaluator: Evaluator) -> CodeResult:
        work = self.task.work
        return with_database(evaluator, work.catalog_ts, self._run, work.layer, work.gathered.plan.context)

    def _run(self, database: EmbeddedDatabase) -> CodeResult:
        work = self.task.work
        discovery = replace(self.discovery, footprint=None)
        if (footprint := self.discovery.footprint) is not None:
            work = _expecting(database, work, footprint)
            keys = _immediate_keys(work.gathered.plan, discovery)
            discovery.exact_keys = footprint.exact_keys & {each.key.name for each in keys}
        run = _ExternalRun(database, self.task) if self.is_external else _Run(database, work)
        whole = {at for at, names in enumerate(self.task.files) if names}
        return run.discover(discovery, self.is_external, whole)


def _expecting(database: EmbeddedDatabase, work: EvaluateGathered, footprint: Footprint) -> EvaluateGathered:
    """Extends the task of a first run."""
    known = database.entries
    plan = work.gathered.plan
    names = [*[plan.tables[at].table.name for at in plan.written], *footprint.written]
    planner = NestedPlanner(plan, known, database.entry_of, database)
    planner.write_to([each for each in map(known.table, names) if each and each.kind == TABLE])
    drawn = [without_ddl(each) for each in map(known.table, footprint.sequences) if each and each.kind == SEQUENCE]
    drawn = [each for each in drawn if all(each.id != other.id for other, _ in plan.sequences)]
    plan = replace(planner.plan, sequences=plan.sequences + [(each, -1) for each in drawn])
    used = [(each.name, each.id, each.version) for each in [*[each.table for each in plan.tables], *drawn]]
    gathered = replace(work.gathered, plan=plan, entries=list(dict.fromkeys(work.gathered.entries + used)))
    fraction = xxhash.xxh3_64_intdigest(work.seed) / 2**64
    starts = [SequenceState(sequences.arbitrary_value(each, fraction), False) for each in drawn]
    own_rows = work.rows + [[] for _ in plan.tables[len(work.rows) :]]
    return replace(work, gathered=gathered, rows=own_rows, seq_states=work.seq_states + starts)


class _Run(Evaluation):
    _locked_ids: list[str] | None = None  # until the statement has run

    def discover(self, discovery: Discovery, is_external: bool, whole: set[int]) -> CodeResult:
        """It has all rows of the tables at the positions `whole`."""
        database = self._database
        plan = self._plan
        self._discovery = discovery
        self._is_large = is_external or sum(map(len, self._rows)) > loader.ANALYSED_ROWS
        self._outcome = outcome = CodeResult(GatherResult(is_stale=True), plan, self._work.gathered.entries, discovery)
        self._before: list[Result] = []
        self._written = [] if discovery.is_replayed else self._written
        if not all(database.entries.table(each.trigger) for each in discovery.events):
            return outcome
        database.connection.watch()
        database.recompile()
        self._recorder = Recorder()
        self._missing_functions = database.missing_functions  # its query must not get the client's search path
        outcome.found = self.run()
        outcome.notices = self._recorder.notices
        outcome.seq_starts = self._work.seq_states
        if self._locked_ids is not None and database.connection.is_open:
            dependencies = _Dependencies(database, self._work, self._recorder, outcome, self._code)
            dependencies.add(self._locked_ids, self._before, whole)
            if not self._may_use_any_entry and not (plan := outcome.plan).sets_sequences:
                written = [plan.tables[at].table.name for at in plan.written]
                drawn = [each.name for each, count in plan.sequences if count]
                outcome.footprint = Footprint(written, drawn, discovery.exact_keys)
        elif self._recorder.plans:  # the sandbox has ended the run, perhaps only because rows were missing
            with database.connection.reopened():
                _Dependencies(database, self._work, self._recorder, outcome, self._code).add([], self._before, whole)
        return outcome

    # -- before the statement

    def _load(self, entries: list[TableDef]) -> None:
        """One routine's search path also holds for those that it calls. Computed names and queries of the catalogs
        may need any entry."""
        database = self._database
        known = self._database.entries
        names = {*self._discovery.exact_keys, *[each.trigger for each in self._discovery.events]}
        own = [known.by_name[each] for each in {*names, *[name for name, _, _ in self._work.gathered.entries]}]
        in_text = self._identifiers
        words: set[str] = set()
        while True:
            reached = database.with_named([*own, *known.mentioned(in_text | words)])
            self._code = [each for each in reached if each.kind in ROUTINES]
            before = words
            words = set[str]().union(*[routines.names_in(each.script) for each in self._code])
            if words == before:
                break
        may_change = self._discovery.is_block or "execute" in words or any(is_recorded(e.script) for e in self._code)
        if may_change and not self._discovery.events and not self._work.is_dry_run:
            database.is_changing = True
            self._recorder = ReplayRecorder(database, self._discovery.is_replayed, self._is_large or any(self._rows))
        # Without indexes, plans tell their rows more exactly. But a query of information_schema can take seconds.
        self._uses_indexes = self._is_large or (may_change and database.reads_catalogs(words | in_text, []))
        self._uses_indexes |= self._discovery.is_bulk and self._discovery.needs_details
        is_open = may_change or database.reads_catalogs(words, reached)
        is_open = is_open or any(map(_COMPUTES_NAME.search, [self._plan.sql, *[each.script for each in self._code]]))
        self._may_use_any_entry = is_open
        database.load([*entries, *reached, *(database.referenced({"pg_catalog"}) if is_open else ())])
        database.refuse_broken(entry for entry in reached if entry.kind not in (INDEX, TRIGGER))
        self._refuse_broken_parts()
        self._ids = {each.name: id for id, each in database.objects().items()}
        self._deferred, self._immediate = self._constraint_triggers()
        for index in [each for at in self._plan.written for each in self._plan.tables[at].indexes if not each.job_id]:
            timing = detail_of(index).timing
            if timing != IMMEDIATE and not is_deferred(self._discovery.modes, index.name, timing):
                self._immediate.append(self._ids[index.name])

    def _constraint_triggers(self) -> tuple[list[str], list[str]]:
        """Returns the ids of the deferrable triggers that are deferred now, and those of the others."""
        database = self._database
        discovery = self._discovery
        parts = [part for at in self._plan.written for part in database.entries.parts(self._plan.tables[at].table)]
        names = {self._ids[each.name]: each.name for each in parts if each.script.startswith("CREATE CONSTRAINT")}
        query = f"SELECT oid, tginitdeferred FROM pg_trigger WHERE tgdeferrable AND oid = ANY({_ids(list(names))})"
        fired = {each.trigger for each in discovery.events}
        deferred = list[str]()
        immediate = list[str]()
        for id, initially in database.connection.rows(query) if names else ():
            waits = is_deferred(discovery.modes, names[id], DEFERRED if initially == "t" else DEFERRABLE)
            (deferred if waits or names[id] in fired else immediate).append(id)
        return deferred, immediate

    def _begin_sql(self) -> str:
        """A CHECK sees each row that the statement tries to write, before the indexes do."""
        script = [super()._begin_sql()]
        for at in () if self._discovery.has_run_ddl or self._discovery.omits_details else self._plan.written:
            report = f"txstore_version({at}, ROW({', '.join(_reported_items(self._plan, at))}))"
            check = f"CASE txstore_real_current_setting('debug_print_plan') WHEN 'on' THEN {report} END"
            table = self._plan.tables[at].table
            statement = f'ALTER TABLE {table.sql_name} ADD CONSTRAINT "~" CHECK ({check}) NOT VALID'
            script.append(loader.as_table(table, statement))
        return "; ".join(script)

    def _session_sql(self) -> str:
        discovery = self._discovery
        script = []
        if events := [(self._ids[each.trigger], each.role, each.old, each.new) for each in discovery.events]:
            encoded = quote_literal(msgspec.json.encode(events).decode())
            script.append(f"CALL txstore_queue_events({_ids(list({each[0] for each in events}))}, {encoded})")
        if immediate := self._immediate + [self._ids[name] for name in discovery.exact_keys]:
            script.append(f"CALL txstore_make_immediate({_ids(immediate)})")
        if probed := [self._ids[name] for name in discovery.probed if name in self._ids]:
            script.append(f"CALL txstore_probe({_ids(probed)}, {discovery.lock_errors is not None})")
            self._database.count_dead_entries(len(probed))
        script.append("DISCARD PLANS")  # code that has run while the rows were loaded must pass its checks again
        return "; ".join([*script, super()._session_sql()])

    def _may_read_catalogs(self) -> bool:
        return self._may_use_any_entry or super()._may_read_catalogs()

    def _texts(self) -> list[str]:
        return [*super()._texts(), *[routine.script for routine in self._code]]

    def _firing_sql(self) -> str:
        names = {f"txstore_{self._ids[each.trigger]}" for each in self._discovery.events}
        query = (
            f"SELECT connamespace::regnamespace, conname FROM pg_constraint WHERE conname = ANY({_ids(list(names))})"
        )
        qualified = self._aside(query)
        return f"SET CONSTRAINTS {', '.join(map('.'.join, qualified))} IMMEDIATE"

    # -- the statement

    def _execute(self, before: list[Result]) -> GatherResult:
        self._before = before
        found = super()._execute(before)
        for name in [each.name for each in found.effects if each.kind == SET_LOCAL]:
            if any(routines.may_undo_setting(self._database.entries, each, name) for each in self._code):
                raise NotSupported(f"a local set_config of {name} in a function with a SET clause for it: use only one")
        for each in found.effects if self._outcome.replay else ():  # the replay has only one value of each setting
            if each.kind in (SET, SET_LOCAL) and not _REPLAYABLE_SETTING.fullmatch(each.name):
                raise NotSupported(f"set_config of {each.name} in code that changes the schema: use SET before it")
        return found

    def _result(self, sql: str) -> GatherResult:
        connection = self._database.connection
        discovery = self._discovery
        sql = self._firing_sql() if discovery.events else sql
        free = self._select_all(list(discovery.peeked), "")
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
        script = [f"SET LOCAL {name} = {value}" for name, value in settings.items()]
        if isinstance(self._recorder, ReplayRecorder):
            self._recorder.begin(discovery.may_write)
        self._recorder.refuse_times(connection.rows("; ".join([OWN_TIMES_SQL, "SAVEPOINT code", *script]))[0])
        connection.sandbox, begun, ending = self._recorder, time.monotonic(), "ROLLBACK TO code"
        try:
            found = super()._result(sql)
            ending = "; ".join([f"SET LOCAL {name} TO DEFAULT" for name in reversed(settings)])
        finally:
            connection.sandbox = Sandbox()
            self._outcome.has_timed_out = time.monotonic() - begun >= discovery.timeout_ms / 1000
            if connection.is_open:
                self._end_code(ending, free)
        self._raise_caught_refusal()
        if isinstance(self._recorder, ReplayRecorder) and self._recorder.changes_schema:
            self._written = []
            self._outcome.replay = self._replay(self._recorder) if discovery.is_replayed else []
        elif self._deferred and self._written:
            self._capture_events()
        return found

    # -- after the statement

    def _raise_caught_refusal(self) -> None:
        """PostgreSQL would have raised no error, so a handler that has caught ours has led the code astray."""
        if self._recorder.refusal:
            raise NotSupported(self._recorder.refusal)
        if called := self._recorder.functions & self._missing_functions.keys():
            raise missing_function(self._missing_functions[min(called)])

    def _replay(self, recorder: ReplayRecorder) -> list[Replayed]:
        called = [*self._code, *filter(None, map(self._database.entry_of, recorder.functions))]
        scripts = [self._plan.sql, *[each.script for each in called]]
        self._database.connection.run("SET LOCAL search_path = pg_catalog")
        return recorder.replay(any({"exception", "when"} <= routines.names_in(each) for each in scripts))

    def _end_code(self, ending: str, free: list[Result]) -> None:
        connection = self._database.connection
        try:
            connection.run(f"{ending}; DISCARD PLANS")
        except StoreError:  # the sandbox relies on it
            connection.close()
            raise
        self._locked_ids = self._aside("CALL txstore_used_sequences(NULL)")[0][0].split()
        peeked = self._discovery.peeked
        self._discovery.peeked = {}
        touched = {} if self._recorder.changes_schema else self._touched(list(peeked), free)
        for at, (scan, packed) in peeked.items():
            table = self._plan.tables[at].table
            candidates = {rows.key_of(table, row): row for row in rows.unpack(table, packed)}
            keys = [rows.key_of(table, row) for row in rows.unpack(table, [touched[at]] if at in touched else packed)]
            if chosen := [key for key in keys if candidates.pop(key, None) is not None]:
                self._outcome.chosen.append(self._locking_read(scan, chosen))
            if candidates:
                self._discovery.peeked[at] = scan, [rows.pack(list(candidates.values()))]

    def _cannot_count(self) -> bool:
        """Returns whether the run has used an unknown sequence, or has large changes with arbitrary values."""
        plan = self._plan
        drawn = self._discovery.drawn
        used = filter(None, map(self._database.entry_of, self._locked_ids or ()))
        if {each.id for each in used if each.kind == SEQUENCE} - {each.id for each, _ in plan.sequences}:
            return True
        is_large = self._is_large or self._discovery.is_bulk or self._recorder.is_bulk
        if not plan.sequences or plan.sets_sequences or not is_large:
            return False
        ends = read_sequences(self._database, [each for each, _ in plan.sequences])
        return any(
            count and each.id not in drawn and end and sequences.distance(each, start, end) > 0
            for (each, count), start, end in zip(plan.sequences, self._work.seq_states, ends, strict=True)
        )

    def _add_changes(self, found: GatherResult, before: list[Result]) -> None:
        if self._cannot_count():
            self._outcome.lacks_changes = True
            return
        for stored in self._written:
            loader.refuse_unstable(self._database, stored.table)
        loader.refuse_unstable_keys(self._database, self._written, self._plan.times, only_written=True)
        super()._add_changes(found, before)

    def _acting_roles(self) -> set[int]:
        database = self._database
        ids = [*self._recorder.functions, *[id for printed in self._recorder.plans for id in relations_in(printed)]]
        used = database.with_named([*self._code, *filter(None, map(database.entry_of, ids))])
        deferring = [database.roles.by_name.get(event.role) for event in self._discovery.events]
        return acting_roles(database, self._plan, used, [role.id for role in deferring if role])

    def _aside(self, script: str) -> list[list[str]]:
        """Runs our own query between `enter` and `leave`."""
        database = self._database
        times = self._plan.times
        return database.connection.rows(f"{leave_sql(database, times)}; {script}; {enter_sql(database, times)}")

    def _capture_events(self) -> None:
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
            trigger = database.objects()[id]
            self._outcome.events.append(TriggerEvent(trigger.name, trigger.table, role, old, new))

    def _roll_back(self, filled: dict[str, int]) -> None:
        for each in self._discovery.events:
            name = self._database.entries.by_name[each.table].sql_name
            filled[name] = filled.get(name, 0) + 2
        # The reports tell the number of new rows even if the run has failed, which spares it a VACUUM.
        versions = self._recorder.versions
        discovery = self._discovery
        is_counted = versions is not None and not discovery.omits_details and not discovery.has_run_ddl
        for at in self._plan.written:
            count = [table for table, _ in versions or ()].count(str(at))
            filled[self._plan.tables[at].table.sql_name] += count - self._added if is_counted else MAX_DEAD_ROWS
        self._database.count_dead_entries(len(self._plan.written) + 10 * self._recorder.changes_schema)
        if self._recorder.changes_schema:
            self._database.forget_types()
        super()._roll_back(filled)


class _ExternalRun(_Run, ExternalEvaluation):
    pass


class _Dependencies:
    """Completes the `outcome` of a run, which may have called the routines `code`.

    A refusal becomes the error of the run, and so counts only if the run had all its rows up to that point."""

    def __init__(
        self,
        database: EmbeddedDatabase,
        work: EvaluateGathered,
        recorder: Recorder,
        outcome: CodeResult,
        code: list[TableDef],
    ) -> None:
        self._database = database
        self._work = work
        self._recorder = recorder
        self._outcome = outcome
        code = [*code, *filter(None, map(database.entry_of, sorted(recorder.functions)))]  # dynamic SQL calls others
        self._plan = outcome.plan
        self._discovery = outcome.discovery
        self._code = code
        self._planner = NestedPlanner(self._plan, database.entries, database.entry_of, database)
        scripts = [self._plan.sql, *[each.script for each in code]]
        self._catches = any(routines.may_catch_violations(database.entries, each) for each in scripts)
        self._refusal: StoreError | None = None
        outcome.may_catch_lock_errors = any(map(routines.may_catch_lock_errors, scripts))
        outcome.lock_timeout_ms = lock_timeout_ms(code, effects.assigned_values(database.connection, "lock_timeout"))

    def add(self, locked_ids: list[str], before: list[Result], whole: set[int]) -> None:
        planner = self._planner
        outcome = self._outcome
        discovery = self._discovery
        assumed = _assumptions(self._plan, discovery)
        statements = self._permitted(self._statements())
        versions = self._versions()
        planner.known = set(discovery.known)
        planner.peeks_all = discovery.peeks_all
        planner.versions = None if versions is None else {at: [e.row for e in each] for at, each in versions.items()}
        planner.add_writes([statement for statement, _ in statements])
        for statement, executions in statements:
            planner.add_scans(statement, None if discovery.reads_whole_tables else executions)
        planner.finish()
        self._add_sequences(locked_ids)
        discovery.exact_keys = discovery.exact_keys | self._exact_keys()
        discovery.is_replayed = self._recorder.changes_schema
        needs_details = self._needs_details(whole)
        self._add_conflicts(None if self._recorder.is_bulk and not needs_details else versions, before)
        discovery.has_run_ddl |= discovery.is_replayed
        outcome.plan, outcome.is_complete = planner.plan, assumed == _assumptions(planner.plan, discovery)
        writes = [bool(each["resultRelations"] or each["rowMarks"]) for each, _ in statements]
        outcome.writes = any(writes) or discovery.is_replayed or bool(self._recorder.functions & (NEXTVAL | SETVAL))
        outcome.writes_at_once = writes[0] if writes else discovery.is_replayed
        if needs_details and discovery.omits_details and not discovery.has_overflowed:  # the next run will have them
            outcome.plan = replace(outcome.plan, scans=[], rounds=[])
            outcome.is_complete = False
            outcome.found.dependent_reads = []
            outcome.found.needed_tables = set()
        else:
            discovery.known = planner.known
        discovery.is_bulk |= self._recorder.is_bulk
        discovery.needs_details |= needs_details and discovery.is_bulk
        discovery.has_overflowed |= self._recorder.has_overflowed
        self._add_entries()
        self._add_table_lock()
        if self._refusal is not None:
            outcome.found = replace(outcome.found, error=self._refusal.info, effects=[], seq_states=[])
            outcome.notices = []

    @contextmanager
    def _deferring_refusals(self) -> Iterator[None]:
        try:
            yield
        except (BadRequest, NotSupported) as error:
            self._refusal = self._refusal or error

    def _refuse_closed_tables(self, tables: list[TableDef]) -> None:
        refuse_other_sessions(tables, self._plan.context)
        for table in tables:
            if table.name.startswith(RESERVED_PREFIX):
                raise BadRequest(f"permission denied for table {table.name}", sqlstate="42501")

    def _add_table_lock(self) -> None:
        request = self._recorder.table_lock
        if request is not None and self._refusal is None and (table := self._database.entry_of(request.oid)):
            with self._deferring_refusals():
                self._refuse_closed_tables([table])
                self._outcome.table_lock = replace(request, table=without_ddl(table))

    def _needs_details(self, whole: set[int]) -> bool:
        recorder = self._recorder
        planner = self._planner
        if recorder.has_generic_scans or recorder.repeats_scans or planner.joins_written_rows:
            return True
        return bool(self._discovery.exact_keys) or not whole.issuperset(self._conflicting_tables())

    def _conflicting_tables(self) -> list[int]:
        """Returns the written tables for which it is not enough that the engine refuses duplicates at the end."""
        resolves = self._catches or self._planner.has_upserts
        return [at for at, operations in self._planner.operations.items() if resolves or operations != {INSERT}]

    def _statements(self) -> list[tuple[Node, Executions]]:
        """Nothing is read or locked for a statement that PostgreSQL has planned, and then denied."""
        database = self._database
        error = self._outcome.found.error
        plans = list(self._recorder.plans.items())
        if error is not None and error.sqlstate == "42501" and self._recorder.is_last_plan_new:
            used = filter(None, map(database.entry_of, relations_in(plans[-1][0])))
            if error.message in [f"permission denied for {each.kind} {each.short_name}" for each in used]:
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
        if self._database.is_admin:
            return statements
        privileges = NestedPrivileges(self._database, self._recorder, [each for each, _ in statements])
        count, self._discovery.probed = privileges.check(self._discovery.probed, self._outcome.has_timed_out)
        if privileges.refusal:  # it comes before any other
            self._refusal = NotSupported(privileges.refusal)
        return statements[:count]

    def _versions(self) -> dict[int, list[loader.FetchedRow]] | None:
        """Returns None if they are unknown. A row may be unreadable, because it has not passed all checks yet."""
        reported = None if self._discovery.omits_details else self._recorder.versions
        found = {}
        if reported is None or self._discovery.has_run_ddl or self._discovery.reads_whole_tables:
            return None
        for at in self._plan.written:
            stored = self._plan.tables[at]
            records = [record for table, record in reported if table == str(at)]
            result = cast("Result", _Records(records, len(_reported_items(self._plan, at))))
            try:
                found[at] = loader.parse_rows(result, stored.table, stored.indexes, set())
            except (StoreError, ValueError, LookupError):
                return None
            if stored.table.has_hidden_key:
                loader.assign_hidden_keys(stored.table, found[at], b"")
        return found

    def _add_sequences(self, locked_ids: list[str]) -> None:
        database = self._database
        plan = self._planner.plan
        functions = self._recorder.functions
        used = [without_ddl(each) for id in locked_ids if (each := database.entry_of(id)) and each.kind == SEQUENCE]
        samples = any(database.function(id) in SEQUENCE_STATES for id in functions if int(id) < FIRST_USER_ID)
        sampled = [*self._planner.sampled.values(), *(used if samples or self._recorder.changes_schema else ())]
        used = [each for each in used if not any(count and each.id == it.id for it, count in plan.sequences)]
        counts = dict.fromkeys([*plan.sequences, *[(each, 0) for each in sampled], *[(each, -1) for each in used]])
        plan.sequences = sorted(counts, key=lambda each: each[1] != 0)
        plan.sets_sequences |= bool(functions & SETVAL)
        if plan.sets_sequences and functions & NEXTVAL and not self._recorder.changes_schema:
            self._refusal = self._refusal or NotSupported("setval and nextval in one statement")

    def _exact_keys(self) -> set[str]:
        """A check after the whole statement is too late if a handler or a later write could mend the violation."""
        found = set()
        operations = self._planner.operations
        for each in _immediate_keys(self._planner.plan, self._discovery):
            may_catch = self._catches and (each.child in operations or each.parent in operations)
            if may_catch or self._planner.may_mend(each):
                found.add(each.key.name)
        return found

    def _add_conflicts(self, versions: dict[int, list[loader.FetchedRow]] | None, before: list[Result]) -> None:
        """No plan shows the rows that a unique index would find."""
        planner = self._planner
        found = self._outcome.found
        context = self._work.context
        if versions is None:
            for at in self._conflicting_tables():
                planner.add_table(at)
            return
        plan = replace(self._plan, resolves_conflicts=True)
        plans = list[ReadPlan]()
        for number, (at, new) in enumerate(versions.items()):
            stored = plan.tables[at]
            is_comparable = new and before and not self._work.is_dry_run and not stored.table.has_hidden_key
            old = loader.parse_rows(before[number], stored.table, stored.indexes, set()) if is_comparable else []
            deltas = as_changes(stored, old, new)
            keys = {rows.key_of(stored.table, each.row) for each in old}
            deltas[stored.table.id].added = [e.row for e in new if rows.key_of(stored.table, e.row) not in keys]
            plans += changes.conflict_reads(context, plan, stored, deltas)
        for each in [each for each in plan.references if each.key.name in self._discovery.exact_keys and found.error]:
            child, parent = sides_of(each.detail, plan.tables[each.child], plan.tables[each.parent])
            wanted = {child.key_in(version.row) for version in versions.get(each.child, ())}
            plans.append(parent.find(context, [key for key in wanted if None not in key]))
        found.dependent_reads = [each for each in plans if each.parts]
        found.needed_tables = set()

    def _add_entries(self) -> None:
        outcome = self._outcome
        ids = {id for printed in self._recorder.plans for id in relations_in(printed)}
        if self._work.explains:  # PostgreSQL may have inlined a function that uses such a view
            with self._deferring_refusals():
                refuse_explaining_barriers(self._database, ids)
        used = [*[each.table for each in outcome.plan.tables], *[each for each, _ in outcome.plan.sequences]]
        used += [each for id in sorted(ids) if (each := self._database.entry_of(id)) and each.kind == VIEW]
        self._refuse_closed_tables([each.table for each in outcome.plan.tables])
        outcome.entries = list(dict.fromkeys(outcome.entries + [(e.name, e.id, e.version) for e in used + self._code]))


def _immediate_keys(plan: GatherPlan, discovery: Discovery) -> list[ForeignKeyRef]:
    """Returns the foreign keys that PostgreSQL may check after each nested statement."""
    return [each for each in plan.references if not is_deferred(discovery.modes, each.key.name, each.detail.timing)]


def _parsed(plan: str) -> Node:
    """The same plans return in each run. The planner changes its tree, so the cache has them encoded."""
    is_small = len(plan) <= MAX_CACHED_CHARACTERS
    found: Node = msgspec.msgpack.decode(_encoded(plan)) if is_small else tree.parse(plan, is_wrapped=False)
    return found


@lru_cache(maxsize=128)
def _encoded(plan: str) -> bytes:
    return msgspec.msgpack.encode(tree.parse(plan, is_wrapped=False))


def _assumptions(plan: GatherPlan, discovery: Discovery) -> tuple[object, ...]:
    """Returns what a run must know before it begins."""
    stores_setval = plan.sets_sequences and not discovery.is_replayed
    return plan.written, plan.sequences, stores_setval, discovery.exact_keys, discovery.probed, discovery.is_replayed


class _Records:
    """Shows the texts of records as a result of libpq."""

    def __init__(self, records: list[str], width: int) -> None:
        self._rows = [_FIELD.findall(f"{each[1:-1]},") for each in records]
        self.ntuples = len(records)
        self.nfields = width

    def get_value(self, row: int, column: int) -> bytes | None:
        field: str = self._rows[row][column]
        if field.startswith('"'):
            return field[1:-1].replace('""', '"').replace("\\\\", "\\").encode()
        return field.encode() or None


def _reported_items(plan: GatherPlan, at: int) -> list[str]:
    """Leaves out the ctid, and the values by which no row is looked up."""
    table = plan.tables[at].table
    items = loader.selected_items(plan.tables[at].table, plan.tables[at].indexes)
    keys = {column for each in plan.references if each.child == at for column in each.detail.columns}
    keys |= {column for each in plan.tables[at].indexes for column in detail_of(each).columns}
    for number, column in enumerate(table.visible, 1):
        if column not in keys and table.columns[column].type in ("JSON", "JSONB", "TSVECTOR", "XML"):
            items[number] = "NULL::text"
    return ["0", *items[1:]]


def _ids(ids: list[str]) -> str:
    return f"'{{{','.join(ids)}}}'"
