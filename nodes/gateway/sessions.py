"""The interactive transactions that this gateway holds open for their clients.

What a client asks in one may come to any node: it is passed on to the one whose gateway minted the id. There one thing
is done after the other; the last answer is kept, for a client that numbers what it asks and lost it.

As in PostgreSQL, a statement that fails leaves nothing, and then nothing more is run until the client goes back to a
savepoint, or rolls back. A transaction that its client left (`interactive_idle_ms`), or that grew old
(`interactive_lives_ms`), is rolled back. How one ended is remembered for a while, for the client that comes late.

One that only read has no record but here: that it is committed is told of it for as long as this is remembered.

*Invariants*: whatever is told of a transaction that was not committed, it never happens, but for OutcomeUnknown. After
a fence was told here no commit of what only read is told, nor the other way round.
*Left out*: definitions of tables, client keys.

See docs/architecture/5-shard-transactions.md.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from nodes import ids
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import Held, Refused
from nodes.errors import (
    DID_NOT_HAPPEN,
    HAPPENED,
    UNKNOWN,
    BadRequest,
    Conflict,
    NotFound,
    StoreError,
    TooManyRequests,
    TransactionAborted,
    Unavailable,
)
from nodes.gateway.attempts import HOME, Attempts
from nodes.gateway.open_transaction import Answer, End, OpenTransaction
from nodes.gateway.ownership import foreign
from nodes.gateway.questions import deadline_after
from nodes.gateway.relays import Relays
from nodes.gateway.statements import Statements
from nodes.gateway.surroundings import Surroundings
from nodes.gateway.tasks import Task
from nodes.requests import ABORTED, ACTIVE, COMMITTED, Begun, Reply, Request
from nodes.runtime.messages import CHANGED_NOTHING, GatewayTells
from nodes.wire.protocol import COMMIT, ROLLBACK, Within

MAX_OPEN = 1_000
OPEN_OF_ONE_USER = 50  # but for user 0, a program that holds the cluster secret
ENDS_KEPT = 1_000
BEGIN_MS = 10_000


class Sessions:
    """Each call ends with one `then`, which gets the result or a StoreError. `admit` checks the size of a request."""

    def __init__(
        self, surroundings: Surroundings, attempts: Attempts, statements: Statements, admit: Callable[[Request], None]
    ) -> None:
        self.surroundings = surroundings
        self.attempts = attempts
        self.statements = statements
        self.admit = admit
        self.open: dict[bytes, OpenTransaction] = {}
        self.relays = Relays(surroundings, self.within)
        self._ends: dict[bytes, Reply | StoreError] = {}  # of those that were open, oldest first

    # -- what clients ask

    def begin(self, user: int, age: bytes, then: Callable[[Begun | StoreError], None]) -> None:
        Task(self._begin(user, age), then)

    async def _begin(self, user: int, age: bytes) -> Begun:
        await self.attempts.draw(deadline_after(self.surroundings.now, BEGIN_MS))
        node, constants = ids.node_name(self.surroundings.node), self.surroundings.constants
        if len(self.open) >= MAX_OPEN:
            raise Unavailable(f"{node} holds {MAX_OPEN} interactive transactions, as many as it may; nothing happened")
        if user and sum(each.user == user for each in self.open.values()) >= OPEN_OF_ONE_USER:
            words = f"this user has {OPEN_OF_ONE_USER} transactions open at {node}, as many as one may: end one of them"
            raise TooManyRequests(f"{words}; nothing happened", constants.interactive_idle_ms // 1000)
        txn = self.attempts.mint(HOME, user)
        self.open[txn] = OpenTransaction(self, txn, age or ids.age_of(txn))
        return Begun(ids.to_text(txn), constants.interactive_idle_ms, constants.interactive_lives_ms)

    def within(self, message: Within, then: Answer) -> None:
        around = self.surroundings
        try:
            txn = ids.from_text(message.id)
        except ValueError as error:
            then(NotFound(f"no such transaction: {error}"))
            return
        if not ids.belongs_to(txn, around.cluster_id):
            then(NotFound("no such transaction: the id was minted by another cluster"))
        elif (refusal := foreign(txn, message.user)) is not None:
            then(refusal)
        elif ids.node_of(txn) != around.node:
            self.relays.ask(ids.node_of(txn), message, then)
        elif txn in self.open:
            self._within(self.open[txn], message, then)
        else:
            then(self._told_late(txn, message.verb))

    def abandon(self, message: Within) -> None:
        """Who asked this has gone before the answer came. The transaction is rolled back, unless it commits."""
        if message.verb != COMMIT:
            self.within(replace(message, verb=ROLLBACK, statements=[]), lambda end: None)

    def _within(self, open_: OpenTransaction, message: Within, then: Answer) -> None:
        if message.seq and message.seq == open_.seq and message.verb == open_.verb:
            open_.call_again(then)
        elif message.seq and message.seq <= open_.seq:
            then(BadRequest(f"what is asked is numbered in order: {message.seq} does not come after {open_.seq}"))
        elif open_.is_busy and not (message.verb == ROLLBACK and open_.may_roll_back):
            words = "something else is under way in the transaction: one thing after the other; this was not done"
            then(Conflict(words, sqlstate="55006", retryable=False))
        else:
            open_.call(message, then)

    def _told_late(self, txn: bytes, verb: int) -> End:
        """Of one that is not open: how it ended, if that is still known. To end it once more changes nothing."""
        end = self._ends.get(txn)
        if isinstance(end, Reply):
            words = "the transaction is committed: it is not open any more"
            return end if verb == COMMIT else self._not_open(txn, words, HAPPENED)
        if isinstance(end, StoreError):
            return [] if verb == ROLLBACK and end.info.outcome == DID_NOT_HAPPEN else end
        return self._not_open(txn, "no such transaction is open: it ended, or its node was started again", UNKNOWN)

    def _not_open(self, txn: bytes, words: str, outcome: str) -> StoreError:
        words = f"{words}; its fate tells the rest"
        return TransactionAborted(words, sqlstate="25P01", outcome=outcome, transaction=ids.to_text(txn))

    def on_ended(self, txn: bytes, end: Reply | StoreError) -> None:
        del self.open[txn]
        self._ends[txn] = end
        if len(self._ends) > ENDS_KEPT:
            del self._ends[next(iter(self._ends))]

    def on_fenced(self, txn: bytes) -> None:
        """It is to be aborted for good. What is committing already is for its home to stop, unless it only read."""
        open_ = self.open.get(txn)
        if open_ is not None and open_.may_roll_back:
            open_.end_fenced()

    def state_of(self, txn: bytes) -> GatewayTells | None:
        """What is known here of a transaction that was open here, with number 0; None: nothing."""
        if txn in self.open:
            return GatewayTells(0, ACTIVE, f"it is open at {ids.node_name(self.surroundings.node)}")
        end = self._ends.get(txn)
        if isinstance(end, StoreError) and end.info.outcome == DID_NOT_HAPPEN:
            return GatewayTells(0, ABORTED, end.info.message)
        if isinstance(end, Reply) and not end.commit_ts:
            return GatewayTells(0, COMMITTED, CHANGED_NOTHING)
        return None

    # -- what shards say

    def on_held(self, sender: int, message: Held) -> None:
        if (open_ := self.open.get(message.txn)) is not None:
            open_.session.on_held(sender, message)

    def on_refused(self, sender: int, message: Refused) -> None:
        if (open_ := self.open.get(message.txn)) is not None:
            open_.session.on_refused(sender, message)

    # -- time

    def tick(self) -> None:
        around = self.surroundings
        idle_ticks = around.constants.interactive_idle_ms // TICK_MS
        age_ticks = around.constants.interactive_lives_ms // TICK_MS
        for open_ in list(self.open.values()):
            open_.session.tick()
            if open_.may_roll_back and around.now - open_.begun_at >= age_ticks:
                open_.expire(f"it was open for {age_ticks * TICK_MS // 1000} s, as long as one may be")
            elif not open_.is_busy and not open_.is_over and around.now - open_.used_at >= idle_ticks:
                open_.expire(f"nothing was asked in it for {idle_ticks * TICK_MS // 1000} s")
        self.relays.tick()
