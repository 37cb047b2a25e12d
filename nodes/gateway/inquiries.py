"""Answers questions by asking group leaders: fates, fences, client keys, the catalog, leadership and membership.

A transaction's home reports its fate. If the home has no decision, the gateway that minted the id is asked next. Only
that gateway knows its open transactions, its aborts that were never proposed, and its read-only commits.

A fence goes to that gateway first, so that an open transaction ends at once and a read-only commit is not aborted. If
the gateway is unreachable, the home decides alone. That is safe, because a read-only commit has no visible effect.

*Invariant*: a decision that the home made before the question arrived overrides the gateway's answer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.core.membership import Roster
from nodes.core.roster import Order
from nodes.core.txn.messages import CatalogIs, Changed, FateKnown, KeyKnown
from nodes.gateway.catalog import Catalog
from nodes.gateway.keyed import fate_of_key
from nodes.gateway.ownership import PROGRAM, foreign, key_of
from nodes.gateway.questions import (
    OUTCOMES,
    ChangeQuestion,
    FateQuestion,
    FreshCatalog,
    GatewayQuestion,
    KeyQuestion,
    LeaderQuestion,
    Question,
    RosterQuestion,
    Then,
    deadline_after,
)
from nodes.gateway.surroundings import Surroundings
from nodes.runtime.messages import GatewayTells, LedBy, RosterIs
from txstore.errors import NotFound, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, ACTIVE, COMMITTED, UNDECIDED, Fate, Leadership, Nodes

GATEWAY_TICKS = 20  # a connected gateway has this long to answer
GATEWAY_SHARE = 0.25  # a fence spends at most this share of its time on the gateway, because it must reach the home
ANSWERS = (FateKnown, KeyKnown, CatalogIs, LedBy, RosterIs, GatewayTells, Changed)


class Inquiries:
    """Repeats each open question until it is answered or times out. `number` returns a fresh question number."""

    def __init__(self, surroundings: Surroundings, catalog: Catalog, number: Callable[[], int]) -> None:
        self._surroundings = surroundings
        self._catalog = catalog
        self._number = number
        self._open: dict[int, Question] = {}

    # -- questions

    def ask_fate(
        self,
        text: str,
        fence: bool,
        timeout_ms: int,
        then: Callable[[Fate | StoreError], None],
        since: int = 0,
        user: int = PROGRAM,
    ) -> None:
        """Finds the fate of an id or of the user's key. For a key, `since` is a timestamp before its first use."""
        if ids.is_key(text):
            self._ask_fate_of_key(text, user, fence, since, timeout_ms, then)
            return
        try:
            txn = ids.from_text(text)
        except ValueError as error:
            then(NotFound(f"no such transaction: {error}"))
            return
        if not ids.belongs_to(txn, self._surroundings.cluster_id):
            then(NotFound("no such transaction: the id was minted by another cluster"))
            return
        if fence and (refusal := foreign(txn, user)) is not None:
            then(refusal)
            return

        deadline = self._deadline(timeout_ms)
        if fence:
            ticks = min(GATEWAY_TICKS, int((deadline - self._surroundings.now) * GATEWAY_SHARE))
            self._ask_gateway(txn, True, ticks, lambda says, _: self._fence(txn, says, deadline, then))
        else:
            self._ask_home(
                txn, False, deadline, then,
                lambda fate: self._ask_gateway(txn, False, GATEWAY_TICKS, lambda says, _: then(_joined(fate, says))),
            )  # fmt: skip

    def _fence(self, txn: bytes, says: GatewayTells, deadline: int, then: Callable[[Fate | StoreError], None]) -> None:
        """Fences at the home, unless the minting gateway `says` that the transaction has committed."""
        is_known = says.state == COMMITTED
        self._ask_home(txn, not is_known, deadline, then, lambda fate: then(_joined(fate, says)))

    def _ask_home(
        self,
        txn: bytes,
        fence: bool,
        deadline: int,
        then: Callable[[Fate | StoreError], None],
        undecided: Callable[[Fate], None],
    ) -> None:
        """Calls `undecided(fate)` instead of `then` if the home has no decision."""

        def answered(fate: Fate | None, error: StoreError | None) -> None:
            if fate is None:
                then(error or Unavailable("the fate was not asked for"))
            elif fate.state == UNDECIDED:
                undecided(fate)
            else:
                then(fate)

        self._ask(FateQuestion, (txn, fence), deadline, answered)

    def _ask_gateway(self, txn: bytes, fenced: bool, ticks: int, then: Then) -> None:
        self._ask(GatewayQuestion, (txn, fenced), self._surroundings.now + ticks, then)

    def _ask_fate_of_key(
        self,
        text: str,
        user: int,
        fence: bool,
        since: int,
        timeout_ms: int,
        then: Callable[[Fate | StoreError], None],
    ) -> None:
        try:
            key = key_of(text, user)
        except ValueError as error:
            then(NotFound(f"no such transaction: {error}"))
            return

        def ended(known: KeyKnown | None, error: StoreError | None) -> None:
            if known is None:
                then(error or Unavailable("the key was not asked for"))
            else:
                then(fate_of_key(text, known, since))

        self.ask_key(text, key, fence, since, self._deadline(timeout_ms), ended)

    def ask_key(
        self,
        text: str,
        key: bytes,
        fence: bool,
        since: int,
        deadline: int,
        then: Callable[[KeyKnown | None, StoreError | None], None],
    ) -> None:
        """Asks a key's home for its record. The home answers at a read index that it takes after this call."""
        self._ask(KeyQuestion, (text, key, fence, since), deadline, then)

    def refresh_catalog(self, deadline: int, then: Callable[[StoreError | None], None]) -> None:
        """Calls `then` when the catalog here has every DDL that was committed before this call, or with an error."""
        self._ask(FreshCatalog, (self._catalog.when,), deadline, lambda version, error: then(error))

    def watch(self, table: int, ts: int, deadline: int, then: Callable[[], None]) -> Callable[[], None]:
        """Calls `then` when some shard has a commit to the table above `ts`, or at the deadline. Returns the function
        that ends the wait without that call."""
        questions: list[Question] = []

        def stop() -> None:
            others = questions[:]
            questions.clear()
            for question in others:
                question.end(None, None)

        def ended(answer: Any, error: StoreError | None) -> None:
            if questions:
                stop()
                then()

        shards = [f"s{number}" for number in range(1, self._surroundings.shards + 1)]
        questions.extend([self._ask(ChangeQuestion, (shard, table, ts), deadline, ended) for shard in shards])
        return stop

    def transfer_leader(
        self, group: str, to: int, timeout_ms: int, then: Callable[[Leadership | StoreError], None]
    ) -> None:
        """Makes node `to` the group's leader. Calls `then` once it leads, or with an error."""
        members = self._surroundings.members_of(group)
        if not members:
            then(NotFound(f"there is no group {group}"))
        elif to not in members:
            held = ", ".join(map(ids.node_name, members))
            then(NotFound(f"{ids.node_name(to)} has no replica of {group}: it is on {held}"))
        else:
            self._ask(LeaderQuestion, (group, to), self._deadline(timeout_ms), _one(then))

    def change_nodes(self, order: Order, timeout_ms: int, then: Callable[[Nodes | StoreError], None]) -> None:
        """Records an operator's order, and calls `then` with the new roster. Replicas move in the background."""

        def ended(roster: Roster | None, error: StoreError | None) -> None:
            if roster is None:
                then(error or Unavailable("the order was not given"))
            else:
                then(Nodes(dict(roster.leaving), list(roster.gone)))

        self._ask(RosterQuestion, (order,), self._deadline(timeout_ms), ended)

    def _ask(self, kind: Callable[..., Question], about: tuple[Any, ...], deadline: int, then: Then) -> Question:
        number = self._number()

        def ended(answer: Any, error: StoreError | None) -> None:
            self._open.pop(number, None)
            then(answer, error)

        question = self._open[number] = kind(self._surroundings, number, *about, deadline, ended)
        return question

    def _deadline(self, timeout_ms: int) -> int:
        return deadline_after(self._surroundings.now, timeout_ms)

    # -- messages and time

    def receive(self, sender: int, message: Any) -> None:
        question = self._open.get(message.number)
        if question is None or type(message) is not question.answered_by:
            return
        if question.is_from_leader(message):
            question.on_answer(message)
        else:
            self._surroundings.on_hint(question.group, sender, message.leader)
            question.on_not_leader()

    def tick(self) -> None:
        for question in list(self._open.values()):
            question.tick()


def _one(then: Callable[[Any], None]) -> Then:
    """Adapts a callback that takes the answer or the error as its only argument."""
    return lambda answer, error: then(answer if error is None else error)


def _joined(fate: Fate, says: GatewayTells) -> Fate:
    """Combines the home's undecided fate with the minting gateway's answer."""
    state = says.state if says.state in (ACTIVE, ABORTED, COMMITTED) else UNDECIDED
    outcome = OUTCOMES.get(state, fate.outcome)
    return Fate(fate.id, state, outcome, 0, says.reason, known_since=fate.known_since)
