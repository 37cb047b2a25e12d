"""Runs a statement with functions or triggers, whose rows no plan tells in advance (decision 021).

    PostgreSQL runs it on the known rows ── read what that run has looked for ── write ── check constraints
                        ^                                  │
                        └────── if there are new rows ─────┘

A write by key that has run before begins with its own rows. If its triggers have read no rows, and twice drawn the
same number of values, it also takes these values first. So a write with an audit trigger takes one run.

*Invariant*: only a run counts that had every row which its statements could have found. All reads belong to the
transaction, so the statement is serializable like any other. That run has no row that SKIP LOCKED only peeked at.
"""

from __future__ import annotations

import hashlib

import msgspec
from msgspec.structs import replace

from nodes.core.limits import is_overflow
from nodes.gateway.base.errors import StalePlan
from nodes.gateway.base.restarts import Reason, Restart
from nodes.gateway.execution.access import NO_OP, LockingAccess
from nodes.gateway.execution.effects import extended
from nodes.gateway.execution.gathering import MAX_IN_MEMORY_BYTES, ExternalExecutor, GatherExecutor
from nodes.gateway.execution.shard_reads import Fetched
from nodes.postgres.execution.evaluation import EvaluateGathered, GatherResult
from nodes.postgres.execution.external import EvaluateExternal
from nodes.postgres.routines.code import CodeResult, Discovery, EvaluateCode, Footprint
from nodes.postgres.routines.locking import ACCESS_SHARE, TableLockRequest
from nodes.postgres.routines.replay import Replayed
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.steps import NewRows
from nodes.sql.interruptions import SelectWrites, missing_lock
from nodes.sql.plan import BLOCK, TriggerEvent
from nodes.sql.schema import NOWAIT, SKIP_LOCKED, RowLocks
from txstore.errors import LockNotAvailable, TooLarge
from txstore.protocol.effects import DEFERS, LOCK, NEXTVAL, NOTIFY, SETVAL, WROTE_ROWS, XACT_LOCK, Effect
from txstore.protocol.requests import MAX_TIMEOUT_MS, NOTICES
from txstore.protocol.roles import ADMIN

FIRST_TIMEOUT_MS = 1_000
TIMEOUT_GROWTH = 64
MAX_NARROW_RUNS = 16  # that find new rows; later ones read whole tables
MAX_FOOTPRINTS = 2_000
MAX_ANTICIPATED_BYTES = 256 << 10
SPARE_ROWS = 32  # SKIP LOCKED peeks at this many more than its LIMIT


class CodeExecutor(ExternalExecutor):
    """Runs the statement of `parent`, or fires the `events` of deferred triggers in its place."""

    def __init__(self, parent: GatherExecutor, events: list[TriggerEvent]) -> None:
        super().__init__(parent)
        access = self._reads.access
        modes = access.modes if isinstance(access, LockingAccess) else {}
        self._discovery = Discovery(
            self._bound.kind == BLOCK, modes, events, FIRST_TIMEOUT_MS, not self._bound.reads_only
        )
        self._rows: list[dict[bytes, None]] = [{} for _ in self._plan.tables]
        self._is_external = self._has_new_rows = False
        self._narrow_runs = 0
        if self._plan.context.role_id != ADMIN:  # EXPLAIN must not count the rows that only a function's owner may read
            self._reads.log = None
        self.replay: list[Replayed] = []
        self._lock_timeout_ms = access.session.lock_timeout_ms if isinstance(access, LockingAccess) else 0
        self._known: set[bytes] = set()  # `Discovery.known` before the last run
        self._peeked: dict[int, list[bytes]] = {}  # the rows that SKIP LOCKED could choose in the last run
        self._wanted: dict[int, int] = {}  # how many more rows SKIP LOCKED wants, if it has not peeked at all
        self._searched: set[int] = set()  # the tables that any run has scanned
        self._may_catch_lock_errors = False
        self._scan_count = 0  # of all runs
        self._has_guessed = False  # it has taken values of sequences before its first run

    async def _run_at_any_size(self) -> GatherResult:
        try:
            work = self._work(True, self._bound.is_explained, b"")
            has_files = False
            key = self._footprint_key()
            footprints = self._gateway.footprints
            self._discovery.footprint = footprint = footprints.get(key)
            if footprint is not None:
                await self._anticipate(footprint)
            while True:
                run = await self._run_once(work)
                has_files = has_files or run.found.spooled_pages > 0
                if not await self._needs_another(run):
                    if work.spool is not None and not has_files:
                        self._spools.pop()
                    found = await self._finish(run)
                    if key and run.footprint is not None:
                        footprints[key] = self._with_draws(run.footprint, footprint, found)
                        if len(footprints) > MAX_FOOTPRINTS:
                            del footprints[next(iter(footprints))]
                    return found
        except LockNotAvailable:
            if self._may_catch_lock_errors and self._reads.searches is not None:
                # Only a scan that locks can pass the error to its own statement.
                raise Restart(Reason.SEARCH_ABANDONED) from None
            raise
        finally:
            self._limit_lock_waits(0)
            if self._is_external:
                self._gateway.spool.delete(self._directory)

    async def _anticipate(self, footprint: Footprint) -> None:
        """Only a statement that has succeeded in this catalog has a footprint, so its role may lock these rows."""
        row_count = 1
        if (scan := self._plan.own_scan) is not None:
            self._plan = replace(self._plan, scans=[scan])
            self._note_row_marks()
            fetched = await self._try_fetch([await self._read_plan(0, {})])
            if fetched is None or fetched[0].size > MAX_ANTICIPATED_BYTES:
                return
            self._rows[scan.table].update(dict.fromkeys(fetched[0].packed))
            row_count = sum([batch.found for batch in fetched[0].batches])
        if not footprint.is_steady or not footprint.draws or not row_count:
            return
        await self._lock_marked(GatherResult(), self._rows)  # values rise in the order of the locks
        planned = [sequence.id for sequence, _ in self._plan.sequences]
        entries = [self._gateway.catalog.table_of(id) for id in footprint.draws if id not in planned]
        expected = [(without_ddl(entry), -1) for entry in entries if entry is not None]
        self._plan = self._gathered.plan = replace(self._plan, sequences=self._plan.sequences + expected)
        self._gathered.entries = self._gathered.entries + [(it.name, it.id, it.version) for it, _ in expected]
        self._has_guessed = True
        with self._inherit_priority():
            ranges = await self._sequence_ranges()
            await ranges.take_expected({id: count * row_count for id, count in footprint.draws.items()})

    def _with_draws(self, footprint: Footprint, before: Footprint | None, found: GatherResult) -> Footprint:
        """Code that reads rows or takes locks must draw its values after that."""
        has_own_scan = self._plan.own_scan is not None
        takes_locks = self._discovery.table_locks or any(effect.kind in (LOCK, XACT_LOCK) for effect in found.effects)
        if self._scan_count > has_own_scan or takes_locks or self._bound.kind not in ("insert", "update", "delete"):
            return footprint
        row_count = found.row_count if has_own_scan else 1
        if not row_count:
            return before or footprint
        draws = {id: count // row_count for id, (_, _, count) in (self._bound.drawn or {}).items()}
        return replace(footprint, draws=draws, is_steady=before is not None and before.draws == draws)

    def _footprint_key(self) -> bytes:
        """Is the same for statements that differ only in their values, or empty if no footprint would help."""
        bound = self._bound
        gathered = self._gathered
        access = self._reads.access
        if bound.reads_only or gathered.unused or not isinstance(access, LockingAccess):
            return b""
        if access.catalog is not None or access.sequences:
            return b""
        triggers = sorted({each.trigger for each in self._discovery.events})
        parts = [bound.text, self._gateway.catalog.version, self._plan.context, gathered.entries, triggers]
        return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()

    async def _run_once(self, work: EvaluateGathered) -> CodeResult:
        with self._inherit_priority():
            ranges = await self._sequence_ranges()
        rows = [list(each) for each in self._rows]
        self._peeked = {at: packed for at, (_, packed) in self._discovery.peeked.items()}
        for at, peeked in self._peeked.items():
            rows[at] = peeked + rows[at]  # the later version of a row counts
        gathered = replace(self._gathered, plan=replace(self._plan, scans=[], rounds=[]))
        work = replace(work, gathered=gathered, rows=rows, seq_states=ranges.starts)
        work.marked_tables = list(self._row_marks)
        self._discovery.drawn = set(ranges.blocks())
        task = EvaluateCode(EvaluateExternal(work, self._files, self._directory), self._is_external, self._discovery)
        run: CodeResult = await self._reads.compute(task)
        if run.found.is_stale:
            raise StalePlan(0)
        if (run.plan.sequences, run.plan.sets_sequences) != (self._plan.sequences, self._plan.sets_sequences):
            self._gathered.unused = {**(self._gathered.unused or {}), **ranges.blocks()}
            self._ranges = None
        self._plan = self._gathered.plan = run.plan
        self._scan_count += len(run.plan.scans)
        self._gathered.entries = run.entries
        self._discovery = run.discovery
        self._reads.rely_on([(id, version) for _, id, version in run.entries])
        if task.discovery.footprint is not None and run.is_complete:  # the worker may have added sequences
            (await self._sequence_ranges()).starts = run.seq_starts
        for _ in run.plan.tables[len(self._rows) :]:
            self._rows.append({})
            self._files.append([])
        return run

    async def _needs_another(self, run: CodeResult) -> bool:
        """Values of sequences are taken last, so that a run on too few rows uses up none, and they rise in the order
        in which statements get their locks."""
        found = run.found
        discovery = self._discovery
        self._require_writing(run.writes_at_once)
        self._limit_lock_waits(run.lock_timeout_ms)
        has_new_marks = self._follow_search(run)
        if await self._read_more(run) or not run.is_complete or has_new_marks:
            return True
        if run.table_lock is not None:
            discovery.table_locks[run.table_lock.key] = await self._lock_table(run.table_lock)
            return True
        if run.has_timed_out:
            discovery.timeout_ms = min(discovery.timeout_ms * TIMEOUT_GROWTH, MAX_TIMEOUT_MS)
            # The code may be trying a lock in a loop.
            discovery.table_locks = {key: True for key, is_granted in discovery.table_locks.items() if is_granted}
            self._forget_lock_errors()
            return True
        if found.error is not None and is_overflow(found.error) and not self._is_external:
            self._is_external = True
            return True
        notifies = any(each.kind == NOTIFY for each in found.effects)
        self._require_writing(run.writes or (notifies and not self._gathered.session))
        if self._end_peeking():
            return True
        await self._lock_marked(found, self._rows)
        with self._inherit_priority():
            ranges = await self._sequence_ranges()
            is_extended = not discovery.is_replayed and await ranges.extend_if_exhausted(found.seq_states)
        return is_extended or run.lacks_changes

    def _follow_search(self, run: CodeResult) -> bool:
        """Returns whether the run has locked rows of a snapshot, and was not asked to tell which."""
        marked_before = set(self._row_marks)
        self._note_row_marks()
        self._searched |= super()._searched_tables()
        self._may_catch_lock_errors = run.may_catch_lock_errors
        # A replay must find the rows that this trial has found.
        if self._discovery.is_replayed or any(table in self._complete for table in self._row_marks):
            self._require_range_locks()
        return any(self._rows[table] for table in self._row_marks if table not in marked_before)

    def _searched_tables(self) -> set[int]:
        return self._searched

    def _require_writing(self, writes: bool) -> None:
        if writes and self._bound.reads_only and not self._bound.is_explained:
            raise SelectWrites(self._gathered.random_seed)

    def _end_peeking(self) -> bool:
        """Returns whether SKIP LOCKED needs another run: with all free rows, or with only those that it has locked."""
        discovery = self._discovery
        wanted = self._wanted
        self._wanted = {}
        if any(count > 0 or table not in discovery.peeked for table, count in wanted.items()):
            discovery.peeks_all = True
            return True
        peeked = discovery.peeked
        discovery.peeked = {}
        return bool(peeked)

    async def _finish(self, run: CodeResult) -> GatherResult:
        found = run.found
        access = self._reads.access
        if self._discovery.is_replayed:
            found.seq_states = []
            found.effects = [each for each in found.effects if each.kind not in (NEXTVAL, SETVAL, NOTIFY)]
        if found.error is not None and run.notices:
            found.error.detail[NOTICES] = run.notices
        with self._inherit_priority():
            ranges = await self._sequence_ranges()
            if self._has_guessed and missing_lock(found.error) is None:  # the run after that lock takes them
                await ranges.give_back_unused(found.seq_states)
            self._bound.drawn = ranges.blocks()
            await self._conclude(found, ranges)
        await self._write(found)
        if run.events and isinstance(access, LockingAccess):
            access.defer_events(run.events, self._gathered)
            found.effects.append(Effect(DEFERS, "", None))
        if self._plan.written and self._bound.kind == "select":
            found.effects.append(Effect(WROTE_ROWS, "", None))
        self.replay = run.replay
        found.result = extended(found.result, run.notices, []) if run.notices else found.result
        return found

    # -- locks

    def _limit_lock_waits(self, timeout_ms: int) -> None:
        """0 stands for the timeout of the statement."""
        if isinstance(access := self._reads.access, LockingAccess):
            access.session.lock_timeout_ms = timeout_ms or self._lock_timeout_ms

    async def _lock_table(self, request: TableLockRequest) -> bool:
        """Returns whether it is granted. One shard comes first, so that two requests do not each get a part."""
        self._require_writing(request.mode != ACCESS_SHARE)
        access = self._reads.access
        table = request.table
        if table is None or self._bound.is_explained or not isinstance(access, LockingAccess):
            return True  # a snapshot keeps its tables without a lock
        lock = request.lock_on(table)
        fragment = replace(NO_OP, tables=[(table.id, table.version)], locks=[lock])
        fragment.rows = RowLocks(lock.mode, NOWAIT, 0) if request.is_nowait else None
        shards = self._gateway.host.shards.names
        try:
            for names in filter(None, [shards[:1], shards[1:]]):
                await access.run({name: [fragment] for name in names}, self._reads.deadline)
        except LockNotAvailable:
            if not request.is_nowait:
                raise
            return False
        return True

    def _pass_lock_error(self, run: CodeResult, planning: int, error: LockNotAvailable) -> None:
        """Has the next run raise the error in the statement with this `Scan.planning`, or first number its plans."""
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
        """Call it if the next run may take another way, and so number other plans."""
        if self._discovery.lock_errors:
            self._discovery.lock_errors.clear()

    # -- reading

    async def _read_more(self, run: CodeResult) -> bool:
        """Returns whether the run has missed rows. If SKIP LOCKED has chosen a row in vain, it reads nothing for it."""
        self._has_new_rows = False
        if run.chosen and not await self._lock_peeked(run.chosen):
            self._discovery.known = self._known
            return True
        for planning in sorted({scan.planning for scan in self._plan.scans}):
            try:
                await self._read_scans_of(planning)
            except LockNotAvailable as error:
                self._pass_lock_error(run, planning, error)
                return True
        self._known = self._discovery.known
        await self._add_rows(run.found.dependent_reads)
        for id in run.found.needed_tables:
            self._require_range_locks()
            await self._write_whole_to_files(self._position(id))
        self._narrow_runs += int(self._has_new_rows)
        self._discovery.reads_whole_tables = self._narrow_runs > MAX_NARROW_RUNS
        if self._has_new_rows or not run.is_complete:
            self._forget_lock_errors()
        return self._has_new_rows or bool(run.chosen)

    async def _read_scans_of(self, planning: int) -> None:
        found: dict[int, Fetched] = {}
        for members in self._plan.rounds:
            scans = [at for at in members if self._plan.scans[at].planning == planning]
            plans = [await self._read_plan(at, found) for at in scans]
            for at, fetched in zip(scans, await self._add_rows(plans), strict=True):
                if fetched is not None:
                    found[at] = fetched
                    self._add_peeked(at, fetched)

    async def _read_plan(self, at: int, found: dict[int, Fetched]) -> ReadPlan:
        locate = self._locate(at, found)
        locate.limit += SPARE_ROWS if locate.limit and locate.context.peeks else 0
        plan: ReadPlan = await self._reads.compute(locate)
        return plan

    async def _lock_peeked(self, plans: list[ReadPlan]) -> bool:
        """Returns whether it has got any row, and none has changed. A changed row may have other partners in a join, so
        all scans must be read again."""
        total = 0
        has_changed = False
        for plan, fetched in zip(plans, await self._add_rows(plans), strict=True):
            count = 0 if fetched is None else len(fetched.packed)
            total += count
            if (table := self._position(plan.table.id)) in self._wanted:
                self._wanted[table] -= count
            if fetched is None or await self._reads.compute(NewRows(plan.table, self._peeked[table], fetched.packed)):
                self._known = set()
                has_changed = True
        return total > 0 and not has_changed

    def _add_peeked(self, at: int, fetched: Fetched) -> None:
        scan = self._plan.scans[at]
        peeked = self._discovery.peeked
        if scan.wait == SKIP_LOCKED and fetched.packed and scan.table not in self._complete:
            peeked[scan.table] = scan, (peeked[scan.table][1] if scan.table in peeked else []) + fetched.packed
            self._has_new_rows = True
            if fetched.is_truncated:
                self._wanted[scan.table] = scan.first_count

    async def _add_rows(self, plans: list[ReadPlan]) -> list[Fetched | None]:
        """Returns None for a read whose whole table is in temporary files."""
        tables = [self._position(each.table.id) for each in plans]
        wanted = [at for at, table in enumerate(tables) if table not in self._complete]
        found = await self._try_fetch([plans[at] for at in wanted])
        if found is None and len(plans) > 1:
            return [(await self._add_rows([each]))[0] for each in plans]
        if found is None:
            await self._write_whole_to_files(tables[0])
            self._require_locks_of(plans)
            return [None]
        by_plan = dict(zip(wanted, found, strict=True))
        for table in dict.fromkeys(tables):
            own = [each for at, each in by_plan.items() if tables[at] == table and not plans[at].context.peeks]
            await self._keep(table, [packed for each in own for packed in each.packed])
        self._require_locks_of(plans)
        return [by_plan.get(at) for at in range(len(plans))]

    def _require_locks_of(self, plans: list[ReadPlan]) -> None:
        """A table in temporary files replaces a locking read only if it was read under locks itself."""
        if any(not plan.context.at_snapshot and self._position(plan.table.id) in self._complete for plan in plans):
            self._require_range_locks()

    async def _try_fetch(self, plans: list[ReadPlan]) -> list[Fetched] | None:
        try:
            return await self._reads.fetch(plans)
        except TooLarge as error:
            if not is_overflow(error.info):
                raise
        return None

    async def _keep(self, table: int, packed: list[bytes]) -> None:
        rows = self._rows[table]
        packed = [each for each in dict.fromkeys(packed) if each not in rows]
        if sum(map(len, packed)) + sum([sum(map(len, each)) for each in self._rows]) > MAX_IN_MEMORY_BYTES:
            await self._write_whole_to_files(table)
        elif packed and (
            not rows or await self._reads.compute(NewRows(self._plan.tables[table].table, [*rows], packed))
        ):
            rows.update(dict.fromkeys(packed))
            self._has_new_rows = True

    async def _write_whole_to_files(self, table: int) -> None:
        if table in self._row_marks:
            self._require_range_locks()
        if table not in self._complete:
            self._is_external = self._has_new_rows = True
            self._rows[table].clear()
            self._discovery.peeked.pop(table, None)
            await self._write_table_to_files(table)

    def _position(self, id: int) -> int:
        return [each.table.id for each in self._plan.tables].index(id)
