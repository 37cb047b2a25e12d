"""A shard's leader waits until it has no transaction, before a split or a handover.

    OPEN ── no long transaction ──> DRAINING ── none is left ──> DRAINED ── `keep_closed` ──> CLOSED
      ^                                │ new ones wait             │ reads wait too              │
      └────────────────────────────────┴─── the pause is over ─────┘                             │
      └───────────────────────────────────────────────────────────────────────────── `reopen` ───┘

The leader holds new transactions back for a short *pause*. If the running ones outlast it, the shard opens again, and
another pause follows later. A handover (a planned change of leader) loses only the transactions that run in steps, so
it neither awaits nor holds the others.

After trying for `drain_timeout_ms`, the leader makes the longest pauses that writers can be asked to bear. It never
aborts a transaction for the balancer, because load alone must not. So a shard that always has a long one stays as it
is. Only for an operator or a repair (`orders.is_urgent`) does the leader abort those that have proposed no prepare or
commit yet, and not while one of them has spills or X on a whole table, because a schema change or a large transaction
would lose much work.

*Invariant*: while the shard is DRAINED or CLOSED, it has no lock, prepared transaction or spill, gives out no value of
a sequence, and accepts only reads at timestamps that are already closed.
See docs/architecture/cluster.md#splits.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto
from typing import Any

from nodes.core.host import Host
from nodes.core.locks import Mode
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import ClosedTimestampRequest, Execute, Finish, RefusalCause, Refused, SnapshotRead
from nodes.core.txn.participant.execution import ABORTABLE, Participant
from nodes.core.txn.participant.sequences import SequenceServer
from txstore.errors import ErrorInfo


class DrainState(IntEnum):
    """How far a shard has come in emptying itself for a split."""

    OPEN = auto()
    DRAINING = auto()  # New transactions wait, while the running ones end.
    DRAINED = auto()  # No transaction is left.
    CLOSED = auto()  # The shard stays empty.


PAUSE_TICKS = 10  # the length of a pause; a transaction that has already run for this long counts as long
LONG_PAUSE_TICKS = 15  # with the split that follows, a writer waits for less than a second
PAUSES_APART = 6  # the time between two pauses is that of this many
_CLEAN_UP = b""  # stands for the discarded spills, which must end like a large transaction (purging.py)
_READS = (SnapshotRead, ClosedTimestampRequest)


class Drain:
    """Brings a shard to a moment without transactions, by holding new ones back for short pauses.

    Each leadership has its own instance. `held` has the messages that wait for the end of a pause, and `deliver(sender,
    message)` then handles them.
    """

    def __init__(
        self, participant: Participant, sequences: SequenceServer, host: Host, deliver: Callable[[int, Any], None]
    ) -> None:
        self.state = DrainState.OPEN
        self.held: list[Any] = []
        self._participant = participant
        self._sequences = sequences
        self._host = host
        self._deliver = deliver
        self._callback: Callable[[], None] | None = None
        self._earlier: list[bytes] | None = None  # the transactions at the last look, unless a pause has followed it
        self._due_at = 0  # the tick of the next look, at which a pause may begin, or that at which the current one ends
        self._overdue_at = 0  # the tick from which the pauses are long
        self._aborts_from: int | None = None  # the tick from which transactions may be aborted, if ever
        self._is_handover = False

    @property
    def is_requested(self) -> bool:
        return self._callback is not None or self.state != DrainState.OPEN

    def request(self, callback: Callable[[], None]) -> None:
        """Calls `callback` whenever the shard becomes DRAINED, until `reopen`."""
        assert self._callback is None, "a shard is drained for one purpose at a time"
        self._callback = callback
        self._earlier = self._txns()
        self._due_at = self._host.now + (PAUSE_TICKS if self._earlier else 0)
        self._overdue_at = self._host.now + self._host.constants.drain_timeout_ms // TICK_MS

    def on_order(self) -> None:
        """Notes that an operator waits for the requested drain, which may therefore abort transactions in the end."""
        if self._callback is not None and self._aborts_from is None:
            self._aborts_from = self._host.now + self._host.constants.drain_timeout_ms // TICK_MS

    def request_handover(self, transfer: Callable[[], None]) -> None:
        """Calls `transfer` once, when no transaction runs in steps here. New ones wait a little longer."""
        self._is_handover = True
        self.request(transfer)
        self.tick()

    def keep_closed(self) -> None:
        """Keeps a drained shard closed beyond the end of the pause, until `reopen`."""
        assert self.state == DrainState.DRAINED, "only a drained shard closes"
        self.state = DrainState.CLOSED

    def reopen(self) -> None:
        """Withdraws the request, and delivers the messages that have waited."""
        self._callback = None
        self._is_handover = False
        self._aborts_from = None
        self._end_pause()

    def holds(self, message: Any) -> bool:
        """Returns whether the message has to wait, and keeps it if so. Call it only if the shard is not OPEN."""
        if isinstance(message, Execute):
            is_known = message.txn in self._participant.active or message.txn in self._participant.state.prepared
            # Only a message that would begin a transaction waits. A handover lets one-shot requests (step 0) pass.
            must_wait = not is_known and message.step <= 1 and (message.step > 0 or not self._is_handover)
        else:
            must_wait = self.state != DrainState.DRAINING and type(message) in _READS
        if must_wait:
            self.held.append(message)
        return must_wait

    def tick(self) -> None:
        """Begins and ends the pauses. After the timeout, aborts what is left in the second half of a pause."""
        now = self._host.now
        if not self.is_requested or self.state == DrainState.CLOSED:
            return
        if self._callback is None:  # a handover has begun, and only the end of its pause remains
            if now >= self._due_at:
                self.reopen()
        elif now >= self._due_at:
            if self.state == DrainState.OPEN:
                self._try_pause()
            else:
                self._end_pause()
        elif self.state == DrainState.DRAINING and now >= self._due_at - PAUSE_TICKS // 2 and self._may_abort():
            self._abort_all()
        self.check()

    def check(self) -> None:
        """Calls the callback if the last transaction has ended during a pause."""
        if self.state != DrainState.DRAINING or self._callback is None or self._txns():
            return
        if self._is_handover:
            transfer = self._callback
            self._callback = None
            self._due_at = min(self._due_at, self._host.now + PAUSE_TICKS)
            transfer()
        elif not self._sequences.waiting():
            self.state = DrainState.DRAINED
            self._sequences.suspend()
            self._callback()

    def _txns(self) -> list[bytes]:
        """Returns the transactions that have to end first."""
        participant = self._participant
        if self._is_handover:
            return participant.interactive.open_txns
        txns = [*participant.active, *participant.state.prepared, *participant.state.spilled, *participant.spiller.txns]
        return [*txns, _CLEAN_UP] if participant.state.discarded else txns

    def _try_pause(self) -> None:
        """Looks at the transactions, and begins a pause unless one has lasted since the last look.

        Such a long transaction would probably outlast the pause too, so others would wait in vain, unless it may be
        aborted. The first look after a pause begins none, because it cannot tell which transactions are long.
        """
        earlier = self._earlier
        self._earlier = self._txns()
        self._due_at = self._host.now + self._pause_ticks()
        if earlier is not None and (set(earlier).isdisjoint(self._earlier) or self._may_abort()):
            self.state = DrainState.DRAINING
            self._participant.end_batcher.propose()

    def _pause_ticks(self) -> int:
        return LONG_PAUSE_TICKS if self._aborts_from is None and self._host.now >= self._overdue_at else PAUSE_TICKS

    def _end_pause(self) -> None:
        self.state = DrainState.OPEN
        self._earlier = None
        self._due_at = self._host.now + (PAUSES_APART - 1) * self._pause_ticks()
        self._sequences.is_suspended = False
        held = self.held
        self.held = []
        for message in held:
            self._deliver(message.gateway, message)

    def _may_abort(self) -> bool:
        is_due = self._aborts_from is not None and self._host.now >= self._aborts_from
        return is_due and not any(map(self._is_large, self._txns()))

    def _is_large(self, txn: bytes) -> bool:
        """Returns whether `txn` has spills, or holds X on a whole table."""
        if txn == _CLEAN_UP or txn in self._participant.state.spilled or self._participant.locks.spilled_tables(txn):
            return True
        return any(mode == Mode.X and not key for (_, key), mode in self._participant.locks.held_by(txn).items())

    def _abort_all(self) -> None:
        """Aborts all abortable transactions, and refuses the held ones, except one-shard commits.

        A held transaction may have locks on other shards. One that is prepared here may be waiting for those, and would
        then never end within the pause.
        """
        participant = self._participant
        for active in [running for running in participant.active.values() if running.state in ABORTABLE]:
            participant.abort(active, self._refusal(active.txn))
        for message in self.held:
            if message.finish != Finish.COMMIT and not participant.replay_response(message):
                # The refusal is remembered first, so that every duplicate of the message gets it too.
                participant.cache_response(self._refusal(message.txn))
                participant.replay_response(message)
        participant.run()

    def _refusal(self, txn: bytes) -> Refused:
        reason = f"{self._host.group} has waited too long for a moment to split or move (drain_timeout_ms)"
        return Refused(txn, self._host.group, RefusalCause.ENDED, error=ErrorInfo("aborted", reason, "40001"))
