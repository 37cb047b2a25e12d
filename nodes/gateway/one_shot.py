"""Runs a one-shot request from its arrival to its reply (docs/architecture/7-node.md). Start reading at `run`.

    plan ─┬─ read one snapshot ── merge the rows ───────────────────────────┬─ reply
          └─ attempt: ask the shards ── merge and check the rows ── decide ─┘

*Invariants*:
- A retry takes a new id and keeps its age. It begins only when the last attempt certainly did not happen.
- A named request has one attempt, which begins only after its id was sent to the client. A client that reads its
  connection to a clean end without seeing an id concludes that no attempt began.
- A request with a client key hears "did not happen" only after the key's home was asked, later than the refusal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from nodes import ids
from nodes.core.txn import ages
from nodes.core.txn.attempt import Aborted, Attempt, Committed, Taken, Unknown, Unsent
from nodes.core.txn.messages import ENDED, FAILED, STALE, TOO_LATE, WOUNDED, KeyBinding, KeyKnown, KeyRecord, Refused
from nodes.errors import DID_NOT_HAPPEN, BadRequest, OutcomeUnknown, SnapshotTooOld, StoreError, Unavailable
from nodes.gateway.as_of import AsOf, parse
from nodes.gateway.attempts import HOME
from nodes.gateway.follower_reads import Wanted
from nodes.gateway.keyed import Keyed, keyed
from nodes.gateway.questions import deadline_after
from nodes.gateway.refusals import KEY_TAKEN, is_fenced
from nodes.gateway.statements import Rows, StalePlan, parts_of
from nodes.gateway.tasks import Future, Task
from nodes.reports import activity
from nodes.reports.trace import Record
from nodes.requests import ABORTED, COMMITTED, UNDECIDED, Reply, Request, Results
from nodes.runtime.messages import CHANGED_NOTHING
from nodes.sql.bound import Bound
from nodes.workload import CANARY_TABLE

if TYPE_CHECKING:
    from nodes.gateway.gateway import Gateway

KEYED_SHARE = 0.8  # an attempt with a key gets this share of the time left, so that the key's home can still be asked
UNDEFINED_TABLE = "42P01"
DATE_TICKS = 10  # an error waits this long at most for the age that it carries
End = Committed | Aborted | Taken | Unknown | Unsent


class OneShot:
    """A named request has `on_named`, which sends the attempt's id to the client or raises a StoreError."""

    def __init__(
        self, gateway: Gateway, request: Request, user: int, age: bytes, on_named: Callable[[str], None] | None
    ) -> None:
        self.request = request
        self.user = user
        self.id = ""  # the id of the newest attempt
        self.kind, self.begun_us = "write", gateway.surroundings.world.clock_us()
        self.read_id, self.begun_at = "", gateway.surroundings.now  # for the list of running work
        self.bounds: list[Bound] = []
        self.task: Task | None = None
        self._keyed = keyed(request, user)
        self._as_of = _past(request)
        self._gateway = gateway
        self._around = gateway.surroundings
        self._deadline = deadline_after(self._around.now, request.timeout_ms)
        self._age = age
        self._on_named = on_named
        self._txn = b""
        self._record: Record | None = None
        self._checking: Task | None = None
        self._results: Results | None = None  # merged before the commit was proposed
        self._cancelled: StoreError | None = None

    async def run(self) -> Reply:
        """Returns the reply, or raises the error for the client."""
        try:
            self._gateway.admit(self.request, self.user)
            if self.request.session_token > self._gateway.attempts.heard:
                await self._gateway.attempts.draw(self._deadline)
            reply = await self._execute()
        except StoreError as error:
            failure = error
        else:
            return reply if isinstance(reply, Reply) else self._repeat(reply)
        if self._keyed is not None:
            return self._repeat(await self._find_earlier(self._keyed, failure))
        if self._as_of is not None and not failure.info.retryable:
            return await self._read_dropped_tables(self._as_of, failure)
        raise failure

    def cancel(self, error: StoreError) -> None:
        """Stops the request's work on all nodes. A commit that may have been proposed goes on."""
        self._cancelled = error
        if self.task is not None:
            self.task.cancel(error)
        if (attempt := self._gateway.attempts.running.get(self._txn)) is not None:
            attempt.abandon()

    async def _execute(self, past: int = 0) -> Reply | KeyRecord:
        """Plans and runs the statements, and does so again if a table has changed in between."""
        statements = self._gateway.statements
        while True:
            now_us = self._around.clock_ms() * 1000
            self.bounds = await statements.plan(self.request.statements, now_us, self.user, self._deadline, past)
            try:
                if self._needs_locks():
                    return await self._write()
                return await self._read()
            except StalePlan as stale:
                version = stale.version
            await statements.catch_up(version, self._deadline)

    def _needs_locks(self) -> bool:
        """Raises BadRequest if the options of the request contradict its statements."""
        request, heard = self.request, self._gateway.attempts.heard
        reads_only = all(bound.reads_only for bound in self.bounds)
        if request.session_token > heard:
            words = f"the session token is {request.session_token}, and the newest timestamp is {heard}"
            raise BadRequest(f"{words}: it is not a token of this cluster", sqlstate="22023")
        if request.read_only and not reads_only:
            raise BadRequest("the transaction is read only, and a statement writes or locks rows", sqlstate="25006")
        needs_locks = not reads_only or request.read_only is False or self._keyed is not None
        if needs_locks and (self._as_of is not None or request.max_staleness_ms):
            which = "as_of" if self._as_of is not None else "max_staleness_ms"
            words = "reads the past: every statement must be a SELECT, without read_only false and without a key"
            raise BadRequest(f"{which} {words}", sqlstate="25006")
        return needs_locks

    # -- reading

    async def _read(self) -> Reply:
        request, gateway, self.kind = self.request, self._gateway, "read"
        wanted = Wanted(request.max_staleness_ms, request.session_token) if request.max_staleness_ms else None
        ts, rows = await gateway.reads.read(parts_of(self.bounds), self._deadline, self._as_of, wanted, self.user)
        self._around.counts.add(activity.READ)
        results = await gateway.statements.merge(self.bounds, rows, self.user, self._deadline)
        return Reply("", COMMITTED, commit_ts=0, attempts=0, shards=sorted(rows), results=results, ts=ts)

    async def _read_dropped_tables(self, as_of: AsOf, failure: StoreError) -> Reply:
        """A read of the past failed with today's tables. Tries the tables that had those names at that time."""
        attempts, catalog = self._gateway.attempts, self._gateway.catalog
        if not 0 < as_of.ts <= attempts.heard:
            await attempts.draw(self._deadline)
        try:
            past = as_of.at(attempts.heard)
        except BadRequest:
            raise failure from None
        self._as_of = replace(as_of, ts=past)
        if catalog.dropped_since(past):
            try:
                reply = await self._execute(past)
                assert isinstance(reply, Reply), "a read of the past has no key"
                return reply
            except StoreError as error:
                failure = error
        if failure.info.sqlstate == UNDEFINED_TABLE and past < catalog.kept_from:
            words = f"{failure} now, and the list of tables as of {self.request.as_of} is not kept"
            raise SnapshotTooOld(words, sqlstate=UNDEFINED_TABLE, statement=failure.info.statement)
        raise failure

    # -- writing

    async def _write(self) -> Reply | KeyRecord:
        """Makes attempts until one ends for good. Returns the key's record if an earlier request has the key."""
        if not self._gateway.attempts.has_recent_timestamp():
            await self._gateway.attempts.draw(self._deadline)
        while True:
            end = await self._attempt()
            if isinstance(end, Committed):
                return await self._reply(end)
            if isinstance(end, Taken):
                return end.bound
            if not isinstance(end, Aborted) or not self._may_retry(end.refusal):
                raise await self._error(end)
            if end.refusal.cause == STALE:
                raise StalePlan(end.refusal.version)
            await self._date(self._deadline)

    async def _attempt(self) -> End:
        """Runs the commit protocol once, under a new id (nodes/core/txn/attempt.py)."""
        if self._cancelled is not None:
            raise self._cancelled
        attempts, around, parts = self._gateway.attempts, self._around, parts_of(self.bounds)
        home, deadline = next(iter(parts)) if len(parts) == 1 else HOME, self._deadline
        if self._keyed is not None:
            home = ids.key_home(self._keyed.key, around.coordinators)
            deadline = around.now + int((deadline - around.now) * KEYED_SHARE)
        self._txn = txn = attempts.mint(home, self.user)
        self.id, self._results = ids.to_text(txn), None
        self._age = self._age or ages.undated(txn)
        if self._on_named is not None:
            self._on_named(self.id)
        number = 1 if self._record is None else self._record.attempt + 1
        self._record = record = around.trace.begin(
            txn,
            number,
            list(parts),
            self.request.statements,
            self._record,
            is_canary=self.bounds[0].kept == CANARY_TABLE,
        )
        record.add_locks(self.bounds)
        self._gateway.statistics.current[txn] = self.bounds
        ended: Future[End] = Future()
        attempts.begin(Attempt(txn, self._age, parts, deadline, around, accept=self._on_votes, then=ended.resolve))
        end = await ended
        del self._gateway.statistics.current[txn]
        self._age = attempts.running.pop(txn).age
        if self._checking is not None and not isinstance(end, Committed):
            self._checking.cancel(Unavailable("the attempt has ended"))  # its rows must not reach the next attempt
        self._note(record, end)
        return end

    def _on_votes(self, rows: Rows, then: Callable[[Any], None]) -> None:
        self._checking = Task(self._check(rows), then)

    async def _check(self, rows: Rows) -> Refused | KeyBinding | None:
        """All shards have prepared. Returns a reason not to commit, or else what the commit binds to the key."""
        if outdated := self._gateway.attempts.refuse_outdated(self._txn):
            return outdated
        try:
            self._results = results = await self._gateway.statements.merge(self.bounds, rows, self.user, self._deadline)
        except StoreError as error:
            return Refused(self._txn, HOME, FAILED, error=error.info)
        return None if self._keyed is None else self._keyed.binding(sorted(rows), results)

    def _note(self, record: Record, end: End) -> None:
        """Records the end of an attempt for its trace, its fate and the counters."""
        attempts, around = self._gateway.attempts, self._around
        if isinstance(end, Committed):
            around.counts.add(activity.COMMITTED)
            around.trace.end(record, COMMITTED, end.commit_ts)
            if not end.commit_ts:
                attempts.note_end(record.txn, COMMITTED, CHANGED_NOTHING)
        elif isinstance(end, Unknown):
            around.trace.end(record, UNDECIDED, code=OutcomeUnknown.code, cause=end.why)
        else:
            code, words, cause = "aborted", "an earlier request under the same key has its outcome", KEY_TAKEN
            if not isinstance(end, Taken):
                error, cause = attempts.failure(end)
                code, words = error.info.code, error.info.message
            around.counts.abort(cause)
            self._gateway.statistics.aborted(self.bounds, self.user)
            around.trace.end(record, ABORTED, code=code, cause=words)
            attempts.note_end(record.txn, ABORTED, words)

    def _may_retry(self, refusal: Refused) -> bool:
        is_transient = refusal.cause in (STALE, WOUNDED, TOO_LATE, ENDED) and not is_fenced(refusal)
        return is_transient and self._on_named is None and self._around.now < self._deadline

    async def _date(self, deadline: int) -> None:
        """Gives the request an age. Without one, a retry would lose to every transaction that began meanwhile."""
        if not ages.is_dated(self._age):
            await self._gateway.attempts.draw(deadline)
            self._age = ages.dated(self._gateway.attempts.heard, self._txn)

    # -- answering

    async def _reply(self, end: Committed) -> Reply:
        assert self._record is not None, "a commit has its attempt"
        ts = max(end.seen_ts, self.request.session_token)  # a session token never goes back
        reply = Reply(self.id, COMMITTED, end.commit_ts, self._record.attempt, sorted(end.rows), results=[], ts=ts)
        try:
            if self._results is None:
                self._results = await self._gateway.statements.merge(self.bounds, end.rows, self.user, self._deadline)
            reply.results = self._results
        except StoreError:
            reply.results_lost = True  # the commit stands, whatever is wrong with its results
        return reply

    async def _error(self, end: Aborted | Unknown | Unsent) -> StoreError:
        """Returns the error of the last attempt. A retryable one carries the age, if the oracle answers soon."""
        error = self._gateway.attempts.failure(end)[0]
        if self._cancelled is not None and error.info.outcome == DID_NOT_HAPPEN:
            error = self._cancelled
        error.info.transaction = error.info.transaction or self.id
        if error.info.retryable and error.info.outcome == DID_NOT_HAPPEN:
            try:
                await self._date(min(self._deadline, self._around.now + DATE_TICKS))
            except Unavailable:
                return error
            error.info.detail = {**error.info.detail, "age": self._age.hex()}
        return error

    async def _find_earlier(self, key: Keyed, failure: StoreError) -> KeyRecord:
        """This request failed, but an earlier one may have committed under its key. Raises `failure` if none has."""
        if failure.info.outcome != DID_NOT_HAPPEN:
            failure.info.transaction = key.text
            raise failure
        answer: Future[KeyKnown] = Future()
        self._gateway.inquiries.ask_key(
            key.text, key.key, fence=False, since=0, deadline=self._deadline, then=answer.resolve
        )
        known = await answer
        if known.record is None:
            failure.info.detail = {**failure.info.detail, "known_since": known.known_since}
            raise failure
        return known.record

    def _repeat(self, record: KeyRecord) -> Reply:
        """Answers with the outcome that the key already has."""
        assert self._keyed is not None, "only a keyed request meets a record of its key"
        answer = self._keyed.answer(record)
        if isinstance(answer, StoreError):
            raise answer
        answer.ts = max(answer.ts, self.request.session_token)
        return answer


def _past(request: Request) -> AsOf | None:
    """Parses `as_of`. Raises BadRequest if it is malformed or comes with `max_staleness_ms`."""
    as_of = parse(request.as_of)
    if as_of is not None and request.max_staleness_ms:
        words = "as_of names the past, and max_staleness_ms leaves it open: leave one of them out; nothing happened"
        raise BadRequest(words, sqlstate="22023")
    return as_of and replace(as_of, session_token=request.session_token)
