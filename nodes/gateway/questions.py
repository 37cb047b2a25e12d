"""Defines the questions that a gateway repeats until a group's leader answers or the deadline passes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar

from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.core.roster import Order
from nodes.core.txn.messages import AskCatalog, AskFate, AskKey, CatalogIs, Changed, FateKnown, KeyKnown, Watch
from nodes.gateway.surroundings import Surroundings
from nodes.runtime.messages import AskGateway, CarryOut, GatewayTells, HandOver, LedBy, RosterIs
from txstore.errors import DID_NOT_HAPPEN, HAPPENED, UNKNOWN, OutcomeUnknown, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, COMMITTED, UNDECIDED, Fate, Leadership

ASK_AGAIN_TICKS = 10
MAX_TIMEOUT_MS = 1_800_000  # a statement may change millions of rows; `txn_age_max_ms` limits it too

Then = Callable[[Any, StoreError | None], None]

OUTCOMES = {COMMITTED: HAPPENED, ABORTED: DID_NOT_HAPPEN}


def deadline_after(now: int, timeout_ms: int) -> int:
    """Returns the deadline in ticks. An invalid timeout counts as the maximum, which leaves time to report it."""
    sensible_ms = timeout_ms if 1 <= timeout_ms <= MAX_TIMEOUT_MS else MAX_TIMEOUT_MS
    return now + max(1, sensible_ms // TICK_MS)


class Question(ABC):
    """Asks the leader of `group` for a message of type `answered_by`, and calls `then(answer, error)` once."""

    answered_by: ClassVar[type[Any]]

    def __init__(
        self,
        surroundings: Surroundings,
        group: str,
        message: Any,
        deadline: int,
        then: Then,
    ) -> None:
        self.group = group
        self.is_over = False
        self._surroundings = surroundings
        self._message = message
        self._deadline = deadline
        self._then = then
        self._sent_to = 0
        self._sent_at = 0
        self._send()

    def _send(self) -> None:
        self._sent_to = self._surroundings.to_leader(self.group, self._message)
        self._sent_at = self._surroundings.now

    def tick(self) -> None:
        now = self._surroundings.now
        leader = self._surroundings.leader_of(self.group)
        if now >= self._deadline:
            self.end(None, self.no_answer())
        elif leader and (leader != self._sent_to or now - self._sent_at >= ASK_AGAIN_TICKS):
            self._send()

    def end(self, answer: Any, error: StoreError | None) -> None:
        if not self.is_over:
            self.is_over = True
            self._then(answer, error)

    def is_from_leader(self, message: Any) -> bool:
        """Returns False if the sender is not the leader. Its message then carries a leader hint."""
        return True

    @abstractmethod
    def on_answer(self, message: Any) -> None:
        """Handles the leader's answer."""

    def on_not_leader(self) -> None:
        self._sent_to = 0

    def no_answer(self) -> StoreError:
        return Unavailable(f"no answer by the deadline: {self._surroundings.silence_of(self.group)}; ask again")


class FreshCatalog(Question):
    """Asks `s0` for its catalog version, and ends when `when(version, then)` reports that this node has it."""

    answered_by = CatalogIs

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        when: Callable[[int, Callable[[], None]], None],
        deadline: int,
        then: Then,
    ) -> None:
        self._when = when
        self._is_answered = False
        super().__init__(surroundings, "s0", AskCatalog(number, surroundings.node), deadline, then)

    def on_answer(self, message: CatalogIs) -> None:
        if not self._is_answered:
            self._is_answered = True
            self._when(message.version, lambda: self.end(message.version, None))


class ChangeQuestion(Question):
    """Ends when the shard has a commit to the table above `ts`."""

    answered_by = Changed

    def __init__(
        self, surroundings: Surroundings, number: int, shard: str, table: int, ts: int, deadline: int, then: Then
    ) -> None:
        super().__init__(surroundings, shard, Watch(number, surroundings.node, table, ts), deadline, then)

    def on_answer(self, message: Changed) -> None:
        self.end(message, None)


class LeaderQuestion(Question):
    """Asks for node `to` to lead `group`, and ends with a Leadership once it does."""

    answered_by = LedBy

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        group: str,
        to: int,
        deadline: int,
        then: Then,
    ) -> None:
        self._to = to
        super().__init__(surroundings, group, HandOver(number, surroundings.node, to), deadline, then)

    def is_from_leader(self, message: LedBy) -> bool:
        return message.leads or message.refusal != ""

    def on_answer(self, message: LedBy) -> None:
        if message.leads:
            self.end(Leadership(message.group, message.leader, message.epoch), None)
        else:
            self.end(None, Unavailable(f"{message.refusal}; the leader has not changed"))

    def no_answer(self) -> StoreError:
        words = f"{ids.node_name(self._to)} was not seen to lead {self.group} by the deadline, and may do so later"
        return OutcomeUnknown(f"{words}; ask again, or look at the status", retryable=True)


class RosterQuestion(Question):
    """Asks `s0` to record an operator's order, and ends with a Roster that includes it."""

    answered_by = RosterIs

    def __init__(self, surroundings: Surroundings, number: int, order: Order, deadline: int, then: Then) -> None:
        super().__init__(surroundings, "s0", CarryOut(number, surroundings.node, order), deadline, then)

    def is_from_leader(self, message: RosterIs) -> bool:
        return message.leads

    def on_answer(self, message: RosterIs) -> None:
        if message.error is not None:
            self.end(None, StoreError.of(message.error))
        else:
            self.end(message.roster, None)

    def no_answer(self) -> StoreError:
        words = "the leader of s0 did not confirm the order by the deadline, but may have recorded it"
        return OutcomeUnknown(f"{words}; ask again, or look at the members", retryable=True)


class KeyQuestion(Question):
    """Looks up or fences a client key, and ends with a KeyKnown."""

    answered_by = KeyKnown

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        text: str,
        key: bytes,
        fence: bool,
        since: int,
        deadline: int,
        then: Then,
    ) -> None:
        self._text = text  # the user knows the key by this name only
        home = ids.key_home(key, surroundings.coordinators)
        super().__init__(surroundings, home, AskKey(number, key, surroundings.node, fence, since), deadline, then)

    def is_from_leader(self, message: KeyKnown) -> bool:
        return message.leads

    def on_answer(self, message: KeyKnown) -> None:
        self.end(message, None)

    def no_answer(self) -> StoreError:
        words = f"the home of this key ({self.group}) did not answer by the deadline; ask again"
        return OutcomeUnknown(words, transaction=self._text, retryable=True)


class FateQuestion(Question):
    """Looks up or fences a transaction id, and ends with a Fate."""

    answered_by = FateKnown

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        txn: bytes,
        fence: bool,
        deadline: int,
        then: Then,
    ) -> None:
        self._txn = txn
        message = AskFate(number, txn, surroundings.node, fence)
        super().__init__(surroundings, ids.home_of(txn), message, deadline, then)

    def is_from_leader(self, message: FateKnown) -> bool:
        return message.state != ""

    def on_answer(self, message: FateKnown) -> None:
        text, outcome = ids.to_text(message.txn), OUTCOMES.get(message.state, UNKNOWN)
        fate = Fate(text, message.state, outcome, message.commit_ts, message.reason, known_since=message.known_since)
        self.end(fate, None)

    def no_answer(self) -> StoreError:
        words = f"the home of this transaction ({self.group}) did not answer by the deadline; ask again"
        return OutcomeUnknown(words, transaction=ids.to_text(self._txn), retryable=True)


class GatewayQuestion(Question):
    """Asks the gateway that minted an id for its state. It always ends with a GatewayTells, never with an error."""

    answered_by = GatewayTells

    def __init__(
        self,
        surroundings: Surroundings,
        number: int,
        txn: bytes,
        fenced: bool,
        deadline: int,
        then: Then,
    ) -> None:
        self._minter = ids.node_of(txn)
        super().__init__(surroundings, "", AskGateway(number, surroundings.node, txn, fenced), deadline, then)

    def _send(self) -> None:
        self._surroundings.send(self._minter, GATEWAY, self._message)
        self._sent_at = self._surroundings.now

    def tick(self) -> None:
        around, minter = self._surroundings, ids.node_name(self._minter)
        if not around.is_connected(self._minter):
            self._end_without(f"{minter}, which minted the id, is not connected to {ids.node_name(around.node)}")
        elif around.now >= self._deadline:
            self._end_without(f"{minter}, which minted the id, does not answer")
        elif around.now - self._sent_at >= ASK_AGAIN_TICKS:
            self._send()

    def _end_without(self, why: str) -> None:
        self.end(GatewayTells(0, UNDECIDED, f"{why}: it may be open there; ask again, or fence it"), None)

    def on_answer(self, message: GatewayTells) -> None:
        self.end(message, None)
