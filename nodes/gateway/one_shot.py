"""Runs a one-shot request from its arrival to its reply. Start reading at `run`.

A *one-shot* request brings all statements of its transaction at once. If it only reads, it needs one snapshot and no
locks. Otherwise it makes *attempts*, each of which tries to commit under an id of its own. An attempt sends the
statements to the shards in one round if it can, or else runs them in *steps*, as an interactive transaction does.

    plan ─┬─ read one snapshot ── merge the rows ───────────────────────────┬─ reply
          ├─ attempt: ask the shards ── merge and check the rows ── decide ─┤
          └─ attempt in steps, for joins, DDL and such (multi_step.py) ─ decide ─┘

*Invariants*:
- A retry takes a new id and keeps its priority. It begins only when the last attempt certainly did not happen.
- A *single-attempt* request leaves all retries to its client. Its attempt begins only after the id was sent to the
  client. So a client that reads its connection to a clean end without seeing an id knows that no attempt began.
- Before a request with an idempotency key reports "did not happen", it asks the key's commit group, because an earlier
  copy of the request may have committed. It asks after its own failure, so it sees every commit before that.

See docs/architecture/overview.md#the-life-of-a-write.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace as replace_fields

from nodes.core.txn import priorities
from nodes.core.txn.gateway.attempt import Aborted, Attempt, Committed, KeyConflict, Unknown, Unreachable
from nodes.core.txn.messages import KeyBinding, KeyRecord, KeyStatusResponse, RefusalCause, Refused
from nodes.gateway.copy_requests import with_insert
from nodes.gateway.dispatch.as_of import AsOf, parse_request
from nodes.gateway.dispatch.follower_reads import StalenessBound
from nodes.gateway.dispatch.idempotency import IdempotencyKey, idempotency_key_of
from nodes.gateway.dispatch.reads import ReadMode
from nodes.gateway.execution import before_commit, explain, isolation
from nodes.gateway.execution.access import LockingAccess, SnapshotAccess
from nodes.gateway.execution.ddl.online import OnlineChange
from nodes.gateway.execution.ddl.schema_txn import wait_for_catalog
from nodes.gateway.execution.effects import add_sequence_effects, extended
from nodes.gateway.execution.executor import Executor, StatementRun, revised_statements
from nodes.gateway.execution.multi_step import TxnBody, attempt_in_steps
from nodes.gateway.execution.replay import replay
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.single_round import SingleRound, single_round
from nodes.gateway.execution.statements import Rows, parts_of
from nodes.gateway.execution.transactional_ddl import TransactionalDdl
from nodes.gateway.failures.errors import GatewayCause, StalePlan, is_fenced
from nodes.gateway.failures.restarts import Reason, Restart, in_pages, with_restarts
from nodes.gateway.statistics.loops import LoopFinder
from nodes.gateway.tasks import Future, Task, deadline_after
from nodes.messages import CHANGED_NOTHING
from nodes.recorders.activity import BULK_ROWS, RequestKind, Tally
from nodes.recorders.trace import AttemptRecord, text_of
from nodes.sql.fragments import Fragment
from nodes.sql.interruptions import SelectLocks, SelectWrites, stopped_statement
from nodes.sql.plan import BoundStatement, PlanKind
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.privileges import DENIED_WRITE, ROLES_ENTRY
from nodes.sql.schema import OnCommit, TableDef
from txstore.errors import (
    UNDEFINED_TABLE,
    BadRequest,
    NotSupported,
    OutcomeUnknown,
    SnapshotTooOld,
    StoreError,
    TransactionAborted,
    TxnOutcome,
    Unavailable,
)
from txstore.protocol import ids
from txstore.protocol.requests import (
    PAGE_ROWS,
    SPOOLED,
    Isolation,
    PageRequest,
    Reply,
    Request,
    Results,
    Statement,
    TimingKind,
    TxnState,
)
from txstore.protocol.workload import CANARY_TABLE, CREATE_CANARY, SYSTEM_PREFIX

# An attempt with a key gets this share of the time left, so that the key's commit group can still be asked.
IDEMPOTENT_TIME_SHARE = 0.8
PRIORITY_WAIT_TICKS = 10  # an error waits this long at most for the priority that it carries
NEEDS_STEPS = "the statement needs more than one round, so it runs again in steps; nothing happened"
AttemptOutcome = Committed | Aborted | KeyConflict | Unknown | Unreachable


class OneShotRequest:
    """One request of a client, with the state that lasts over its plans and attempts.

    `priority` is that of the client's earlier try, or b"". Only a single-attempt request, whose client does the
    retrying, has `on_started`. That sends the attempt's id to the client, or raises a StoreError.
    """

    def __init__(
        self, gateway: Services, request: Request, user: int, priority: bytes, on_started: Callable[[str], None] | None
    ) -> None:
        self.request = request
        self.user = user
        self.id = ""  # the id of the newest attempt
        self.kind = RequestKind.WRITE  # becomes READ if it reads a snapshot
        self.begun_us = gateway.host.env.clock_us()
        self.comment = ""  # of an SQL client, for the trace
        self.loops: LoopFinder | None = None  # of its SQL session
        self.read_id = ""  # its id in the list of running work, if it has no attempt
        self.begun_at = gateway.host.now  # in ticks
        self.bound_statements: list[BoundStatement] = []  # its planned statements
        self.task: Task | None = None
        self.on_attempt: Callable[[str], None] | None = None  # gets each id before any of its messages leaves
        self.may_commit = True  # if not, a SELECT that writes or locks raises SelectWrites
        self.ddl: TransactionalDdl | None = None  # if its newest attempt changes the schema
        self.locking: LockingAccess | None = None  # if it runs in steps
        self.snapshot: SnapshotAccess | None = None  # if it only reads
        self._idempotency_key = idempotency_key_of(request, user)
        self._as_of = parse_request(request)
        self._gateway = gateway
        self._host = gateway.host
        self._deadline = deadline_after(self._host.now, request.timeout_ms)
        self._priority = priority
        self._on_started = on_started
        self._txn = b""
        self._now_us = 0  # the time with which it was planned; 0 if it needs a plan
        self._record: AttemptRecord | None = None
        self._checking: Task | None = None  # merges and checks the rows once all shards have voted
        self._results: Results | None = None  # merged before the commit was proposed
        self._cancelled: StoreError | None = None  # the error of `cancel`
        self._round: SingleRound | None = None  # what the newest attempt runs, if that is an inline write

    def is_bulk(self) -> bool:
        """Returns whether it changes the schema, writes many rows, or is part of a load, a dump or a paged read."""
        if self.ddl is not None or self._as_of is not None or self.request.load_ts:
            return True
        rows_written = 0
        for statement in self.request.statements:
            if statement.is_copy or statement.page is not None:
                return True
        if self.kind == RequestKind.WRITE:
            for bound in self.bound_statements:
                if bound.kind == PlanKind.DDL:
                    return True
                rows_written += bound.outcome.row_count
        return rows_written >= BULK_ROWS

    @property
    def snapshot_ts(self) -> int:
        """Returns the timestamp that the request reads at, or 0 if it is unknown so far or all its reads lock."""
        if self.locking is not None:
            return self.locking.snapshot_ts
        if self._as_of is not None:
            return self._as_of.ts
        return 0 if self.snapshot is None else self.snapshot.ts

    @property
    def online_change(self) -> OnlineChange | None:
        """Returns the schema change of its newest attempt, if that may stage entries outside of its transaction."""
        return None if self.ddl is None else self.ddl.online

    @property
    def txns(self) -> list[bytes]:
        """Returns the ids under which it may be waiting for a lock."""
        read = b"" if self.snapshot is None else self.snapshot.txn
        internal = b"" if self.online_change is None else self.online_change.internal_txn
        return [txn for txn in (self._txn, read, internal) if txn]

    async def run(self) -> Reply:
        """Returns the reply, or raises the error for the client."""
        try:
            self._gateway.admit(self.request, self.user)
            if (page := self.request.statements[0].page) is not None and page.after.startswith(SPOOLED):
                return await self._fetch_spooled(page)
            if self.request.session_token or self._as_of is not None or self.request.load_ts:
                await self._check_timestamps()
            if self.request.statements[0].is_copy:
                statements = await with_insert(self._gateway, self.request.statements, self.user, self._deadline)
                self.request = replace_fields(self.request, statements=statements)
            # A client's retry keeps its priority. So that shows whether the first try was too large (`_use_pages`).
            if self._priority and self._priority in self._gateway.large_writes:
                self.request = replace_fields(self.request, statements=in_pages(self.request.statements))
            reply = await with_restarts(self._run_once, self._prepare_restart)
        except StoreError as error:
            failure = _read_only() if self.request.read_only and DENIED_WRITE in error.info.detail else error
        else:
            return reply if isinstance(reply, Reply) else self._replay(reply)
        if self._idempotency_key is not None:
            return self._replay(await self._find_earlier(self._idempotency_key, failure))
        raise failure

    def cancel(self, error: StoreError, is_awaited: bool) -> None:
        """Stops the request's work on all nodes.

        A commit that may have been proposed goes on. `is_awaited` says that the client still waits for the outcome.
        """
        self._cancelled = error
        if self.task is not None:
            self.task.cancel(error)
        if (attempt := self._gateway.attempts.running.get(self._txn)) is not None:
            attempt.cancel(is_awaited)

    async def _check_timestamps(self) -> None:
        """Validates the timestamps that the request names, and turns `as_of` into a fixed one."""
        if self.request.session_token > self._gateway.attempts.newest_ts:
            await self._gateway.attempts.fetch_timestamp(self._deadline)
        if self._as_of is not None:
            newest = await self._gateway.statements.wait_for(self._as_of, self._deadline)
            self._as_of = AsOf(ts=self._as_of.at(newest))
            self._gateway.snapshots.refuse_cancelled(self.user, self._as_of.ts)
        if self.request.load_ts:
            if not 0 < self.request.load_ts < 1 << 63:
                raise BadRequest("load_ts is not a timestamp; nothing happened")
            self._gateway.snapshots.refuse_cancelled(self.user, self.request.load_ts)

    async def _run_once(self) -> Reply | KeyRecord:
        """Plans the statements if necessary, and reads one snapshot or makes one attempt.

        Returns the record of the idempotency key if an earlier request has that key.
        """
        if self._now_us:  # this is a retry, and the plans still hold
            return await self._write(self._now_us)
        statements = self._gateway.statements
        catalog_ts = 0
        self._now_us = now_us = self._host.clock_ms() * 1000
        if self._as_of is None:
            reads_latest = not self.request.max_staleness_ms and self._idempotency_key is None
            self.bound_statements = await statements.plan(
                self.request.statements, now_us, self.user, self._deadline, reads_latest=reads_latest
            )
        else:
            catalog_ts = await self._plan_as_of(self._as_of.ts, now_us)
        if self._needs_locks():
            if not self.may_commit:
                gathered = self.bound_statements[0].gathered
                may_write = gathered is not None and (gathered.plan.runs_code or bool(gathered.plan.sequences))
                seed = self.request.statements[0].random_seed
                raise SelectWrites(seed) if may_write else SelectLocks(seed)
            return await self._write(now_us)
        while not catalog_ts and explain.adapt_to_isolation(self.request.statements[0], self.bound_statements[0]):
            self.request = replace_fields(self.request, statements=in_pages(self.request.statements))
            self.bound_statements = await statements.plan(self.request.statements, now_us, self.user, self._deadline)
        if self._prefers_cache():
            # Only a gathered plan can read this node's copy of the table, and `in_pages` asks for such a plan.
            (bound,) = await statements.plan(in_pages(self.request.statements), now_us, self.user, self._deadline)
            # The new plan is used only if its first table is still the same.
            if bound.entry_ids[:1] == self.bound_statements[0].entry_ids[:1]:
                bound.fragments = self.bound_statements[0].fragments  # in case the copy is lost
                self.bound_statements = [bound]
        return await self._read(catalog_ts)

    async def _prepare_restart(self, reason: Reason, failure: Exception) -> bool:
        """Makes the next run ready, and returns whether there should be one (see `with_restarts`)."""
        request = self.request
        if reason is Reason.NEEDS_STEPS:
            return True
        if reason is Reason.LOST_CONFLICT:
            await self._assign_priority(self._deadline)
            return True
        if isinstance(failure, StalePlan):
            await self._gateway.statements.catch_up(failure.version, self._deadline)
        elif reason is Reason.WRITES and (request.read_only or not self.may_commit or self.kind != RequestKind.READ):
            return False
        elif (revised := revised_statements(request.statements, self.bound_statements, reason, failure)) is not None:
            self.request = replace_fields(request, statements=revised)
            if reason is Reason.WRITES:
                self.kind = RequestKind.WRITE
                self.snapshot = None
            else:
                await self._use_pages()
        elif reason is Reason.SNAPSHOT_TOO_OLD and request.max_staleness_ms:
            self.request = replace_fields(request, max_staleness_ms=0, read_only=True)
        else:
            return False
        self._now_us = 0  # the next run plans again
        return True

    async def _use_pages(self) -> None:
        """Has the next run go page by page, because the statements were too large for the shards.

        A single attempt that writes raises a retryable error instead, and the client's retry runs in pages.
        """
        if self._on_started is not None and self.kind != RequestKind.READ:  # only the client may begin another attempt
            await self._assign_priority(self._deadline)
            self._gateway.large_writes.append(self._priority)
            raise TransactionAborted(
                NEEDS_STEPS, retryable=True, transaction=self.id, detail={"age": self._priority.hex()}
            )
        first = self.request.statements[0]
        # A session reads a large result from its snapshot page by page, so that a dump needs no temporary files.
        if self.kind == RequestKind.READ and len(self.bound_statements) == 1 and first.may_spool and first.page is None:
            first.page = PageRequest(PAGE_ROWS)
            self.request.read_only = True
            self.request.needs_snapshot_ts = True

    def _needs_locks(self) -> bool:
        """Returns True if the request needs an attempt, and False if it can read a snapshot.

        Even a request that only reads needs an attempt if it has an idempotency key, or sets `read_only` to False.
        Raises a StoreError if the options of the request contradict its statements.
        """
        request = self.request
        newest_ts = self._gateway.attempts.newest_ts
        reads_only = not request.conditions and all(bound.reads_only for bound in self.bound_statements)
        if request.session_token > newest_ts:
            message = f"the session token is {request.session_token}, and the newest timestamp is {newest_ts}"
            raise BadRequest(f"{message}: it is not a token of this cluster", sqlstate="22023")
        if request.read_only and not reads_only:
            raise _read_only()
        needs_locks = not reads_only or request.read_only is False or self._idempotency_key is not None
        if needs_locks and (self._as_of is not None or request.max_staleness_ms):
            which = "as_of" if self._as_of is not None else "max_staleness_ms"
            message = "reads the past: every statement must be a SELECT, without read_only false and without a key"
            raise BadRequest(f"{which} {message}", sqlstate="25006")
        if needs_locks:
            refuse_locks_on_system_tables(self.bound_statements, self.user)
        return needs_locks

    # -- reading

    def _prefers_cache(self) -> bool:
        """Returns whether a single SELECT should read this node's copy of its table (table_cache.py)."""
        is_fresh = len(self.bound_statements) == 1 and self._as_of is None
        return is_fresh and self._gateway.table_cache.replaces_pushdown(self.bound_statements[0])

    async def _fetch_spooled(self, page: PageRequest) -> Reply:
        """Answers with the next page of an earlier result, which some node keeps in temporary files."""
        self.kind = RequestKind.READ
        result: Results = await self._gateway.spool.fetch(page, self.user, self._deadline)
        ts = self.snapshot_ts
        if ts:  # the client may go on with its snapshot afterwards
            self._gateway.snapshots.hold(ts)
        return Reply("", TxnState.COMMITTED, commit_ts=0, attempts=0, shards=[], results=[result], ts=ts)

    async def _plan_as_of(self, ts: int, now_us: int) -> int:
        """Plans in the catalog as of `ts`. Returns the `catalog_ts` for the execution, which is 0 if today's catalog
        will do.

        If this node's catalog is older than `ts`, the shards refuse the plans, as they do for any other read."""
        plan = partial(self._gateway.statements.plan, self.request.statements, now_us, self.user, self._deadline)
        self.bound_statements = []
        needs_whole_catalog = any(
            statement.is_described or not statement.context.search_path for statement in self.request.statements
        )
        # Today's plans are tried first, because they are cached. Their error is final only if the schema is the same.
        try:
            if not needs_whole_catalog or self._gateway.catalog.changed_at <= ts:
                self.bound_statements = await plan()
        except StoreError as error:
            if error.info.retryable or self._gateway.catalog.changed_at <= ts:
                raise
        if not all(bound.reads_only for bound in self.bound_statements):
            return 0  # the caller refuses a write, whether or not its table existed then
        if self.bound_statements and not self._is_planned_after(ts):
            # A plan that relies on the whole catalog still runs as of `ts`, because that may change during the run.
            return ts if any(bound.catalog >= 0 for bound in self.bound_statements) else 0
        try:
            self.bound_statements = await plan(ts)
        except BadRequest as error:
            if not self.bound_statements or error.info.sqlstate != UNDEFINED_TABLE:
                _explain_denial(error, ts)
                raise
            message = f"{error} in the snapshot at {ts}, because it was created later; read at a later time"
            raise SnapshotTooOld(message, sqlstate=UNDEFINED_TABLE, statement=error.info.statement) from None
        return ts

    async def _read(self, catalog_ts: int) -> Reply:
        """Runs the statements at one snapshot, without locks. `catalog_ts` is the result of `_plan_as_of`, or 0."""
        request = self.request
        gateway = self._gateway
        self.kind = RequestKind.READ
        staleness = (
            StalenessBound(request.max_staleness_ms, request.session_token) if request.max_staleness_ms else None
        )
        self.snapshot = snapshot = SnapshotAccess(gateway.reads, self.user, self._as_of, staleness)
        if request.held_locks:  # others may wait for its client, so its own waits need an id
            snapshot.txn = gateway.attempts.new_txn_id(gateway.attempts.choose_coordinator(), self.user)
        snapshot.is_single_statement = len(self.bound_statements) == 1
        if not (request.needs_snapshot_ts or request.session_token or request.max_staleness_ms):
            snapshot.mode = ReadMode.LATEST
        roles = gateway.catalog.table(ROLES_ENTRY) if catalog_ts else None
        try:
            results = await Executor(gateway, snapshot, self.user, self._deadline, catalog_ts).run(
                self.bound_statements
            )
        except StoreError as error:
            self._refuse_older_schema(snapshot.ts)
            self._refuse_newer_roles(roles)
            if gateway.catalog.changed_at > catalog_ts > 0:
                _explain_denial(error, catalog_ts)
            raise
        self._refuse_older_schema(snapshot.ts)
        self._refuse_newer_roles(roles)
        if not self.is_on_system_table():
            self._host.counts.add(Tally.READ)
        if self._as_of is not None:
            rows = sum([bound.outcome.row_count for bound in self.bound_statements])
            gateway.snapshots.on_read(self.user, self._as_of.ts, request.statements[0], rows, snapshot.bytes_read)
        if self._as_of:
            ts = self._as_of.ts
        else:  # the snapshot has no timestamp if no shard was read
            ts = snapshot.ts or max(gateway.attempts.newest_ts, request.session_token)
        return Reply(
            "", TxnState.COMMITTED, commit_ts=0, attempts=0, shards=sorted(snapshot.shards), results=results, ts=ts
        )

    def _refuse_older_schema(self, ts: int) -> None:
        """Raises SnapshotTooOld if the schema has changed between a stale read's snapshot `ts` and its plans.

        A read with `max_staleness_ms` learns its timestamp only after it was planned, so it must check this afterwards.
        `_prepare_restart` then repeats it at a fresh snapshot.
        """
        if self.request.max_staleness_ms and ts and self._cancelled is None and self._is_planned_after(ts):
            raise SnapshotTooOld(f"the schema has changed since {ts}")

    def _refuse_newer_roles(self, roles: TableDef | None) -> None:
        """Raises StalePlan if code has read the past, and the entry of the `roles` has changed meanwhile.

        All workers share the roles of the embedded PostgreSQL, so the code may have used a membership that its past
        catalog did not withhold yet (nodes/sql/past_privileges.py).
        """
        catalog = self._gateway.catalog
        if roles is None or not self.user or self._cancelled is not None or catalog.table(ROLES_ENTRY) == roles:
            return
        if any(bound.gathered is not None and bound.gathered.plan.runs_code for bound in self.bound_statements):
            raise StalePlan(0)

    def _is_planned_after(self, ts: int) -> bool:
        """Returns whether the plans may rely on names, definitions or privileges that did not hold at `ts`.

        That is so if the schema has changed since, and a plan depends on the whole catalog (`bound.catalog`), on an
        entry that has changed, or on the absence of a name that existed then.
        """
        catalog = self._gateway.catalog
        return catalog.changed_at > ts and any(
            bound.catalog >= 0
            or catalog.has_changed([*bound.entry_ids, *bound.granting_ids], ts)
            or catalog.had_any(bound.absent, ts)
            for bound in self.bound_statements
        )

    # -- writing

    async def _write(self, now_us: int) -> Reply | KeyRecord:
        """Makes one attempt, and returns the reply, or the key's record if an earlier request has the key.

        Raises StalePlan or Restart if another attempt should follow, and otherwise the error for the client.
        """
        if self._host.disk_outage is not None:
            raise StoreError.of(self._host.disk_outage)
        outcome = await self._run_statements(now_us)
        if isinstance(outcome, Committed):
            return await self._reply(outcome)
        if isinstance(outcome, KeyConflict):
            return outcome.key_record
        if not isinstance(outcome, Aborted) or not self._may_retry(outcome.refusal):
            raise await self._error(outcome)
        if outcome.refusal.cause in (RefusalCause.STALE, RefusalCause.RETIRED):
            raise StalePlan(outcome.refusal.version)
        raise Restart(Reason.LOST_CONFLICT)

    async def _run_statements(self, now_us: int) -> AttemptOutcome:
        """Makes an attempt in the cheapest way that works: the shards run the statements as they are, or an inline plan
        takes a single round, or the statements run in steps.
        """
        self._round = None
        is_ddl = self.bound_statements[0].kind == PlanKind.DDL
        needs_steps = is_ddl or self._empties_table_on_commit() or self._must_search_snapshot()
        if not needs_steps and not self.request.conditions and all(bound.is_direct for bound in self.bound_statements):
            return await self._attempt(parts_of(self.bound_statements), None)
        if not needs_steps and (outcome := await self._try_single_round()) is not None:
            return outcome
        outcome = await self._attempt({}, partial(self._run_in_steps, now_us))
        if self.online_change is not None:
            self.online_change.on_ended(isinstance(outcome, Committed))
        if isinstance(outcome, Committed) and self.ddl is not None:
            await wait_for_catalog(self._gateway, self._deadline)
        return outcome

    def _must_search_snapshot(self) -> bool:
        """Returns whether the shards would lock a range, which is not allowed below SERIALIZABLE (isolation.py)."""
        is_serializable = self.request.statements[0].isolation is Isolation.SERIALIZABLE
        return not is_serializable and any(map(isolation.locks_pushed_range, self.bound_statements))

    def _empties_table_on_commit(self) -> bool:
        """Returns whether the request uses a temporary table with ON COMMIT DELETE ROWS."""
        if not self.request.statements[0].context.temp_schema:
            return False
        tables = [self._gateway.catalog.table_of(id) for bound in self.bound_statements for id in bound.entry_ids]
        return any(table is not None and table.on_commit == OnCommit.DELETE_ROWS for table in tables)

    async def _run_in_steps(self, now_us: int, access: LockingAccess) -> None:
        """Is the body of an attempt in steps: it runs the statements and the checks, and keeps the results."""
        self.locking = access
        self.ddl = None
        statements = self.request.statements
        is_ddl = self.bound_statements[0].kind == PlanKind.DDL
        if is_ddl:
            results = await self._begin_ddl(access).run(statements, now_us, self._deadline, is_whole_txn=True)
        else:
            on_planned = partial(self._on_planned, access.session.txn)
            replay_ddl = partial(replay, partial(self._begin_ddl, access))
            run = StatementRun(self._gateway, access, self.user, self._deadline)
            results = await run.run(statements, now_us, on_planned, self.bound_statements, replay_ddl)
        await self._before_commit(access, now_us, None if is_ddl else statements[0])
        if access.notices or access.fired_effects:
            results[-1] = extended(results[-1], access.notices, access.fired_effects)
        self._results = results

    def _begin_ddl(self, access: LockingAccess) -> TransactionalDdl:
        self.ddl = ddl = TransactionalDdl(self._gateway, access, self.user)
        return ddl

    async def _before_commit(self, access: LockingAccess, now_us: int, last: Statement | None) -> None:
        """Runs the deferred checks and the request's conditions, and the last steps of its schema changes."""
        conditions = self.request.conditions
        try:
            await before_commit.check(self._gateway, access, self.user, self._deadline, conditions, now_us, last)
        except NotSupported as error:
            # If a deferred trigger needs an advisory lock, the whole request comes again. The lock's key may be a new
            # id, so the next run gets the same values from its sequences.
            if (stopped := stopped_statement(error.info)) is not None:
                error.info.statement = 0
                stopped.drawn = self.bound_statements[0].outcome.drawn
            raise
        if self.ddl is not None:
            await self.ddl.before_commit(self._deadline)

    async def _try_single_round(self) -> AttemptOutcome | None:
        """Tries to run and commit an inline INSERT or UPDATE in one round (single_round.py).

        Returns None, before any attempt, if the request is not suited to that. A retry never is, and it is recognized
        by already having a priority, from this gateway or from its client. If the round has failed but steps may
        succeed, it raises Restart, unless the client does the retrying.
        """
        bound = self.bound_statements[0]
        request = self.request
        if (
            bound.gathered is None
            or self._priority
            or len(self.bound_statements) > 1
            or request.conditions
            or request.key
        ):
            return None
        self._round = single = await single_round(self._gateway, bound, bound.gathered, self._deadline)
        if single is None:
            return None
        outcome = await self._attempt(single.parts, None)
        if not self._needs_steps(outcome):
            accesses = single.accesses()
            self._gateway.statistics.record_access(accesses)
            for _, fragment in accesses:
                self._gateway.statistics.tables.record_fragment(fragment, 0)
        elif self._on_started is None:  # otherwise the client makes the next attempt
            raise Restart(Reason.NEEDS_STEPS)
        return outcome

    def _needs_steps(self, outcome: AttemptOutcome) -> bool:
        """Returns whether a single round has failed for a reason that steps may overcome."""
        error = (
            outcome.refusal.error
            if isinstance(outcome, Aborted) and outcome.refusal.cause == RefusalCause.FAILED
            else None
        )
        return self._round is not None and error is not None and self._round.needs_steps(error)

    def _on_planned(self, txn: bytes, bound_statements: list[BoundStatement]) -> None:
        """Records the plans that the attempt `txn` is about to run in steps."""
        refuse_locks_on_system_tables(bound_statements, self.user)
        if txn in self._gateway.statistics.current:  # the attempt may have ended while it waited for the catalog
            self.bound_statements = self._gateway.statistics.current[txn] = bound_statements

    async def _attempt(self, parts: dict[str, list[Fragment]], work: TxnBody | None) -> AttemptOutcome:
        """Runs the commit protocol once, under a new id (nodes/core/txn/gateway/attempt.py).

        The attempt sends `parts` to the shards, or else lets `work` run its steps first.
        """
        attempts = self._gateway.attempts
        host = self._host
        # The id needs a recent timestamp. An attempt in steps also needs a final priority from the start. If it has
        # none yet, that takes a fresh timestamp (nodes/core/txn/priorities.py).
        if not attempts.has_recent_timestamp() or (
            work is not None and not (self._priority and priorities.has_timestamp(self._priority))
        ):
            await attempts.fetch_timestamp(self._deadline)
        # A single shard is its own commit group, unless the gateway must see its vote first or there is a key.
        needs_votes = len(parts) != 1 if self._round is None else self._round.needs_votes
        commit_group = attempts.choose_coordinator() if needs_votes else next(iter(parts))
        deadline = self._deadline
        if self._idempotency_key is not None:
            commit_group = ids.commit_group_of_key(self._idempotency_key.key, host.coordinators)
            deadline = host.now + int((deadline - host.now) * IDEMPOTENT_TIME_SHARE)
        record = self._begin(commit_group, list(parts))
        txn = record.txn
        if work is None:
            record.add_locks(parts)
            ended: Future[AttemptOutcome] = Future()
            wait_ms = self.request.statements[0].lock_timeout_ms
            wait_ms = wait_ms if self._round is None else self._round.lock_timeout_ms(wait_ms)
            attempt = Attempt(
                txn, self._priority, parts, deadline, host, self._on_votes, ended.resolve, lock_timeout_ms=wait_ms
            )
            attempt.orders_errors = self._round is not None
            attempts.begin(attempt)
            outcome = await ended
            self._priority = attempts.running.pop(txn).priority
        else:
            if not priorities.has_timestamp(self._priority):
                self._priority = priorities.timestamp_priority(attempts.newest_ts, txn)
            outcome = await attempt_in_steps(
                self._gateway, txn, self._priority, commit_group, record, deadline, work, self._on_votes
            )
        del self._gateway.statistics.current[txn]
        if self._checking is not None and not isinstance(outcome, Committed):
            self._checking.cancel(Unavailable("the attempt has ended"))  # its rows must not reach the next attempt
        if self.locking is not None and not isinstance(outcome, Committed):
            for directory in self.locking.spools:
                self._gateway.spool.delete(directory)
        self._record_outcome(record, outcome)
        return outcome

    def is_on_system_table(self) -> bool:
        """Returns whether the first statement uses a system table.

        The servers poll these tables, which must not look like the work of clients.
        """
        return bool(self.bound_statements) and self.bound_statements[0].reserved_table.startswith(SYSTEM_PREFIX)

    def _may_read(self, table: TableDef) -> bool:
        contexts = [statement.context for statement in self.request.statements if not statement.is_internal]
        return self._gateway.statements.authorizer.may_read(self.user, contexts[0] if contexts else None, table)

    def _begin(self, commit_group: str, shards: list[str]) -> AttemptRecord:
        """Generates the id of an attempt, tells it to the client, and returns the attempt's new trace record."""
        if self._cancelled is not None:
            raise self._cancelled
        self._txn = txn = self._gateway.attempts.new_txn_id(commit_group, self.user)
        self.id = ids.to_text(txn)
        self._results = None
        self._priority = self._priority or priorities.provisional_priority(txn)
        if self._on_started is not None:
            self._on_started(self.id)
        if self.on_attempt is not None:
            self.on_attempt(self.id)
        number = 1 if self._record is None else self._record.attempt + 1
        first = self.request.statements[0]
        # The trace keeps the cluster's own routine work apart, so that it does not displace the attempts of users.
        is_routine = (
            self.bound_statements[0].reserved_table.startswith((CANARY_TABLE, SYSTEM_PREFIX))
            or first.sql == CREATE_CANARY
            or first.appends_timestamp
        )
        self._record = self._host.trace.begin(
            txn, number, shards, self.request.statements, self._record, is_routine=is_routine
        )
        self._gateway.statistics.current[txn] = self.bound_statements
        self._record.add_plans(self.bound_statements)
        self._record.comment = self.comment
        # The request was planned before its first attempt.
        begun_us = self.begun_us if number == 1 else self._record.begun_us
        self._record.waterfall.begin(TimingKind.ONE_SHOT, "", begun_us)
        self._record.waterfall.on_planned(text_of(self.bound_statements), self._record.begun_us - begun_us)
        return self._record

    def _on_votes(self, rows: Rows, callback: Callable[[Any], None]) -> None:
        """Starts `_check` on the rows of the votes. The attempt waits for its verdict before it proposes the commit."""
        self._checking = Task(self._check(rows), callback)

    async def _check(self, rows: Rows) -> Refused | KeyBinding | None:
        """Merges and checks the rows after all shards have prepared.

        Returns a reason not to commit, or else what the commit binds to the idempotency key, or None if there is no
        key.
        """
        if outdated := self._gateway.attempts.refuse_outdated(self._txn):
            return outdated
        try:
            if self._results is None:
                self._results = await self._merge(rows)
        except StoreError as error:
            return Refused(self._txn, ids.commit_group_of(self._txn), RefusalCause.FAILED, error=error.info)
        return None if self._idempotency_key is None else self._idempotency_key.binding(sorted(rows), self._results)

    async def _merge(self, rows: Rows) -> Results:
        if self._round is not None:
            return [self._round.result(rows)]
        return await self._gateway.statements.merge(self.bound_statements, rows, self.user, self._deadline)

    def _record_outcome(self, record: AttemptRecord, outcome: AttemptOutcome) -> None:
        """Records the end of an attempt for its trace, its status and the counters."""
        attempts = self._gateway.attempts
        host = self._host
        if isinstance(outcome, Committed):
            host.counts.add(Tally.COMMITTED)
            host.trace.end(record, TxnState.COMMITTED, outcome.commit_ts)
            if not outcome.commit_ts:
                attempts.remember_outcome(record.txn, TxnState.COMMITTED, CHANGED_NOTHING)
        elif isinstance(outcome, Unknown):
            host.trace.end(record, TxnState.UNDECIDED, code=OutcomeUnknown.code, cause=outcome.reason)
        elif self._needs_steps(outcome):  # this is routine, so it does not count as an abort in the metrics
            host.trace.end(record, TxnState.ABORTED, code=TransactionAborted.code, cause=NEEDS_STEPS)
            attempts.remember_outcome(record.txn, TxnState.ABORTED, NEEDS_STEPS)
        else:
            code = "aborted"
            message = "an earlier request under the same key has its outcome"
            cause: str = GatewayCause.KEY_TAKEN
            if not isinstance(outcome, KeyConflict):
                error, cause = attempts.failure(outcome, self._may_read)
                code = error.info.code
                message = error.info.message
            host.counts.abort(cause)
            self._gateway.statistics.record_abort(self.bound_statements, self.user)
            host.trace.end(record, TxnState.ABORTED, code=code, cause=message)
            attempts.remember_outcome(record.txn, TxnState.ABORTED, message)

    def _may_retry(self, refusal: Refused) -> bool:
        """Returns whether the gateway itself makes another attempt after this refusal."""
        is_transient = refusal.cause in (
            RefusalCause.STALE,
            RefusalCause.RETIRED,
            RefusalCause.WOUNDED,
            RefusalCause.DEADLOCK,
            RefusalCause.TXN_TOO_OLD,
            RefusalCause.ENDED,
        )
        return is_transient and not is_fenced(refusal) and self._on_started is None and self._host.now < self._deadline

    async def _assign_priority(self, deadline: int) -> None:
        """Replaces the request's provisional priority with a final one, from the oracle's time, unless it has that.

        A provisional priority loses to every final one. So without this, a retry would lose even to transactions that
        began after it.
        """
        if not priorities.has_timestamp(self._priority):
            await self._gateway.attempts.fetch_timestamp(deadline)
            self._priority = priorities.timestamp_priority(self._gateway.attempts.newest_ts, self._txn)

    # -- answering

    async def _reply(self, outcome: Committed) -> Reply:
        """Returns the reply to a commit. It merges the shards' rows, unless `_check` has done that."""
        assert self._record is not None, "a commit has its attempt"
        ts = max(outcome.seen_ts, self.request.session_token)  # a session token never goes back
        reply = Reply(
            self.id,
            TxnState.COMMITTED,
            outcome.commit_ts,
            self._record.attempt,
            sorted(outcome.rows),
            results=[],
            ts=ts,
        )
        try:
            if self._results is None:
                self._results = await self._merge(outcome.rows)
            reply.results = self._results
        except StoreError:
            reply.results_lost = True  # the commit stands, whatever is wrong with its results
        if load_ts := self.request.load_ts:
            self._gateway.snapshots.on_batch(
                self.user, load_ts, self.request.statements[0], self.bound_statements[0].outcome.row_count
            )
        return reply

    async def _error(self, outcome: Aborted | Unknown | Unreachable) -> StoreError:
        """Returns the error of the last attempt. A retryable one carries the priority, if the oracle answers soon."""
        error = self._gateway.attempts.failure(outcome, self._may_read)[0]
        add_sequence_effects(error, self.bound_statements)
        if self._needs_steps(outcome):
            error = TransactionAborted(NEEDS_STEPS, retryable=True)
        if self._cancelled is not None and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            error = self._cancelled
        error.info.transaction = error.info.transaction or self.id
        if error.info.retryable and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            try:
                await self._assign_priority(min(self._deadline, self._host.now + PRIORITY_WAIT_TICKS))
            except Unavailable:
                return error
            error.info.detail = {**error.info.detail, "age": self._priority.hex()}
        return error

    async def _find_earlier(self, key: IdempotencyKey, failure: StoreError) -> KeyRecord:
        """Returns the record of an earlier request under the same key, after this one has failed.

        Raises `failure` if there is none, or if this request's own outcome is open.
        """
        if failure.info.outcome != TxnOutcome.DID_NOT_HAPPEN:
            failure.info.transaction = key.text
            raise failure
        response: Future[KeyStatusResponse] = Future()
        self._gateway.rpc.lookup_key(
            key.text, key.key, fence=False, since=0, deadline=self._deadline, callback=response.resolve
        )
        status = await response
        if status.record is None:
            failure.info.detail = {**failure.info.detail, "known_since": status.known_since}
            raise failure
        return status.record

    def _replay(self, record: KeyRecord) -> Reply:
        """Answers with the outcome that the key already has."""
        assert self._idempotency_key is not None, "only a keyed request meets a record of its key"
        response = self._idempotency_key.replay(record, self._gateway.upgraded_040_ts)
        if isinstance(response, StoreError):
            raise response
        response.ts = max(response.ts, self.request.session_token)
        return response


def _read_only() -> BadRequest:
    return BadRequest("the transaction is read only, and a statement writes or locks rows", sqlstate="25006")


def _explain_denial(error: StoreError, ts: int) -> None:
    """Adds a hint to the error of a read at the past time `ts`, if that lacks a privilege."""
    if error.info.sqlstate == "42501":
        hint = f"A read of the past needs its privileges both today and at its time, which is {ts}."
        error.info.detail = {"hint": hint, **error.info.detail}
