"""A prepared participant that receives no outcome is in doubt, and asks for it.

It first asks the gateway, which may answer "still active" until its deadline. If that has gone (orphans.py) or does
not know the transaction, it asks the commit group, which decides to abort unless it already has a decision. A new
leader asks at once, because the outcome may have gone to its predecessor and others wait for the locks.

*Invariant*: a prepared participant never decides on its own. Its outcome is the commit group's decision, which the
gateway may pass on, or an abort from a gateway that will never ask for the commit.
See docs/architecture/transactions.md#in-doubt.
"""

from __future__ import annotations

from nodes.core.host import GATEWAY, Host
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import InDoubt, InDoubtResponse
from nodes.core.txn.participant.orphans import is_orphan
from nodes.core.txn.participant.state import ShardState
from txstore.protocol import ids

FIRST_REQUEST_TICKS = 10  # the time from the prepare to the first request
UNANSWERED_TICKS = 6  # after this long without an answer the participant asks again
NEXT_REQUEST_TICKS = 20  # the pause before asking a deciding gateway again


class _InDoubtTxn:
    """Holds the ticks `since` which a prepared transaction waits for its outcome, and at which to ask next.

    `asked_at` is the tick of the first request that the gateway has not answered, or None. If it `is_escalated`, the
    next request goes to the commit group instead of the gateway.
    """

    __slots__ = ("asked_at", "retry_at", "is_escalated", "since")

    def __init__(self, now: int, wait_ticks: int) -> None:
        self.since = now
        self.retry_at = now + wait_ticks
        self.asked_at: int | None = None
        self.is_escalated = False


class InDoubtResolver:
    """Schedules a leader's requests about its prepared transactions."""

    def __init__(self, state: ShardState, host: Host) -> None:
        self.host = host
        self.state = state
        self._in_doubt = {txn: _InDoubtTxn(host.now, 0) for txn in state.prepared}

    def on_prepared(self, txn: bytes) -> None:
        self._in_doubt[txn] = _InDoubtTxn(self.host.now, FIRST_REQUEST_TICKS)

    def on_ended(self, txn: bytes) -> None:
        self._in_doubt.pop(txn, None)

    def on_in_doubt_response(self, message: InDoubtResponse) -> None:
        """Waits longer if the gateway is still deciding, and otherwise asks the commit group at once."""
        waiter = self._in_doubt.get(message.txn)
        if waiter is None:
            return
        waiter.asked_at = None
        waiter.is_escalated = not message.is_active
        waiter.retry_at = self.host.now + NEXT_REQUEST_TICKS
        if not message.is_active:
            self._request_outcome(message.txn, waiter)

    def tick(self) -> None:
        for txn, waiter in self._in_doubt.items():
            if waiter.retry_at <= self.host.now:
                self._request_outcome(txn, waiter)

    def waiting(self) -> dict[bytes, int]:
        """Returns how many ticks each transaction has been in doubt."""
        return {txn: self.host.now - waiter.since for txn, waiter in self._in_doubt.items()}

    def oldest_ticks(self) -> int:
        """Returns how long the oldest transaction has been in doubt, or 0 if there is none."""
        return max((self.host.now - waiter.since for waiter in self._in_doubt.values()), default=0)

    def __len__(self) -> int:
        return len(self._in_doubt)

    def _request_outcome(self, txn: bytes, waiter: _InDoubtTxn) -> None:
        gateway = self.state.prepared[txn].gateway
        if waiter.asked_at is None:
            waiter.asked_at = self.host.now
        elif is_orphan(self.host, gateway, self.host.now - waiter.asked_at, UNANSWERED_TICKS):
            waiter.is_escalated = True
        self.host.trace_event(TraceEvent.IN_DOUBT, txn, "home" if waiter.is_escalated else "gateway")
        request = InDoubt(txn, self.host.group, self.host.node)
        if waiter.is_escalated:
            self.host.to_leader(ids.commit_group_of(txn), request)
        else:
            self.host.send(gateway, GATEWAY, request)
        waiter.retry_at = self.host.now + UNANSWERED_TICKS
