"""A shard's leader runs the steps of interactive transactions (docs/architecture/5-shard-transactions.md).

    gateway                          shard leader
      │ Execute(HOLD, 1, term 0) ──>   locks, evaluates; keeps the images in memory
      │ <────────────── Held(1, term)
      │ Execute(HOLD, 2, keep 1) ──>   evaluates on the images as of step 1
      │ <────────────── Held(2)
      │ Execute(PREPARE, 3, keep 2) >  PrepareTxn in its log, like any other participant
      │ <────────────── Voted
      │
      │ Execute(CONFIRM, 3, keep 2) >  or, if it wrote on no shard: read index, then release the locks
      │ <────────────── Finished

Each step names the step whose images it builds on. So a failed statement or a rollback to a savepoint leaves no
changes, although the locks stay. A duplicate of the last step gets the same answer again. Images that are too
many for memory are spilled to the store between two steps (spilling.py).

*Invariants*: only the first step opens a transaction, and later steps repeat the `term` of its answer. A new leader, or
a second opening by a late duplicate of the first step, has another term, because the locks and images are lost. Errors
are reported only after a read index. Until a transaction is prepared, the shard may abort it: when an older one waits
for it, or when its gateway is silent or does not know it.

*Why a read-only transaction needs no entry.* Let T be the moment when the gateway, which has every shard's answer to
every statement, sends the first CONFIRM.
- Only the opening that answered all steps at a shard can confirm. The message names it by its term, and anything that
  ends it (a wound, a timeout, `unlead`) removes it from the leader's memory together with its locks.
- A majority answers a round that begins at T or later, and any next leader needs a later vote from that majority. So
  from the first evaluation until T, only this leader granted locks or got entries chosen, and it kept these locks.
- This holds on every shard. So at T all locks are held together, and everything that was read is the committed state.
- T is the transaction's place in the serial order. A conflicting transaction either ended before the lock was granted,
  and drew its commit_ts before T, or gets its lock and its commit_ts after T. A transaction that was answered before
  this one began drew before T, and one that begins after this one's answer draws after T.

So each shard releases its locks as soon as it has confirmed. Every duplicate of CONFIRM is sent at T or later, and gets
the remembered answer. If that is lost, the shard refuses and the gateway aborts, which is safe because it has reported
nothing and there is nothing to undo. The home is not asked and may hold a fence, which is why a fence goes to the
gateway first (nodes/gateway/inquiries.py).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn import steps
from nodes.core.txn.messages import (
    CONFIRM,
    ENDED,
    HOLD,
    STALE,
    Deciding,
    Execute,
    Finished,
    Held,
    InDoubt,
    Refused,
)
from nodes.core.txn.states import CONFIRMING, HOLDING, LOCKING, Active, Kept
from txstore.errors import ErrorInfo

if TYPE_CHECKING:
    from nodes.core.txn.participant import Participant

ASK_TICKS = 20  # after this much silence the shard asks the gateway whether it still knows the transaction
SILENT_TICKS = 100  # after this much silence the shard aborts the transaction
MARGIN_TICKS = 40  # lets the gateway abort an idle transaction before the shard does


class Interactive:
    """Belongs to one participant, and so to one leadership."""

    def __init__(self, participant: Participant) -> None:
        self._openings = participant.state.epoch << 32
        self._participant = participant
        self._host = participant.host

    def next_term(self) -> int:
        """Returns a term that no other opening has, on this or any other leader."""
        self._openings += 1
        return self._openings

    @property
    def is_any_open(self) -> bool:
        return any(each.term for each in self._participant.active.values())

    def on_step(self, message: Execute) -> None:
        participant = self._participant
        active = participant.active.get(message.txn)
        if active is None:
            self._open(message)
        elif message.number <= active.number:
            if message.number == active.number and active.held is not None:
                participant.send(active.gateway, active.held)
        elif message.term != active.term or (message.keep and message.keep not in active.kept):
            participant.drop(active, self._gone(message.txn))
            participant.run()
        elif active.state == HOLDING:
            self._run_step(active, message)

    def _open(self, message: Execute) -> None:
        if self._participant.answer_from_record(message):
            return
        if message.number == 1 and message.finish == HOLD and not self._participant.spilling.is_busy_with(message.txn):
            self._participant.open(message)
        else:
            self._participant.send(message.gateway, self._gone(message.txn))

    def _gone(self, txn: bytes) -> Refused:
        return self._ended(txn, f"its state at {self._host.group} is gone because the leader changed")

    def _run_step(self, active: Active, message: Execute) -> None:
        active.begin(message, self._host.now)
        self._participant.spilling.settle(active, message.keep, lambda: self._on_settled(active))

    def _on_settled(self, active: Active) -> None:
        if active.finish == HOLD:
            active.move(LOCKING)
            self._participant.begin(active)
        elif active.finish == CONFIRM:
            self._confirm(active)
        else:
            active.rows, active.images = [], list(active.earlier)
            self._participant.finish(active)

    # -- the end of a step

    def done(self, active: Active) -> None:
        active.kept[active.number] = Kept(self._participant.state.spills_of(active.txn), active.images)
        self._hold(active, Held(active.txn, self._host.group, active.number, active.term, active.rows))

    def failed(self, active: Active, refusal: Refused) -> None:
        """Reports a failed step, which changed nothing, once a read index has confirmed this leadership."""
        active.move(CONFIRMING)
        version = refusal.version if refusal.cause == STALE else -1
        answer = Held(active.txn, self._host.group, active.number, active.term, [], refusal.error, version)

        def then(confirmed: bool) -> None:
            participant = self._participant
            if not confirmed or participant.active.get(active.txn) is not active:
                return
            if active.early_outcome is False or active.refusal is not None:
                participant.drop(active, active.refusal or self._ended(active.txn, "aborted by its gateway"))
            else:
                self._hold(active, answer)
                participant.wound_again(active.spared_by)  # or a series of failing steps would keep them waiting
            participant.run()

        self._host.confirm(then)

    def _hold(self, active: Active, answer: Held) -> None:
        active.move(HOLDING)
        self._participant.ends.propose_if_idle()
        active.held = answer
        active.seen_ts = self._participant.state.largest_ts
        active.asked = self._host.now
        self._renew(active)
        self._participant.send(active.gateway, answer)

    def _renew(self, active: Active) -> None:
        """Extends the deadline, because the gateway is alive and enforces the client's idle limit itself."""
        active.since = self._host.now
        active.deadline = self._host.now + self._host.constants.interactive_idle_ms // TICK_MS + MARGIN_TICKS

    # -- ending a read-only transaction

    def _confirm(self, active: Active) -> None:
        """Confirms by a read index. `seen_ts` dates from the last step, because later commits were not read."""
        if active.earlier or active.txn in self._participant.state.spilled:
            words = f"it wrote at {self._host.group}, so it cannot end as a read-only transaction"
            self._participant.drop(active, self._ended(active.txn, words))
            self._participant.run()
            return
        active.move(CONFIRMING)
        answer = Finished(active.txn, self._host.group, commit_ts=0, rows=[], seen_ts=active.seen_ts)

        def then(confirmed: bool) -> None:
            participant = self._participant
            if confirmed and participant.active.get(active.txn) is active:
                self._host.note(steps.RELEASED, active.txn)
                participant.remember(answer)
                participant.leave(active, answer)
                participant.run()

        self._host.confirm(then)

    # -- detecting abandoned transactions

    def on_deciding(self, message: Deciding) -> None:
        active = self._participant.active.get(message.txn)
        if active is None or active.state != HOLDING:
            return
        if message.known:
            self._renew(active)
        else:
            self._participant.drop(active, self._ended(message.txn, "its gateway knows nothing of it"))
            self._participant.run()

    def tick(self) -> None:
        now = self._host.now
        for active in [each for each in self._participant.active.values() if each.state == HOLDING]:
            if now - active.since >= SILENT_TICKS:
                self._participant.drop(active, self._ended(active.txn, "its gateway does not answer"))
            elif now - max(active.asked, active.since) >= ASK_TICKS:
                active.asked = now
                self._participant.send(active.gateway, InDoubt(active.txn, self._host.group, self._host.node))

    def _ended(self, txn: bytes, words: str) -> Refused:
        return Refused(txn, self._host.group, ENDED, error=ErrorInfo("aborted", words, "40001"))
