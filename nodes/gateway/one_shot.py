"""One request on its way through a gateway: planned, bound, attempted, retried, answered.

*Invariants*: a retry takes a new id and the old age, and only after the last attempt is known not to have happened. A
named attempt is the only one, and is not begun when its client cannot be told: who read to the clean end of its
connection and saw no name concludes that no attempt began. A request with a client key is told that it did not happen
only after its key's home was asked, by a read index begun after the refusal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from nodes import ids
from nodes.core.txn import ages
from nodes.core.txn.attempt import Aborted, Attempt, Committed, Taken, Unknown, Unsent
from nodes.core.txn.messages import ENDED, FAILED, STALE, TOO_LATE, WOUNDED, KeyBinding, KeyKnown, KeyRecord, Refused
from nodes.errors import (
    DID_NOT_HAPPEN,
    BadRequest,
    ErrorInfo,
    OutcomeUnknown,
    SnapshotTooOld,
    StoreError,
)
from nodes.gateway.as_of import AsOf, parse
from nodes.gateway.follower_reads import Wanted
from nodes.gateway.keyed import keyed
from nodes.gateway.refusals import KEY_TAKEN, UNANSWERED, cause_of, error_of, is_fenced
from nodes.gateway.statements import Rows, parts_of, unsent
from nodes.reports import activity
from nodes.reports.trace import Record
from nodes.requests import ABORTED, COMMITTED, UNDECIDED, Reply, Request, Results
from nodes.runtime.messages import CHANGED_NOTHING
from nodes.sql.bound import Bound

if TYPE_CHECKING:
    from nodes.gateway.gateway import Gateway

KEYED_SHARE = 0.8  # of the time that is left: then its key's home can still be asked
UNDEFINED_TABLE = "42P01"
DATE_TICKS = 10  # a refusal waits no longer for the age that it tells
HOME = "c1"  # the home of everything that is not one shard's own: its leader stamps commit_ts without another step


class Execution:
    """`on_named(id)` before the first message of a named attempt leaves (a StoreError: the client cannot be told); then
    `on_end(Reply | StoreError)` once."""

    def __init__(
        self,
        gateway: Gateway,
        request: Request,
        user: int,
        deadline: int,
        named: bool,
        age: bytes,
        on_named: Callable[[str], None],
        on_end: Callable[[Reply | StoreError], None],
    ) -> None:
        self.gateway = gateway
        self.request = request
        self.user = user
        self.deadline = deadline
        self.age = age
        self.attempts = 0
        self._keyed = keyed(request, user)
        self._as_of = _past(request)
        self.past = 0  # the timestamp as of which it is planned, if that is not now
        self._named = named
        self._on_named = on_named
        self._answer_client = on_end
        self._kind, self._begun_us = "write", gateway.surroundings.world.clock_us()
        self._bounds: list[Bound] = []
        self._made: Results = None  # those of an attempt, before its commit is proposed
        self._txn = b""
        self._text = ""  # of that id
        self._record: Record | None = None
        self.is_abandoned = False
        self._stop: Callable[[], None] = _do_nothing

    # -- planning

    def run(self, bounds: list[Bound]) -> None:
        """Its statements are planned, and bound to their parameters."""
        self._bounds = bounds
        reads_only = all(bound.reads_only for bound in bounds)
        if self.is_abandoned:
            return
        if (error := self._refusal(reads_only)) is not None:
            self.fail(error)
        elif reads_only and self.request.read_only is not False and self._keyed is None:
            self._read()
        else:
            self.gateway.when_dated(self.deadline, self.fail, self._attempt)

    def _refusal(self, reads_only: bool) -> BadRequest | None:
        request, heard = self.request, self.gateway.heard
        if request.session_token > heard:
            words = f"the session token is {request.session_token}, and the newest timestamp is {heard}"
            return BadRequest(f"{words}: it is no token of this cluster", sqlstate="22023")
        if request.read_only and not reads_only:
            return BadRequest("the transaction is read only, and a statement writes or locks rows", sqlstate="25006")
        is_locked = not reads_only or request.read_only is False or self._keyed is not None
        if is_locked and (self._as_of is not None or request.max_staleness_ms):
            which = "as_of" if self._as_of is not None else "max_staleness_ms"
            words = "reads the past: every statement must be a SELECT, without read_only false and without a key"
            return BadRequest(f"{which} {words}", sqlstate="25006")
        return None

    # -- a client that has gone

    def is_doing(self, stop: Callable[[], None]) -> None:
        """Something begins that takes a while; `stop` gives it up."""
        self._stop = stop

    def abandon(self) -> None:
        """Nobody waits for it any more: what can be stopped is stopped, and nobody is told anything."""
        self.is_abandoned = True
        self._answer_client = _tell_nobody
        self._stop()

    def _on_end(self, end: Reply | StoreError) -> None:
        around, outcome = self.gateway.surroundings, end.info.code if isinstance(end, StoreError) else COMMITTED
        around.counts.finished(self._kind, outcome, (around.world.clock_us() - self._begun_us) / 1e6)
        self._answer_client(end)

    # -- reading

    def _read(self) -> None:
        def then(ts: int, rows: Rows, error: StoreError | None, stale: int) -> None:
            if stale >= 0:
                self.gateway.replan(self, stale)
            elif error is not None:
                self.fail(error)
            else:
                self.gateway.surroundings.counts.add(activity.READ)
                self._answer("", 0, ts, rows)

        request, self._kind = self.request, "read"
        wanted = Wanted(request.max_staleness_ms, request.session_token) if request.max_staleness_ms else None
        self.gateway.reads.begin(
            parts_of(self._bounds), self.deadline, self._as_of, then, self.is_doing, wanted, self.user
        )

    def _plan_as_of_then(self, as_of: AsOf, error: StoreError) -> None:
        """It does not fit the tables that are there now. One that was dropped since may have had the name then."""

        def drawn() -> None:
            try:
                self.past = as_of.at(self.gateway.heard)
            except BadRequest:
                self._on_end(error)
                return
            self._as_of = replace(as_of, ts=self.past)
            if self.gateway.catalog.dropped_since(self.past):
                self.gateway.plan(self, is_confirmed=True)
            else:
                self.fail(error)

        if 0 < as_of.ts <= self.gateway.heard:
            drawn()
        else:
            self.gateway.when_fresh(self.deadline, self._on_end, drawn)

    # -- writing

    def _attempt(self) -> None:
        if self.is_abandoned:
            return
        parts = parts_of(self._bounds)
        around = self.gateway.surroundings
        home, deadline = next(iter(parts)) if len(parts) == 1 else HOME, self.deadline
        if self._keyed is not None:
            home = ids.key_home(self._keyed.key, around.coordinators)
            deadline = around.now + int((self.deadline - around.now) * KEYED_SHARE)
        self.attempts += 1
        self._made = None
        self._txn = txn = self.gateway.mint(home, self.user)
        self._text = ids.to_text(txn)
        self.age = self.age or ages.undated(txn)
        self._record = around.trace.begin(txn, self.attempts, list(parts), self.request.statements, self._record)
        if self._named:
            try:
                self._on_named(self._text)
            except StoreError as error:
                self.fail(error)
                return
        attempt = Attempt(txn, self.age, parts, deadline, around, self._accept, self._on_over)
        self.is_doing(attempt.abandon)
        self.gateway.begin_attempt(attempt)

    def _accept(self, rows: Rows, then: Callable[[Refused | KeyBinding | None], None]) -> None:
        """What is wrong is found before the commit is asked for. `then` gets what the key is bound with."""

        def merged(results: Results | StoreError) -> None:
            try:
                if isinstance(results, StoreError):
                    raise results
                self._made = results
                then(None if self._keyed is None else self._keyed.binding(sorted(rows), results))
            except StoreError as error:
                then(Refused(self._txn, HOME, FAILED, error=error.info))

        if outdated := self.gateway.refuse_outdated(self._txn):
            then(outdated)
        else:
            self._merge(rows, merged)

    def _merge(self, rows: Rows, then: Callable[[Results | StoreError], None]) -> None:
        """An attempt that is under way can still be abandoned as a whole meanwhile."""
        doing = self.is_doing if not self._txn else lambda stop: None
        self.gateway.statements.merge(self._bounds, rows, self.user, self.deadline, then, doing)

    def _on_over(self, end: Any) -> None:
        self._stop = _do_nothing  # and the attempt, which knows this request, can be freed
        self.age = self.gateway.attempts[self._txn].age
        self.gateway.end_attempt(self._txn)
        self._keep(end)
        if isinstance(end, Committed):
            self._answer(self._text, end.commit_ts, self._not_below_token(end.seen_ts), end.rows)
        elif isinstance(end, Aborted):
            self._on_aborted(end.refusal)
        elif isinstance(end, Taken):
            self._on_record(end.bound)
        elif isinstance(end, Unknown):
            self._fail(OutcomeUnknown(f"{end.why}: ask for the fate of the transaction, or fence it"))
        else:
            self._fail(unsent(end.silent, self.gateway.surroundings.silence_of))

    def _keep(self, end: Any) -> None:
        """For the trace and the counts: how this attempt ended."""
        around = self.gateway.surroundings
        assert self._record is not None, "an attempt has its record"
        if isinstance(end, Committed):
            around.counts.add(activity.COMMITTED)
            around.trace.end(self._record, COMMITTED, end.commit_ts)
            if not end.commit_ts:
                self.gateway.note_end(self._txn, COMMITTED, CHANGED_NOTHING)
        elif isinstance(end, Unknown):
            around.trace.end(self._record, UNDECIDED, code=OutcomeUnknown.code, cause=end.why)
        else:
            cause, info = self._ended_by(end)
            around.counts.abort(cause)
            around.trace.end(self._record, ABORTED, code=info.code, cause=info.message)
            self.gateway.note_end(self._txn, ABORTED, info.message)

    def _ended_by(self, end: Aborted | Taken | Unsent) -> tuple[str, ErrorInfo]:
        """(what it is counted as, the words)"""
        if isinstance(end, Taken):
            words = "an earlier request under the same key has its outcome: that was told"
            return KEY_TAKEN, ErrorInfo("aborted", words)
        if isinstance(end, Aborted):
            return cause_of(end.refusal), error_of(end.refusal, self.gateway.catalog.table_of).info
        return UNANSWERED, unsent(end.silent, self.gateway.surroundings.silence_of).info

    def _on_aborted(self, refusal: Refused) -> None:
        may_retry = not self._named and self.gateway.surroundings.now < self.deadline
        if refusal.cause == STALE and may_retry:
            self.gateway.replan(self, refusal.version)
        elif may_retry and refusal.cause in (WOUNDED, TOO_LATE, ENDED) and not is_fenced(refusal):
            self._date(self.deadline, self.fail, self._attempt)
        else:
            self._fail(error_of(refusal, self.gateway.catalog.table_of))

    def _date(self, deadline: int, fail: Callable[[StoreError], None], then: Callable[[], None]) -> None:
        """Whoever tries it again needs a date: undated, it would lose to all that began meanwhile."""

        def drawn() -> None:
            self.age = ages.dated(self.gateway.heard, self._txn)
            then()

        if ages.is_dated(self.age):
            then()
        else:
            self.gateway.when_fresh(deadline, fail, drawn)

    # -- answering

    def _answer(self, txn: str, commit_ts: int, ts: int, rows: Rows) -> None:
        def merged(results: Results | StoreError) -> None:
            is_lost = isinstance(results, StoreError)
            if isinstance(results, StoreError) and not txn:
                self._on_end(results)
                return
            # What is committed stays so, whatever is wrong with its results.
            found = [] if isinstance(results, StoreError) else results
            self._on_end(Reply(txn, COMMITTED, commit_ts, self.attempts, sorted(rows), found, ts, results_lost=is_lost))

        if self._made is None:
            self._merge(rows, merged)
        else:
            merged(self._made)

    def _not_below_token(self, ts: int) -> int:
        """Of what was to write and did not, and of a repeat, `ts` may be lower: a token never goes back. That of a read
        is the one that it read at, and never lower."""
        return max(ts, self.request.session_token)

    def _fail(self, error: StoreError) -> None:
        info: ErrorInfo = error.info
        info.transaction = info.transaction or self._text
        if not info.retryable or info.outcome != DID_NOT_HAPPEN:
            self.fail(error)
            return

        def tell() -> None:
            info.detail = {**info.detail, "age": self.age.hex()}
            self.fail(error)

        # Without a date in time its client is told no age, and begins anew.
        soon = min(self.deadline, self.gateway.surroundings.now + DATE_TICKS)
        self._date(soon, lambda _: self.fail(error), tell)

    def fail(self, error: StoreError) -> None:
        """Ended without a commit, perhaps before an attempt began (planning, the catalog). The home of a key is asked
        first, unless the outcome is not known anyway: an earlier request may have been committed under it."""
        if self._as_of is not None and not self.past and not error.info.retryable:
            self._plan_as_of_then(self._as_of, error)
            return
        if error.info.sqlstate == UNDEFINED_TABLE and 0 < self.past < self.gateway.catalog.kept_from:
            words = f"{error} now, and what tables there were as of {self.request.as_of} is not kept"
            error = SnapshotTooOld(words, sqlstate=UNDEFINED_TABLE, statement=error.info.statement)
        if self._keyed is None:
            self._on_end(error)
        elif error.info.outcome != DID_NOT_HAPPEN:
            error.info.transaction = self._keyed.text
            self._on_end(error)
        else:
            after = partial(self._after_refusal, error)
            self.gateway.inquiries.ask_key(self._keyed.key, False, 0, self.deadline, after)

    def _after_refusal(self, refusal: StoreError, known: KeyKnown | None, error: StoreError | None) -> None:
        if known is None:
            self._on_end(error or refusal)
        elif known.record is None:
            refusal.info.detail = {**refusal.info.detail, "known_since": known.known_since}
            self._on_end(refusal)
        else:
            self._on_record(known.record)

    def _on_record(self, record: KeyRecord) -> None:
        assert self._keyed is not None, "only a keyed request meets a record of its key"
        answer = self._keyed.answer(record)
        if isinstance(answer, Reply):
            answer.ts = self._not_below_token(answer.ts)
        self._on_end(answer)


def _past(request: Request) -> AsOf | None:
    """BadRequest for an `as_of` that is none, or beside a `max_staleness_ms`."""
    as_of = parse(request.as_of)
    if as_of is not None and request.max_staleness_ms:
        words = "as_of names the past, and max_staleness_ms leaves it open: leave one of them out; nothing happened"
        raise BadRequest(words, sqlstate="22023")
    return as_of and replace(as_of, session_token=request.session_token)


def _do_nothing() -> None:
    """There is nothing to give up."""


def _tell_nobody(end: Reply | StoreError) -> None:
    """The client has gone."""
