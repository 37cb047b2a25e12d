"""Runs a one-shot request from its arrival to its reply. Start reading at `run`.

It has two makers: an SQL session (sessions/store/requests.py), and a message of any other client (remote_requests.py).
Each admits the request, awaits `run`, and gets the reply from `reply_to`, or after a failure from `earlier_reply`.

A *one-shot* request brings all statements of its transaction at once, so it decides on that transaction's retries. Its
`StatementRun` plans them, and reads one snapshot if that suffices (executor.py). Otherwise that has the request make an
*attempt* for each run, which tries to commit under an id of its own, in one of two ways:

    plan ─┬─ read one snapshot ───────────────────────────────────────────────────────┬─ reply
          ├─ attempt in a single round (single_round.py) ── check the rows ── decide ─┤
          └─ attempt in steps (multi_step.py) ─────────────────────────────── decide ─┘

*Invariants*:
- A retry takes a new id and keeps its priority. It begins only when the last attempt certainly did not happen.
- A *single-attempt* request leaves all retries to its client. Its attempt begins only after the id was sent to the
  client. So a client that reads its connection to a clean end without seeing an id knows that no attempt began.
- Before a request with an idempotency key reports "did not happen", it asks the key's commit group, because an earlier
  copy of the request may have committed. It asks after its own failure, so it sees every commit before that.

See docs/architecture/overview.md#the-life-of-a-write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol

from nodes.core.txn import priorities
from nodes.core.txn.gateway.attempt import Aborted, Attempt, Committed, KeyConflict, Unknown, Unreachable
from nodes.core.txn.messages import WOULD_WAIT, KeyBinding, KeyRecord, KeyStatusResponse, RefusalCause, Refused
from nodes.gateway.dispatch.idempotency import IdempotencyKey, idempotency_key_of
from nodes.gateway.dispatch.retries import settle
from nodes.gateway.execution import before_commit
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.online import OnlineChange
from nodes.gateway.execution.ddl.schema_txn import wait_for_catalog
from nodes.gateway.execution.effects import add_sequence_effects, extended
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.execution.multi_step import attempt_in_steps
from nodes.gateway.execution.request_snapshot import RequestSnapshot, read_only_error
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.single_round import SingleRound
from nodes.gateway.execution.statements import Rows
from nodes.gateway.execution.transactional_ddl import TransactionalDdl, replay
from nodes.gateway.failures.errors import GatewayCause, StalePlan, is_fenced
from nodes.gateway.failures.restarts import Reason, Restart
from nodes.gateway.statistics.loops import LoopFinder
from nodes.gateway.tasks import Future, Task, deadline_after
from nodes.messages import CHANGED_NOTHING
from nodes.recorders.activity import BULK_ROWS, RequestKind, Tally
from nodes.recorders.trace import AttemptRecord, text_of
from nodes.sql.interruptions import stopped_statement
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.privileges import DENIED_WRITE
from nodes.sql.run_state import RunState
from nodes.sql.schema import TableDef
from txstore.errors import (
    NotSupported,
    OutcomeUnknown,
    StoreError,
    TransactionAborted,
    TxnOutcome,
    Unavailable,
)
from txstore.protocol import ids
from txstore.protocol.requests import (
    SPOOLED,
    PageRequest,
    Reply,
    Results,
    Statement,
    TimingKind,
    TxnState,
)
from txstore.protocol.workload import CANARY_TABLE, CREATE_CANARY, SYSTEM_PREFIX

# An attempt with a key gets this share of the time left, so that the key's commit group can still be asked.
IDEMPOTENT_TIME_SHARE = 0.8
PRIORITY_WAIT_TICKS = 10  # an error waits this long at most for the priority that it carries
ANNOUNCEMENT_WAIT_TICKS = 3  # an attempt with all its votes waits this long at most for its `AttemptWatcher`
RESULTS_MS = 5_000  # a request that has committed gets this long for its results, even after its deadline
NEEDS_STEPS = "the statement needs more than one round, so it runs again in steps; nothing happened"
AttemptOutcome = Committed | Aborted | KeyConflict | Unknown | Unreachable
Outcome = Results | Reply | KeyRecord  # of a read, of a commit, or of an earlier request with the same idempotency key


class AttemptWatcher(Protocol):
    """Gets the id of each attempt, which may commit once any returned future ends (sessions/base/channel.py)."""

    def announce(self, txn: str) -> Future[None] | None: ...


class OneShotRequest:
    """The `statements` of one request of `user`, with the state that lasts over its plans and attempts.

    It reads the latest rows, and commits if it writes. Before it runs, its maker may choose another `snapshot`, or
    `guard` the commit. `held_locks` are its client's claims of named locks, for the deadlock detector.

    `priority` is that of the client's earlier try, or b"". Only a single-attempt request, whose client does the
    retrying, has `on_started`. That sends the attempt's id to the client, or raises a StoreError.

    A request that `is_local` comes from an SQL session of this node, whose client knows nothing of attempts. So it
    fences an attempt whose outcome is unknown.
    """

    def __init__(
        self, gateway: Services, statements: list[Statement], user: int, timeout_ms: int, held_locks: list[str]
    ) -> None:
        self.statements = statements
        self.user = user
        self.timeout_ms = timeout_ms
        self.held_locks = held_locks
        self.key: IdempotencyKey | None = None
        self.load_ts = 0  # as in `Request`, if it is a batch of a load
        self.id = ""  # the id of the newest attempt
        self.is_local = False
        self.priority = b""
        self.on_started: Callable[[str], None] | None = None
        self.begun_us = gateway.host.env.clock_us()
        self.comment = ""  # of an SQL client, for the trace
        self.loops: LoopFinder | None = None  # of its SQL session
        self.read_id = ""  # its id in the list of running work, if it has no attempt
        self.begun_at = gateway.host.now  # in ticks
        self.task: Task | None = None
        self.watcher: AttemptWatcher | None = None
        self.ddl: TransactionalDdl | None = None  # if its newest attempt changes the schema
        self.locking: LockingAccess | None = None  # if it runs in steps
        self._conditions: list[Statement] = []
        self._gateway = gateway
        self._host = gateway.host
        self.deadline = deadline_after(self._host.now, timeout_ms)
        self.snapshot = RequestSnapshot(gateway, user, self.deadline, bool(held_locks))
        self._run: StatementRun | None = None  # once it is admitted
        self._fetches_spooled = False
        self._txn = b""
        self._record: AttemptRecord | None = None
        self._checking: Task | None = None  # merges and checks the rows once all shards have voted
        self._results: Results | None = None  # merged before the commit was proposed
        self._cancelled: StoreError | None = None  # the error of `cancel`
        self._round: SingleRound | None = None  # what the newest attempt runs, unless it takes steps

    def guard(self, key: str, conditions: list[Statement]) -> None:
        """Lets it commit at most once under the idempotency `key`, unless that is "", and only if the `conditions`
        hold (before_commit.py). With either, even a query commits. Raises BadRequest for a malformed key.
        """
        if key:
            self.key = idempotency_key_of(key, self.statements, self.snapshot.read_only, self.user)
        self._conditions = conditions
        self.snapshot.has_key = bool(key)
        self.snapshot.has_conditions = bool(conditions)

    @property
    def states(self) -> list[RunState]:
        return [] if self._run is None else self._run.states

    @property
    def kind(self) -> RequestKind:
        return RequestKind.READ if self.snapshot.access is not None or self._fetches_spooled else RequestKind.WRITE

    def is_bulk(self) -> bool:
        """Returns whether it changes the schema, writes many rows, or is part of a load, a dump or a paged read."""
        if self.ddl is not None or self.snapshot.as_of is not None or self.load_ts:
            return True
        rows_written = 0
        for statement in self.statements if self._run is None else self._run.statements:
            if statement.is_copy or statement.page is not None:
                return True
        if self.kind == RequestKind.WRITE:
            for state in self.states:
                if state.bound.kind == PlanKind.DDL:
                    return True
                rows_written += state.row_count
        return rows_written >= BULK_ROWS

    @property
    def snapshot_ts(self) -> int:
        """Returns the timestamp that the request reads at, or 0 if it is unknown so far or all its reads lock."""
        return self.snapshot.ts if self.locking is None else self.locking.snapshot_ts

    @property
    def online_change(self) -> OnlineChange | None:
        """Returns the schema change of its newest attempt, if that may stage entries outside of its transaction."""
        return None if self.ddl is None else self.ddl.online

    @property
    def txns(self) -> list[bytes]:
        """Returns the ids under which it may be waiting for a lock."""
        read = b"" if self.snapshot.access is None else self.snapshot.access.txn
        internal = b"" if self.online_change is None else self.online_change.internal_txn
        return [txn for txn in (self._txn, read, internal) if txn]

    def run(self, statements: list[Statement], known: StatementRun | None = None) -> Awaitable[Outcome]:
        """Runs the request's completed statements until they have read a snapshot, or have committed.

        `known` has the plan of the only one, if its session has recognized the text (known_statements.py).
        """
        reads_latest = self.snapshot.reads_latest
        run = known
        if run is None or not (reads_latest and run.complete(statements, self.deadline)):
            run = StatementRun(self._gateway, statements, self.user, self.deadline, reads_latest)
        self._run = run
        return run.run_alone(self.snapshot, partial(self._commit, run), is_retry=bool(self.priority))

    def reply_to(self, outcome: Outcome) -> Reply:
        """Returns the reply after `run`. Raises a StoreError if the key is fenced, or belongs to another request."""
        if isinstance(outcome, Reply):
            return outcome
        return self._replay(outcome) if isinstance(outcome, KeyRecord) else self._reply_to_read(outcome)

    async def earlier_reply(self, failure: StoreError) -> Reply:
        """Returns the reply to an earlier request under the same idempotency key, after this one has failed.

        Raises `failure` if there is none, or if this request's own outcome is open.
        """
        if self.snapshot.read_only and DENIED_WRITE in failure.info.detail:
            failure = read_only_error()
        if (key := self.key) is None:
            raise failure
        if failure.info.outcome != TxnOutcome.DID_NOT_HAPPEN:
            failure.info.transaction = key.text
            raise failure
        response: Future[KeyStatusResponse] = Future()
        self._gateway.rpc.lookup_key(
            key.text, key.key, fence=False, since=0, deadline=self.deadline, callback=response.resolve
        )
        status = await response
        if status.record is None:
            failure.info.detail = {**failure.info.detail, "known_since": status.known_since}
            raise failure
        return self._replay(status.record)

    def cancel(self, error: StoreError, is_awaited: bool) -> None:
        """Stops the request's work on all nodes.

        A commit that may have been proposed goes on. `is_awaited` says that the client still waits for the outcome.
        """
        self._cancelled = error
        self.snapshot.is_cancelled = True
        if self.task is not None:
            self.task.cancel(error)
        if (attempt := self._gateway.attempts.running.get(self._txn)) is not None:
            attempt.cancel(is_awaited)

    async def _leave_pages_to_client(self) -> StoreError:
        """Returns the retryable error of a single attempt that was too large for the shards.

        The client's retry keeps its priority, by which remote_requests.py knows that it must run in pages.
        """
        await self._assign_priority(self.deadline)
        self._gateway.large_writes.append(self.priority)
        return TransactionAborted(NEEDS_STEPS, retryable=True, transaction=self.id, detail={"age": self.priority.hex()})

    # -- reading

    def spooled_page(self) -> PageRequest | None:
        """Returns the page that the request asks for, if that needs `fetch_spooled` in place of `run`."""
        page = self.statements[0].page
        return page if page is not None and page.after.startswith(SPOOLED) else None

    async def fetch_spooled(self, page: PageRequest) -> Reply:
        """Answers with the next page of an earlier result, which some node keeps in temporary files."""
        self._fetches_spooled = True
        result: Results = await self._gateway.spool.fetch(page, self.user, self.deadline)
        ts = self.snapshot_ts
        if ts:  # the client may go on with its snapshot afterwards
            self._gateway.snapshots.hold(ts)
        return Reply("", TxnState.COMMITTED, commit_ts=0, attempts=0, shards=[], results=[result], ts=ts)

    def _reply_to_read(self, results: Results) -> Reply:
        gateway = self._gateway
        access = self.snapshot.access
        assert access is not None, "it has read a snapshot"
        if not self.is_on_system_table():
            self._host.counts.add(Tally.READ)
        if (as_of := self.snapshot.as_of) is not None:
            ts = as_of.ts
            rows = sum([state.row_count for state in self.states])
            gateway.snapshots.on_read(self.user, ts, self.statements[0], rows, access.bytes_read)
        else:  # the snapshot has no timestamp if no shard was read
            ts = access.ts or gateway.attempts.newest_ts
        return Reply(
            "", TxnState.COMMITTED, commit_ts=0, attempts=0, shards=sorted(access.shards), results=results, ts=ts
        )

    # -- writing

    async def _commit(self, run: StatementRun, single: SingleRound | None) -> Reply | KeyRecord:
        """Makes one attempt with the plans of `run`, in a `single` round or else in steps, and returns the reply.

        Returns the key's record if an earlier request has the key. Raises Restart, StalePlan or a StoreError, after
        which `run` may restart.
        """
        self._round = single
        outcome = await self._attempt(run, single)
        if isinstance(outcome, Committed):
            return await self._reply(outcome)
        if isinstance(outcome, KeyConflict):
            return outcome.key_record
        if self._needs_steps(outcome) and self.on_started is None:  # otherwise the client makes the next attempt
            raise Restart(Reason.NEEDS_STEPS)
        if isinstance(outcome, Aborted) and self._may_retry(outcome.refusal):
            if outcome.refusal.cause in (RefusalCause.STALE, RefusalCause.RETIRED):
                raise StalePlan(outcome.refusal.version)
            await self._assign_priority(self.deadline)
            raise Restart(Reason.ABORTED)
        error = await self._error(outcome)
        if self.on_started is not None and run.may_use_pages(error):
            raise await self._leave_pages_to_client()
        # An idempotency key lets the client repeat the request instead.
        if self.is_local and error.info.outcome == TxnOutcome.UNKNOWN and self.key is None:
            return await self._with_results(await settle(self._gateway.rpc, self.id, self.user, error))
        raise error

    async def _with_results(self, reply: Reply) -> Reply:
        """Adds the results to the reply of an attempt whose commit only a fence has revealed.

        They were merged before the decision, unless one shard has committed by itself. That shard keeps the rows with
        the outcome, and answers a repeat of the attempt's message with them.
        """
        if self._results is None and self._round is not None:
            attempts = self._gateway.attempts
            ended: Future[AttemptOutcome] = Future()
            deadline = deadline_after(self._host.now, RESULTS_MS)
            parts = self._round.parts
            attempts.begin(
                Attempt(self._txn, self.priority, parts, deadline, self._host, self._on_votes, ended.resolve)
            )
            outcome = await ended
            del attempts.running[self._txn]
            return await self._reply(outcome) if isinstance(outcome, Committed) else reply
        if self._results is not None:
            reply.results = self._results
            reply.results_lost = False
        return reply

    async def _run_in_steps(self, run: StatementRun, announced: Future[None] | None, access: LockingAccess) -> None:
        """Is the body of an attempt in steps: it runs the statements and the checks, and keeps the results."""
        self.locking = access
        self.ddl = None
        # Only an SQL client does not see `commit_ts`, which others may use even if nothing was written.
        access.session.needs_decision = not self.is_local or self._needs_coordinator()
        statements = run.statements
        now_us = run.now_us
        is_ddl = self.states[0].bound.kind == PlanKind.DDL
        if is_ddl:
            results = await self._begin_ddl(access).run(statements, now_us, self.deadline, is_whole_txn=True)
        else:
            on_planned = partial(self._on_planned, run, access.session.txn)
            replay_ddl = partial(replay, partial(self._begin_ddl, access))
            results = await run.for_attempt().run(access, now_us, on_planned, replay_ddl)
        await self._before_commit(access, now_us, None if is_ddl else statements[0])
        if access.notices or access.fired_effects:
            results[-1] = extended(results[-1], access.notices, access.fired_effects)
        if announced is not None:
            await announced
        self._results = results

    def _needs_coordinator(self) -> bool:
        return self.key is not None or self.states[0].bound.kind == PlanKind.DDL

    def _begin_ddl(self, access: LockingAccess) -> TransactionalDdl:
        self.ddl = ddl = TransactionalDdl(self._gateway, access, self.user)
        return ddl

    async def _before_commit(self, access: LockingAccess, now_us: int, last: Statement | None) -> None:
        """Runs the deferred checks and the request's conditions, and the last steps of its schema changes."""
        try:
            await before_commit.check(self._gateway, access, self.user, self.deadline, self._conditions, now_us, last)
        except NotSupported as error:
            # If a deferred trigger needs an advisory lock, the whole request comes again. The lock's key may be a new
            # id, so the next run gets the same values from its sequences.
            if (stopped := stopped_statement(error.info)) is not None:
                error.info.statement = 0
                stopped.drawn = self.states[0].drawn
            raise
        if self.ddl is not None:
            await self.ddl.before_commit(self.deadline)

    def _needs_steps(self, outcome: AttemptOutcome) -> bool:
        """Returns whether a single round has failed for a reason that steps may overcome."""
        return isinstance(outcome, Aborted) and self._round is not None and self._round.needs_steps(outcome)

    def _on_planned(self, run: StatementRun, txn: bytes, states: list[RunState]) -> None:
        """Records the plans that the attempt `txn` is about to run in steps."""
        refuse_locks_on_system_tables(states, self.user)
        if txn in self._gateway.statistics.current:  # the attempt may have ended while it waited for the catalog
            run.states = self._gateway.statistics.current[txn] = states

    async def _attempt(self, run: StatementRun, single: SingleRound | None) -> AttemptOutcome:
        """Runs the commit protocol once, under a new id (nodes/core/txn/gateway/attempt.py).

        The attempt sends the `single` round to the shards, or else runs its steps first.
        """
        gateway = self._gateway
        attempts = gateway.attempts
        host = self._host
        if not attempts.has_recent_timestamp():  # for the id
            await attempts.fetch_timestamp(self.deadline)
        # A single shard is its own commit group, unless there is a key.
        shards = [] if single is None else list(single.parts)
        commit_group = shards[0] if len(shards) == 1 else attempts.choose_coordinator()
        deadline = self.deadline
        if self.key is not None:
            commit_group = ids.commit_group_of_key(self.key.key, host.coordinators)
            deadline = host.now + int((deadline - host.now) * IDEMPOTENT_TIME_SHARE)
        first = self.states[0]
        anchor = 0 if single is not None or self._needs_coordinator() else gateway.statements.only_shard(first)
        txn = attempts.new_txn_id(commit_group, self.user, anchor)
        announced = None if self.watcher is None else self.watcher.announce(ids.to_text(txn))
        if announced is not None and commit_group in shards:  # all other attempts wait only before their commit
            await announced
        record = self._begin(txn, shards)
        if single is not None:
            record.add_locks(single.parts)
            ended: Future[AttemptOutcome] = Future()
            single.probes &= self.on_started is None  # a client's next attempt would probe again
            on_votes = partial(self._on_votes, announced=announced)
            attempts.begin(single.attempt(txn, self.priority, deadline, host, on_votes, ended.resolve))
            outcome = await ended
            self.priority = attempts.running.pop(txn).priority
            if single.accesses and not self._needs_steps(outcome):
                gateway.statistics.record_fragments(single.accesses)
        else:
            body = partial(self._run_in_steps, run, announced)
            try:
                outcome = await attempt_in_steps(
                    gateway, txn, self.priority, commit_group, record, deadline, body, self._on_votes
                )
            finally:
                if self.locking is not None:  # a retry keeps the priority that the first step has got
                    self.priority = min(self.priority, self.locking.session.priority)
        del gateway.statistics.current[txn]
        is_committed = isinstance(outcome, Committed)
        if self._checking is not None and not is_committed:
            self._checking.cancel(Unavailable("the attempt has ended"))  # its rows must not reach the next attempt
        if self.locking is not None and not is_committed:
            for directory in self.locking.spools:
                gateway.spool.delete(directory)
        self._record_outcome(record, outcome)
        if self.ddl is not None and single is None:
            if self.ddl.online is not None:
                self.ddl.online.on_ended(is_committed)
            if is_committed:
                await wait_for_catalog(gateway, self.deadline)
        return outcome

    def is_on_system_table(self) -> bool:
        """Returns whether the first statement uses a system table.

        The servers poll these tables, which must not look like the work of clients.
        """
        states = self.states
        return bool(states) and states[0].bound.reserved_table.startswith(SYSTEM_PREFIX)

    def _may_read(self, table: TableDef) -> bool:
        contexts = [statement.context for statement in self.statements if not statement.is_internal]
        return self._gateway.statements.authorizer.may_read(self.user, contexts[0] if contexts else None, table)

    def _begin(self, txn: bytes, shards: list[str]) -> AttemptRecord:
        """Tells the id of an attempt to the client, and returns the attempt's new trace record."""
        if self._cancelled is not None:
            raise self._cancelled
        self._txn = txn
        self.id = ids.to_text(txn)
        self._results = None
        self.priority = self.priority or priorities.provisional_priority(txn)
        if self.on_started is not None:
            self.on_started(self.id)
        number = 1 if self._record is None else self._record.attempt + 1
        first = self.statements[0]
        states = self.states
        # The trace keeps the cluster's own routine work apart, so that it does not displace the attempts of users.
        is_routine = (
            states[0].bound.reserved_table.startswith((CANARY_TABLE, SYSTEM_PREFIX))
            or first.sql == CREATE_CANARY
            or first.appends_timestamp
        )
        self._record = self._host.trace.begin(txn, number, shards, self.statements, self._record, is_routine=is_routine)
        self._gateway.statistics.current[txn] = states
        self._record.add_plans(states)
        self._record.comment = self.comment
        # The request was planned before its first attempt.
        begun_us = self.begun_us if number == 1 else self._record.begun_us
        self._record.waterfall.begin(TimingKind.ONE_SHOT, "", begun_us)
        self._record.waterfall.on_planned(text_of(states), self._record.begun_us - begun_us)
        return self._record

    def _on_votes(self, rows: Rows, callback: Callable[[Any], None], announced: Future[None] | None = None) -> None:
        """Starts `_check` on the rows of the votes. The attempt waits for its verdict before it proposes the commit."""
        self._checking = Task(self._check(rows, announced), callback)

    async def _check(self, rows: Rows, announced: Future[None] | None) -> Refused | KeyBinding | None:
        """Merges and checks the rows after all shards have prepared, and waits until the attempt is `announced`.

        Returns a reason not to commit, or else what the commit binds to the idempotency key, or None if there is no
        key.
        """
        txn = self._txn
        gateway = self._gateway
        if outdated := gateway.attempts.refuse_outdated(txn):
            return outdated
        try:
            results = await self._results_of(rows)
            # Prepared shards hold up snapshot reads. So after a short time, the request goes on waiting in steps.
            if announced is not None and not await gateway.deadlines.ends_within(announced, ANNOUNCEMENT_WAIT_TICKS):
                return Refused(txn, ids.commit_group_of(txn), RefusalCause.FAILED, error=WOULD_WAIT)
        except StoreError as error:
            return Refused(txn, ids.commit_group_of(txn), RefusalCause.FAILED, error=error.info)
        return None if self.key is None else self.key.binding(sorted(rows), results)

    async def _results_of(self, rows: Rows) -> Results:
        """Returns the results of the newest attempt. Those of a single round come from the `rows` of its shards."""
        if self._results is None:
            assert self._round is not None, "steps keep their results"
            self._results = await self._round.results_of(rows, self.user, self.deadline)
        return self._results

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
            self._gateway.statistics.record_abort(self.states, self.user)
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
        return is_transient and not is_fenced(refusal) and self.on_started is None and self._host.now < self.deadline

    async def _assign_priority(self, deadline: int) -> None:
        """Replaces the request's provisional priority with a final one, from the oracle's time, unless it has that.

        A provisional priority loses to every final one. So without this, a retry would lose even to transactions that
        began after it.
        """
        if not priorities.has_timestamp(self.priority):
            await self._gateway.attempts.fetch_timestamp(deadline)
            self.priority = priorities.timestamp_priority(self._gateway.attempts.newest_ts, self._txn)

    # -- answering

    async def _reply(self, outcome: Committed) -> Reply:
        """Returns the reply to a commit. It merges the shards' rows, unless `_check` has done that."""
        assert self._record is not None, "a commit has its attempt"
        ts = self._gateway.attempts.session_token(outcome)
        reply = Reply(
            self.id,
            TxnState.COMMITTED,
            outcome.commit_ts,
            self._record.attempt,
            sorted(outcome.rows),
            results=[],
            ts=ts,
        )
        # The time of a request that has committed must not run out while its rows are merged.
        self.deadline = max(self.deadline, deadline_after(self._host.now, RESULTS_MS))
        try:
            reply.results = await self._results_of(outcome.rows)
        except StoreError:
            reply.results_lost = True  # the commit stands, whatever is wrong with its results
        return reply

    async def _error(self, outcome: Aborted | Unknown | Unreachable) -> StoreError:
        """Returns the error of the last attempt. A retryable one carries the priority, if the oracle answers soon."""
        error = self._gateway.attempts.failure(outcome, self._may_read)[0]
        add_sequence_effects(error, self.states)
        if self._needs_steps(outcome):
            error = TransactionAborted(NEEDS_STEPS, retryable=True)
        if self._cancelled is not None and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            error = self._cancelled
        error.info.transaction = error.info.transaction or self.id
        if error.info.retryable and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            try:
                await self._assign_priority(min(self.deadline, self._host.now + PRIORITY_WAIT_TICKS))
            except Unavailable:
                return error
            error.info.detail = {**error.info.detail, "age": self.priority.hex()}
        return error

    def _replay(self, record: KeyRecord) -> Reply:
        """Answers with the outcome that the key already has."""
        assert self.key is not None, "only a keyed request meets a record of its key"
        response = self.key.replay(record, self._gateway.upgraded_040_ts)
        if isinstance(response, StoreError):
            raise response
        return response
