"""Tracks the attempts of one gateway: mints their ids, dates them, delivers their messages and remembers outcomes.

An id contains a timestamp of the oracle. The age of a transaction is a different thing (nodes/core/txn/ages.py).

*Invariant*: the timestamp of a new id is recent, because the groups forget the outcomes of old ids.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.core.oracle import at_ms
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.ages import DATED_AFTER_TICKS, dated, is_dated
from nodes.core.txn.attempt import Aborted, Attempt, Unknown, Unsent
from nodes.core.txn.messages import TOO_LATE, Decided, Finished, NotHome, Refused, Voted, Wound
from nodes.core.txn.session import Session
from nodes.gateway.catalog import Catalog
from nodes.gateway.refusals import UNANSWERED, cause_of, error_of
from nodes.gateway.surroundings import Surroundings
from nodes.gateway.tasks import Deadlines, Future
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol import ids

HOME = "c1"  # decides transactions over several shards; it also has the oracle, which saves a message
DRAW_AGAIN_TICKS = 10
REST_TICKS = 20
ENDS_KEPT = 1_000
HANDLERS: dict[type, str] = {
    Voted: "on_voted", Finished: "on_finished", Refused: "on_refused",
    Decided: "on_decided", NotHome: "on_not_home", Wound: "on_wound",
}  # fmt: skip


class Attempts:
    """`heard` is the newest timestamp that this gateway has seen."""

    def __init__(self, surroundings: Surroundings, catalog: Catalog, deadlines: Deadlines) -> None:
        self.running: dict[bytes, Attempt] = {}
        self.stepping: dict[bytes, Session] = {}  # attempts that run their steps before the commit (locked.py)
        self.ends: dict[bytes, tuple[str, str]] = {}  # state and reason, oldest first
        self.heard = 0
        self._around = surroundings
        self._catalog = catalog
        self._deadlines = deadlines
        self._drawn_at = -REST_TICKS  # the tick of the newest request that the oracle has answered
        self._draws_at = 0  # the tick of the newest request
        self._is_dating = False
        self._counter = 0

    # -- timestamps

    def hear(self, ts: int) -> None:
        self.heard = max(self.heard, ts)

    def draw(self, deadline: int) -> Future[None]:
        """Advances `heard` to a timestamp that the oracle issues after this call."""
        future = self._deadlines.until(deadline, "timestamp", HOME)
        self._ask_oracle(future.resolve)
        return future

    def has_recent_timestamp(self) -> bool:
        """Returns whether an id may be minted without `draw`. While requests keep coming, it draws ahead for them."""
        now, half_max_age = self._around.now, self._around.constants.txn_age_max_ms // (2 * TICK_MS)
        if now - self._drawn_at >= min(REST_TICKS, half_max_age):
            return False
        if now - self._draws_at >= DRAW_AGAIN_TICKS:
            self._ask_oracle(lambda: None)
        return True

    def _ask_oracle(self, then: Callable[[], None]) -> None:
        self._draws_at = asked_at = self._around.now

        def drawn(ts: int) -> None:
            self.hear(ts)
            self._drawn_at = max(self._drawn_at, asked_at)
            then()

        self._around.timestamp(drawn)

    # -- starting and ending attempts

    def mint(self, home: str, user: int) -> bytes:
        self._counter += 1
        around = self._around
        return ids.mint(self.heard, around.node, around.boot, self._counter, home, around.cluster_id, user)

    def begin(self, attempt: Attempt) -> None:
        self.running[attempt.txn] = attempt
        attempt.start()

    def refuse_outdated(self, txn: bytes) -> Refused | None:
        """Refuses an id that became old because the oracle leapt forward, as it does under a new leader. Its home
        may have forgotten that period, and could then not say that the attempt never committed."""
        if ids.time_of(txn) >= self.heard - at_ms(self._around.constants.txn_age_max_ms):
            return None
        return Refused(txn, ids.home_of(txn), TOO_LATE)

    def failure(self, end: Aborted | Unknown | Unsent) -> tuple[StoreError, str]:
        """Returns the error for the client, and the cause of the abort ("" if the attempt may have committed)."""
        if isinstance(end, Aborted):
            return error_of(end.refusal, self._catalog.table_of), cause_of(end.refusal)
        if isinstance(end, Unknown):
            return OutcomeUnknown(f"{end.why}: ask for the fate of the transaction, or fence it"), ""
        words = "the rows of all shards had come, but were not merged by the deadline"
        if end.silent:
            words = "not all shards had answered by the deadline: "
            words += "; ".join(map(self._around.silence_of, end.silent))
        return Unavailable(f"{words}; it did not happen"), UNANSWERED

    def note_end(self, txn: bytes, state: str, why: str) -> None:
        """Remembers a final outcome that no log may have: an abort, or a commit that changed nothing."""
        self.ends[txn] = (state, why)
        if len(self.ends) > ENDS_KEPT:
            del self.ends[next(iter(self.ends))]

    # -- messages and time

    def receive(self, sender: int, message: Any) -> None:
        kind = type(message)
        if kind is Finished or kind is Decided:
            self.hear(message.commit_ts)
        elif kind is Refused:
            self._around.on_hint(message.shard, sender, message.leader)
            self.hear(message.seen_ts)
        elif kind is NotHome:
            self._around.on_hint(message.group, sender, message.leader)
        attempt = self.running.get(message.txn)
        if attempt is not None:
            getattr(attempt, HANDLERS[kind])(message)

    def tick(self) -> None:
        for attempt in list(self.running.values()):
            attempt.tick()
        for session in list(self.stepping.values()):
            session.tick()
        begun_by = self._around.now - DATED_AFTER_TICKS
        due = [each for each in self.running.values() if not is_dated(each.age) and each.begun_at <= begun_by]
        if due and not self._is_dating:
            self._is_dating = True
            self._ask_oracle(partial(self._date, due))

    def _date(self, due: list[Attempt]) -> None:
        """Gives the attempts that have run for a while their age, all from one timestamp."""
        self._is_dating = False
        for attempt in due:
            if attempt.txn in self.running:
                attempt.date(dated(self.heard, attempt.txn))
