"""Holds this gateway's open interactive transactions (docs/architecture/transactions.md#interactive-transactions).

A transaction is *interactive* if its client keeps it open over several *calls*: statements, savepoints, and at last a
commit or a rollback. Each call is a method of `InteractiveTxn`, which runs one at a time. An SQL session lives in this
process, and uses these methods itself.

Any other client is *remote*: its calls are messages to any node, which `InteractiveTxns` forwards to the gateway that
generated the id. That gateway keeps the last answer, so that the client can repeat a numbered call.

As in PostgreSQL, a failed statement changes nothing, and only a rollback, whole or to a savepoint, may follow. A
transaction is rolled back when it is idle for `interactive_idle_ms` or reaches `txn_timeout_ms`. Recent outcomes are
remembered for late calls; a read-only commit has no other record.

*Invariants*: a transaction that ends with any error but OutcomeUnknown never commits. This gateway never reports both a
successful fence and a commit for a read-only transaction.

*Left out*: idempotency keys.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.entries import FENCED
from nodes.core.txn.gateway.attempt import Aborted, Committed, Unknown, Unreachable
from nodes.core.txn.gateway.session import SessionState, TxnSession
from nodes.core.txn.priorities import provisional_priority
from nodes.gateway.authorization.ownership import ownership_error
from nodes.gateway.copy_requests import with_insert
from nodes.gateway.dispatch.forwarding import Forwarder
from nodes.gateway.dispatch.retries import send_fence, settle
from nodes.gateway.execution import before_commit
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.schema_txn import CATALOG_WAIT_TICKS, wait_for_catalog
from nodes.gateway.execution.effects import has_last_writes
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.execution.multi_step import CANCELLED, commit_steps, refuse_if_outdated
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.transactional_ddl import TransactionalDdl, replay
from nodes.gateway.failures.errors import GatewayCause, txn_timed_out
from nodes.gateway.statistics.loops import LoopFinder
from nodes.gateway.tasks import Future, Task, deadline_after
from nodes.messages import CHANGED_NOTHING, GatewayStatusResponse
from nodes.recorders.activity import BULK_ROWS, TIMED_OUT, RequestKind, Tally, outcome_of
from nodes.recorders.passwords import without_password
from nodes.recorders.trace import STATEMENT_CHARACTERS, STATEMENTS_KEPT, text_of
from nodes.sql.interruptions import stopped_statement
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.run_state import RunState
from nodes.sql.schema import CATALOG_TABLE
from txstore.errors import (
    BadRequest,
    Conflict,
    ErrorInfo,
    NotFound,
    NotSupported,
    OutcomeUnknown,
    SnapshotTooOld,
    StoreError,
    TooManyRequests,
    TransactionAborted,
    TxnOutcome,
    Unavailable,
)
from txstore.protocol import ids
from txstore.protocol.effects import EffectKind, compacted
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import (
    Isolation,
    NamedLockWait,
    OpenTxnInfo,
    Reply,
    Result,
    Results,
    Statement,
    StatementContext,
    TimingKind,
    TxnState,
)

MAX_SAVEPOINTS = 100  # of a remote client; those of an SQL session count against its user's memory
CallResult = Reply | Results | StoreError
Respond = Callable[[CallResult], None]
# These limit the transactions of remote clients, as SQL servers limit connections. An SQL session always gets its own.
MAX_OPEN = 4_000
MAX_OPEN_PER_USER = 1_000  # user 0, a program that holds the cluster secret, has no limit of its own
MAX_OUTCOMES = 1_000  # of ended transactions, kept for late calls
RELEASE_MS = 600_000  # a rollback to a savepoint that takes longer aborts the transaction
BEGIN_MS = 10_000  # a new transaction waits this long for its timestamp


class _NumberedCall:
    """A call of a remote client with the number `seq`. Each repeat of it gets the same answer."""

    def __init__(self, seq: int, op: int) -> None:
        self.seq = seq
        self.op = op
        self._response: CallResult | None = None
        self._waiting: list[Respond] = []

    def add_caller(self, callback: Respond) -> None:
        if self._response is None:
            self._waiting.append(callback)
        else:
            callback(self._response)

    def on_answer(self, response: CallResult) -> None:
        self._response = response
        while self._waiting:
            self._waiting.pop(0)(response)


class InteractiveTxn:
    """One open transaction, which runs one call of its client at a time.

    `txn` is its id, and `id` the same as text. `session` sends its steps to the shards, and `record` is its trace. Once
    it `is_done`, `outcome` has the reply to its commit, or the error that ended it.

    A call that may wait passes its answer or its StoreError to a `callback`. The others raise their errors.
    """

    def __init__(self, registry: InteractiveTxns, txn: bytes, priority: bytes, is_remote: bool) -> None:
        self._registry = registry
        self._host = host = registry.host
        self.txn = txn
        self.id = ids.to_text(txn)
        self.user = ids.owner_of(txn)
        self.session = TxnSession(
            txn, priority, ids.commit_group_of(txn), host, on_lost=lambda refusal: self._on_outcome(Aborted(refusal))
        )
        self.session.is_interactive = True
        self.record = host.trace.begin(txn, attempt=1, shards=[], statements=[], before=None)
        if is_remote:
            self.record.waterfall.pause(self.record.begun_us)
        self.loops: LoopFinder | None = None  # of its SQL session
        self._access = LockingAccess(host, self.session, self.record)
        self.begun_at = self.used_at = host.now  # the ticks of its begin and of its last answer
        self.last: list[str] = []  # the texts of its current or last statements, cut short, for reports
        self.numbered: _NumberedCall | None = None  # the last call that a remote client has numbered
        self.held_locks: list[str] = []  # its client's claims of named locks, as of the last call
        self.lock_wait: NamedLockWait | None = None  # the named lock that its client waits for, likewise
        self.is_busy = False  # a call is running
        self.is_done = False
        self.has_timed_out = False  # its SQL session has given up a statement at `statement_timeout`
        self.skips_queue = False  # the deadlock detector lets its client pass the other waiters of that lock
        self.may_idle = False  # `interactive_idle_ms` does not apply, because its SQL session has its own timeouts
        self.outcome: Reply | StoreError | None = None
        self.last_states: list[RunState] = []  # of an SQL session's last call, after they have run
        self._last_bound: BoundStatement | None = None  # a remote client's, which has its database for the totals
        self.is_remote = is_remote  # its calls come as messages; an SQL session notes the client's pauses itself
        self._is_failed = False  # a statement has failed, so only a rollback may follow
        self._last_failure: ErrorInfo | None = None  # of a statement; a rollback to a savepoint keeps it
        self._now_us = host.clock_ms() * 1000  # now() is the same in all its statements, as in PostgreSQL
        self._context: StatementContext | None = None  # of the client's last statement
        self._repeatable_ts = 0  # its snapshot under REPEATABLE READ, which the first statement chooses
        self._task: Task | None = None
        self._ddl: TransactionalDdl | None = None
        self._waiting: list[Respond] = []  # the callbacks that get the answer to the running call

    @property
    def rows_written(self) -> int:
        return self._access.rows_written

    @property
    def has_due_checks(self) -> bool:
        """Returns whether checks of constraints that are not deferred still wait.

        Only a COPY leaves such checks, because a later part of it may add a missing parent (`LockingAccess.defer`).
        """
        return not all(map(self._access.is_deferred, self._access.deferred))

    @property
    def snapshot_ts(self) -> int:
        """Returns the timestamp of the snapshot that it still needs, or 0."""
        return self._repeatable_ts or self._access.snapshot_ts

    # -- calls of the client

    @property
    def may_roll_back(self) -> bool:
        """Returns True until a commit may have been proposed or, for a read-only transaction, reported."""
        attempt = self._registry.attempts.running.get(self.txn)
        return self.session.state != SessionState.DONE if attempt is None else attempt.may_be_withdrawn

    def run(
        self,
        statements: list[Statement],
        timeout_ms: int,
        held_locks: list[str],
        callback: Respond,
        known: StatementRun | None = None,
    ) -> None:
        """Runs the statements atomically, and answers with their results. `known` is as in `OneShotRequest.run`."""
        if not self._begin_call(held_locks, callback):
            return
        try:
            self._refuse_if_failed("go back to a savepoint, or roll back")
            self._registry.gateway.admit(statements, timeout_ms)
        except StoreError as error:
            self._respond(error)
            return
        self._access.returns_effects = True
        self.last = self.record.add_statements(statements)[:STATEMENTS_KEPT]
        begun_us = self._host.env.clock_us()
        self.record.waterfall.begin(TimingKind.STATEMENT, self.last[0], begun_us)
        for statement in statements:
            # This is rounded down to whole milliseconds, like now(). Otherwise the now() of a later transaction could
            # lie before it.
            statement.statement_us = statement.statement_us or begun_us // 1000 * 1000
            if not statement.is_internal:
                self._context = statement.context
        running = self._run(statements, known, begun_us, deadline_after(self._host.now, timeout_ms))
        self._task = Task(running, partial(self._on_executed, begun_us))

    def report_wait(self, held_locks: list[str], wait: NamedLockWait | None) -> bool:
        """Tells the deadlock detector for which named lock the client waits, until its next call.

        Returns True if the client should pass the lock's other waiters.
        """
        self._accept_call()
        self.held_locks = held_locks
        self.lock_wait = wait
        skips_queue = self.skips_queue
        self.skips_queue = False
        return skips_queue

    def end_of_call(self) -> Future[None]:
        """Returns a future that ends when the running call is answered."""
        ended: Future[None] = Future()
        self._waiting.append(lambda response: ended.resolve())
        return ended

    def _accept_call(self) -> None:
        """Raises a StoreError if the transaction has ended, or another call is running."""
        if self.outcome is not None:
            raise _not_open(self.txn, self.outcome)
        if self.is_busy:
            raise _busy()
        self.lock_wait = None
        self.used_at = self._host.now

    def _begin_call(self, held_locks: list[str], callback: Respond) -> bool:
        """Returns whether a call that needs the shards may run, and must lead to `_respond`. If not, it is answered."""
        try:
            self._accept_call()
        except StoreError as error:
            callback(error)
            return False
        self.is_busy = True
        self.held_locks = held_locks
        self._waiting = [callback]
        if not self._is_failed:
            self.session.abort_if_split(self._host.shards.retired)
        return not self.is_done

    def _refuse_if_failed(self, advice: str) -> None:
        if self._is_failed:
            raise TransactionAborted(f"a statement of the transaction failed: {advice}", sqlstate="25P02")

    def _respond(self, response: CallResult) -> None:
        """Ends the running call, and gives everybody who waits for it the answer."""
        if isinstance(response, StoreError):
            response.info.transaction = response.info.transaction or self.id
        self.is_busy = False
        self.used_at = self._host.now
        waiting = self._waiting
        self._waiting = []
        for callback in waiting:
            callback(response)

    # -- statements

    def may_read_beside(self, query: BoundStatement) -> bool:
        """Returns whether a query under READ COMMITTED may run outside this transaction, because it cannot meet any of
        its writes.
        """
        return not (self.is_done or self.is_busy or self._is_failed or self._access.has_written_for(query))

    def note_query(self, sql: str, query: RunState, begun_us: int) -> None:
        """Records a query that has run beside the transaction, for the trace and the list of running work."""
        # The text still has its comments, which may be statements with a password.
        self.last = [without_password(sql[:STATEMENT_CHARACTERS])]
        self.record.add_statement(self.last[0], query.bound.caller.database)
        self.record.add_plans([query])
        self.record.waterfall.add_read_beside(query.bound.text, begun_us, self._host.env.clock_us())

    async def _run(
        self, statements: list[Statement], known: StatementRun | None, begun_us: int, deadline: int
    ) -> Results:
        """Plans and runs the statements of one call. Under REPEATABLE READ, they get the transaction's snapshot."""
        gateway = self._registry.gateway
        access = self._access
        if statements[0].is_copy:
            statements = await with_insert(gateway, statements, self.user, deadline)
        reads_latest = statements[0].isolation is not Isolation.REPEATABLE_READ
        run = known
        if run is None or not (reads_latest and access.catalog is None and run.complete(statements, deadline)):
            run = StatementRun(gateway, statements, self.user, deadline, reads_latest)
            await run.plan(self._now_us, access.catalog)
        states = run.states
        self.record.waterfall.on_planned(text_of(states), self._host.env.clock_us() - begun_us)
        if not reads_latest and not self._repeatable_ts:
            await gateway.attempts.fetch_timestamp(deadline)
            self._repeatable_ts = gateway.attempts.newest_ts
        outage = self._host.disk_outage
        if outage is not None and not all(state.bound.reads_only for state in states):
            raise StoreError.of(outage)
        access.allows_buffering = _allows_buffering(statements, states[0].bound)
        access.note_locking(statements[0])
        access.repeatable_ts = 0 if reads_latest else self._repeatable_ts
        try:
            if access.buffered and not access.allows_buffering:
                await access.flush(deadline)
            if states[0].bound.kind != PlanKind.DDL:
                return await run.run(access, self._now_us, self._on_planned, partial(replay, self._begin_ddl))
            self._on_planned(states)
            return await self._begin_ddl().run(statements, self._now_us, deadline)
        except SnapshotTooOld as error:
            if reads_latest:
                raise
            hint = "The statement has changed nothing. Run its transaction again."
            message = "could not serialize access, because the transaction's snapshot is too old"
            raise Conflict(message, detail={"more": str(error), "hint": hint}) from None
        finally:
            access.repeatable_ts = 0

    def _begin_ddl(self) -> TransactionalDdl:
        """Returns the runner of this transaction's schema changes, which the first of them creates."""
        if self._ddl is None:
            self._ddl = TransactionalDdl(self._registry.gateway, self._access, self.user)
            self._ddl.on_planned = self._on_planned
        return self._ddl

    def _on_planned(self, states: list[RunState]) -> None:
        """Records the plans that are about to run. Raises a StoreError if they would take a forbidden lock."""
        _refuse_catalog_locks(states)
        refuse_locks_on_system_tables(states, self.user)
        self._registry.gateway.statistics.current[self.txn] = states
        self.record.add_plans(states)
        if self.is_remote and states:
            self._last_bound = states[0].bound

    def _on_executed(self, begun_us: int, results: Results | StoreError) -> None:
        """Counts the statements of a call, and answers it.

        An error marks the transaction as failed, so that only a rollback may follow. A `StoppedStatement` does not.
        """
        self.session.abort_if_split(self._host.shards.retired)  # the node may have learnt of it meanwhile
        statistics = self._registry.gateway.statistics
        states = statistics.current.pop(self.txn, [])
        self.last_states = [] if self.is_remote else states
        now_us = self._host.env.clock_us()
        stopped = stopped_statement(results.info) if isinstance(results, StoreError) else None
        if stopped is not None and not self.is_done:
            if stopped.needs_lock:
                self.record.waterfall.wait_for_advisory_lock(now_us)
            self._respond(results)  # the statement is undone; its session provides what it lacks, and sends it again
            return
        self.record.waterfall.end(now_us)
        seconds = (now_us - begun_us) / 1e6
        statistics.record_run(states, self.user, self.id, seconds, isinstance(results, StoreError), self.loops)
        if isinstance(results, StoreError):
            statistics.record_abort(states, self.user)
        if self.is_done:
            return
        if isinstance(results, StoreError):
            self._is_failed = True
            self._last_failure = results.info
            results.info.retryable = False  # repeating the call cannot help a failed transaction
        self._respond(results)

    # -- savepoints

    def savepoint(self, name: str) -> None:
        self._accept_call()
        self._refuse_if_failed("no savepoint is made")
        if not name or len(name) > 63:  # PostgreSQL's limit; longer names are left to internal savepoints
            raise BadRequest("a savepoint has a name of 1 to 63 characters", sqlstate="42602")
        if self.is_remote and name not in self.session.savepoints and len(self.session.savepoints) >= MAX_SAVEPOINTS:
            raise BadRequest(f"at most {MAX_SAVEPOINTS} savepoints are kept", sqlstate="54000")
        self._access.savepoint(name)

    def roll_back_to(self, name: str) -> None:
        """Returns to a savepoint, after which even a failed transaction may go on."""
        self._accept_call()
        if name not in self.session.savepoints:
            raise BadRequest(f"savepoint {name[:63]!r} does not exist", sqlstate="3B001")
        # As in PostgreSQL, a rollback does not undo nextval and setval.
        drawn = [effect for effect in self._access.effects if effect.kind in (EffectKind.NEXTVAL, EffectKind.SETVAL)]
        self._access.rollback_to(name)
        self._access.effects = compacted(self._access.effects + drawn)
        self._is_failed = False

    def release_since(self, name: str, held_locks: list[str], callback: Respond) -> None:
        """Releases the locks that statements below SERIALIZABLE have taken since a savepoint. Call it right after
        `roll_back_to`. It waits for no lock, but the shards may first have to undo many rows.
        """
        if self._begin_call(held_locks, callback):
            deadline = deadline_after(self._host.now, RELEASE_MS)
            self._task = Task(self._access.release_since(name, deadline), self._on_released)

    def _on_released(self, error: StoreError | None) -> None:
        if not self.is_done:
            self._respond([] if error is None else error)

    # -- the end

    def commit(
        self,
        conditions: list[Statement],
        timeout_ms: int,
        lock_timeout_ms: int,
        held_locks: list[str],
        callback: Respond,
    ) -> None:
        """Runs what must precede the commit, such as deferred checks and the client's `conditions`, and commits.

        It answers with a Reply. `lock_timeout_ms` limits each wait of these checks, unless it is 0.
        """
        if isinstance(self.outcome, Reply):  # the user of an SQL session has committed it by its id
            callback(self.outcome)
            return
        if not self._begin_call(held_locks, callback):
            return
        deadline = deadline_after(self._host.now, timeout_ms)
        self._access.returns_effects = False
        self.session.lock_timeout_ms = lock_timeout_ms
        self.record.waterfall.begin(TimingKind.COMMIT, "", self._host.env.clock_us())
        if self._is_failed:
            reason = "a statement of the transaction failed, so it was rolled back"
            self._roll_back(TransactionAborted(reason, sqlstate="25P02"), GatewayCause.ROLLED_BACK)
            return
        access = self._access
        if self._ddl is not None:
            self._task = Task(
                self._check_with_ddl(self._ddl, conditions, deadline), partial(self._on_checked, deadline)
            )
        elif conditions or access.deferred or access.buffered or has_last_writes(self._registry.gateway, access):
            checking = before_commit.check_and_prepare(
                self._registry.gateway, self._access, self.user, deadline, conditions, self._now_us
            )
            self._task = Task(checking, partial(self._on_checked, deadline))
        else:
            self._commit(deadline)

    async def _check_with_ddl(self, ddl: TransactionalDdl, conditions: list[Statement], deadline: int) -> None:
        await before_commit.check(self._registry.gateway, self._access, self.user, deadline, conditions, self._now_us)
        await ddl.before_commit(deadline)

    def _on_checked(self, deadline: int, error: StoreError | None) -> None:
        if not self.is_done:
            if error is None:
                self._commit(deadline)
            else:
                self._roll_back(error, GatewayCause.ROLLED_BACK)

    def _commit(self, deadline: int) -> None:
        gateway = self._registry.gateway
        validate = partial(refuse_if_outdated, gateway.attempts, self.txn)
        commit_steps(gateway, self.session, deadline, validate, self._on_outcome)

    def _on_outcome(self, result: Committed | Aborted | Unknown | Unreachable) -> None:
        """Ends the transaction after its commit has ended, or after a shard has aborted it."""
        if isinstance(result, Committed):
            if result.rows:  # a transaction that has used no shard has nothing to commit
                self._host.counts.add(Tally.COMMITTED)
            token = self._registry.attempts.session_token(result)
            self._end(Reply(self.id, TxnState.COMMITTED, result.commit_ts, 1, self.record.shards, results=[], ts=token))
            return
        may_read = partial(self._registry.gateway.statements.authorizer.may_read, self.user, self._context)
        error, cause = self._registry.attempts.failure(result, may_read)
        if error.info.outcome == TxnOutcome.DID_NOT_HAPPEN and cause != FENCED:  # a retry can keep this priority
            error.info.detail = {**error.info.detail, "age": self.session.priority.hex()}
        self._end(error, cause)

    def roll_back(self) -> None:
        """Rolls back, even while a statement runs. It does nothing once the transaction has ended, or may commit."""
        if not self.is_done and (not self.is_busy or self.may_roll_back):
            to_running_call = TransactionAborted("it was rolled back meanwhile", sqlstate="25P01")
            self._roll_back(TransactionAborted("it was rolled back"), GatewayCause.ROLLED_BACK, to_running_call)

    def interrupt_commit(self) -> None:
        """Aborts the transaction unless it has committed. Either way, the answer to `commit` has the true outcome."""
        self._registry.on_fenced(self.txn)
        if not self.is_done:
            send_fence(self._registry.gateway.rpc, self.id, self.user)

    def expire(self, error: StoreError) -> None:
        """Rolls back a transaction that has been idle or open for too long."""
        assert self.may_roll_back, "a commit has a deadline of its own"
        self._roll_back(error, GatewayCause.IDLE)

    def end_fenced(self) -> None:
        """Rolls back a transaction that somebody has fenced."""
        assert self.may_roll_back, "a commit learns of a fence from its commit group"
        reason = "the transaction was fenced while it was open: it is rolled back and will never be committed"
        self._roll_back(TransactionAborted(reason), FENCED)

    def _roll_back(self, result: StoreError, cause: str, response: StoreError | None = None) -> None:
        if (attempt := self._registry.attempts.running.get(self.txn)) is not None:
            attempt.withdraw()
        self.session.roll_back()
        self._end(result, cause, response)

    def _end(self, result: Reply | StoreError, cause: str = "", response: StoreError | None = None) -> None:
        """Records the transaction's end, and answers the running call.

        An abort has a `cause`. The running call gets `response` if there is one, and otherwise `result`, as all later
        calls do.
        """
        self.is_done = True
        self.outcome = result
        self._registry.attempts.running.pop(self.txn, None)
        if isinstance(result, Reply):
            result.results = [Result(notices=self._access.notices)] if self._access.notices else []
            self._host.trace.end(self.record, TxnState.COMMITTED, result.commit_ts)
        else:
            info = result.info
            info.transaction = info.transaction or self.id
            self._host.trace.end(
                self.record, TxnState.ABORTED if cause else TxnState.UNDECIDED, code=info.code, cause=info.message
            )
            # The running call may wait for an internal transaction. That is retried after an abort, unless the error
            # has the SQLSTATE CANCELLED (`run_internal_txn`).
            if self._task is not None:
                self._task.cancel(Unavailable("the transaction has ended", sqlstate=CANCELLED))
        self._count_end(cause)
        if self._last_bound is not None:
            error = None if isinstance(result, Reply) else result
            self._registry.gateway.statistics.record_end(self._last_bound, self.user, error)
        self._registry.on_ended(self.txn, result)
        # After a schema change, the answer waits until this node's catalog has it, for the client's next statement.
        if isinstance(result, Reply) and self._access.catalog is not None:
            waiting = wait_for_catalog(self._registry.gateway, self._host.now + CATALOG_WAIT_TICKS)
            Task(waiting, lambda _: self._respond(result))
        elif isinstance(result, OutcomeUnknown) and not self.is_remote:  # an SQL client would not fence it
            Task(settle(self._registry.gateway.rpc, self.id, self.user, result), self._respond)
        else:
            self._respond(result if response is None else response)

    def _count_end(self, cause: str) -> None:
        """Counts the ended transaction for the metrics. An abort has a `cause`."""
        outcome = self.record.code or TxnState.COMMITTED
        failure = self._last_failure
        # A client must roll back after a statement has failed, so that failure is what has ended the transaction.
        is_rolled_back = cause == GatewayCause.ROLLED_BACK and outcome == TransactionAborted.code
        if is_rolled_back and self.has_timed_out:
            outcome = TIMED_OUT
        elif is_rolled_back and failure is not None:
            outcome = outcome_of(failure)
            if failure.code == Conflict.code:
                cause = (failure.conflict.cause if failure.conflict else "") or failure.code
        if cause:
            self._host.counts.abort(cause)
        seconds = self.record.waterfall.latency_us / 1e6
        is_bulk = self._ddl is not None or self._access.rows_written >= BULK_ROWS
        self._host.counts.finished(RequestKind.INTERACTIVE, outcome, seconds, is_bulk)


def _allows_buffering(statements: list[Statement], first: BoundStatement) -> bool:
    """Returns whether a call may leave new index entries buffered in the gateway (see `LockingAccess`).

    A call that needs an index with buffered entries is undone and runs again. So it must be a single statement that can
    be repeated: one that runs no code of users, and uses up no values of sequences. Buffering also needs READ
    COMMITTED. Under SERIALIZABLE, readers lock ranges of indexes, so late entries would cause more deadlocks.
    """
    statement = statements[0]
    if len(statements) > 1 or statement.isolation is not Isolation.READ_COMMITTED or statement.fires_triggers:
        return False
    if first.gathered is None:
        return first.is_direct
    plan = first.gathered.plan
    return plan.inline_plan is not None or not (plan.runs_code or plan.sequences or plan.has_effects)


def _refuse_catalog_locks(states: list[RunState]) -> None:
    """Raises NotSupported if a statement reads the catalog's table on `s0`, which is shard 0.

    A lock on the catalog would block all changes of tables for as long as the transaction is open.
    """
    for number, state in enumerate(states):
        bound = state.bound
        if 0 in bound.fragments or (bound.gathered and any(id == CATALOG_TABLE for _, id, _ in bound.gathered.entries)):
            reason = "a read of txstore_tables within an interactive transaction, because it would block all DDL"
            raise NotSupported(f"{reason}: ask in a request of its own", statement=number)


def _busy() -> Conflict:
    reason = "something else is under way in the transaction: send one call at a time; this was not done"
    return Conflict(reason, sqlstate="55006", retryable=False)


def _not_open(txn: bytes, outcome: Reply | StoreError | None) -> StoreError:
    """Returns the error for a call of a transaction that has ended with this `outcome`, which is None if unknown."""
    if isinstance(outcome, StoreError):
        return outcome
    reason = "the transaction is committed: it is not open any more"
    if outcome is None:
        reason = "no such transaction is open: it ended, or its node was started again"
    return TransactionAborted(
        f"{reason}; ask for its status to learn more",
        sqlstate="25P01",
        outcome=TxnOutcome.UNKNOWN if outcome is None else TxnOutcome.HAPPENED,
        transaction=ids.to_text(txn),
    )


def _late_response(txn: bytes, outcome: Reply | StoreError | None, op: int) -> CallResult:
    """Answers a remote call for a transaction that is not open. Repeating its commit or rollback is harmless."""
    if op == TxnOp.COMMIT and isinstance(outcome, Reply):
        return outcome
    if op == TxnOp.ROLLBACK and isinstance(outcome, StoreError) and outcome.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
        return []
    return _not_open(txn, outcome)


def _call_at_once(transaction: InteractiveTxn, message: TxnRequest) -> CallResult:
    """Makes a remote call that does not wait, and returns its answer."""
    try:
        if message.op == TxnOp.ROLLBACK:
            transaction.roll_back()
        elif message.op == TxnOp.SAVEPOINT:
            transaction.savepoint(message.name)
        elif message.op == TxnOp.ROLLBACK_TO:
            transaction.roll_back_to(message.name)
        elif message.op == TxnOp.WAIT:
            return [Result(row_count=int(transaction.report_wait(message.held_locks, message.wait)))]
        else:
            raise BadRequest(f"{message.op} is not a known operation of a transaction")
    except StoreError as error:
        error.info.transaction = transaction.id
        return error
    return []


class InteractiveTxns:
    """The registry of a gateway's interactive transactions. It opens them, routes remote calls, and ends idle ones."""

    def __init__(self, gateway: Services) -> None:
        self.gateway = gateway
        self.host = host = gateway.host
        self.attempts = gateway.attempts
        self.open: dict[bytes, InteractiveTxn] = {}
        self.forwarder = Forwarder(host, self.handle)
        self._outcomes: dict[bytes, Reply | StoreError] = {}  # recent outcomes, oldest first

    # -- opening

    def may_open_at_once(self) -> bool:
        """Returns whether the transaction of an SQL session can do without `fetch_timestamp`."""
        return self.host.is_ready and self.attempts.has_recent_timestamp()

    def fetch_timestamp(self) -> Future[None]:
        """Fetches the timestamp for a new transaction's id. Raises Unavailable unless the node is ready."""
        if not self.host.is_ready:  # the client can turn to another node only before the transaction begins
            raise Unavailable(f"{ids.node_name(self.host.node)} is still copying the catalog; nothing happened")
        return self.attempts.fetch_timestamp(deadline_after(self.host.now, BEGIN_MS))

    def open_txn(self, user: int, priority: bytes, anchor: int, is_remote: bool) -> InteractiveTxn:
        """Opens a transaction. The caller must first await `fetch_timestamp`.

        `priority` is that of an earlier try, or b"". `anchor` is the number of the shard that the transaction is
        expected to stay on, or 0.
        """
        txn = self.attempts.new_txn_id(self.attempts.choose_coordinator(), user, anchor)
        priority = priority or (ids.priority_of(txn) if is_remote else provisional_priority(txn))
        self.open[txn] = InteractiveTxn(self, txn, priority, is_remote)
        return self.open[txn]

    def _check_limits(self, user: int) -> None:
        """Raises TooManyRequests if a remote client of this user may not open another transaction."""
        if len(self.open) < MAX_OPEN_PER_USER:
            return
        node = ids.node_name(self.host.node)
        users = [transaction.user for transaction in self.open.values() if transaction.is_remote]
        if len(users) >= MAX_OPEN:
            raise TooManyRequests(
                f"{node} holds {MAX_OPEN} interactive transactions, which is the limit; nothing happened"
            )
        if user and users.count(user) >= MAX_OPEN_PER_USER:
            reason = f"this user has {MAX_OPEN_PER_USER} transactions open at {node}, which is the limit"
            retry_after_s = self.host.constants.interactive_idle_ms // 1000
            raise TooManyRequests(f"{reason}: end one of them; nothing happened", retry_after_s)

    # -- calls of remote clients, each of which ends with one `callback`

    def begin(
        self,
        user: int,
        priority: bytes,
        callback: Callable[[OpenTxnInfo | StoreError], None],
        anchor: int = 0,
    ) -> None:
        """Works like `open_txn`, and answers with the transaction's id and its time limits."""
        Task(self._begin(user, priority, anchor), callback)

    async def _begin(self, user: int, priority: bytes, anchor: int) -> OpenTxnInfo:
        await self.fetch_timestamp()
        self._check_limits(user)
        transaction = self.open_txn(user, priority, anchor, is_remote=True)
        return OpenTxnInfo(transaction.id, self.host.constants.interactive_idle_ms, self.host.constants.txn_timeout_ms)

    def handle(self, message: TxnRequest, callback: Respond) -> None:
        """Takes a call for a transaction of any node. It checks the owner, and then runs or forwards the call."""
        host = self.host
        try:
            txn = ids.from_text(message.id)
        except ValueError as error:
            callback(NotFound(f"no such transaction: {error}"))
            return
        if not ids.belongs_to(txn, host.cluster_id):
            callback(NotFound("no such transaction: the id was issued by another cluster"))
        elif (refusal := ownership_error(txn, message.user)) is not None:
            callback(refusal)
        elif ids.node_of(txn) != host.node:
            self.forwarder.forward(ids.node_of(txn), message, callback)
        elif txn in self.open:
            self._admit_call(self.open[txn], message, callback)
        else:
            callback(_late_response(txn, self._outcomes.get(txn), message.op))

    def abandon(self, message: TxnRequest) -> None:
        """Handles a client that left before the answer to an unnumbered call: asks for a rollback, except
        after COMMIT."""
        if message.op != TxnOp.COMMIT:
            self.handle(replace(message, op=TxnOp.ROLLBACK, statements=[]), lambda result: None)

    def _admit_call(self, transaction: InteractiveTxn, message: TxnRequest, callback: Respond) -> None:
        """Makes a call in an open transaction, unless it is a repeat or comes out of turn."""
        last = transaction.numbered if message.seq else None
        if last is not None and (message.seq, message.op) == (last.seq, last.op):
            last.add_caller(callback)
        elif message.seq and message.seq <= (last_seq := 0 if last is None else last.seq):
            callback(BadRequest(f"calls must be numbered in order: {message.seq} does not come after {last_seq}"))
        elif transaction.is_busy and not (message.op == TxnOp.ROLLBACK and transaction.may_roll_back):
            callback(_busy())
        elif message.seq:
            transaction.numbered = numbered = _NumberedCall(message.seq, message.op)
            numbered.add_caller(callback)
            self._call(transaction, message, numbered.on_answer)
        else:
            self._call(transaction, message, callback)

    def _call(self, transaction: InteractiveTxn, message: TxnRequest, callback: Respond) -> None:
        transaction.record.waterfall.resume(self.host.env.clock_us())
        respond = partial(self._on_answer, transaction, callback)
        if message.op == TxnOp.RUN:
            transaction.run(message.statements, message.timeout_ms, message.held_locks, respond)
        elif message.op == TxnOp.COMMIT:
            transaction.commit(
                message.statements, message.timeout_ms, message.lock_timeout_ms, message.held_locks, respond
            )
        else:
            response = _call_at_once(transaction, message)
            if message.op == TxnOp.ROLLBACK_TO and not isinstance(response, StoreError):
                transaction.release_since(message.name, message.held_locks, respond)
            else:
                respond(response)

    def _on_answer(self, transaction: InteractiveTxn, callback: Respond, response: CallResult) -> None:
        if not transaction.is_done:
            transaction.record.waterfall.pause(self.host.env.clock_us())
        callback(response)

    # -- endings

    def on_ended(self, txn: bytes, result: Reply | StoreError) -> None:
        """Moves a transaction from the open ones to the remembered outcomes."""
        del self.open[txn]
        self._outcomes[txn] = result
        if len(self._outcomes) > MAX_OUTCOMES:
            del self._outcomes[next(iter(self._outcomes))]

    def on_fenced(self, txn: bytes) -> None:
        """Rolls back a fenced transaction.

        Once a transaction that wrote is committing, only its commit group can stop it.
        """
        transaction = self.open.get(txn)
        if transaction is not None and transaction.may_roll_back:
            transaction.end_fenced()

    def session_of(self, txn: bytes) -> TxnSession | None:
        """Returns the session of an open transaction, or of a one-shot request that runs in steps, or None."""
        transaction = self.open.get(txn)
        return self.attempts.sessions.get(txn) if transaction is None else transaction.session

    def state_of(self, txn: bytes) -> GatewayStatusResponse | None:
        """Returns the state of an open or recent transaction (with request id 0), or None if it is unknown."""
        if txn in self.open:
            attempt = self.attempts.running.get(txn)
            has_two_phases = attempt is not None and attempt.commit_group != ids.anchor_of(txn)
            return GatewayStatusResponse(
                0, TxnState.ACTIVE, f"it is open at {ids.node_name(self.host.node)}", has_two_phases
            )
        result = self._outcomes.get(txn)
        if isinstance(result, StoreError) and result.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
            return GatewayStatusResponse(0, TxnState.ABORTED, result.info.message)
        if isinstance(result, Reply) and not result.commit_ts:
            return GatewayStatusResponse(0, TxnState.COMMITTED, CHANGED_NOTHING)
        return None

    # -- time

    def tick(self) -> None:
        """Rolls back the transactions that have been open or idle for too long."""
        host = self.host
        idle_ticks = host.constants.interactive_idle_ms // TICK_MS
        age_ticks = host.constants.txn_timeout_ms // TICK_MS
        for transaction in list(self.open.values()):
            transaction.session.tick()
            if transaction.may_roll_back and host.now - transaction.begun_at >= age_ticks:
                transaction.expire(txn_timed_out(host.constants.txn_timeout_ms))
            elif transaction.may_idle:
                transaction.used_at = host.now
            elif not transaction.is_busy and not transaction.is_done and host.now - transaction.used_at >= idle_ticks:
                reason = f"it was idle for {idle_ticks * TICK_MS // 1000} s (interactive_idle_ms)"
                transaction.expire(TransactionAborted(f"the transaction was rolled back: {reason}", sqlstate="25P03"))
        self.forwarder.tick()
