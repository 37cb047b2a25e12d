"""A shard's leader evaluates a transaction's statements once it holds their planned locks.

Statements that use full keys or one key prefix are tried on the event loop, within `limits.budget_ms`. So are
an interactive transaction's scans of small tables. A worker process evaluates all others, so heartbeats and other
transactions continue meanwhile.

*Invariants*: the planned locks keep a statement's rows unchanged during its evaluation. The exceptions are SKIP
LOCKED (row_locks.py), and fragments that read a snapshot (snapshot_isolation.py). Ending a transaction stops its
worker and discards the answer (`ActiveTxn.transition`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from nodes.core import limits
from nodes.core.engine import Evaluation, StoreBlocked
from nodes.core.host import Host
from nodes.core.locks import LockTable
from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import WOULD_WAIT, Finish, RefusalCause, Refused
from nodes.core.txn.participant import lock_planning, snapshot_isolation
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn, LockList
from nodes.core.txn.participant.row_locks import RowLocker
from nodes.core.txn.participant.spilling import Spiller
from nodes.core.txn.participant.state import ShardState
from nodes.core.txn.participant.write_set import Write
from nodes.core.work import Evaluate
from nodes.sql.fragments import Fragment, has_only_ready_rows
from nodes.sql.images import Image
from nodes.sql.schema import CATALOG_TABLE, EntryKind
from nodes.sql.time_budget import BudgetExceeded
from txstore.errors import ErrorInfo, SnapshotTooOld, StoreError, TooLarge
from txstore.protocol import ids
from txstore.protocol.workload import COORDINATION_TABLES, SYSTEM_PREFIX

# These tables take rows even on full disks. The results of MapReduce may have any size.
_SMALL_TABLES = frozenset(COORDINATION_TABLES) - {"txstore_map_tasks"}


class StatementOwner(Protocol):
    """The participant as an evaluation sees it. `Participant` in execution.py implements and documents it."""

    state: ShardState
    host: Host
    locks: LockTable
    row_locker: RowLocker
    spiller: Spiller

    def finish(self, active: ActiveTxn) -> None: ...
    def wait(self, active: ActiveTxn) -> None: ...
    def fail_statement(self, active: ActiveTxn, refusal: Refused) -> None: ...
    def acquire(self, active: ActiveTxn, required: LockList) -> None: ...
    def run(self) -> None: ...


class StatementRunner:
    """Evaluates the statements of one participant, and so of one leadership."""

    def __init__(self, participant: StatementOwner) -> None:
        self._participant = participant
        self._state = participant.state
        self._host = participant.host
        self._locks = participant.locks
        self._row_locker = participant.row_locker
        self._spiller = participant.spiller

    def evaluate(self, active: ActiveTxn) -> None:
        """Evaluates a transaction that holds its planned locks. It then finishes, fails, or waits for more locks."""
        active.stop_waiting(self._host.now)
        stale = lock_planning.stale_version(self._state.engine, active)
        stale = stale or lock_planning.stale_names(self._state, active)
        if stale is not None:
            refusal = Refused(active.txn, self._host.group, RefusalCause.STALE, table=stale[0], version=stale[1])
            self._participant.fail_statement(active, refusal)
            return
        if self._state.discarded and self._waits_for_purge(active):
            return
        restored = active.writes.visible_to(active.fragments)
        run = partial(self._run, active, [write.image for write in restored])
        self._row_locker.evaluate(active, run, partial(self._on_evaluated, active, restored))

    def _waits_for_purge(self, active: ActiveTxn) -> bool:
        """Returns True if rows that were rolled back are in the statement's way. It then waits, or has failed."""
        participant = self._participant
        purger = self._spiller.purger
        try:
            # A request for no locks queues the transaction for another evaluation.
            if not purger.delays_evaluation(active.txn, active.fragments, partial(participant.acquire, active, [])):
                return False
            error = WOULD_WAIT if active.prepares else None
        except StoreBlocked as blocked:
            error = blocked.info
        except TooLarge as refusal:
            error = WOULD_WAIT if active.prepares else refusal.info
        if error is not None:
            purger.cancel(active.txn)
            participant.fail_statement(active, Refused(active.txn, self._host.group, RefusalCause.FAILED, error=error))
        return True

    def _run(
        self,
        active: ActiveTxn,
        staged: list[Image],
        fragments: Sequence[Fragment],
        callback: Callable[[Evaluation], None],
    ) -> None:
        """Evaluates the fragments, on the event loop if possible and else in a worker.

        `staged` are the images of the transaction's earlier steps, which the fragments must see.
        """
        if fragments and (fragments[0].read_ts or self._state.spilled or self._state.discarded):
            try:
                fragments = [snapshot_isolation.with_snapshot(self._state, active, fragment) for fragment in fragments]
            except StoreError as error:
                callback(Evaluation([], [], error.info))
                return
        inline = self._try_inline(fragments, staged, active.is_interactive)
        if inline is not None or active.prepares:  # a step that prepares waits for no worker either
            callback(inline or Evaluation([], [], WOULD_WAIT))
            return

        def on_result(evaluation: Evaluation | None, error: StoreError | None) -> None:
            active.stop = None
            active.transition(ActiveState.LOCKING)
            callback(evaluation or Evaluation([], [], error.info if error is not None else None))
            self._participant.run()

        active.transition(ActiveState.EVALUATING)
        remaining_ms = (active.deadline - self._host.now) * TICK_MS
        work = Evaluate(list(fragments), staged)
        active.stop = self._host.work(work, ids.owner_of(active.txn), remaining_ms, on_result)

    def _try_inline(self, fragments: Sequence[Fragment], staged: Sequence[Image], may_scan: bool) -> Evaluation | None:
        """Tries the event loop. If a worker is needed, flushes the store for it and returns None."""
        is_small = self._state.engine.is_small
        try:
            if limits.may_run_inline(fragments) or (may_scan and limits.scans_few_rows(fragments, is_small)):
                with suppress(BudgetExceeded):
                    return self._state.evaluate(fragments, staged, limits.budget_ms(fragments))
            self._state.flush()
        except StoreBlocked as error:
            return Evaluation([], [], error.info)
        return None

    def _on_evaluated(
        self, active: ActiveTxn, restored: list[Write], evaluation: Evaluation, row_locks: LockList
    ) -> None:
        """Checks the result, requests the locks of its rows, and then finishes, fails or waits.

        `restored` are the transaction's earlier writes that the evaluation has seen.
        """
        participant = self._participant
        writes = any(fragment.writes for fragment in active.fragments)
        size_before = active.writes.size
        if writes and active.step and evaluation.error is None:  # if the step fails, the next one undoes this
            active.writes.replace(restored, evaluation.images, self._state.engine)
        error = evaluation.error or self._check_limits(active, evaluation, active.writes.size - size_before)
        if active.finish == Finish.KEEP_OPEN:
            error = snapshot_isolation.check_step(self._state, active, has_failed=error is not None) or error
        self._host.trace_event(
            TraceEvent.EVALUATED, active.txn, (len(evaluation.images), error.message if error else "")
        )
        if error is not None:
            participant.fail_statement(active, Refused(active.txn, self._host.group, RefusalCause.FAILED, error=error))
            return
        active.rows = evaluation.rows
        active.images = evaluation.images
        required = row_locks + self._write_locks(active) if writes else row_locks
        if required and not self._locks.request(active.txn, active.priority, required):
            active.writes.undo_step()
            participant.wait(active)  # it is evaluated again later, because the holder may change the rows
            return
        participant.finish(active)

    def _write_locks(self, active: ActiveTxn) -> LockList:
        """Returns the missing locks for the evaluated images."""
        locks = self._locks
        required: LockList = []
        # An INSERT of finished rows has their keys among its planned locks already.
        if not has_only_ready_rows(active.fragments):
            held = locks.lasting_of(active.txn)
            wanted = lock_planning.image_locks(self._state.engine, held, active.images)
            required = lock_planning.locks_to_acquire(held, wanted)
        return required

    def _check_limits(self, active: ActiveTxn, evaluation: Evaluation, added_bytes: int) -> ErrorInfo | None:
        """Returns an error if the evaluation exceeds a limit, or its snapshot has expired. An interactive transaction
        has limits for each step, and none for their sum.
        """
        shortage = self._host.shortage if evaluation.images else None
        if shortage is not None and self._adds_rows(evaluation.images):
            return shortage
        if active.finish != Finish.KEEP_OPEN:
            error = limits.check_limits(evaluation.images, evaluation.rows)
            return error or limits.check_replaced_size(evaluation.images, is_disk_low=shortage is not None)
        if active.fragments and 0 < active.fragments[0].read_ts < self._state.watermarks.horizon:
            return SnapshotTooOld("the statement's snapshot has expired while it ran; run it again").info
        error = limits.check_limits((), evaluation.rows) or limits.check_step_size(added_bytes)
        return error or self._spiller.check_room(active)

    def _adds_rows(self, images: Sequence[Image]) -> bool:
        """Returns whether the images insert or update rows of users.

        The catalog, sequences, locks and the cluster's own tables do not count. They take little room, and an operator
        needs them to log in and to drop a table.
        """
        for table_id in {image.table for image in images if image.row is not None} - {CATALOG_TABLE}:
            table = self._state.engine.table(table_id)
            is_own = table is not None and (table.name.startswith(SYSTEM_PREFIX) or table.name in _SMALL_TABLES)
            if table is None or not (is_own or table.kind == EntryKind.SEQUENCE):
                return True
        return False
