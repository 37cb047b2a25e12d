"""Runs the statements, savepoints and end of one interactive transaction at its gateway. Start reading at `_do`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from nodes.core.txn.attempt import Aborted, Attempt, Committed, Unknown, Unsent
from nodes.core.txn.entries import FENCED
from nodes.core.txn.session import OVER, Session
from nodes.gateway.access import Steps
from nodes.gateway.attempts import HOME
from nodes.gateway.execution import Execution
from nodes.gateway.locked import last_steps
from nodes.gateway.questions import deadline_after
from nodes.gateway.refusals import IDLE, ROLLED_BACK
from nodes.gateway.tasks import Task
from nodes.reports import activity
from nodes.reports.trace import STATEMENT_CHARACTERS, STATEMENTS_KEPT
from nodes.sql.bound import Bound
from nodes.sql.prepare import refuse_locks_on_own_tables
from nodes.sql.schema import CATALOG_TABLE
from txstore.errors import DID_NOT_HAPPEN, BadRequest, NotSupported, StoreError, TooLarge, TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import BACK_TO, COMMIT, ROLLBACK, RUN, SAVE, Within
from txstore.protocol.requests import ABORTED, COMMITTED, UNDECIDED, Reply, Request, Results, Statement

if TYPE_CHECKING:
    from nodes.gateway.sessions import Sessions

MAX_SAVEPOINTS = 100
End = Reply | Results | StoreError
Answer = Callable[[End], None]


class OpenTransaction:
    """Runs one call of its client at a time. `seq` and `verb` belong to the last call that the client numbered."""

    def __init__(self, sessions: Sessions, txn: bytes, age: bytes) -> None:
        self._sessions = sessions
        self._around = around = sessions.surroundings
        self.txn, self.id, self.age, self.user = txn, ids.to_text(txn), age, ids.owner_of(txn)
        self.session = Session(txn, age, HOME, around, on_lost=lambda refusal: self._on_outcome(Aborted(refusal)))
        self.record = around.trace.begin(txn, attempt=1, shards=[], statements=[], before=None)
        self._steps = Steps(self.session, self.record)
        self.begun_at = self.used_at = around.now
        self.last: list[Statement] = []  # the beginning of its current or last statements
        self.seq, self.verb = 0, RUN
        self.is_busy = self.is_over = False
        self._is_failed = self._is_numbered = False
        self._now_us = around.clock_ms() * 1000  # now() is the same in all its statements, as in PostgreSQL
        self._task: Task | None = None
        self._last_answer: End | None = None
        self._waiting: list[Answer] = []

    # -- calls of the client

    @property
    def may_roll_back(self) -> bool:
        """Returns True until a commit may have been proposed or, for a read-only transaction, reported."""
        attempt = self._sessions.attempts.running.get(self.txn)
        return self.session.state != OVER if attempt is None else attempt.may_be_withdrawn

    def call(self, message: Within, then: Answer) -> None:
        if self.is_busy:  # the client rolls back because a statement takes too long
            self._answer(TransactionAborted("it was rolled back meanwhile", sqlstate="25P01"))
        self.is_busy, self._is_numbered, self._waiting = True, message.seq > 0, [then]
        if message.seq:
            self.seq, self.verb, self._last_answer = message.seq, message.verb, None
        try:
            self._do(message, deadline_after(self._around.now, message.timeout_ms))
        except StoreError as error:
            self._answer(error)

    def call_again(self, then: Answer) -> None:
        """Answers a repeat of the last numbered call, without running it again."""
        if self._last_answer is not None:
            then(self._last_answer)
        else:
            self._waiting.append(then)

    def _do(self, message: Within, deadline: int) -> None:
        if message.verb == RUN:
            self._refuse_if_failed("go back to a savepoint, or roll back")
            self._sessions.gateway.admit(Request(message.statements, message.timeout_ms))
            self.record.add_statements(message.statements)
            self.last = [Statement(each.sql[:STATEMENT_CHARACTERS]) for each in message.statements[:STATEMENTS_KEPT]]
            begun_us = self._around.world.clock_us()
            for each in message.statements:
                each.statement_us = each.statement_us or begun_us // 1000 * 1000  # no later now() may be before it
            on_ran = partial(self._on_ran, begun_us)
            self._task = Task(
                self._execution(deadline).in_steps(message.statements, self._now_us, self._on_planned), on_ran
            )
        elif message.verb == COMMIT:
            self._check_and_commit(message.statements, deadline)
        elif message.verb == ROLLBACK:
            self._roll_back(TransactionAborted("it was rolled back"), ROLLED_BACK, answer=[])
        elif message.verb == SAVE:
            self._save(message.name)
        elif message.verb == BACK_TO:
            self._back_to(message.name)
        else:
            raise BadRequest(f"{message.verb} is not a known operation of a transaction")

    def _refuse_if_failed(self, advice: str) -> None:
        if self._is_failed:
            raise TransactionAborted(f"a statement of the transaction failed: {advice}", sqlstate="25P02")

    def _answer(self, answer: End) -> None:
        if isinstance(answer, StoreError):
            answer.info.transaction = answer.info.transaction or self.id
        self.is_busy = False
        if self._is_numbered:
            self._last_answer, self._is_numbered = answer, False
        self.used_at = self._around.now
        waiting, self._waiting = self._waiting, []
        for then in waiting:
            then(answer)

    # -- statements

    def _execution(self, deadline: int) -> Execution:
        return Execution(self._sessions.gateway, self._steps, self.user, deadline)

    def _on_planned(self, bounds: list[Bound]) -> None:
        _refuse_catalog_locks(bounds)
        refuse_locks_on_own_tables(bounds, self.user)
        self._sessions.gateway.statistics.current[self.txn] = bounds

    def _on_ran(self, begun_us: int, results: Results | StoreError) -> None:
        """After a failure, only a rollback can follow, so the statements have changed nothing."""
        statistics = self._sessions.gateway.statistics
        bounds, seconds = statistics.current.pop(self.txn, []), (self._around.world.clock_us() - begun_us) / 1e6
        statistics.ran(bounds, self.user, seconds, is_failed=isinstance(results, StoreError))
        if isinstance(results, StoreError):
            statistics.aborted(bounds, self.user)
        if self.is_over:
            return
        if isinstance(results, StoreError):
            self._is_failed, results.info.retryable = not _may_ask_for_pages(results, bounds), False
        self._answer(results)

    # -- savepoints

    def _save(self, name: str) -> None:
        self._refuse_if_failed("no savepoint is made")
        if not name or len(name) > 63:
            raise BadRequest("a savepoint has a name of 1 to 63 characters", sqlstate="42602")
        if name not in self.session.savepoints and len(self.session.savepoints) >= MAX_SAVEPOINTS:
            raise BadRequest(f"at most {MAX_SAVEPOINTS} savepoints are kept", sqlstate="54000")
        self._steps.save(name)
        self._answer([])

    def _back_to(self, name: str) -> None:
        if name not in self.session.savepoints:
            raise BadRequest(f"savepoint {name[:63]!r} does not exist", sqlstate="3B001")
        self._steps.back_to(name)
        self._is_failed = False
        self._answer([])

    # -- the end

    def _check_and_commit(self, conditions: list[Statement], deadline: int) -> None:
        if self._is_failed:
            words = "a statement of the transaction failed, so it was rolled back"
            self._roll_back(TransactionAborted(words, sqlstate="25P02"), ROLLED_BACK)
        elif conditions or self._steps.deferred:
            checking = self._execution(deadline).check(conditions, self._now_us)
            self._task = Task(checking, partial(self._on_checked, deadline))
        else:
            self._commit(deadline)

    def _on_checked(self, deadline: int, error: StoreError | None) -> None:
        if not self.is_over:
            self._commit(deadline) if error is None else self._roll_back(error, ROLLED_BACK)

    def _commit(self, deadline: int) -> None:
        attempts, shards = self._sessions.attempts, last_steps(self.session)
        if not shards:
            self._end(Reply(self.id, COMMITTED, commit_ts=0, attempts=1, shards=[], results=[]))
            return
        attempt = Attempt(
            self.txn,
            self.age,
            parts={shard: [] for shard in shards},
            deadline=deadline,
            sender=self._around,
            accept=lambda rows, then: then(attempts.refuse_outdated(self.txn)),
            then=self._on_outcome,
            last=shards,
            only_read=not self.session.may_have_written,
        )
        attempts.begin(attempt)

    def _on_outcome(self, end: Committed | Aborted | Unknown | Unsent) -> None:
        if isinstance(end, Committed):
            self._around.counts.add(activity.COMMITTED)
            self._end(Reply(self.id, COMMITTED, end.commit_ts, 1, self.record.shards, results=[], ts=end.seen_ts))
            return
        error, cause = self._sessions.attempts.failure(end)
        if error.info.outcome == DID_NOT_HAPPEN and cause != FENCED:  # a retry with this age keeps its priority
            error.info.detail = {**error.info.detail, "age": self.age.hex()}
        self._end(error, cause)

    def expire(self, why: str, sqlstate: str = "25P03") -> None:
        assert self.may_roll_back, "a commit has a deadline of its own"
        self._roll_back(TransactionAborted(f"the transaction was rolled back: {why}", sqlstate=sqlstate), IDLE)

    def end_fenced(self) -> None:
        assert self.may_roll_back, "a commit learns of a fence from its home"
        words = "the transaction was fenced while it was open: it is rolled back and will never be committed"
        self._roll_back(TransactionAborted(words), FENCED)

    def _roll_back(self, end: StoreError, cause: str, answer: Results | None = None) -> None:
        if (attempt := self._sessions.attempts.running.get(self.txn)) is not None:
            attempt.withdraw()
        self.session.roll_back()
        self._end(end, cause, answer)

    def _end(self, end: Reply | StoreError, cause: str = "", answer: Results | None = None) -> None:
        """An abort has a `cause`. The current call gets `answer` if there is one, and all other calls get `end`."""
        self.is_over = True
        self._sessions.attempts.running.pop(self.txn, None)
        if isinstance(end, Reply):
            self._around.trace.end(self.record, COMMITTED, end.commit_ts)
        else:
            info = end.info
            info.transaction = info.transaction or self.id
            self._around.trace.end(self.record, ABORTED if cause else UNDECIDED, code=info.code, cause=info.message)
            if self._task is not None:
                self._task.cancel(end)
        if cause:
            self._around.counts.abort(cause)
        seconds = (self.record.ended_us - self.record.begun_us) / 1e6
        self._around.counts.finished("interactive", self.record.code or COMMITTED, seconds)
        self._sessions.on_ended(self.txn, end)
        self._answer(end if answer is None else answer)


def _may_ask_for_pages(error: StoreError, bounds: list[Bound]) -> bool:
    """The server for PostgreSQL's protocol repeats a read page by page if its result is too large."""
    return isinstance(error, TooLarge) and len(bounds) == 1 and bounds[0].as_text and bounds[0].reads_only


def _refuse_catalog_locks(bounds: list[Bound]) -> None:
    """A lock on the catalog would block all changes of tables for as long as the transaction is open."""
    if any(bound.kind == "ddl" for bound in bounds):
        raise NotSupported(
            "a schema change within an interactive transaction: send it, or several, as a request of its own"
        )
    for number, bound in enumerate(bounds):
        if 0 in bound.fragments or (bound.call and any(id == CATALOG_TABLE for _, id, _ in bound.call.entries)):
            words = "a read of txstore_tables within an interactive transaction, because it would block all DDL"
            raise NotSupported(f"{words}: ask in a request of its own", statement=number)
