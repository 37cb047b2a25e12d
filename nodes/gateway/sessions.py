"""Holds this gateway's open interactive transactions (docs/architecture/5-shard-transactions.md).

Any node forwards a call to the gateway that minted the id. That gateway runs one call at a time, and keeps the last
answer so that a client can repeat a numbered call.

As in PostgreSQL, a failed statement changes nothing, and only a rollback, whole or to a savepoint, may follow. A
transaction is rolled back when it is idle for `interactive_idle_ms` or reaches `interactive_lives_ms`. Recent outcomes
are remembered for late calls; a read-only commit has no other record.

*Invariants*: a transaction that ends with any error but OutcomeUnknown never commits. This gateway never reports both a
successful fence and a commit for a read-only transaction.
*Left out*: DDL and client keys.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.attempts import HOME
from nodes.gateway.open_transaction import Answer, End, OpenTransaction
from nodes.gateway.ownership import foreign
from nodes.gateway.questions import deadline_after
from nodes.gateway.relays import Relays
from nodes.gateway.services import Services
from nodes.gateway.tasks import Task
from nodes.runtime.messages import CHANGED_NOTHING, GatewayTells
from txstore.errors import (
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
from txstore.protocol import ids
from txstore.protocol.messages import COMMIT, ROLLBACK, Within
from txstore.protocol.requests import ABORTED, ACTIVE, COMMITTED, Begun, Reply

MAX_OPEN = 1_000
OPEN_OF_ONE_USER = 50  # user 0, a program that holds the cluster secret, has no limit of its own
ENDS_KEPT = 1_000
BEGIN_MS = 10_000


class Sessions:
    """Each call ends with one `then`, which gets the result or a StoreError."""

    def __init__(self, gateway: Services) -> None:
        self.gateway = gateway
        self.surroundings = surroundings = gateway.surroundings
        self.attempts = gateway.attempts
        self.open: dict[bytes, OpenTransaction] = {}
        self.relays = Relays(surroundings, self.within)
        self._ends: dict[bytes, Reply | StoreError] = {}  # recent outcomes, oldest first

    # -- calls of clients

    def begin(self, user: int, age: bytes, then: Callable[[Begun | StoreError], None]) -> None:
        Task(self._begin(user, age), then)

    async def _begin(self, user: int, age: bytes) -> Begun:
        await self.attempts.draw(deadline_after(self.surroundings.now, BEGIN_MS))
        node, constants = ids.node_name(self.surroundings.node), self.surroundings.constants
        if len(self.open) >= MAX_OPEN:
            raise Unavailable(f"{node} holds {MAX_OPEN} interactive transactions, which is the limit; nothing happened")
        if user and sum(each.user == user for each in self.open.values()) >= OPEN_OF_ONE_USER:
            words = f"this user has {OPEN_OF_ONE_USER} transactions open at {node}, which is the limit: end one of them"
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
            then(self._late_answer(txn, message.verb))

    def abandon(self, message: Within) -> None:
        """Handles a client that left before its answer: asks for a rollback, unless the call was the commit."""
        if message.verb != COMMIT:
            self.within(replace(message, verb=ROLLBACK, statements=[]), lambda end: None)

    def _within(self, open_: OpenTransaction, message: Within, then: Answer) -> None:
        if message.seq and message.seq == open_.seq and message.verb == open_.verb:
            open_.call_again(then)
        elif message.seq and message.seq <= open_.seq:
            then(BadRequest(f"calls must be numbered in order: {message.seq} does not come after {open_.seq}"))
        elif open_.is_busy and not (message.verb == ROLLBACK and open_.may_roll_back):
            words = "something else is under way in the transaction: send one call at a time; this was not done"
            then(Conflict(words, sqlstate="55006", retryable=False))
        else:
            open_.call(message, then)

    def _late_answer(self, txn: bytes, verb: int) -> End:
        """Answers a call for a transaction that is not open. Repeating its commit or rollback is harmless."""
        end = self._ends.get(txn)
        if isinstance(end, Reply):
            words = "the transaction is committed: it is not open any more"
            return end if verb == COMMIT else self._not_open(txn, words, HAPPENED)
        if isinstance(end, StoreError):
            return [] if verb == ROLLBACK and end.info.outcome == DID_NOT_HAPPEN else end
        return self._not_open(txn, "no such transaction is open: it ended, or its node was started again", UNKNOWN)

    def _not_open(self, txn: bytes, words: str, outcome: str) -> StoreError:
        words = f"{words}; ask for its fate to learn more"
        return TransactionAborted(words, sqlstate="25P01", outcome=outcome, transaction=ids.to_text(txn))

    def on_ended(self, txn: bytes, end: Reply | StoreError) -> None:
        del self.open[txn]
        self._ends[txn] = end
        if len(self._ends) > ENDS_KEPT:
            del self._ends[next(iter(self._ends))]

    def on_fenced(self, txn: bytes) -> None:
        """Rolls back a fenced transaction. Once a transaction that wrote is committing, only its home can stop it."""
        open_ = self.open.get(txn)
        if open_ is not None and open_.may_roll_back:
            open_.end_fenced()

    def state_of(self, txn: bytes) -> GatewayTells | None:
        """Returns the state of an open or recent transaction (with question number 0), or None if it is unknown."""
        if txn in self.open:
            return GatewayTells(0, ACTIVE, f"it is open at {ids.node_name(self.surroundings.node)}")
        end = self._ends.get(txn)
        if isinstance(end, StoreError) and end.info.outcome == DID_NOT_HAPPEN:
            return GatewayTells(0, ABORTED, end.info.message)
        if isinstance(end, Reply) and not end.commit_ts:
            return GatewayTells(0, COMMITTED, CHANGED_NOTHING)
        return None

    # -- time

    def tick(self) -> None:
        around = self.surroundings
        idle_ticks = around.constants.interactive_idle_ms // TICK_MS
        age_ticks = around.constants.interactive_lives_ms // TICK_MS
        for open_ in list(self.open.values()):
            open_.session.tick()
            if open_.may_roll_back and around.now - open_.begun_at >= age_ticks:
                open_.expire(f"it was open for {age_ticks * TICK_MS // 1000} s, which is the limit", "25P04")
            elif not open_.is_busy and not open_.is_over and around.now - open_.used_at >= idle_ticks:
                open_.expire(f"it was idle for {idle_ticks * TICK_MS // 1000} s")
        self.relays.tick()
