"""A shard's leader runs the steps of interactive transactions
(docs/architecture/transactions.md#interactive-transactions).

    gateway                          shard leader
      │ Execute(KEEP_OPEN, 1) ─────>   locks, evaluates; keeps the images in memory
      │ <────────────── StepResponse(1, incarnation)
      │ Execute(KEEP_OPEN, 2, keep 1)> evaluates on the images as of step 1
      │ <────────────── StepResponse(2)
      │ Execute(PREPARE, 3, keep 2) >  PrepareTxn in its log, like any other participant
      │ <────────────── Voted
      │
      │ Execute(COMMIT, 3, keep 2) ─>  or, if its anchor is its only shard: oracle, CommitTxn
      │ Execute(CONFIRM, 3, keep 2) >  or, if it wrote on no shard: read index, then release the locks
      │ <────────────── Finished

Each step names the step whose images it builds on. So a failed statement or a rollback to a savepoint leaves no
changes. The locks stay, unless an empty step gives them back (`RestartStep`). A duplicate of the last step gets the
same answer again. Images that are too many for memory are spilled to the store between two steps (spilling.py).

A step with the deferred checks of a commit also `prepares`, but only tentatively. If the gateway sends a further
step instead of an outcome, UnprepareTxn takes that back first. Only the answer to the preparing
step is a vote, because the gateway must have seen its rows. So a new leader does not vote from the record.

*Invariants*: only the first step opens a transaction, and later steps repeat the `incarnation` of its answer. A new
leader, or a second incarnation by a late duplicate of the first step, has another number, because the locks and
images are lost. A statement's error is reported only after a read index, because a deposed leader may have seen
outdated rows. Until a transaction is prepared, the shard may abort it: for example when it is wounded, or when its
gateway is silent or does not know it.

*Why a read-only transaction needs no entry.* Let T be the moment when the gateway, which has every shard's answer
to every statement, sends the first CONFIRM.
- Only the incarnation that answered all steps at a shard can confirm. The message names it by its number, and
  anything that ends it (a wound, a timeout, `step_down`) removes it from the leader's memory together with its
  locks.
- A majority answers a round that begins at T or later, and any next leader needs a later vote from that majority.
  So from the first evaluation until T, only this leader granted locks or got entries chosen, and it kept these
  locks.
- This holds on every shard. So at T all locks are held together, and everything that was read is the committed
  state.
- T is the transaction's place in the serial order. A conflicting transaction either ended before the lock was
  granted, and drew its commit_ts before T, or gets its lock and its commit_ts after T. A transaction that was
  answered before this one began drew before T, and one that begins after this one's answer draws after T.

So each shard releases its locks as soon as it has confirmed. Every duplicate of CONFIRM is sent at T or later, and
gets the remembered answer. If that is lost, the shard refuses and the gateway aborts, which is safe because it has
reported nothing and there is nothing to undo. The commit group is not asked and may hold a fence, which is why a
fence goes to the gateway first (nodes/gateway/dispatch/rpc.py).
"""

from __future__ import annotations

from typing import Protocol

from nodes.core.host import Host
from nodes.core.locks import LockTable
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.entries import UnprepareTxn, encode
from nodes.core.txn.messages import (
    Execute,
    Finish,
    Finished,
    InDoubt,
    InDoubtResponse,
    RefusalCause,
    Refused,
    RestartStep,
    StepResponse,
    Voted,
)
from nodes.core.txn.participant import lock_planning
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn, LockList
from nodes.core.txn.participant.end_batching import EndTxnBatcher
from nodes.core.txn.participant.orphans import is_orphan
from nodes.core.txn.participant.row_locks import RowLocker
from nodes.core.txn.participant.spilling import Spiller
from nodes.core.txn.participant.state import ShardState
from txstore.errors import ErrorInfo, TooLarge

PING_TICKS = 20  # after this much silence the shard asks the gateway whether it still knows the transaction
GATEWAY_TIMEOUT_TICKS = 80  # the patience with the gateway of a transaction that is not prepared (orphans.py)
MAX_SAVED_BYTES = 256 << 20  # of the earlier row images that a transaction's savepoints keep in memory
_NEVER = 1 << 60
_MAY_BE_ORPHANS = (ActiveState.IDLE, ActiveState.LOCKING, ActiveState.EVALUATING)  # the other states end by themselves


class StepOwner(Protocol):
    """The participant as the steps see it. `Participant` in execution.py implements and documents it."""

    state: ShardState
    host: Host
    locks: LockTable
    active: dict[bytes, ActiveTxn]
    row_locker: RowLocker
    spiller: Spiller
    end_batcher: EndTxnBatcher

    def open(self, message: Execute) -> None: ...
    def replay_response(self, message: Execute) -> bool: ...
    def begin(self, active: ActiveTxn) -> None: ...
    def acquire(self, active: ActiveTxn, required: LockList) -> None: ...
    def enter_statement(self, active: ActiveTxn, statement: int) -> None: ...
    def release_early(self, active: ActiveTxn, message: Execute) -> None: ...
    def wound_again(self, waiters: list[bytes]) -> None: ...
    def run(self) -> None: ...
    def finish(self, active: ActiveTxn) -> None: ...
    def abort(self, active: ActiveTxn, refusal: Refused) -> None: ...
    def drop(self, active: ActiveTxn, refusal: Refused) -> None: ...
    def complete(self, active: ActiveTxn, response: Finished | Refused | Voted) -> None: ...
    def cache_response(self, response: Refused | Finished) -> None: ...
    def send(self, node: int, message: object) -> None: ...


class StepRunner:
    """Runs the steps at one participant, and so in one leadership."""

    def __init__(self, participant: StepOwner) -> None:
        # The epoch in the high bits keeps the incarnations of different leaders apart.
        self._last_incarnation = participant.state.epoch << 32
        self._participant = participant
        self._state = participant.state
        self._host = participant.host
        self._active = participant.active
        self._spiller = participant.spiller
        self._end_batcher = participant.end_batcher
        self._tentative: dict[bytes, ActiveTxn] = {}  # these are prepared, and so not among the participant's `active`
        self._unpreparing: dict[bytes, Execute] = {}  # each step waits for its UnprepareTxn

    def next_incarnation(self) -> int:
        """Returns an incarnation number that is unique, on this or any other leader."""
        self._last_incarnation += 1
        return self._last_incarnation

    @property
    def open_txns(self) -> list[bytes]:
        """Returns the ids of the transactions that run in steps here, including the tentatively prepared ones."""
        return [*self._tentative, *[txn for txn, active in self._active.items() if active.incarnation]]

    def on_step(self, message: Execute) -> None:
        """Opens a transaction, runs its next step, or answers a duplicate. A step on lost state aborts it."""
        participant = self._participant
        active = self._active.get(message.txn) or self._tentative.get(message.txn)
        if active is None:
            self._open(message)
        elif message.step <= active.step:
            if message.step == active.step and active.last_response is not None:
                participant.send(active.gateway, active.last_response)
        elif active.state == ActiveState.APPENDED:
            return  # only its entry may end it, and the gateway sends this step again
        elif message.txn in self._tentative:
            self._unprepare(message)
        elif message.incarnation != active.incarnation or not active.writes.has_savepoint(message.base_step):
            participant.drop(active, self.state_lost(message.txn))
            participant.run()
        elif active.state == ActiveState.IDLE:
            self._run_step(active, message)

    def _open(self, message: Execute) -> None:
        """Handles a step of a transaction that this leader does not hold. Only a first step may open it."""
        if self._participant.replay_response(message):
            return
        if message.step == 1 and message.finish == Finish.KEEP_OPEN and not self._spiller.is_busy_with(message.txn):
            self._participant.open(message)
        else:
            self._participant.send(message.gateway, self.state_lost(message.txn))

    def state_lost(self, txn: bytes) -> Refused:
        """Returns the refusal of a step that builds on locks and images that this leader does not have."""
        return self._ended(txn, f"its state at {self._host.group} is gone because the leader changed")

    def _run_step(self, active: ActiveTxn, message: Execute) -> None:
        active.begin(message, self._host.now)
        self._participant.enter_statement(active, message.statement)
        self._spiller.prepare_step(active, lambda: self._on_step_ready(active, message))

    def _on_step_ready(self, active: ActiveTxn, message: Execute) -> None:
        """Runs the step, once the store has exactly the spills that it builds on."""
        if message.restart or message.is_new_run:
            self._participant.release_early(active, message)
        if message.restart == RestartStep.AWAIT:
            active.transition(ActiveState.LOCKING)
            self._participant.acquire(active, active.awaited)
            self._participant.run()
        elif active.finish == Finish.KEEP_OPEN:
            active.transition(ActiveState.LOCKING)
            if active.writes.saved_size > MAX_SAVED_BYTES and any(fragment.writes for fragment in active.fragments):
                error = TooLarge(f"the savepoints keep over {MAX_SAVED_BYTES >> 20} MiB of rows: release some").info
                self.failed(active, Refused(active.txn, self._host.group, RefusalCause.FAILED, error=error))
            else:
                self._participant.begin(active)
        elif active.finish == Finish.CONFIRM:
            self._confirm(active)
        else:  # the final PREPARE or COMMIT has nothing to evaluate
            assert active.finish == Finish.PREPARE or active.txn not in self._state.spilled, "spills need EndTxn"
            active.rows = []
            active.images = active.writes.images() if active.finish == Finish.COMMIT else []
            self._participant.finish(active)

    # -- tentative prepares

    def on_prepared(self, active: ActiveTxn) -> None:
        """Answers a step whose tentative PrepareTxn is applied, and keeps the transaction for a further step."""
        self._tentative[active.txn] = active
        self.done(active)

    def _unprepare(self, message: Execute) -> None:
        """Proposes UnprepareTxn, and keeps the step until that is applied. Any later step shows that the gateway will
        not use the vote, even if it names another incarnation.
        """
        if message.txn not in self._unpreparing:
            self._unpreparing[message.txn] = message
            self._end_batcher.propose(encode(UnprepareTxn(message.txn)))

    def on_unprepared(self, txn: bytes) -> None:
        """Makes the transaction active again after UnprepareTxn is applied, and runs the step that has waited."""
        if (active := self._tentative.pop(txn, None)) is not None:
            self._active[txn] = active
        self._participant.row_locker.stop_awaiting(txn)
        self.on_step(self._unpreparing.pop(txn))

    def on_ended(self, txn: bytes) -> None:
        self._tentative.pop(txn, None)

    # -- the end of a step

    def done(self, active: ActiveTxn) -> None:
        """Reports a successful step, whose state becomes a savepoint."""
        spills = self._state.spills_of(active.txn)
        ddl = lock_planning.ddl_to_spill(active.fragments)
        active.writes.end_step(active.step, spills, ddl)
        response = StepResponse(active.txn, self._host.group, active.step, active.incarnation, active.rows)
        response.is_prepared = active.prepares
        response.may_spill = ddl is not None or self._spiller.may_spill_rows(active)
        self._end_step(active, response)

    def failed(self, active: ActiveTxn, refusal: Refused) -> None:
        """Reports a failed step, which changed nothing, once a read index has confirmed this leadership."""
        active.transition(ActiveState.CONFIRMING)
        version = refusal.version if refusal.cause == RefusalCause.STALE else -1
        response = StepResponse(
            active.txn, self._host.group, active.step, active.incarnation, [], refusal.error, version
        )

        def callback(confirmed: bool) -> None:
            participant = self._participant
            if not confirmed or self._active.get(active.txn) is not active:
                return
            if active.early_outcome is False or active.refusal is not None:
                participant.drop(active, active.refusal or self._ended(active.txn, "aborted by its gateway"))
            else:
                self._end_step(active, response)
                # Otherwise a series of failing steps would keep the older transactions waiting.
                participant.wound_again(active.deferred_wounders)
            participant.run()

        self._host.read_index(callback)

    def _end_step(self, active: ActiveTxn, response: StepResponse) -> None:
        active.transition(ActiveState.IDLE)
        self._end_batcher.propose_if_idle()
        response.has_short_locks = self._participant.locks.has_short(active.txn)
        active.last_response = response
        active.seen_ts = self._state.largest_ts
        active.pinged_at = self._host.now
        active.last_contact = self._host.now
        active.deadline = _NEVER  # the gateway enforces the client's idle limit
        self._participant.send(active.gateway, response)

    # -- ending a read-only transaction

    def _confirm(self, active: ActiveTxn) -> None:
        """Ends a read-only transaction after a read index. Its `seen_ts` is that of its last step, because it has not
        read later commits.
        """
        if active.writes.tables or active.txn in self._state.spilled:
            reason = f"it wrote at {self._host.group}, so it cannot end as a read-only transaction"
            self._participant.drop(active, self._ended(active.txn, reason))
            self._participant.run()
            return
        active.transition(ActiveState.CONFIRMING)
        response = Finished(active.txn, self._host.group, commit_ts=0, rows=[], seen_ts=active.seen_ts)

        def callback(confirmed: bool) -> None:
            participant = self._participant
            if confirmed and self._active.get(active.txn) is active:
                self._host.trace_event(TraceEvent.RELEASED, active.txn)
                participant.cache_response(response)
                participant.complete(active, response)
                participant.run()

        self._host.read_index(callback)

    # -- detecting abandoned transactions

    def on_in_doubt_response(self, message: InDoubtResponse) -> None:
        """Keeps a transaction alive if its gateway still knows it. Otherwise it aborts one that is idle."""
        active = self._active.get(message.txn)
        if active is not None and message.is_active:
            active.last_contact = self._host.now
        elif active is not None and active.state == ActiveState.IDLE:
            self._participant.drop(active, self._ended(message.txn, "its gateway knows nothing of it"))
            self._participant.run()

    def tick(self) -> None:
        """Asks gateways whether they still know their transactions, and aborts the orphans.

        It also asks about a running statement whose message is no longer repeated: a busy gateway gets too few ticks
        for that, but still answers.
        """
        now = self._host.now
        for active in [running for running in self._active.values() if now - running.last_contact >= PING_TICKS]:
            is_idle = active.state == ActiveState.IDLE
            silent_ticks = now - active.last_contact
            is_orphaned = is_orphan(self._host, active.gateway, silent_ticks, GATEWAY_TIMEOUT_TICKS)
            if is_orphaned and active.state in _MAY_BE_ORPHANS:
                active.stop_waiting(now)
                self._participant.abort(active, self._ended(active.txn, "its gateway does not answer"))
            elif now - active.pinged_at >= PING_TICKS and (is_idle or silent_ticks >= 2 * PING_TICKS):
                active.pinged_at = now
                self._participant.send(active.gateway, InDoubt(active.txn, self._host.group, self._host.node))

    def _ended(self, txn: bytes, reason: str) -> Refused:
        return Refused(txn, self._host.group, RefusalCause.ENDED, error=ErrorInfo("aborted", reason, "40001"))
