"""A shard's leader executes transactions: it locks, evaluates, and then votes or commits on its own.

An *evaluation* runs the statements and rolls them back. It yields their results and *row images*, which describe the
changed rows. The leader takes locks twice: from the plan before the evaluation, and from the images after it. If it has
to wait for a lock, it evaluates again. A one-shard request then asks the oracle and appends CommitTxn, while a
participant in a two-phase commit appends PrepareTxn. An answer that needs no entry waits for a read index.

`Participant` drives a transaction through the states in active_txn.py. evaluation.py evaluates for it, steps.py handles
the steps of interactive transactions, and end_batching.py proposes the entries. To *wound* a transaction is to
abort it because an older one needs its lock (nodes/core/txn/priorities.py).

A transaction is *in flight* from its prepare, or its request for a commit timestamp, until its outcome is applied.

*Invariants*: nothing relies on an entry that is proposed but not applied. A transaction in flight keeps its locks until
its final entry is applied. Once its entry is proposed, only applying that entry can end a transaction. A shard that has
started a one-shot request with the finish COMMIT reports its abort only after AbortTxn is applied. The gateway may then
retry with a new id, so no duplicate of the old Execute may commit later.
Only the leader that ran an interactive transaction's earlier steps accepts the next one. That state is only in memory,
so the shard may abort the transaction until it is prepared. See docs/architecture/transactions.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from nodes.core import limits
from nodes.core.host import GATEWAY, Host
from nodes.core.locks import JOIN, MODES, LockTable, Mode, Resource
from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.entries import AbortTxn, CommitTxn, OutcomeRecord, PrepareTxn, encode
from nodes.core.txn.messages import (
    RESTART,
    WOULD_WAIT,
    Execute,
    Finish,
    Finished,
    GiveWay,
    RefusalCause,
    Refused,
    RestartStep,
    SkipQueue,
    Voted,
    Wound,
)
from nodes.core.txn.pacing import RollingScan, ScanPacer
from nodes.core.txn.participant import lock_planning, needless_waits
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn, LockList
from nodes.core.txn.participant.end_batching import EndTxnBatcher
from nodes.core.txn.participant.evaluation import StatementRunner
from nodes.core.txn.participant.row_locks import RowLocker
from nodes.core.txn.participant.spilling import Spiller
from nodes.core.txn.participant.state import ShardState
from nodes.core.txn.participant.steps import StepRunner
from nodes.core.txn.priorities import has_timestamp
from nodes.sql.fragments import ALL_APPLICATIONS
from nodes.sql.gather import indexes
from nodes.sql.schema import EntryKind
from txstore.errors import ErrorInfo
from txstore.protocol import applications, ids

MAX_ACTIVE = 65_536  # further ones are refused with BUSY; the connections of 16 full SQL servers stay below it
MAX_CACHED_RESPONSES = 10_000
WOUND_AGAIN_TICKS = 4  # a transaction that still waits repeats its wounds this often
PREEMPT_TICKS = 20  # a REVOKE waits a second for the schema changes of the role that it concerns
RESERVED_TICKS = 6  # a request that gives way keeps its place in the queue for this long, although it is aborted
# A wound or the deadline can abort these states.
ABORTABLE = (
    ActiveState.LOCKING,
    ActiveState.EVALUATING,
    ActiveState.TIMESTAMPING,
    ActiveState.IDLE,
    ActiveState.SPILLING,
)


def _pointer_locks(state: ShardState, record: PrepareTxn) -> dict[Resource, Mode]:
    """Returns the `pointer_lock` of each new index entry that needs one. The records of 0.4.0 and 0.5.0 lack these."""
    locks: dict[Resource, Mode] = {}
    for image in record.images:
        index = state.engine.table(image.table)
        if index is not None and index.is_searched_by_pointer and image.row is not None:
            locks[index.id, indexes.pointer_lock(index, indexes.row_key(index, image.row))] = Mode.IX
    return locks


class Participant:
    """Runs transactions on a shard's leader, from their Execute until they are prepared or have ended.

    Each leadership has its own instance, which restores the locks of the prepared transactions. `active` has the
    running transactions by id. `max_seen_ts` is the largest oracle timestamp that this leader has seen.

    Granting locks only queues a transaction. So whoever releases or grants locks must see to it that `run` follows.
    """

    def __init__(self, state: ShardState, host: Host) -> None:
        self.state = state
        self.host = host
        self.locks = LockTable()
        self.active: dict[bytes, ActiveTxn] = {}
        self.end_batcher = EndTxnBatcher(state, host, self.active)
        self.max_seen_ts = state.largest_ts
        self._granted: deque[bytes] = deque()  # the transactions that have got their locks, and wait for `run`
        self._running = False
        self._orphan_pacer = ScanPacer()
        self._waiter_scan = RollingScan(self.locks.waiting)
        self.on_wait: Callable[[], None] = lambda: None  # a step has begun to wait for a lock
        # This cache holds the answers for transactions that ended without an entry. Eviction is safe: a late duplicate
        # prepares, asks the commit group, and is aborted.
        self._responses: dict[bytes, Refused | Finished] = {}
        self.row_locker = RowLocker(state, self.locks)
        for txn, record in state.prepared.items():
            held = _pointer_locks(state, record) | {(table, key): mode for table, key, mode in record.locks}
            self.locks.rebuild(txn, record.priority, held.items())
            self.max_seen_ts = max(self.max_seen_ts, record.min_commit_ts)
        self.spiller = Spiller(state, host, self.locks, self.release)
        self.runner = StatementRunner(self)
        self.interactive = StepRunner(self)

    # -- Execute

    def on_execute(self, message: Execute) -> None:
        """Runs a step or a one-shot request. A duplicate gets the earlier answer, or none while the original runs."""
        # A gateway that repeats a step after its answer may be unable to hear.
        if (active := self.active.get(message.txn)) is not None and active.state != ActiveState.IDLE:
            active.last_contact = self.host.now
        if message.step:
            self.interactive.on_step(message)
        elif message.txn not in self.active and not self.replay_response(message):
            self.open(message)

    def open(self, message: Execute) -> None:
        """Starts a transaction that this shard has not seen before."""
        if self.state.is_too_old(message.txn):
            # The oracle has reached at least this value.
            seen_ts = max(self.max_seen_ts, self.state.watermarks.txn_horizon + 1)
            expired = message.finish == Finish.COMMIT and self.state.is_expired(message.txn)
            refusal = Refused(message.txn, self.host.group, RefusalCause.TXN_TOO_OLD, seen_ts=seen_ts, expired=expired)
            self.send(message.gateway, refusal)
            return
        if self.state.split is not None:  # every duplicate will meet this too, so it is final without an entry
            self.send(message.gateway, Refused(message.txn, self.host.group, RefusalCause.RETIRED))
            return
        self.host.trace_event(TraceEvent.ARRIVED, message.txn, message.gateway)
        is_busy = len(self.active) >= MAX_ACTIVE or self.host.refusal is not None
        if is_busy and message.finish != Finish.COMMIT:
            self.send(
                message.gateway, Refused(message.txn, self.host.group, RefusalCause.BUSY, error=self.host.refusal)
            )
            return
        incarnation = self.interactive.next_incarnation() if message.step else 0
        active = self.active[message.txn] = ActiveTxn(message, self.host.now, incarnation)
        if is_busy:  # a duplicate may arrive later, so at the commit group only an entry makes the refusal final
            self._log_abort(active, Refused(message.txn, self.host.group, RefusalCause.BUSY, error=self.host.refusal))
            return
        self.enter_statement(active, message.statement)
        self.begin(active)

    def begin(self, active: ActiveTxn) -> None:
        """Requests the planned locks of a request or step, unless it must first wait for prepared transactions."""
        blocker = self.row_locker.wait_for_prepared(active, self.state.prepared, self.host.now)
        if blocker:
            self.host.trace_event(TraceEvent.LOCK_WAIT, active.txn, (blocker,))
            self.end_batcher.propose()
        else:
            self._lock(active)
        self.run()

    def _lock(self, active: ActiveTxn) -> None:
        """Requests the planned locks. Fails the statement if NOWAIT meets a lock."""
        if (error := self.row_locker.lock_nowait(active)) is not None:
            error = WOULD_WAIT if self._must_not_wait(active) else error
            self.fail_statement(active, Refused(active.txn, self.host.group, RefusalCause.FAILED, error=error))
        else:
            held = self.locks.lasting_of(active.txn)
            planned, short = lock_planning.planned_locks(active.fragments, held, active.is_nonserializable)
            if active.locks_rows and (stale := lock_planning.stale_version(self.state.engine, active)) is not None:
                planned.setdefault((stale[0], b""), Mode.IS)  # even SKIP LOCKED waits for an uncommitted schema change
            required = lock_planning.locks_to_acquire(held, planned)
            self.acquire(active, required, lock_planning.locks_to_acquire(held, short) if short else ())

    def replay_response(self, message: Execute) -> bool:
        """Answers from an existing record of this id, and returns whether there was one."""
        txn = message.txn
        if (prepared := self.state.prepared.get(txn)) is not None:
            answer = self.interactive.state_lost(txn) if prepared.is_tentative else self._vote(prepared)
            self.send(message.gateway, answer)
            return True
        outcome = self.state.outcome(txn)
        if outcome is not None:
            self._answer_outcome(message, outcome)
            return True
        response = self._responses.get(txn)
        if response is not None:
            self.send(message.gateway, response)
        return response is not None

    def _answer_outcome(self, message: Execute, outcome: OutcomeRecord) -> None:
        if not outcome.commit:
            self.send(message.gateway, self._ended(message.txn))
        elif message.finish == Finish.COMMIT:
            self.send(message.gateway, self._finished(message.txn, outcome))

    def _finished(self, txn: bytes, outcome: OutcomeRecord) -> Finished:
        return Finished(txn, self.host.group, outcome.commit_ts, outcome.rows, outcome.commit_ts or outcome.seen_ts)

    # -- locks

    def acquire(self, active: ActiveTxn, required: LockList, short: Sequence[tuple[Resource, Mode]] = ()) -> None:
        """Requests locks. The transaction is then queued for `run`, waits, or fails if it must not wait."""
        if self.locks.request(active.txn, active.priority, required, short):
            self._granted.append(active.txn)
        elif active.is_nonserializable and self.locks.may_pass_queue(active.txn, active.priority, [*required, *short]):
            self._skip_queue(active)
        elif not (active.is_nonserializable and self._answer_without_waiting(active, required, short)):
            if self._must_not_wait(active):
                self._fail_wait(active, WOULD_WAIT)
            else:
                self.wait(active)
        # A transaction that gave way in a deadlock is back, so its request replaces its reservation.
        if (required or short) and self.locks.reservations:
            self._granted.extend(self.locks.unreserve(active.priority))

    def _answer_without_waiting(
        self, active: ActiveTxn, required: LockList, short: Sequence[tuple[Resource, Mode]]
    ) -> bool:
        """Answers a queued step whose result does not depend on those in its way, and returns whether it has."""
        contested = needless_waits.needless_locks(self.state, self.locks, self.active, active)
        if not contested or (evaluation := needless_waits.evaluate_at_once(self.state, active)) is None:
            return False
        self._granted.extend(self.locks.withdraw(active.txn))
        free = [lock for lock in required if lock[0] not in contested]
        free_short = [lock for lock in short if lock[0] not in contested]
        is_granted = self.locks.request(active.txn, active.priority, free, free_short)
        assert is_granted, "the other locks were free a moment ago"
        if evaluation.error is None:
            active.rows = evaluation.rows
            active.images = []
            self.finish(active)
        else:
            refusal = Refused(active.txn, self.host.group, RefusalCause.FAILED, error=evaluation.error)
            self.fail_statement(active, refusal)
        return True

    def _must_not_wait(self, active: ActiveTxn) -> bool:
        """Returns whether a step that `probes` (see Execute) must fail instead of waiting.

        Below SERIALIZABLE, a search by key must wait only for committed rows that meet its conditions.
        """
        return active.probes and not needless_waits.wants_all_its_rows(self.state, active)

    def wait(self, active: ActiveTxn) -> None:
        """Lets a transaction wait whose lock request is queued, and wounds the younger ones in its way."""
        if active.prepares:  # other shards may have prepared, which holds up their snapshots
            self._fail_wait(active, WOULD_WAIT)
            return
        active.start_waiting(self.host.now)
        self.host.trace_event(TraceEvent.LOCK_WAIT, active.txn, self.locks.blocker_of(active.txn))
        self._wound_for(active.txn)
        self.end_batcher.propose()  # a delayed EndTxn may release the lock
        if active.step:
            self.on_wait()

    @property
    def is_awaited(self) -> bool:
        """Returns whether any transaction waits here for another one to end."""
        return self.locks.is_any_waiting or self.row_locker.is_any_waiting

    def run(self) -> None:
        """Evaluates the transactions that got their locks. Each may end others and so unblock more."""
        if self._running:
            return  # the loop of the outer call will reach them
        self._running = True
        try:
            while self._granted or self._lock_ready():
                active = self.active.get(self._granted.popleft())
                if active is not None and active.state == ActiveState.LOCKING and not self.locks.is_waiting(active.txn):
                    self.runner.evaluate(active)
        finally:
            self._running = False

    def _lock_ready(self) -> bool:
        """Resumes transactions that waited for prepared ones. Returns whether any has got its locks."""
        for active in self.row_locker.ready(self.host.now, self.end_batcher.unapplied):
            if active.state == ActiveState.LOCKING:  # otherwise an earlier one has just wounded it
                self._lock(active)
        return bool(self._granted)

    def release(self, txn: bytes) -> None:
        """Releases the locks of an ended transaction. If it has spills, that follows once they are given up."""
        self.row_locker.on_release(txn)
        self._granted.extend(self.locks.retain(txn) if self.spiller.abandon(txn) else self.locks.release(txn))

    def _wound_for(self, txn: bytes) -> None:
        """Aborts the younger transactions that block `txn`, except those that a client holds open or that have skipped
        a queue.

        For a prepared one, asks its gateway to do so.
        """
        for victim, resource in self.locks.victims_of(txn).items():
            if not self._is_woundable(victim):
                continue
            active = self.active.get(victim)
            if active is not None and active.state in ABORTABLE:
                self._end(active, RefusalCause.WOUNDED, (txn, resource))
            elif active is not None and active.state == ActiveState.CONFIRMING:
                active.deferred_wounders.append(txn)
            elif active is None and victim in self.state.prepared:
                wound = Wound(victim, self.host.group, txn, *resource, self.active[txn].priority)
                self.send(self.state.prepared[victim].gateway, wound)

    def _is_woundable(self, txn: bytes) -> bool:
        active = self.active.get(txn)
        return active is None or active.is_woundable

    def wound_again(self, waiters: list[bytes]) -> None:
        """Repeats the wounds of the `waiters` that still wait. A Wound may have been lost, or its victim was not
        abortable then.
        """
        for txn in waiters:
            if self.locks.is_waiting(txn):
                self._wound_for(txn)
            if self.locks.is_waiting(txn):
                self._preempt_for(self.active[txn])

    def _preempt_for(self, waiter: ActiveTxn) -> None:
        """If `waiter` revokes privileges, aborts the transactions of `Revocation.users` that have held it off for too
        long, however old they are.
        """
        revocation = waiter.fragments[0].revocation if waiter.fragments else None
        if revocation is None or self.host.now - waiter.waits_since < PREEMPT_TICKS:
            return
        entries = set(revocation.entries)
        locks = [lock for lock in waiter.fragments[0].locks if lock.table in entries]
        wanted = [((lock.table, lock.key), MODES[lock.mode]) for lock in locks]
        holders = {txn: resource for resource, mode in wanted for txn in self.locks.conflicting([(resource, mode)])}
        for txn, resource in holders.items():
            holder = self.active.get(txn)
            owner = ids.owner_of(txn)
            # An id names its user, but not the role of an application, so all applications count as one user.
            is_losing = (ALL_APPLICATIONS if owner in applications.USERS else owner) in revocation.users
            if holder is None or holder is waiter or not is_losing:
                continue
            if holder.state in ABORTABLE:
                self._end(holder, RefusalCause.WOUNDED, (waiter.txn, resource))
            elif holder.state == ActiveState.CONFIRMING:
                holder.deferred_wounders.append(waiter.txn)

    def raise_priority(self, active: ActiveTxn, priority: bytes) -> None:
        """Makes a transaction older, because its gateway has given it a timestamp (priorities.py)."""
        active.priority = priority
        self._granted.extend(self.locks.raise_priority(active.txn, priority))
        if self.locks.is_waiting(active.txn):
            self._wound_for(active.txn)  # some of its blockers may be younger now
        self.run()

    # -- giving locks back early, also as a remedy for deadlocks (nodes/core/txn/deadlocks.py)

    def enter_statement(self, active: ActiveTxn, statement: int) -> None:
        """Sets a checkpoint of the transaction's locks if a new statement begins."""
        if statement != active.statement:
            active.statement = statement
            self.locks.checkpoint(active.txn, statement)

    def restartable_statement(self, txn: bytes) -> int:
        """Returns the number of the statement whose locks `txn` could release to break a deadlock, or 0.

        A transaction with spills has none, because its statement may have done much work. Nor does the lock table look
        up which statement has taken a spilled lock.
        """
        active = self.active.get(txn)
        return 0 if active is None or txn in self.state.spilled or self.locks.spilled_tables(txn) else active.statement

    def release_early(self, active: ActiveTxn, message: Execute) -> None:
        """Releases the locks that a step gives up. The writes under them are undone by now."""
        txn = active.txn
        self.row_locker.note_writes(txn)
        if message.is_new_run:
            self.locks.make_short(txn)
        if message.restart == RestartStep.RELEASE_SHORT:
            self._granted.extend(self.locks.release_short(txn))
        elif message.restart == RestartStep.RELEASE:
            self._granted.extend(self.locks.roll_back(txn, active.statement, lambda resource: False))
        elif message.restart == RestartStep.ROLL_BACK:
            must_stay = partial(self._is_altered_sequence, txn)
            self._granted.extend(self.locks.roll_back(txn, message.undone_statement, must_stay))
        # Others may again write the tables whose spills are undone.
        held = self.locks.held_by(txn)
        for table in [table for table in active.last_commits if held.get((table, b"")) != Mode.X]:
            del active.last_commits[table]

    def _is_altered_sequence(self, txn: bytes, resource: Resource) -> bool:
        """Returns whether a schema change has locked this sequence. The gateway then advances it itself until the
        commit, so the lock outlasts a rollback to a savepoint.
        """
        entry = None if resource[1] else self.state.engine.table(resource[0])
        return (
            entry is not None and entry.kind == EntryKind.SEQUENCE and self.locks.held_by(txn).get(resource) == Mode.X
        )

    def on_skip_queue(self, message: SkipQueue) -> None:
        """Lets the statement pass the other waiters, if it is still waiting."""
        if self.locks.is_waiting(message.txn) and self.active[message.txn].statement == message.statement:
            self._skip_queue(self.active[message.txn])
            self.run()

    def _skip_queue(self, active: ActiveTxn) -> None:
        active.is_woundable = False  # or those that it passes would abort it
        self._granted.extend(self.locks.skip_queue(active.txn))

    def on_give_way(self, message: GiveWay) -> None:
        """Reserves the locks of a deadlock's victim for its next try. If it waits here, fails its step, or aborts it if
        it is a one-shot request.
        """
        active = self.active.get(message.txn)
        holder = active or self.state.prepared.get(message.txn)
        if holder is None or (active is not None and active.step != message.step):
            return
        if has_timestamp(holder.priority):  # otherwise its retry has another priority
            self.locks.reserve(message.txn, holder.priority, self.host.now + RESERVED_TICKS)
        if active is not None and self.locks.is_waiting(active.txn):
            if active.step:
                active.awaited = self.locks.requested_by(active.txn)
                self._fail_wait(active, RESTART)
            else:
                self._end(active, RefusalCause.DEADLOCK, self.locks.blocker_of(active.txn))
            self.run()

    # -- ending the execution

    def finish(self, active: ActiveTxn) -> None:
        """Goes on as `Execute.finish` says, once the transaction is evaluated and holds all its locks."""
        active.min_commit_ts = self.max_seen_ts
        if active.finish == Finish.PREPARE or active.prepares:
            if active.step:
                active.images = active.writes.images()
            entry = lock_planning.prepare_entry(active, self._held_by(active), self.locks.spilled_tables(active.txn))
            self._append(active, encode(entry))
        elif active.finish == Finish.KEEP_OPEN:
            self.interactive.done(active)
        # An interactive transaction logs its commit even without changes. A later fence would otherwise abort it.
        elif active.images or active.ddl is not None or active.step:
            active.transition(ActiveState.TIMESTAMPING)
            self.host.timestamp(lambda ts: self._on_timestamp(active, ts))
        elif any(fragment.writes for fragment in active.fragments):
            # Nothing changed, but a late duplicate might find rows to change. Only a record prevents that.
            self._append(active, encode(CommitTxn(active.txn, images=[], locks=[], rows=active.rows, commit_ts=0)))
        else:
            self._confirm(active, Finished(active.txn, self.host.group, 0, active.rows, self.state.largest_ts))

    def _held_by(self, active: ActiveTxn) -> list[tuple[int, bytes, Mode]]:
        """Returns the transaction's locks as log entries have them: (table, key, mode). Of the spilled ones, these are
        only those of its images.
        """
        held = self.locks.held_by(active.txn)
        if self.locks.spilled_tables(active.txn):
            of_images = lock_planning.image_locks(self.state.engine, held, active.images)
            held = held | {node: JOIN[held.get(node, mode)][mode] for node, mode in of_images.items()}
        return [(resource[0], resource[1], mode) for resource, mode in held.items()]

    def _on_timestamp(self, active: ActiveTxn, ts: int) -> None:
        if self.active.get(active.txn) is not active or active.state != ActiveState.TIMESTAMPING:
            return  # the transaction ended while it waited for the oracle
        self.max_seen_ts = max(self.max_seen_ts, ts)
        self._append(active, encode(CommitTxn(active.txn, active.images, self._held_by(active), active.rows, ts)))

    def _append(self, active: ActiveTxn, data: bytes) -> None:
        if error := limits.check_entry_size(data):
            self.fail_statement(active, Refused(active.txn, self.host.group, RefusalCause.FAILED, error=error))
            return
        active.transition(ActiveState.APPENDED)
        self.end_batcher.propose(data)  # if this fails, the leadership is over and `step_down` informs the gateways

    def _confirm(self, active: ActiveTxn, response: Finished | Refused) -> None:
        """Sends the answer after a read index has confirmed this leadership, and holds the locks until then."""
        active.transition(ActiveState.CONFIRMING)

        def callback(confirmed: bool) -> None:
            if confirmed and self.active.get(active.txn) is active:
                final = active.refusal or response  # a fence may have been applied meanwhile
                if isinstance(final, Refused):
                    self.cache_response(final)
                self.complete(active, final)
                self.run()

        self.host.read_index(callback)

    def fail_statement(self, active: ActiveTxn, refusal: Refused) -> None:
        """Reports a failure. A one-shard commit logs an abort, an interactive transaction only fails its step, and any
        other transaction is refused after a read index.
        """
        if active.finish == Finish.COMMIT:
            self._log_abort(active, refusal)
        elif active.finish == Finish.KEEP_OPEN:
            self.interactive.failed(active, refusal)
        else:
            self._confirm(active, refusal)

    def _log_abort(self, active: ActiveTxn, refusal: Refused) -> None:
        """Proposes AbortTxn. The refusal is sent when that entry is applied."""
        active.transition(ActiveState.ABORTING)
        active.refusal = refusal
        error = refusal.error if refusal.cause == RefusalCause.FAILED else None
        self.end_batcher.propose(encode(AbortTxn(active.txn, refusal.reason, error)))

    def _end(self, active: ActiveTxn, cause: RefusalCause, conflict: tuple[bytes, Resource] | None) -> None:
        """Aborts after a wound or timeout, and releases the locks at once. `conflict` names the winner and the lock."""
        active.stop_waiting(self.host.now)
        waited_ms = active.waited_ticks * TICK_MS
        winner, (table, key) = conflict or (b"", (0, b""))
        refusal = Refused(active.txn, self.host.group, cause, winner=winner, table=table, key=key, waited_ms=waited_ms)
        if cause == RefusalCause.TIMED_OUT and active.state == ActiveState.EVALUATING:
            refusal = Refused(active.txn, self.host.group, RefusalCause.FAILED, error=limits.STATEMENT_TIMEOUT)
        self.abort(active, refusal)

    def abort(self, active: ActiveTxn, refusal: Refused) -> None:
        """Ends a transaction whose state is ABORTABLE."""
        if active.finish == Finish.COMMIT:
            self._log_abort(active, refusal)
            self.release(active.txn)
        else:
            self.drop(active, refusal)

    def drop(self, active: ActiveTxn, refusal: Refused) -> None:
        """Aborts without an entry. The transaction must have no entry on its way here.

        The refusal is then only in memory, so it must not be that of a one-shot request that this shard commits on its
        own.
        """
        self.cache_response(refusal)
        self.complete(active, refusal)

    def complete(self, active: ActiveTxn, response: Finished | Refused | Voted) -> None:
        """Forgets an active transaction, releases its locks, and sends its final answer."""
        active.transition(ActiveState.DONE)
        del self.active[active.txn]
        self.release(active.txn)
        self.end_batcher.propose_if_idle()
        self.send(active.gateway, response)

    def cache_response(self, response: Refused | Finished) -> None:
        """Remembers the answer of a transaction that ends without an entry, for duplicates of its Execute."""
        if isinstance(response, Refused):
            self.host.trace_event(TraceEvent.REJECTED, response.txn, (response.cause, response.winner))
        self._responses[response.txn] = response
        if len(self._responses) > MAX_CACHED_RESPONSES:
            del self._responses[next(iter(self._responses))]

    def _vote(self, record: PrepareTxn) -> Voted:
        wrote = bool(record.images) or record.ddl is not None or record.txn in self.state.spilled
        return Voted(record.txn, self.host.group, record.rows, wrote)

    def send(self, node: int, message: object) -> None:
        self.host.send(node, GATEWAY, message)

    # -- applied entries

    def on_prepared(self, entry: PrepareTxn) -> bool | None:
        """Votes after PrepareTxn is applied. Returns False if an abort has arrived meanwhile, which the caller must
        carry out, and otherwise None.
        """
        if (active := self.active.get(entry.txn)) is None:
            return None
        if entry.txn not in self.state.prepared:  # the entry had no effect, because the id has ended or is too old
            self.complete(active, self._ended(entry.txn))
            return None
        del self.active[entry.txn]
        if entry.is_tentative:
            self.interactive.on_prepared(active)
        else:
            active.transition(ActiveState.DONE)
            self.send(active.gateway, self._vote(entry))
        return active.early_outcome

    def on_committed(self, entry: CommitTxn) -> None:
        """Answers the gateway after CommitTxn is applied. That is a refusal if an earlier entry has ended the id."""
        if (active := self.active.get(entry.txn)) is None:
            return
        if (outcome := self.state.outcome(entry.txn)) is not None and outcome.commit:
            self.complete(active, self._finished(entry.txn, outcome))
        else:
            self.complete(active, self._ended(entry.txn))

    def on_aborted(self, entry: AbortTxn) -> None:
        """Answers the gateway after AbortTxn is applied, which may be the transaction's own abort or a fence."""
        active = self.active.get(entry.txn)
        if active is None or active.state == ActiveState.APPENDED:
            return  # an appended transaction is answered when its own entry is applied
        if active.state != ActiveState.ABORTING:
            active.refusal = self._ended(entry.txn)
            if active.state == ActiveState.CONFIRMING:
                return  # it is answered when its read index arrives
        assert active.refusal is not None, "an ending transaction must have a refusal"
        self.complete(active, active.refusal)

    def _ended(self, txn: bytes) -> Refused:
        """Returns the refusal of an aborted transaction, with the reason in its stored outcome."""
        outcome = self.state.outcome(txn)
        if outcome is not None and outcome.error is not None:
            return Refused(txn, self.host.group, RefusalCause.FAILED, error=outcome.error)
        reason = outcome.reason if outcome is not None else "aborted"
        return Refused(txn, self.host.group, RefusalCause.ENDED, error=ErrorInfo("aborted", reason, "40000"))

    def on_gateway_abort(self, txn: bytes) -> None:
        """Handles the gateway's abort of a transaction that is not prepared here, and remembers its id."""
        active = self.active.get(txn)
        refusal = Refused(
            txn, self.host.group, RefusalCause.ENDED, error=ErrorInfo("aborted", "aborted by its gateway", "40000")
        )
        if not isinstance(self._responses.get(txn), Refused):  # an earlier refusal keeps its reason
            self.cache_response(refusal)
        if active is not None and active.state in (
            ActiveState.LOCKING,
            ActiveState.EVALUATING,
            ActiveState.IDLE,
            ActiveState.SPILLING,
        ):
            self.complete(active, refusal)
        elif active is not None and (active.state == ActiveState.APPENDED or active.finish == Finish.KEEP_OPEN):
            active.early_outcome = False

    # -- time and the end of the leadership

    def tick(self) -> None:
        """Ends reservations, transactions and lock waits whose time is up, and repeats the wounds."""
        now = self.host.now
        for priority, reservation in list(self.locks.reservations.items()):
            if reservation.until <= now and reservation.txn not in self.active:
                self._granted.extend(self.locks.unreserve(priority))
        if not self.active:
            return
        if self._orphan_pacer.is_due(len(self.active)):
            self.interactive.tick()
        self._enforce_deadlines(now)
        if now % WOUND_AGAIN_TICKS == 0:  # wounds break deadlocks, so a long queue must not delay them
            self.wound_again(self.locks.with_victims(self._is_woundable))
        for waiter in self._waiter_scan.next_part():
            if self.locks.is_waiting(waiter):
                self._preempt_for(self.active[waiter])
            if self.locks.is_waiting(waiter):
                self._end_needless_wait(self.active[waiter])
        self.run()

    def _enforce_deadlines(self, now: int) -> None:
        """Runs at each tick, so that a refusal reaches its gateway before that gives up on the outcome."""
        for active in [
            running for running in self.active.values() if running.deadline <= now and running.state in ABORTABLE
        ]:
            if self.active.get(active.txn) is active and active.state in ABORTABLE:
                self._end(active, RefusalCause.TIMED_OUT, self.locks.blocker_of(active.txn))
        limited = [running for running in self.active.values() if running.lock_timeout_ms]
        for active in [running for running in limited if running.has_waited_too_long(now)]:
            blocker = self.locks.blocker_of(active.txn) if active.state == ActiveState.LOCKING else None
            if blocker is not None and not self._waits_only_for_disks(active.txn):
                self._fail_wait(active, self.row_locker.timed_out(active, blocker))

    def _end_needless_wait(self, active: ActiveTxn) -> None:
        """Lets a waiter for a row's writer try again, if the holders that remain have only locked the row."""
        if active.is_nonserializable and needless_waits.is_needless(self.state, self.locks, self.active, active):
            active.stop_waiting(self.host.now)
            self._granted.extend(self.locks.withdraw(active.txn))
            self._lock(active)

    def _waits_only_for_disks(self, txn: bytes) -> bool:
        """Returns whether all holders that block `txn` only wait for their EndTxn to be applied. Such a holder has
        ended for its client, so it causes no lock timeout.
        """
        holders = self.locks.holders_against(txn)
        return bool(holders) and self.end_batcher.unapplied.issuperset(holders)

    def _fail_wait(self, active: ActiveTxn, error: ErrorInfo) -> None:
        """Takes the transaction out of the lock queue with `error`. Only the statement fails, so an interactive
        transaction can go back to a savepoint.
        """
        active.stop_waiting(self.host.now)
        self._granted.extend(self.locks.withdraw(active.txn))
        self.fail_statement(active, Refused(active.txn, self.host.group, RefusalCause.FAILED, error=error))

    def step_down(self) -> None:
        """Discards all running transactions. Their gateways ask the next leader under the same id."""
        for active in self.active.values():
            self.send(
                active.gateway, Refused(active.txn, self.host.group, RefusalCause.NOT_LEADER, leader=self.host.leader)
            )
            if active.stop is not None:
                active.stop()
        self.active.clear()
        self.spiller.step_down()
