"""Measures how long transactions wait for locks at the leader of one shard.

The state machines have no clock, so this module follows the steps that they note for the trace. A wait begins with the
step LOCK_WAIT. It ends with the transaction's next step, or with the first tick that finds the transaction not waiting.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.core.host import GATEWAY, Host, StateMachine
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.participant.active_txn import ActiveState
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.state_machine import Shard
from nodes.messages import LockWaited
from txstore.protocol import ids
from txstore.protocol.samples import Histogram


def participant_of(machine: StateMachine) -> Participant | None:
    """Returns the participant of a shard's leader, and None for every other replica."""
    return machine.leadership.participant if isinstance(machine, Shard) and machine.leadership is not None else None


class LockWaits:
    """Times the lock waits at one replica.

    It adds each finished wait to `histogram`, in seconds, and reports it to the transaction's gateway.
    """

    def __init__(self, host: Host, histogram: Histogram, monotonic_ms: Callable[[], int]) -> None:
        self.waiters: dict[bytes, int] = {}  # transaction -> when its wait began
        self._blockers: dict[bytes, int] = {}  # transaction -> when it first made another one wait
        self._statements: dict[bytes, int] = {}  # transaction -> the number of its statement that waits
        self._host = host
        self._histogram = histogram
        self._monotonic_ms = monotonic_ms

    def on_step(self, machine: StateMachine, step: str, txn: bytes, detail: object) -> None:
        """Starts or ends a wait when the state machine traces a step of `txn`."""
        if step == TraceEvent.LOCK_WAIT:
            now_ms = self._monotonic_ms()
            self.waiters.setdefault(txn, now_ms)
            # The detail is (blocker, wanted resource), or only (blocker,) in a wait for a prepared transaction.
            if isinstance(detail, tuple):
                self._blockers.setdefault(detail[0], now_ms)
                self._statements[txn] = _waiting_statement(machine, txn, detail[-1])
        elif txn in self.waiters:
            self._end(txn)

    @property
    def is_idle(self) -> bool:
        return not self.waiters and not self._blockers

    def tick(self, machine: StateMachine) -> None:
        """Ends the waits that are over, and forgets the blockers that hold no lock any more."""
        if self.is_idle:
            return
        participant = participant_of(machine)
        for txn in list(self.waiters):
            active = participant.active.get(txn) if participant is not None else None
            if active is None or active.state != ActiveState.LOCKING:
                self._end(txn)
        for txn in list(self._blockers):
            if participant is None or not participant.locks.held_by(txn):
                del self._blockers[txn]

    def longest_blocking(self, participant: Participant) -> tuple[float, int]:
        """Returns for how many seconds the oldest waiter's blocker has made others wait, and the id of the contested
        table.

        The time includes earlier waiters that have given up. The result is (0, 0) if nobody waits for a lock.
        """
        for txn, since_ms in self.waiters.items():
            # This is (blocking transaction, (table id, key)), or None. The oldest waiter comes first in `waiters`.
            blocker = participant.locks.blocker_of(txn)
            if blocker is not None:
                blocking_txn = blocker[0]
                table_id = blocker[1][0]
                return (self._monotonic_ms() - self._blockers.get(blocking_txn, since_ms)) / 1_000, table_id
        return 0.0, 0

    def _end(self, txn: bytes) -> None:
        waited_ms = self._monotonic_ms() - self.waiters.pop(txn)
        statement = self._statements.pop(txn, 0)
        self._histogram.observe(waited_ms / 1_000)
        if waited_ms:
            self._host.send(ids.node_of(txn), GATEWAY, LockWaited(txn, statement, waited_ms))


def _waiting_statement(machine: StateMachine, txn: bytes, resource: object) -> int:
    """Returns the index of the statement that planned the lock on `resource`, or else of the transaction's first one on
    this shard.
    """
    participant = participant_of(machine)
    fragments = participant.active[txn].fragments if participant and txn in participant.active else []
    for fragment in fragments:
        if any((lock.table, lock.key) == resource for lock in fragment.locks):
            return fragment.statement
    return fragments[0].statement if fragments else 0
