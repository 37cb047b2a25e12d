"""One interactive transaction at its gateway: what its client asked last, its savepoints, and how it ends."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nodes import ids
from nodes.core.txn.attempt import Aborted, Attempt, Committed, Last, Unknown, Unsent
from nodes.core.txn.entries import FENCED
from nodes.core.txn.messages import Held, Refused
from nodes.core.txn.session import OVER, Rows, Session
from nodes.errors import (
    DID_NOT_HAPPEN,
    BadRequest,
    NotSupported,
    OutcomeUnknown,
    StoreError,
    TransactionAborted,
)
from nodes.gateway.one_shot import HOME
from nodes.gateway.questions import deadline_after
from nodes.gateway.refusals import IDLE, ROLLED_BACK, UNANSWERED, cause_of, error_of, is_fenced
from nodes.gateway.statements import parts_of, unsent
from nodes.reports import activity
from nodes.requests import ABORTED, COMMITTED, UNDECIDED, Reply, Request, Results
from nodes.sql.bound import Bound, Prepared
from nodes.sql.schema import CATALOG_TABLE
from nodes.wire.protocol import BACK_TO, COMMIT, ROLLBACK, RUN, SAVE, Within

if TYPE_CHECKING:
    from nodes.gateway.gateway import Gateway

MAX_SAVEPOINTS = 100

End = Reply | Results | StoreError
Answer = Callable[[End], None]


class OpenTransaction:
    """`on_end(end)` once, with what its client is told who asks for more. `seq`: the number of what was asked last."""

    def __init__(self, gateway: Gateway, txn: bytes, age: bytes, on_end: Callable[[Reply | StoreError], None]) -> None:
        around = gateway.surroundings
        self.gateway = gateway
        self.txn, self.text, self.age, self.user = txn, ids.to_text(txn), age, ids.owner_of(txn)
        self.session = Session(txn, age, HOME, around, self._lose)
        self.begun_at = self.used_at = around.now
        self.seq, self.verb = 0, RUN  # of what was numbered last
        self.is_busy = self.is_over = False
        self._attempt: Attempt | None = None  # to commit it
        self._on_end = on_end
        self._is_failed = False
        self._answer: End | None = None  # to what was numbered last
        self._is_numbered = False
        self._now_us = around.clock_ms() * 1000  # as in PostgreSQL, one for all its statements
        self._waiting: list[Answer] = []
        self._stop: Callable[[], None] = lambda: None
        self._record = around.trace.begin(txn, 1, [], [], None)

    # -- what is asked

    @property
    def may_roll_back(self) -> bool:
        """Its commit is not proposed, and will not be; nor has anybody been told that it only read."""
        attempt = self._attempt
        return self.session.state != OVER if attempt is None else attempt.may_be_withdrawn

    def do(self, message: Within, then: Answer) -> None:
        if self.is_busy:  # a step takes too long for its client, who rolls back
            self._told(TransactionAborted("it was rolled back meanwhile", sqlstate="25P01"))
        self.is_busy, self._is_numbered, self._waiting = True, message.seq > 0, [then]
        if message.seq:
            self.seq, self.verb, self._answer = message.seq, message.verb, None
        deadline = deadline_after(self.gateway.surroundings.now, message.timeout_ms)
        try:
            if message.verb == RUN:
                self._run(message, deadline)
            elif message.verb == COMMIT:
                self._commit(deadline)
            elif message.verb == ROLLBACK:
                self._roll_back(TransactionAborted("it was rolled back", transaction=self.text), [])
            elif message.verb == SAVE:
                self._save(message.name)
            elif message.verb == BACK_TO:
                self._back_to(message.name)
            else:
                raise BadRequest(f"{message.verb} is nothing that can be asked in a transaction")
        except StoreError as error:
            self._told(error)

    def again(self, then: Answer) -> None:
        """The same is asked once more, for its answer was lost or is not there yet."""
        if self._answer is not None:
            then(self._answer)
        else:
            self._waiting.append(then)

    def _told(self, answer: End) -> None:
        if isinstance(answer, StoreError):
            answer.info.transaction = answer.info.transaction or self.text
        self.is_busy = False
        if self._is_numbered:
            self._answer, self._is_numbered = answer, False
        self.used_at = self.gateway.surroundings.now
        waiting, self._waiting = self._waiting, []
        for then in waiting:
            then(answer)

    # -- statements

    def _run(self, message: Within, deadline: int) -> None:
        if self._is_failed:
            words = "a statement of the transaction failed: go back to a savepoint, or roll back"
            raise TransactionAborted(words, sqlstate="25P02")
        request = Request(message.statements, message.timeout_ms)
        self.gateway.check(request)
        self._record.add_statements(message.statements)
        self._plan(request, deadline, False)

    def _plan(self, request: Request, deadline: int, is_confirmed: bool) -> None:
        """What fails here is a statement that fails."""

        def prepared(found: Prepared) -> None:
            if found.error is None:
                self._ask_shards(request, deadline, found.bounds)
            elif is_confirmed or not found.may_be_stale:
                self._fail(StoreError.of(found.error))
            else:
                self.gateway.confirm_catalog(deadline, self._fail, lambda: self._plan(request, deadline, True))

        self.gateway.statements.prepare(request.statements, self._now_us, self.user, deadline, prepared, self._is_doing)

    def _ask_shards(self, request: Request, deadline: int, bounds: list[Bound]) -> None:
        if any(bound.kind == "ddl" for bound in bounds):
            self._fail(NotSupported("a definition of tables within an interactive transaction", sqlstate="0A000"))
            return
        if told := [number for number, bound in enumerate(bounds) if _locks_catalog(bound)]:
            words = (
                "a read of txstore_tables within an interactive transaction, for nobody could define a table meanwhile"
            )
            self._fail(NotSupported(f"{words}: ask in a request of its own", sqlstate="0A000", statement=told[0]))
            return

        def then(rows: Rows, held: Held | None) -> None:
            self._on_rows(request, deadline, bounds, rows, held)

        if not self.is_over:
            self.session.run(parts_of(bounds), deadline, then)
            if len(self.session.shards) != len(self._record.shards):  # none is ever taken away
                self._record.shards = sorted(self.session.shards)

    def _on_rows(self, request: Request, deadline: int, bounds: list[Bound], rows: Rows, held: Held | None) -> None:
        def merged(results: Results | StoreError) -> None:
            if isinstance(results, StoreError):
                self._fail(results)
            elif not self.is_over:
                self.session.keep()
                self._told(results)

        if held is not None and held.version >= 0:
            self.gateway.plan_anew(held.version, deadline, self._fail, lambda: self._plan(request, deadline, True))
        elif held is not None and held.error is not None:
            self._fail(StoreError.of(held.error))
        else:
            self.gateway.statements.merge(bounds, rows, self.user, deadline, merged, self._is_doing)

    def _is_doing(self, stop: Callable[[], None]) -> None:
        self._stop = stop

    def _fail(self, error: StoreError) -> None:
        """Of a statement: it left nothing."""
        if not self.is_over:
            self._is_failed = True
            error.info.retryable = False
            self._told(error)

    # -- savepoints

    def _save(self, name: str) -> None:
        if self._is_failed:
            raise TransactionAborted("a statement of the transaction failed: no savepoint is made", sqlstate="25P02")
        if not name or len(name) > 63:
            raise BadRequest("a savepoint has a name of 1 to 63 characters", sqlstate="42602")
        if name not in self.session.savepoints and len(self.session.savepoints) >= MAX_SAVEPOINTS:
            raise BadRequest(f"at most {MAX_SAVEPOINTS} savepoints are kept", sqlstate="54000")
        self.session.save(name)
        self._told([])

    def _back_to(self, name: str) -> None:
        if name not in self.session.savepoints:
            raise BadRequest(f"savepoint {name[:63]!r} does not exist", sqlstate="3B001")
        self.session.back_to(name)
        self._is_failed = False
        self._told([])

    # -- the end

    def _commit(self, deadline: int) -> None:
        if self._is_failed:
            words = "a statement of the transaction failed, so it was rolled back"
            self._roll_back(TransactionAborted(words, sqlstate="25P02"), None)
            return
        shards = self.session.end()
        if not shards:
            self._over(Reply(self.text, COMMITTED, 0, 1, [], []), COMMITTED)
            return
        last = {shard: Last(asked.number + 1, asked.keep, asked.term) for shard, asked in shards.items()}
        parts: dict[str, list[Any]] = {shard: [] for shard in shards}
        around = self.gateway.surroundings
        only_read = not self.session.may_have_written

        def accept(rows: dict[str, list[Any]], then: Callable[[Refused | None], None]) -> None:
            then(self.gateway.refuse_outdated(self.txn))

        attempt = self._attempt = Attempt(
            self.txn, self.age, parts, deadline, around, accept, self._on_attempt, last, only_read
        )
        self.gateway.begin_attempt(attempt)

    def _on_attempt(self, end: Any) -> None:
        gateway = self.gateway
        gateway.end_attempt(self.txn)
        if isinstance(end, Committed):
            gateway.surroundings.counts.add(activity.COMMITTED)
            reply = Reply(self.text, COMMITTED, end.commit_ts, 1, self._record.shards, [], end.seen_ts)
            self._over(reply, COMMITTED, end.commit_ts)
        elif isinstance(end, Unknown):
            self._over(OutcomeUnknown(f"{end.why}: ask for the fate of the transaction, or fence it"), UNDECIDED)
        elif isinstance(end, Aborted):
            self._lose(end.refusal)
        else:
            assert isinstance(end, Unsent), "an attempt without a key ends in one of these"
            error = unsent(end.silent, gateway.surroundings.silence_of)
            self._over(self._with_age(error), ABORTED, cause=UNANSWERED)

    def _lose(self, refusal: Refused) -> None:
        """A shard, or its home, ended it."""
        error = error_of(refusal, self.gateway.catalog.table_of)
        told = error if is_fenced(refusal) else self._with_age(error)
        self._over(told, ABORTED, cause=cause_of(refusal))

    def expire(self, why: str) -> None:
        assert self.may_roll_back, "who commits has a deadline of its own"
        self._roll_back(TransactionAborted(f"the transaction was rolled back: {why}", sqlstate="25P03"), None, IDLE)

    def end_fenced(self) -> None:
        assert self.may_roll_back, "what commits hears it from its home"
        words = "the transaction was fenced while it was open: it is rolled back and will never be committed"
        self._roll_back(TransactionAborted(words), None, FENCED)

    def _roll_back(self, end: StoreError, answer: Results | None, cause: str = ROLLED_BACK) -> None:
        """`answer` None: what was asked is told the end, too."""
        if self._attempt is not None:
            self._attempt.withdraw()
            self.gateway.end_attempt(self.txn)
        self.session.roll_back()
        self._over(end, ABORTED, answer=answer, cause=cause)

    def _with_age(self, error: StoreError) -> StoreError:
        """It did not happen; who begins anew with its age keeps its place."""
        info = error.info
        if info.outcome == DID_NOT_HAPPEN:
            info.detail = {**info.detail, "age": self.age.hex()}
        return error

    def _over(
        self, end: Reply | StoreError, state: str, commit_ts: int = 0, answer: End | None = None, cause: str = ""
    ) -> None:
        """`cause`: of an abort."""
        self.is_over = True
        self._stop()
        if isinstance(end, StoreError):
            end.info.transaction = end.info.transaction or self.text
        if state == ABORTED:
            self.gateway.surroundings.counts.abort(cause)
        info = end.info if isinstance(end, StoreError) else None
        words = (info.code, info.message) if info is not None else ("", "")
        self.gateway.surroundings.trace.end(self._record, state, commit_ts, *words)
        seconds = (self._record.ended_us - self._record.begun_us) / 1e6
        self.gateway.surroundings.counts.finished("interactive", words[0] or COMMITTED, seconds)
        self._on_end(end)
        self._told(end if answer is None else answer)


def _locks_catalog(bound: Bound) -> bool:
    on_s0 = bound.fragments.get(0)
    return on_s0 is not None and any(lock.table == CATALOG_TABLE for lock in on_s0.locks)
