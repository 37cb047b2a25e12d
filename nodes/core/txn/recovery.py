"""A prepared participant that receives no outcome is in doubt, and asks for it.

It first asks the gateway, which may answer *deciding* until its deadline. If the gateway is silent or does not know the
transaction, it asks the home, which decides to abort unless it already has a decision. A new leader asks at once,
because the outcome may have gone to its predecessor and others wait for the locks (decision 005).

*Invariant*: a prepared participant accepts an outcome only from the home, or an abort from the gateway of the id.
See docs/architecture/6-two-phase-commit.md.
"""

from __future__ import annotations

from nodes.core.host import GATEWAY, Host
from nodes.core.txn import steps
from nodes.core.txn.messages import Deciding, InDoubt
from nodes.core.txn.shard_state import ShardState
from txstore.protocol import ids

FIRST_QUESTION_TICKS = 10
UNANSWERED_TICKS = 6  # after this long without an answer the participant asks the home, repeatedly
NEXT_QUESTION_TICKS = 20  # the pause before asking a deciding gateway again


class _Doubt:
    __slots__ = ("ask_at", "asks_home", "since")

    def __init__(self, now: int, wait_ticks: int) -> None:
        self.since = now
        self.ask_at = now + wait_ticks
        self.asks_home = False


class Doubts:
    """Schedules a leader's questions about its prepared transactions."""

    def __init__(self, state: ShardState, host: Host) -> None:
        self.host = host
        self.state = state
        self._doubts = {txn: _Doubt(host.now, 0) for txn in state.prepared}

    def on_prepared(self, txn: bytes) -> None:
        self._doubts[txn] = _Doubt(self.host.now, FIRST_QUESTION_TICKS)

    def on_ended(self, txn: bytes) -> None:
        self._doubts.pop(txn, None)

    def on_deciding(self, message: Deciding) -> None:
        doubt = self._doubts.get(message.txn)
        if doubt is None:
            return
        doubt.asks_home = not message.known
        doubt.ask_at = self.host.now + NEXT_QUESTION_TICKS
        if not message.known:
            self._ask(message.txn, doubt)

    def tick(self) -> None:
        for txn, doubt in self._doubts.items():
            if doubt.ask_at <= self.host.now:
                self._ask(txn, doubt)

    def waiting(self) -> dict[bytes, int]:
        """Returns how many ticks each transaction has been in doubt."""
        return {txn: self.host.now - doubt.since for txn, doubt in self._doubts.items()}

    def oldest_ticks(self) -> int:
        return max((self.host.now - doubt.since for doubt in self._doubts.values()), default=0)

    def __len__(self) -> int:
        return len(self._doubts)

    def _ask(self, txn: bytes, doubt: _Doubt) -> None:
        self.host.note(steps.IN_DOUBT, txn, "home" if doubt.asks_home else "gateway")
        question = InDoubt(txn, self.host.group, self.host.node)
        if doubt.asks_home:
            self.host.to_leader(ids.home_of(txn), question)
        else:
            self.host.send(self.state.prepared[txn].gateway, GATEWAY, question)
            doubt.asks_home = True  # unless the gateway answers that it is deciding
        doubt.ask_at = self.host.now + UNANSWERED_TICKS
