"""A shard's leader executes transactions: it locks, evaluates, and then votes or commits on its own.

It takes locks twice: from the plan before the evaluation, and from the row images after it. If it has to wait for a
lock, it evaluates again. A one-shard request then asks the oracle and appends CommitTxn, while a participant in a
two-phase commit appends PrepareTxn. An answer that needs no entry waits for a read index.

*Invariants*: nothing relies on an entry that is proposed but not applied. A transaction in flight keeps its locks until
its final entry is applied. Once its entry is proposed, only applying that entry can end a transaction. A home shard
(finish COMMIT) reports an abort only after AbortTxn is applied, because the gateway may then retry with a new id. Only
the leader that ran an interactive transaction's earlier steps accepts the next one. That state is only in memory, so
the shard may abort the transaction until it is prepared. See docs/architecture/5-shard-transactions.md.
"""

from __future__ import annotations

from collections import deque

from nodes.core.host import GATEWAY, Host
from nodes.core.locks import LockTable, Node
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn import evaluated, steps
from nodes.core.txn.ends import Ends
from nodes.core.txn.entries import AbortTxn, CommitTxn, OutcomeRecord, PrepareTxn, encode
from nodes.core.txn.evaluating import Evaluating
from nodes.core.txn.messages import (
    BUSY,
    COMMIT,
    ENDED,
    FAILED,
    HOLD,
    NOT_LEADER,
    PREPARE,
    STALE,
    TIMED_OUT,
    TOO_LATE,
    WOUNDED,
    Execute,
    Finished,
    Refused,
    Voted,
    Wound,
)
from nodes.core.txn.row_locks import RowLocking
from nodes.core.txn.session_steps import Interactive
from nodes.core.txn.shard_state import ShardState
from nodes.core.txn.spilling import Spilling
from nodes.core.txn.states import (
    APPENDED,
    ASKING,
    CONFIRMING,
    ENDING,
    EVALUATING,
    GONE,
    HOLDING,
    LOCKING,
    SPILLING,
    Active,
    LockNeed,
)
from txstore.errors import ErrorInfo

MAX_ACTIVE = 4_096
MAX_REMEMBERED = 10_000
WOUND_AGAIN_TICKS = 4
ENDABLE = (LOCKING, EVALUATING, ASKING, HOLDING, SPILLING)  # a wound or the deadline can abort these states


class Participant:
    """Each leadership has its own instance."""

    def __init__(self, state: ShardState, host: Host) -> None:
        self.state = state
        self.host = host
        self.locks = LockTable()
        self.active: dict[bytes, Active] = {}
        self.ends = Ends(state, host, self.active)
        self.seen = state.largest_ts
        self._granted: deque[bytes] = deque()
        self._running = False
        # This cache holds the answers for transactions that ended without an entry. Eviction is safe: a late duplicate
        # prepares, asks the home, and is aborted.
        self._answers: dict[bytes, Refused | Finished] = {}
        self.interactive = Interactive(self)
        self.row_locking = RowLocking(state, self.locks)
        self.evaluating = Evaluating(self)
        for txn, record in state.prepared.items():
            self.locks.rebuild(txn, record.age, [((t, k), m) for t, k, m in record.locks])
            self.seen = max(self.seen, record.floor)
        self.spilling = Spilling(self)

    # -- Execute

    def on_execute(self, message: Execute) -> None:
        if message.number:
            self.interactive.on_step(message)
        elif message.txn not in self.active and not self.answer_from_record(message):
            self.open(message)

    def open(self, message: Execute) -> None:
        """Starts a transaction that this shard has not seen before."""
        if self.state.is_late(message.txn):
            seen_ts = max(self.seen, self.state.marks.late + 1)  # the oracle has reached at least this value
            expired = message.finish == COMMIT and self.state.is_expired(message.txn)
            refusal = Refused(message.txn, self.host.group, TOO_LATE, seen_ts=seen_ts, expired=expired)
            self.send(message.gateway, refusal)
            return
        self.host.note(steps.ARRIVED, message.txn, message.gateway)
        is_busy = len(self.active) >= MAX_ACTIVE or self.host.refusal is not None
        if is_busy and message.finish != COMMIT:
            self.send(message.gateway, Refused(message.txn, self.host.group, BUSY, error=self.host.refusal))
            return
        term = self.interactive.next_term() if message.number else 0
        active = self.active[message.txn] = Active(message, self.host.now, term)
        if is_busy:  # a duplicate may arrive later, so at the home only an entry makes the refusal final
            self._log_abort(active, Refused(message.txn, self.host.group, BUSY, error=self.host.refusal))
            return
        self.begin(active)

    def begin(self, active: Active) -> None:
        behind = self.row_locking.arrive(active, self.state.prepared, self.host.now)
        if behind:
            self.host.note(steps.WAITS, active.txn, (behind,))
            self.ends.propose()
        else:
            self._lock(active)
        self.run()

    def _lock(self, active: Active) -> None:
        if (error := self.row_locking.take_planned(active)) is not None:
            self.refuse_evaluated(active, Refused(active.txn, self.host.group, FAILED, error=error))
        elif evaluated.is_overtaken(self.state.engine, active.fragments):
            version = self.state.engine.catalog_version
            self.refuse_evaluated(active, Refused(active.txn, self.host.group, STALE, version=version))
        else:
            planned = evaluated.planned_locks(active.fragments)
            self.acquire(active, evaluated.bounded(self.locks.held_by(active.txn), planned))

    def answer_from_record(self, message: Execute) -> bool:
        """Answers from an existing record of this id, and returns whether there was one."""
        txn = message.txn
        if (prepared := self.state.prepared.get(txn)) is not None:
            self.send(message.gateway, self._vote(prepared))
            return True
        outcome = self.state.outcome(txn)
        if outcome is not None:
            self._answer_outcome(message, outcome)
            return True
        answer = self._answers.get(txn)
        if answer is not None:
            self.send(message.gateway, answer)
        return answer is not None

    def _answer_outcome(self, message: Execute, outcome: OutcomeRecord) -> None:
        if not outcome.commit:
            self.send(message.gateway, self._ended(message.txn))
        elif message.finish == COMMIT:
            self.send(message.gateway, self._finished(message.txn, outcome))

    def _finished(self, txn: bytes, outcome: OutcomeRecord) -> Finished:
        return Finished(txn, self.host.group, outcome.commit_ts, outcome.rows, outcome.commit_ts or outcome.seen_ts)

    # -- locks

    def acquire(self, active: Active, need: LockNeed) -> None:
        if self.locks.request(active.txn, active.age, need):
            self._granted.append(active.txn)
        else:
            self.wait(active)

    def wait(self, active: Active) -> None:
        active.waits(self.host.now)
        self.host.note(steps.WAITS, active.txn, self.locks.blocker_of(active.txn))
        self._wound_for(active.txn)
        self.ends.propose()

    @property
    def is_awaited(self) -> bool:
        """Returns whether any transaction waits here for another one to end."""
        return self.locks.is_any_waiting or self.row_locking.is_any_waiting

    def run(self) -> None:
        """Evaluates the transactions that got their locks. Each may end others and so unblock more."""
        if self._running:
            return
        self._running = True
        try:
            while self._granted or self._lock_ready():
                active = self.active.get(self._granted.popleft())
                if active is not None and active.state == LOCKING and not self.locks.is_waiting(active.txn):
                    self.evaluating.evaluate(active)
        finally:
            self._running = False

    def _lock_ready(self) -> bool:
        """Resumes transactions that waited for prepared ones. Returns whether any has got its locks."""
        for active in self.row_locking.ready(self.host.now):
            if active.state == LOCKING:  # otherwise an earlier one has just wounded it
                self._lock(active)
        return bool(self._granted)

    def release(self, txn: bytes) -> None:
        self.row_locking.on_release(txn)
        kept = self.spilling.abandon(txn)
        self._granted.extend(self.locks.keep_only(txn, kept) if kept else self.locks.release(txn))

    def _wound_for(self, txn: bytes) -> None:
        """Aborts the younger transactions that block `txn`. For a prepared one, asks its gateway to do so."""
        for victim, node in self.locks.wounds_of(txn).items():
            active = self.active.get(victim)
            if active is not None and active.state in ENDABLE:
                self._end(active, WOUNDED, (txn, node))
            elif active is not None and active.state == CONFIRMING:
                active.spared_by.append(txn)
            elif active is None and victim in self.state.prepared:
                wound = Wound(victim, self.host.group, txn, *node, self.active[txn].age)
                self.send(self.state.prepared[victim].gateway, wound)

    def wound_again(self, waiters: list[bytes]) -> None:
        """Repeats the wounds of those that still wait, because one may have been lost, or its victim was spared."""
        for txn in waiters:
            if self.locks.is_waiting(txn):
                self._wound_for(txn)

    def grow_older(self, active: Active, age: bytes) -> None:
        active.age = age
        self._granted.extend(self.locks.grow_older(active.txn, age))
        if self.locks.is_waiting(active.txn):
            self._wound_for(active.txn)  # some of its blockers may be younger now
        self.run()

    # -- ending the execution

    def finish(self, active: Active) -> None:
        active.floor = self.seen
        if active.finish == HOLD:
            self.interactive.done(active)
        elif active.finish == PREPARE:
            self._append(active, encode(evaluated.prepare_entry(active, self._held_by(active))))
        elif active.images or active.ddl is not None:
            active.move(ASKING)
            self.host.timestamp(lambda ts: self._on_timestamp(active, ts))
        elif any(fragment.writes for fragment in active.fragments):
            # Nothing changed, but a late duplicate might find rows to change. Only a record prevents that.
            self._append(active, encode(CommitTxn(active.txn, images=[], locks=[], rows=active.rows, commit_ts=0)))
        else:
            self._confirm(active, Finished(active.txn, self.host.group, 0, active.rows, self.state.largest_ts))

    def _held_by(self, active: Active) -> list[tuple[int, bytes, int]]:
        return [(node[0], node[1], mode) for node, mode in self.locks.held_by(active.txn).items()]

    def _on_timestamp(self, active: Active, ts: int) -> None:
        if self.active.get(active.txn) is not active or active.state != ASKING:
            return  # the transaction ended while it waited for the oracle
        self.seen = max(self.seen, ts)
        self._append(active, encode(CommitTxn(active.txn, active.images, self._held_by(active), active.rows, ts)))

    def _append(self, active: Active, data: bytes) -> None:
        if error := evaluated.over_length(data):
            self.refuse_evaluated(active, Refused(active.txn, self.host.group, FAILED, error=error))
            return
        active.move(APPENDED)
        self.ends.propose(data)  # if this fails, the leadership is over and `unlead` informs the gateways

    def _confirm(self, active: Active, answer: Finished | Refused) -> None:
        """Sends the answer after a read index has confirmed this leadership, and holds the locks until then."""
        active.move(CONFIRMING)

        def then(confirmed: bool) -> None:
            if confirmed and self.active.get(active.txn) is active:
                final = active.refusal or answer  # a fence may have been applied meanwhile
                if isinstance(final, Refused):
                    self.remember(final)
                self.leave(active, final)
                self.run()

        self.host.confirm(then)

    def refuse_evaluated(self, active: Active, refusal: Refused) -> None:
        if active.finish == COMMIT:
            self._log_abort(active, refusal)
        elif active.finish == HOLD:
            self.interactive.failed(active, refusal)
        else:
            self._confirm(active, refusal)

    def _log_abort(self, active: Active, refusal: Refused) -> None:
        active.move(ENDING)
        active.refusal = refusal
        error = refusal.error if refusal.cause == FAILED else None
        self.ends.propose(encode(AbortTxn(active.txn, refusal.reason, error)))

    def _end(self, active: Active, cause: int, lost_to: tuple[bytes, Node] | None) -> None:
        """Aborts after a wound or timeout, and releases the locks at once. `lost_to` names the winner and the lock."""
        active.stop_waiting(self.host.now)
        waited_ms = active.waited * TICK_MS
        winner, (table, key) = lost_to or (b"", (0, b""))
        refusal = Refused(active.txn, self.host.group, cause, winner=winner, table=table, key=key, waited_ms=waited_ms)
        if cause == TIMED_OUT and active.state == EVALUATING:
            refusal = Refused(active.txn, self.host.group, FAILED, error=evaluated.TOOK_TOO_LONG)
        if active.finish == COMMIT:
            self._log_abort(active, refusal)
            self.release(active.txn)
        else:
            self.drop(active, refusal)

    def drop(self, active: Active, refusal: Refused) -> None:
        """Aborts without an entry. The transaction must have its home elsewhere, and have appended nothing here."""
        self.remember(refusal)
        self.leave(active, refusal)

    def leave(self, active: Active, answer: Finished | Refused | Voted) -> None:
        active.move(GONE)
        del self.active[active.txn]
        self.release(active.txn)
        self.ends.propose_if_idle()
        self.send(active.gateway, answer)

    def remember(self, answer: Refused | Finished) -> None:
        if isinstance(answer, Refused):
            self.host.note(steps.TURNED_DOWN, answer.txn, (answer.cause, answer.winner))
        self._answers[answer.txn] = answer
        if len(self._answers) > MAX_REMEMBERED:
            del self._answers[next(iter(self._answers))]

    def _vote(self, record: PrepareTxn) -> Voted:
        wrote = bool(record.images) or record.ddl is not None or record.txn in self.state.spilled
        return Voted(record.txn, self.host.group, record.rows, wrote)

    def send(self, node: int, message: object) -> None:
        self.host.send(node, GATEWAY, message)

    # -- applied entries

    def on_prepared(self, entry: PrepareTxn) -> bool | None:
        """Votes after PrepareTxn is applied. Returns an outcome that arrived earlier, for the caller to carry out."""
        if (active := self.active.get(entry.txn)) is None:
            return None
        if entry.txn not in self.state.prepared:
            self.leave(active, self._ended(entry.txn))
            return None
        active.move(GONE)
        del self.active[entry.txn]
        self.send(active.gateway, self._vote(entry))
        return active.early_outcome

    def on_committed(self, entry: CommitTxn) -> None:
        if (active := self.active.get(entry.txn)) is None:
            return
        if (outcome := self.state.outcome(entry.txn)) is not None and outcome.commit:
            self.leave(active, self._finished(entry.txn, outcome))
        else:
            self.leave(active, self._ended(entry.txn))

    def on_aborted(self, entry: AbortTxn) -> None:
        active = self.active.get(entry.txn)
        if active is None or active.state == APPENDED:
            return  # an appended transaction is answered when its own entry is applied
        if active.state != ENDING:
            active.refusal = self._ended(entry.txn)
            if active.state == CONFIRMING:
                return
        assert active.refusal is not None, "an ending transaction must have a refusal"
        self.leave(active, active.refusal)

    def _ended(self, txn: bytes) -> Refused:
        outcome = self.state.outcome(txn)
        if outcome is not None and outcome.error is not None:
            return Refused(txn, self.host.group, FAILED, error=outcome.error)
        reason = outcome.reason if outcome is not None else "aborted"
        return Refused(txn, self.host.group, ENDED, error=ErrorInfo("aborted", reason, "40000"))

    def on_gateway_abort(self, txn: bytes) -> None:
        """Handles the gateway's abort of a transaction that is not prepared here, and remembers its id."""
        active = self.active.get(txn)
        refusal = Refused(txn, self.host.group, ENDED, error=ErrorInfo("aborted", "aborted by its gateway", "40000"))
        if not isinstance(self._answers.get(txn), Refused):  # an earlier refusal keeps its reason
            self.remember(refusal)
        if active is not None and active.state in (LOCKING, EVALUATING, HOLDING, SPILLING):
            self.leave(active, refusal)
        elif active is not None and (active.state == APPENDED or active.finish == HOLD):
            active.early_outcome = False

    # -- time and the end of the leadership

    def tick(self) -> None:
        if not self.active:
            return
        now = self.host.now
        self.interactive.tick()
        for active in [a for a in self.active.values() if a.deadline <= now and a.state in ENDABLE]:
            if self.active.get(active.txn) is active and active.state in ENDABLE:
                self._end(active, TIMED_OUT, self.locks.blocker_of(active.txn))
        for active in [a for a in self.active.values() if a.has_waited_too_long(now)]:
            if active.state == LOCKING and (blocker := self.locks.blocker_of(active.txn)) is not None:
                self._on_lock_timeout(active, blocker)
        if now % WOUND_AGAIN_TICKS == 0:
            self.wound_again(self.locks.waiting())
        self.run()

    def _on_lock_timeout(self, active: Active, blocker: tuple[bytes, Node]) -> None:
        """Only the statement fails, so an interactive transaction can go back to a savepoint."""
        active.stop_waiting(self.host.now)
        self._granted.extend(self.locks.withdraw(active.txn))
        error = self.row_locking.timed_out(active, blocker)
        self.refuse_evaluated(active, Refused(active.txn, self.host.group, FAILED, error=error))

    def unlead(self) -> None:
        """Discards all running transactions. Their gateways ask the next leader under the same id."""
        for active in self.active.values():
            self.send(active.gateway, Refused(active.txn, self.host.group, NOT_LEADER, leader=self.host.leader))
            if active.stop is not None:
                active.stop()
        self.active.clear()
        self.spilling.unlead()
