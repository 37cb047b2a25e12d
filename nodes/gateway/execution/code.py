"""Runs a statement with functions or triggers, whose rows no plan tells in advance.

    PostgreSQL runs it on the known rows ── read what that run has looked for ── write ── check constraints
                        ^                                  │
                        └────── if there are new rows ─────┘

*Code* means the functions, triggers and DO blocks of users. Each *run* is rolled back, and reports the scans that its
statements have made. For example, a function reads an order and then its customer. The first run has no rows, and
reports the scan for the order. The second has the order, and reports the scan for the customer. The third finds all
that it looks for, so its result and its writes count.

A statement's *execution profile* is what the gateway remembers of its last execution: the tables that it wrote, and the
values that it drew from sequences. A write by key that has a profile begins with its own rows. If its triggers have
read no rows, and twice drawn the same number of values, it also takes these values first. So a write with an audit
trigger takes one run. It even needs no snapshot, because it searches by key (isolation.py), until its code looks for
other rows. The first run also gets the rows that the code is expected to look up (expected_rows.py).

A run that lacks rows may take a branch that the real one does not take. If it has rows that its caller may not read,
the keys that it looks for there may be secrets, which a lock would give away. So its reads are first *previewed* in a
snapshot, without locks. Only the keys of a run that has found all its rows there are locked.

*Invariant*: a run counts only if it had every row that its statements could have found, and none that SKIP LOCKED has
only read without a lock. All reads belong to the transaction, so the statement has the same
isolation as any other.
See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from nodes.core.limits import is_overflow
from nodes.gateway.execution.access import LockingAccess, ShardAccess, SnapshotAccess, TxnSnapshotAccess
from nodes.gateway.execution.dependent_locks import lock_dependent
from nodes.gateway.execution.effects import extended_raw
from nodes.gateway.execution.expected_rows import read_expected
from nodes.gateway.execution.foreign_rows import ForeignRows, may_be_false
from nodes.gateway.execution.postgres_runs import PostgresRuns
from nodes.gateway.execution.row_marks import conflict_scan, lock_chosen, lock_table
from nodes.gateway.execution.row_set import MAX_IN_MEMORY_BYTES, GatheredRows
from nodes.gateway.execution.scans import ScanReader
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import Fetched, ShardReads
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.supply_loop import evaluate
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.postgres.execution.external import EvaluateExternal
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.routines.checkpoints import ChangedSequence, Recording
from nodes.postgres.routines.code import EvaluateCode
from nodes.postgres.routines.discovery import CodeResult, Discovery, ExecutionProfile, additions_of, with_additions
from nodes.postgres.routines.locking import ACCESS_SHARE, TableLockRequest
from nodes.postgres.routines.replay import ReplayFailure
from nodes.sql.access import write_refusal
from nodes.sql.databases import require_database
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import NewRows
from nodes.sql.interruptions import SelectWrites, stopped_statement
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.bound import BoundStatement, GatherStatement
from nodes.sql.plans.gathered import GatherPlan, Scan, TriggerEvent
from nodes.sql.plans.kinds import PlanKind
from txstore.errors import ConstraintViolation, LockNotAvailable, NotSupported, TooLarge
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.requests import MAX_TIMEOUT_MS, NOTICES
from txstore.protocol.roles import ADMIN

# Missing rows can make a loop endless, so a run has a timeout. It grows if a run has timed out with all its rows.
FIRST_TIMEOUT_MS = 1_000
TIMEOUT_GROWTH = 64
MAX_NARROW_RUNS = 16  # after this many runs have found new rows, later ones read whole tables
MAX_PROFILES = 2_000
MAX_ANTICIPATED_BYTES = 256 << 10  # of the rows that a statement reads before its first run
SPARE_ROWS = 32  # SKIP LOCKED reads this many more rows than its LIMIT


class _Preview(NamedTuple):
    """Holds the `snapshot` of consecutive previews, and the locked `rows` and the `narrow_runs` from before them.

    They share one snapshot, because each new one could find another version of a row that others keep changing.
    """

    snapshot: TxnSnapshotAccess
    rows: list[dict[bytes, None]]
    narrow_runs: int


class CodeRunner:
    """Runs a statement until it has all its rows, or fires the `events` of deferred triggers in its place.

    Each run extends the plan by the tables and scans that it has met. A table is identified by its position in that
    plan. Afterwards, `replay` has the steps that the transaction must take if the code has changed the schema
    (replay.py).
    """

    def __init__(
        self,
        execution: Execution,
        events: list[TriggerEvent],
        failures: list[ReplayFailure],
        searches_by_key: bool = False,
    ) -> None:
        execution.allow_files()
        self._execution = execution
        self._gateway = execution.gateway
        self._reads = execution.reads
        self._bound = execution.bound
        self._original = execution.plan
        self._marks = execution.marks
        self._rows = GatheredRows(execution, may_use_files=True)
        self._reader = ScanReader(execution)
        self._foreign = ForeignRows(execution, self._reader, self._rows)
        self._runs = PostgresRuns(execution, self._rows, self._bound.is_explained)
        self._writer = writer = execution.reads.access.writer
        modes = {} if writer is None else writer.modes
        may_write = self._bound.is_explained or not self._bound.reads_only
        self._discovery = Discovery(
            self._bound.kind == PlanKind.BLOCK, modes, events, FIRST_TIMEOUT_MS, may_write, failures
        )
        self._discovery.log_directory = f"{self._rows.directory}log"
        if failures:
            self._execution.amend(unused=dict(failures[-1].drawn))
        self._is_external = False  # the runs use temporary files
        self._has_new_rows = False  # the reads after the last run have found some
        self._narrow_runs = 0  # the number of runs after which that was so
        if self._plan.context.role_id != ADMIN:  # EXPLAIN must not count the rows that only a function's owner may read
            self._reads.log = None
        self.replay: Recording | None = None
        self._lock_timeout_ms = 0 if writer is None else writer.session.lock_timeout_ms
        self._known: set[bytes] = set()  # the hashes of the scans that are read; `Discovery.known` may be reset to it
        # This has the rows that SKIP LOCKED could choose in the last run.
        self._unlocked: dict[int, tuple[Scan, list[bytes]]] = {}
        self._wanted: dict[int, int] = {}  # how many more rows SKIP LOCKED wants, if it has seen only the first ones
        self._locks_each_scan = False  # see `_lock_marked`
        self._short_table_locks: dict[str, TableLockRequest] = {}  # by their keys; an EXCEPTION block may release them
        self._scan_count = 0  # of all runs, without a scan for its own rows that was read before them
        self._has_all_own_rows = False  # each key that it names has a row
        self._searches_by_key = searches_by_key  # see `isolation.search_by_key`
        self._clock_readings = list(self._gathered.random_seed.clock_readings)  # the next run gets these times again
        self._preview: _Preview | None = None  # if some of the rows are only previewed
        self._unlocked_reads: ShardReads | None = None  # serves the reads while they are previewed
        self._has_guessed = False  # it has taken values of sequences before its first run
        # By the id of their table, the rows that the first run gets by a guess.
        self._expected: dict[int, list[bytes]] = {}

    @property
    def _gathered(self) -> GatherStatement:
        return self._execution.gathered

    @property
    def _plan(self) -> GatherPlan:
        return self._execution.plan

    async def run(self) -> msgspec.Raw:
        """Works like `Execution.complete`. The checks of constraints still have the lock timeout that code has set."""
        is_replayed = False
        try:
            result = await self._execution.complete(self._evaluate)
            is_replayed = self.replay is not None
        finally:
            self._limit_lock_waits(0)
            self._execution.state.discovered = self._gathered
            if self._discovery.has_run_ddl and not is_replayed:
                self._gateway.spool.delete(self._discovery.log_directory)
        assert isinstance(result, msgspec.Raw), "only a worker runs code"
        return result

    async def _evaluate(self, execution: Execution) -> GatherResult:
        """Repeats the run until one counts, writes its changes, and remembers the statement's profile."""
        try:
            key = b""
            if not execution.catalog_ts:
                events = self._discovery.events
                key = _profile_key(self._gateway, self._reads.access, self._bound, self._gathered, events)
            profiles = self._gateway.execution_profiles
            self._discovery.profile = profile = profiles.get(key)
            if profile is not None:
                await self._anticipate(profile)
            elif self._searches_by_key:
                raise Restart(Reason.SEARCH_ABANDONED)
            run: CodeResult = await evaluate(execution.reads, await self._task(), self._supply)
            outcome = await self._finish(run)
            if key and run.profile is not None:
                profiles[key] = self._with_draws(run.profile, profile, outcome)
                if len(profiles) > MAX_PROFILES:
                    del profiles[next(iter(profiles))]
            return outcome
        finally:
            if self._is_external:
                self._rows.delete_files()

    async def _anticipate(self, profile: ExecutionProfile) -> None:
        """Reads the statement's own rows, and gets the rows and values that the profile predicts, before the first run.

        Its *own* rows are those that it names by key, as opposed to those that its triggers look for. PostgreSQL has
        not checked the role's privileges yet. But the statement has a profile only if it has succeeded with this role
        and this catalog, so it may lock these rows.
        """
        row_count = 1
        own_rows: Fetched | None = None
        if (scan := self._plan.own_scan) is not None:
            own_rows = await self._read_own_rows(scan)
            if self._searches_by_key and not self._has_all_own_rows:  # it must not keep the lock of a missing row
                raise Restart(Reason.SEARCH_ABANDONED)
            if own_rows is None:
                return
            row_count = sum([batch.row_count for batch in own_rows.batches])
        for table, packed in await read_expected(self._execution, profile.lookups, own_rows):
            self._expected[table.id] = list(dict.fromkeys([*self._expected.get(table.id, []), *packed]))
            self._execution.amend(entries=[*self._gathered.entries, (table.name, table.id, table.version)])
        if not profile.is_steady or not profile.draws or not row_count:
            return
        # The rows are locked first, so that statements on the same row get their values in the order in which they run.
        await self._runs.lock_marked(GatherResult())
        planned = [sequence.id for sequence, _ in self._plan.sequences]
        entries = [self._gateway.catalog.table_of(id) for id in profile.draws if id not in planned]
        expected = [(without_ddl(entry), -1) for entry in entries if entry is not None]  # -1: the count is unknown
        self._adopt(replace(self._plan, sequences=self._plan.sequences + expected))
        self._execution.amend(
            entries=self._gathered.entries + [(added.name, added.id, added.version) for added, _ in expected]
        )
        self._has_guessed = True
        with self._execution.inherit_priority():
            ranges = await self._execution.sequence_ranges()
            await ranges.take_expected({id: count * row_count for id, count in profile.draws.items()})

    async def _read_own_rows(self, scan: Scan) -> Fetched | None:
        """Reads and keeps the rows that the statement names by key. Returns None instead if they are large."""
        self._execution.plan = replace(self._plan, scans=[scan], rounds=[[0]])
        self._marks.note(self._plan)
        read = await self._read_plan(0, {})
        fetched = await self._try_fetch([read])
        if self._writer is not None:
            self._writer.session.probes = False  # its later steps may wait for any lock
        if fetched is None or fetched[0].size > MAX_ANTICIPATED_BYTES:
            return None
        self._rows.add(scan.table, fetched[0].packed)
        self._foreign.add_scans()
        self._discovery.has_own_rows = True
        fragments = [fragment for part in read.parts.values() for fragment in part]
        key_count = sum([len(fragment.locked_keys(read.table.id)) for fragment in fragments])
        row_count = sum([batch.row_count for batch in fetched[0].batches])
        self._has_all_own_rows = all(fragment.point for fragment in fragments) and 0 < row_count == key_count
        return fetched[0]

    def _with_draws(
        self, profile: ExecutionProfile, before: ExecutionProfile | None, outcome: GatherResult
    ) -> ExecutionProfile:
        """Returns the new profile with the number of values that each row has drawn, if the next execution may take
        them in advance.

        Code that reads rows or takes locks must draw its values after that, so its profile gets none. `before` is the
        profile of the previous execution.
        """
        if self._bound.reads_only:  # whatever else it has met was in a branch that missing rows had led to
            return ExecutionProfile([], [], set(), lookups=profile.lookups)
        has_own_scan = self._plan.own_scan is not None
        takes_locks = self._discovery.table_locks or any(
            effect.kind in (EffectKind.LOCK, EffectKind.XACT_LOCK) for effect in outcome.effects
        )
        has_other_scans = self._scan_count > int(has_own_scan and not self._discovery.has_own_rows)
        if (
            has_other_scans
            or takes_locks
            or self._bound.kind not in (PlanKind.INSERT, PlanKind.UPDATE, PlanKind.DELETE)
        ):
            return profile
        row_count = outcome.row_count if has_own_scan else 1
        if not row_count:
            return replace(before or profile, needs_only_own_rows=False)
        draws = {id: count // row_count for id, (_, _, count) in (self._execution.state.drawn or {}).items()}
        is_steady = before is not None and before.draws == draws
        return replace(profile, draws=draws, is_steady=is_steady, needs_only_own_rows=self._has_all_own_rows)

    def _adopt(self, plan: GatherPlan) -> None:
        self._execution.plan = plan
        self._execution.amend(plan=plan)
        self._rows.follow_plan()

    async def _task(self) -> EvaluateCode:
        """Returns the task that runs the statement on the rows that are known so far."""
        with self._execution.inherit_priority():
            ranges = await self._execution.sequence_ranges()
        rows = [list(table_rows) for table_rows in self._rows.in_memory]
        self._unlocked = dict(self._discovery.unlocked)
        for table, (_, unlocked) in self._unlocked.items():
            rows[table] = unlocked + rows[table]  # the later version of a row counts
        gathered = replace(self._gathered, plan=self._original)
        additions = additions_of(replace(self._plan, scans=[], rounds=[]), self._original)
        work = replace(self._runs.work, gathered=gathered, rows=rows, seq_states=ranges.starts)
        work.marked_tables = [] if self._discovery.is_replayed else list(self._marks.by_table)
        work.clock_readings = self._clock_readings
        self._discovery.drawn = set(ranges.blocks())
        self._discovery.has_previews = self._preview is not None
        external = EvaluateExternal(work, self._rows.files, self._rows.directory)
        return EvaluateCode(external, additions, self._is_external, self._discovery, dict(self._expected))

    async def _supply(self, run: CodeResult) -> EvaluateCode | None:
        run.plan = with_additions(self._original, run.plan)
        if self._searches_by_key and (run.plan.scans or run.result.needed_tables):
            await self._abandon_keys()
        await self._follow_run(run)
        needs_another = await self._needs_another(run)
        self._runs.note_files(run.result, is_last=not needs_another)
        return await self._task() if needs_another else None

    async def _abandon_keys(self) -> None:
        """Restarts a statement that searches by key, because the other searches of its code must take no locks."""
        with self._execution.inherit_priority():
            ranges = await self._execution.sequence_ranges()
            await ranges.give_back_unused([None] * len(self._plan.sequences))
        raise Restart(Reason.SEARCH_ABANDONED)

    async def _follow_run(self, run: CodeResult) -> None:
        """Adopts the plan that the run has extended."""
        ranges = await self._execution.sequence_ranges()
        had_profile = self._discovery.profile is not None
        # The run has met further sequences. So the ranges are made anew, and get the values that are already taken.
        if (run.plan.sequences, run.plan.sets_sequences) != (self._plan.sequences, self._plan.sets_sequences):
            self._execution.amend(unused={**(self._gathered.unused or {}), **ranges.blocks()})
            self._execution.ranges = None
        self._adopt(run.plan)
        self._foreign.add_scans()
        self._clock_readings = run.result.clock_readings
        self._runs.keep_for_restart(self._clock_readings[: run.readings_before_tables])
        self._scan_count += len(run.plan.scans)
        self._execution.amend(entries=run.entries)
        self._discovery = run.discovery
        self._reads.rely_on([(id, version) for _, id, version in run.entries])
        if had_profile and run.is_complete:  # the worker may have added sequences
            (await self._execution.sequence_ranges()).starts = run.seq_starts

    async def _needs_another(self, run: CodeResult) -> bool:
        """Gets whatever the run has lacked, such as rows, locks, time or values of sequences. Returns whether it lacked
        any.

        Values of sequences are taken last, so that a run on too few rows uses up none, and they rise in the order in
        which statements get their locks.
        """
        outcome = run.result
        discovery = self._discovery
        self._require_writing(run.writes_at_once)
        self._limit_lock_waits(run.lock_timeout_ms)
        has_new_marks = self._follow_search(run)
        if not run.may_have_secret_keys:
            await self._lock_refreshed(run, is_short=True)  # writers would otherwise deadlock on their intention locks
        has_missed_rows = await self._read_more(run)
        has_guessed_wrong = await self._drop_expected()
        if has_missed_rows or has_guessed_wrong or not run.is_complete or has_new_marks:
            return True
        if run.table_lock is not None:
            discovery.table_locks[run.table_lock.key] = await self._lock_table(run.table_lock)
            return True
        if run.has_timed_out:
            discovery.timeout_ms = min(discovery.timeout_ms * TIMEOUT_GROWTH, MAX_TIMEOUT_MS)
            # The code may be retrying a LOCK TABLE NOWAIT in a loop, so the refusals are forgotten.
            discovery.table_locks = {key: True for key, is_granted in discovery.table_locks.items() if is_granted}
            self._forget_lock_errors()
            return True
        if outcome.error is not None and is_overflow(outcome.error) and not self._is_external:
            self._is_external = True
            return True
        if (may_be_false(outcome.error) or run.has_caught_error) and await self._doubt_error(run):
            return True
        if run.writes and not self._bound.is_explained:
            self._refuse_closed_database()
        notifies = any(effect.kind == EffectKind.NOTIFY for effect in outcome.effects)
        self._require_writing(run.writes or (notifies and not self._gathered.session))
        if self._end_unlocked_reads():
            return True
        if run.checks_constraints:
            await self._check_earlier_statements()
        await self._lock_refreshed(run, is_short=self._bound.is_explained)
        if not await self._lock_marked(run):
            return True
        with self._execution.inherit_priority():
            ranges = await self._execution.sequence_ranges()
            is_extended = await ranges.extend_if_exhausted(outcome.seq_states, discovery.is_replayed)
        return is_extended or run.lacks_changes

    async def _check_earlier_statements(self) -> None:
        """Raises NotSupported unless the code's SET CONSTRAINTS can ignore what earlier statements have deferred.

        The run has had none of that. Checks that pass now will also pass later, unless the code's own writes break
        them, which the run has checked.
        """
        writer = self._writer
        if writer is None:
            return
        is_settled = not writer.events
        try:
            await self._reads.check(list(writer.deferred))
        except ConstraintViolation:
            is_settled = False
        if not is_settled:
            feature = "SET CONSTRAINTS IMMEDIATE in code while earlier statements have left a trigger or a violation"
            raise NotSupported(f"{feature}: send it as a statement of its own")

    async def _doubt_error(self, run: CodeResult) -> bool:
        """Returns whether another run may avoid the error that this one has raised or caught, and prepares it."""
        hides_keys = run.may_have_secret_keys or self._discovery.is_guarded
        await self._add_rows(await self._foreign.partner_reads(set(self._unlocked), hides_keys))
        may_differ = self._foreign.use_indexes(run.result.error, self._runs.work) or self._has_new_rows
        if may_differ:
            self._forget_lock_errors()
        return may_differ

    def _follow_search(self, run: CodeResult) -> bool:
        """Notes what the run has scanned, and in which tables it locks rows, as with FOR UPDATE.

        Returns whether another run must follow. That is so if the run has revealed such a table, and had rows of it:
        only a run that knows of the table in advance reports which of its rows it has locked.
        """
        marked_before = set(self._marks.by_table)
        self._marks.note(self._plan)
        for table in run.upserted:  # a conflict with a row that a scan has found causes no dependent read
            if self._rows.in_memory[table] or self._rows.files[table]:
                self._marks.note_short(conflict_scan(table))
        if (searches := self._reads.snapshot_searches) is not None:
            searches.has_several_queries |= run.has_nested_scans
            searches.has_sought_conflicts |= self._discovery.is_bulk or self._discovery.reads_whole_tables
            searches.has_sought_conflicts |= bool(run.refreshed)
        # A snapshot will not do if the changes are written later (replay.py), because the run does not report which
        # rows it locks.
        if self._discovery.is_replayed:
            self._marks.require_range_locks()
        return any(
            self._rows.in_memory[table]
            or self._rows.files[table]
            or (self._plan.tables[table].table.id in self._expected and table not in run.result.touched)
            for table in self._marks.by_table
            if table not in marked_before
        )

    def _require_writing(self, writes: bool) -> None:
        """Raises SelectWrites if the code `writes`, although its statement runs as a read."""
        if writes and self._bound.reads_only and not self._bound.is_explained:
            raise SelectWrites(self._gathered.random_seed)

    def _refuse_closed_database(self) -> None:
        """Raises BadRequest if the code writes to a database that a move has closed (nodes/sql/access.py).

        If this node's catalog does not show that yet, a shard refuses the plan.
        """
        context = self._plan.context
        if context.refilled and len(self._plan.written) > 1:
            # The mover may fill a materialized view, but the view's functions must not add rows that the source lacks.
            context = replace(context, is_mover=False)
        database = require_database(self._gateway.catalog.table, context.database)
        if (refusal := write_refusal(database, context, self._plan.changed_names)) is not None:
            raise refusal

    def _end_unlocked_reads(self) -> bool:
        """Returns whether SKIP LOCKED needs another run.

        If it has got too few rows from the first ones that it has read, the next run reads all free rows. Otherwise
        a last run follows without the unlocked rows, so that the result rests only on locked ones.
        """
        discovery = self._discovery
        wanted = self._wanted
        self._wanted = {}
        if any(count > 0 or table not in discovery.unlocked for table, count in wanted.items()):
            discovery.offers_all_rows = True
            return True
        unlocked = discovery.unlocked
        discovery.unlocked = {}
        return bool(unlocked)

    async def _finish(self, run: CodeResult) -> GatherResult:
        """Takes the run that counts: raises its error, or writes its changes and defers its triggers."""
        outcome = run.result
        access = self._writer
        if outcome.error is not None and run.notices:
            outcome.error.detail[NOTICES] = run.notices
        await self._keep_table_locks(outcome)
        with self._execution.inherit_priority():
            ranges = await self._execution.sequence_ranges()
            # A statement that has only stopped keeps its values for its next run.
            if self._has_guessed and stopped_statement(outcome.error) is None:
                await ranges.give_back_unused(outcome.seq_states)
            self._execution.state.drawn = ranges.blocks()
            await self._runs.conclude(outcome)
        if access is not None and not self._bound.is_explained:
            for name, defers in run.modes.items():
                self._execution.checks += access.set_constraints((name,), defers)
        await self._execution.write(outcome)
        if run.events and access is not None:
            access.defer_events(run.events, self._gathered)
        if run.events or (run.recording is not None and run.recording.events):
            outcome.effects.append(Effect(EffectKind.DEFERS, "", None))
        if self._plan.written and self._bound.kind == PlanKind.SELECT:
            outcome.effects.append(Effect(EffectKind.WROTE_ROWS, "", None))
        if run.recording is not None:
            self.replay = self._completed(run.recording, run)
        outcome.result = extended_raw(outcome.result, run.notices, []) if run.notices else outcome.result
        return outcome

    def _completed(self, recording: Recording, run: CodeResult) -> Recording:
        """Returns the run's recording with the fields that the gateway must fill in."""
        changed = {step.former_id for step in recording.steps if isinstance(step, ChangedSequence)}
        starts = {
            entry.id: (entry, start) for (entry, _), start in zip(self._plan.sequences, run.seq_starts, strict=True)
        }
        return replace(
            recording,
            statement=self._gathered,
            lock_timeout_ms=run.lock_timeout_ms,
            drawn=self._execution.state.drawn or {},
            sequence_starts=[starts[id] for id in sorted(starts) if id in changed],
        )

    # -- locks

    def _limit_lock_waits(self, timeout_ms: int) -> None:
        """Sets the lock timeout that the code has asked for. 0 restores that of the statement."""
        if self._writer is not None:
            self._writer.session.lock_timeout_ms = timeout_ms or self._lock_timeout_ms
        self._execution.amend(lock_timeout_ms=timeout_ms or self._lock_timeout_ms)  # for sequences
        if self._execution.ranges is not None:
            self._execution.ranges.lock_timeout_ms = self._gathered.lock_timeout_ms

    async def _lock_table(self, request: TableLockRequest) -> bool:
        """Carries out a LOCK TABLE of the code. Returns whether it is granted; only NOWAIT can make that False."""
        self._require_writing(request.mode != ACCESS_SHARE)
        table = request.table
        if table is None or self._bound.is_explained or self._writer is None:
            return True  # a snapshot keeps its tables without a lock
        try:
            await lock_table(self._reads, table, request.lock_on(table), request.is_nowait)
        except LockNotAvailable:
            if not request.is_nowait:
                raise
            return False
        if request.may_be_released and self._writer.session.is_nonserializable:
            self._short_table_locks[request.key] = request
        return True

    async def _keep_table_locks(self, outcome: GatherResult) -> None:
        """Makes those short locks of LOCK TABLE last that the run still has at its end, and drops its reports."""
        held = {effect.name for effect in outcome.effects if effect.kind == EffectKind.TABLE_LOCK}
        outcome.effects = [effect for effect in outcome.effects if effect.kind != EffectKind.TABLE_LOCK]
        for key in sorted(held & self._short_table_locks.keys()):
            await self._lock_table(replace(self._short_table_locks[key], is_nowait=False, may_be_released=False))

    async def _lock_refreshed(self, run: CodeResult, is_short: bool) -> None:
        """Locks the whole tables that triggers have refreshed or truncated, so that two cannot mix their rows."""
        for table in run.refreshed:
            await self._marks.hold_table(self._plan, Scan(table, writes=True), is_short)

    async def _lock_marked(self, run: CodeResult) -> bool:
        """Locks the rows that the run has locked, and returns whether it has got them.

        If it has not, the code may catch that error, but only in the nested statement that wanted the row. So from then
        on, each scan locks its rows as soon as it has found them, until the statement ends.
        """
        if self._locks_each_scan and run.result.error is not None:
            return True  # that error would ask for all rows, even for those whose failed lock has led to it
        try:
            await self._runs.lock_marked(run.result)
        except LockNotAvailable:
            if self._locks_each_scan or not run.may_catch_lock_errors or self._reads.searches is None:
                raise
            self._locks_each_scan = True
            self._discovery.known = self._known = set()
            self._marks.start_over()
            self._reads.start_over()
            return False
        return True

    async def _hold_found(self, scan: Scan, fetched: Fetched | None) -> None:
        """Locks what a scan has found, if it `_locks_each_scan`. None stands for its whole table."""
        wants_locks = (scan.writes or scan.has_row_mark) and scan.wait != WaitPolicy.SKIP_LOCKED
        if not (self._locks_each_scan and wants_locks) or self._unlocked_reads is not None:
            return
        if fetched is None:
            await self._marks.hold_table(self._plan, scan)
        elif fetched.packed:
            await self._marks.hold_rows(self._plan, self._execution.context, scan, fetched.packed)

    def _pass_lock_error(self, run: CodeResult, planning: int, error: LockNotAvailable) -> None:
        """Passes the failure to lock a scan's rows on to the code, which may catch it. Raises it if the code cannot.

        The next run raises the error in the nested statement whose `Scan.planning` is `planning`. If the plans have no
        such numbers yet, or rows are still missing, the next run only numbers them.
        """
        discovery = self._discovery
        tables = {self._plan.tables[scan.table].table.name for scan in self._plan.scans}
        is_numbered = discovery.lock_errors is not None and tables <= discovery.probed
        if not run.may_catch_lock_errors or (is_numbered and not planning):
            raise error
        if planning and run.is_complete and not self._has_new_rows:
            discovery.lock_errors = {**(discovery.lock_errors or {}), planning: error.info.message}
        else:
            discovery.lock_errors = {}
            discovery.probed |= tables
        discovery.known = self._known
        self._reads.start_over()

    def _forget_lock_errors(self) -> None:
        """Drops the errors that `_pass_lock_error` has left.

        Call it if the next run may take other branches of the code, because the numbers would then denote other
        statements.
        """
        if self._discovery.lock_errors:
            self._discovery.lock_errors.clear()

    # -- reading

    async def _read_more(self, run: CodeResult) -> bool:
        """Reads all that the run has looked for, and returns whether it has missed rows.

        If SKIP LOCKED has chosen rows that are all taken, or one that has changed, it reads nothing, and returns True.
        """
        self._has_new_rows = False
        if run.may_have_secret_keys and await self._preview_reads(run):
            return True
        preview = self._drop_previews()
        if run.chosen and not await self._lock_candidates(run.chosen):
            if preview is not None:  # losing a race for a row must not lead to whole tables
                self._narrow_runs = preview.narrow_runs
            return True
        with_rows, has_lock_error = await self._read_nested_scans(run)
        if has_lock_error:
            self._keep_readings_before(run, with_rows)
            return True
        self._known = self._discovery.known
        must_draw_again = self._keep_readings_before(run, with_rows)
        must_draw_again |= run.has_unrepeatable_values and bool(self._plan.scans)
        has_gone_astray = run.may_have_secret_keys and (self._has_new_rows or not run.is_complete)
        dependent_reads = [] if has_gone_astray and self._discovery.reads_whole_tables else run.result.dependent_reads
        # A later run may write a row that this one has skipped. So only a snapshot spares it the wait for that row.
        if any(read.context.is_short for read in dependent_reads):
            await self._reads.choose_snapshot()
        has_new_marks = await self._read_dependent(run, [read for read in dependent_reads if not read.finds_violations])
        for id in run.result.needed_tables:
            await self._write_whole_to_files(self._rows.position_of(id))
        if not self._has_new_rows:
            has_new_marks |= await self._read_dependent(
                run, [read for read in dependent_reads if read.finds_violations]
            )
        if not (run.may_have_secret_keys and (self._has_new_rows or not run.is_complete)):
            await lock_dependent(self._reads, run.result, self._rows, has_all_rows=not self._has_new_rows)
        self._count_run(self._has_new_rows or must_draw_again)
        will_differ = self._has_new_rows or must_draw_again or run.has_met_closed_table or preview is not None
        if will_differ or not run.is_complete:
            self._forget_lock_errors()
        return will_differ or has_new_marks or bool(run.chosen)

    async def _read_dependent(self, run: CodeResult, plans: list[ReadPlan]) -> bool:
        """Carries out these dependent reads of the run. Returns whether they have marked a further table."""
        has_new_marks = False
        for read, fetched in zip(plans, await self._add_rows(plans), strict=True):
            if fetched is None or fetched.packed:
                self._clock_readings = self._clock_readings[: run.readings_before_writes]
                if read.context.may_lock_unchanged:
                    has_new_marks |= self._marks.note_short(conflict_scan(self._rows.position_of(read.table.id)))
        return has_new_marks

    def _count_run(self, has_missed_rows: bool) -> None:
        self._narrow_runs += int(has_missed_rows)
        self._discovery.reads_whole_tables = self._narrow_runs > MAX_NARROW_RUNS

    async def _preview_reads(self, run: CodeResult) -> bool:
        """Makes the run's reads without locks, if any would take one. Returns whether the run may have gone astray.

        The next run then gets the rows, and reports the same scans again.
        """
        reads = self._reads
        takes_locks = run.chosen or run.result.dependent_reads or (self._plan.scans and reads.snapshot_searches is None)
        if not (takes_locks or run.withholding_keys) or self._discovery.reads_whole_tables:
            return False
        if self._writer is None:
            return False
        preview = self._preview or self._begin_preview(self._writer)
        self._unlocked_reads = ShardReads(reads.statements, reads.access, reads.user, reads.deadline)
        self._unlocked_reads.searches = preview.snapshot
        try:
            await self._read_nested_scans(run)
            await self._add_rows(run.result.dependent_reads)
        finally:
            self._unlocked_reads = None
        if not self._has_new_rows and run.is_complete:
            if await self._satisfies_keys(run, preview.snapshot):
                return False
            self._discovery.exact_keys |= run.withholding_keys
        self._preview = preview
        self._count_run(self._has_new_rows)
        self._discovery.known = self._known
        self._discovery.unlocked = self._unlocked  # SKIP LOCKED has locked none of the rows that it has chosen
        # The scans before a failed lock have all their rows, so a handler gets its error again while it finds its own.
        if not run.is_complete:
            self._forget_lock_errors()
        return True

    def _begin_preview(self, access: LockingAccess) -> _Preview:
        snapshot = access.snapshot or SnapshotAccess(self._gateway.reads, self._reads.user)
        snapshot.txn = access.session.txn
        locked_rows = [dict(rows) for rows in self._rows.in_memory]
        return _Preview(TxnSnapshotAccess(snapshot, access), locked_rows, self._narrow_runs)

    async def _satisfies_keys(self, run: CodeResult, snapshot: TxnSnapshotAccess) -> bool:
        """Returns whether the snapshot shows that the run's writes violate none of its `withholding_keys`.

        Only otherwise must PostgreSQL check them itself, which takes a run for each parent, and stronger locks.
        """
        outcome = run.result
        if outcome.error is not None or outcome.change_files or run.lacks_changes:
            return not run.withholding_keys
        reads = ShardReads(self._reads.statements, snapshot, self._reads.user, self._reads.deadline)
        checks = [check.before_writes() for check in outcome.checks if check.constraint.name in run.withholding_keys]
        try:
            await reads.check(checks)
        except ConstraintViolation:
            return False
        return True

    def _drop_previews(self) -> _Preview | None:
        """Drops the rows that were only previewed. Returns their preview, or None if the last run had none."""
        preview = self._preview
        self._preview = None
        if preview is not None:
            for table in range(len(self._rows.in_memory)):
                is_kept = table < len(preview.rows) and table not in self._rows.whole
                self._rows.in_memory[table] = preview.rows[table] if is_kept else {}
        return preview

    def _keep_readings_before(self, run: CodeResult, scans: list[int]) -> bool:
        """Lets the next run repeat only the times from before the first of these scans, which have found rows.

        A later time must be read again, because it must not be older than these rows and their locks. Returns whether
        such a time may have chosen the rows of another scan. The run must not count then, whatever that has found, or
        else the choices that find nothing would be favoured.
        """
        if not scans:
            return False
        kept = min([run.readings_before_scans[number] for number in scans])
        self._clock_readings = self._clock_readings[:kept]
        return max(run.readings_before_scans) > kept

    async def _read_nested_scans(self, run: CodeResult) -> tuple[list[int], bool]:
        """Reads the run's scans, one nested statement after the other.

        Returns the numbers of those that may have found rows, and whether it has stopped at a failed lock that the code
        may catch. The scans of that statement are then among these numbers. A preview takes no locks.
        """
        with_rows = list[int]()
        for planning in sorted({scan.planning for scan in self._plan.scans}):
            try:
                with_rows += await self._read_scans_of(planning)
            except LockNotAvailable as error:
                if self._unlocked_reads is not None:
                    raise
                self._pass_lock_error(run, planning, error)
                waiting = [number for number, scan in enumerate(self._plan.scans) if scan.planning == planning]
                return with_rows + waiting, True
        return with_rows, False

    async def _read_scans_of(self, planning: int) -> list[int]:
        """Reads the scans with this `Scan.planning`, round by round, so that the rows of earlier scans restrict later
        ones. Returns the numbers of those that may have found rows.
        """
        by_scan: dict[int, Fetched] = {}
        with_rows = []
        for round_scans in self._plan.rounds:
            numbers = [number for number in round_scans if self._plan.scans[number].planning == planning]
            plans = [await self._read_plan(number, by_scan) for number in numbers]
            for number, fetched in zip(numbers, await self._add_rows(plans), strict=True):
                await self._hold_found(self._plan.scans[number], fetched)
                if fetched is not None:
                    by_scan[number] = fetched
                    self._offer_unlocked(number, fetched)
                if fetched is None or fetched.packed:
                    with_rows.append(number)
        return with_rows

    async def _read_plan(self, number: int, by_scan: dict[int, Fetched]) -> ReadPlan:
        """Plans the read of the scan with this `number`, given the rows of earlier scans."""
        locate = self._reader.locate(number, by_scan)
        locate.limit += SPARE_ROWS if locate.limit and locate.context.defers_locks else 0
        plan: ReadPlan = await self._reads.compute(locate)
        return plan

    async def _lock_candidates(self, plans: list[ReadPlan]) -> bool:
        """Locks the rows that SKIP LOCKED has chosen. Returns whether it has got any row, and none has changed.

        Otherwise the scans of this run stay unread, and so do not count as known. A changed row may have other partners
        in a join, so all scans must then be read again.
        """
        tables = [self._rows.position_of(plan.table.id) for plan in plans]
        for plan, table in zip(plans, tables, strict=True):
            if plan.context.is_short:
                self._marks.note_short(self._unlocked[table][0])
        locked = await lock_chosen(self._reads, plans, [self._unlocked[table][1] for table in tables], self._add_rows)
        for table, count in zip(tables, locked.counts, strict=True):
            if table in self._wanted:
                self._wanted[table] -= count
        if locked.has_changed:
            self._known = set()
        elif any(locked.counts):
            return True
        self._discovery.known = self._known
        return False

    def _offer_unlocked(self, number: int, fetched: Fetched) -> None:
        """Offers the next run the free rows that a scan with SKIP LOCKED has read without locks."""
        scan = self._plan.scans[number]
        unlocked = self._discovery.unlocked
        is_offered = scan.wait == WaitPolicy.SKIP_LOCKED and self._unlocked_reads is None
        if is_offered and fetched.packed and scan.table not in self._rows.whole:
            earlier = unlocked[scan.table][1] if scan.table in unlocked else []
            unlocked[scan.table] = scan, earlier + fetched.packed
            self._has_new_rows = True
            if fetched.is_truncated:
                self._wanted[scan.table] = scan.first_count

    async def _add_rows(self, plans: list[ReadPlan]) -> list[Fetched | None]:
        """Carries out the reads, and keeps their rows for the next run, except those that were read without locks.

        Returns the rows of each read, or None for one whose whole table is in temporary files.
        """
        tables = [self._rows.position_of(plan.table.id) for plan in plans]
        wanted = [number for number, table in enumerate(tables) if table not in self._rows.whole]
        all_fetched = await self._try_fetch([plans[number] for number in wanted])
        # After an overflow, each read is tried alone. One that is too large even so moves its table to files.
        if all_fetched is None and len(plans) > 1:
            return [(await self._add_rows([plan]))[0] for plan in plans]
        if all_fetched is None:
            await self._write_whole_to_files(tables[0])
            await self._hold_skipped_tables(plans)
            return [None]
        by_plan = dict(zip(wanted, all_fetched, strict=True))
        for table in dict.fromkeys(tables):
            of_table = [
                fetched
                for number, fetched in by_plan.items()
                if tables[number] == table and not plans[number].context.defers_locks
            ]
            await self._keep(table, [packed for fetched in of_table for packed in fetched.packed])
        await self._hold_skipped_tables(plans)
        return [by_plan.get(number) for number in range(len(plans))]

    async def _hold_skipped_tables(self, plans: list[ReadPlan]) -> None:
        """Stands in for those of these reads that have SKIP LOCKED, although their table is in temporary files."""
        for plan in plans:
            context = plan.context
            table = self._rows.position_of(plan.table.id)
            if context.wait == WaitPolicy.SKIP_LOCKED and table in self._rows.whole:
                scan = Scan(table, writes=context.writes, row_mode=context.row_mode)
                self._has_new_rows |= await self._marks.hold_for_skipping(self._plan, scan)

    async def _try_fetch(self, plans: list[ReadPlan]) -> list[Fetched] | None:
        """Returns the rows of the reads, or None if they are too many for memory."""
        try:
            if self._unlocked_reads is not None:
                return await self._unlocked_reads.fetch(list(map(_without_locks, plans)))
            return await self._reads.fetch(plans)
        except TooLarge as error:
            if not is_overflow(error.info):
                raise
        return None

    async def _keep(self, table: int, packed: list[bytes]) -> None:
        """Adds packed rows to those of the table, if any of them is new.

        Moves the table to files if memory would overflow.
        """
        rows = self._rows.in_memory[table]
        packed = [piece for piece in dict.fromkeys(packed) if piece not in rows]
        if sum(map(len, packed)) + self._rows.size > MAX_IN_MEMORY_BYTES:
            await self._write_whole_to_files(table)
        elif await self._has_other_rows(table, list(rows), packed):
            # The last run has had the expected rows too. But a preview must leave no row behind that seems confirmed.
            is_preview = self._unlocked_reads is not None
            expected = [] if is_preview else self._expected.get(self._plan.tables[table].table.id, [])
            if not expected or await self._has_other_rows(table, [*rows, *expected], packed):
                self._has_new_rows = True
            self._rows.add(table, packed)

    async def _has_other_rows(self, table: int, known: list[bytes], packed: list[bytes]) -> bool:
        """Returns whether one of the table's `packed` rows is not among the `known` ones."""
        if set(known).issuperset(packed):
            return False
        if not known:
            return True
        has_others: bool = await self._reads.compute(NewRows(self._plan.tables[table].table, known, packed))
        return has_others

    async def _drop_expected(self) -> bool:
        """Forgets the expected rows. Returns whether the run has had one that its own reads have not found."""
        expected = self._expected
        self._expected = {}
        for id, packed in expected.items():
            table = self._rows.position_of(id)
            if await self._has_other_rows(table, list(self._rows.in_memory[table]), packed):
                return True
        return False

    async def _write_whole_to_files(self, table: int) -> None:
        """Replaces the table's rows in memory with temporary files that have all its rows."""
        if table not in self._rows.whole:
            self._is_external = self._has_new_rows = True
            self._discovery.unlocked.pop(table, None)
            await self._reader.read_whole(table, self._rows)


def needs_only_own_rows(gateway: Services, access: LockingAccess, bound: BoundStatement) -> bool:
    """Returns whether this is a write by key whose code is expected to look for no other rows."""
    gathered = bound.gathered
    if gathered is None or gathered.plan.own_scan is None:
        return False
    profile = gateway.execution_profiles.get(_profile_key(gateway, access, bound, gathered, []))
    return profile is not None and profile.needs_only_own_rows


def _profile_key(
    gateway: Services, access: ShardAccess, bound: BoundStatement, gathered: GatherStatement, events: list[TriggerEvent]
) -> bytes:
    """Returns the key of a statement's profile, which is the same for statements that differ only in their values.

    Returns b"" if no profile would help.
    """
    writer = access.writer
    if gathered.unused or access.layer.version or bound.is_explained:
        return b""
    if writer is not None and (writer.catalog is not None or writer.sequences):
        return b""
    triggers = sorted({event.trigger for event in events})
    parts = [bound.text, gateway.catalog.version, gathered.plan.context, gathered.entries, triggers]
    parts += [bound.reads_only, gathered.plan.parameters]
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


def _without_locks(plan: ReadPlan) -> ReadPlan:
    """Returns the read plan for a snapshot. One that defers its locks takes none anyway."""
    if plan.context.defers_locks:
        return plan
    fallback = None if plan.fallback is None else _without_locks(plan.fallback)
    return replace(plan, context=replace(plan.context, at_snapshot=True), fallback=fallback)
