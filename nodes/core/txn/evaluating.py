"""A shard's leader evaluates a transaction's statements once it holds their planned locks.

Statements that use full keys or one key prefix are tried on the event loop, for a few milliseconds at most. A helper
process evaluates all others, so heartbeats and other transactions continue meanwhile.

*Invariants*: the planned locks keep a statement's rows unchanged during its evaluation. (SKIP LOCKED is the exception;
see row_locks.py.) Ending a transaction stops its helper and discards the answer (`Active.move`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from nodes.core.engine import Evaluation, StoreBlocked
from nodes.core.host import Host
from nodes.core.locks import LockTable
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn import evaluated, steps
from nodes.core.txn.messages import FAILED, HOLD, STALE, Refused
from nodes.core.txn.row_locks import RowLocking
from nodes.core.txn.shard_state import ShardState
from nodes.core.txn.spilling import Spilling
from nodes.core.txn.states import EVALUATING, LOCKING, Active, LockNeed
from nodes.core.work import Evaluate
from nodes.sql.patience import TakesLong
from nodes.sql.schema import Fragment
from txstore.errors import ErrorInfo, StoreError
from txstore.protocol import ids


class Participant(Protocol):
    """An evaluation continues with one of these methods of participant.py."""

    state: ShardState
    host: Host
    locks: LockTable
    row_locking: RowLocking
    spilling: Spilling

    def finish(self, active: Active) -> None: ...
    def refuse_evaluated(self, active: Active, refusal: Refused) -> None: ...
    def wait(self, active: Active) -> None: ...
    def run(self) -> None: ...


class Evaluating:
    """Belongs to one participant, and so to one leadership."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._state = participant.state
        self._host = participant.host

    def evaluate(self, active: Active) -> None:
        """Evaluates a transaction that holds its planned locks. It then finishes, fails, or waits for more locks."""
        active.stop_waiting(self._host.now)
        stale = evaluated.stale_version(self._state.engine, active)
        if stale is not None:
            refusal = Refused(active.txn, self._host.group, STALE, table=stale[0], version=stale[1])
            self._participant.refuse_evaluated(active, refusal)
            return
        run, then = partial(self._run, active), partial(self._on_evaluated, active)
        self._participant.row_locking.evaluate(active, run, then)

    def _run(self, active: Active, fragments: Sequence[Fragment], then: Callable[[Evaluation], None]) -> None:
        quick = self._try(active, fragments)
        if quick is not None:
            then(quick)
            return

        def answered(found: Evaluation | None, error: StoreError | None) -> None:
            active.stop = None
            active.move(LOCKING)
            then(found or Evaluation([], [], error.info if error is not None else None))
            self._participant.run()

        active.move(EVALUATING)
        left_ms = (active.deadline - self._host.now) * TICK_MS
        work = Evaluate(list(fragments), list(active.earlier))
        active.stop = self._host.work(work, ids.owner_of(active.txn), left_ms, answered)

    def _try(self, active: Active, fragments: Sequence[Fragment]) -> Evaluation | None:
        """Tries the event loop. If a helper is needed, flushes the store for it and returns None."""
        try:
            if evaluated.may_be_quick(fragments):
                with suppress(TakesLong):
                    return self._state.evaluate(fragments, active.earlier, evaluated.QUICK_MS)
            self._state.flush()
        except StoreBlocked as error:
            return Evaluation([], [], error.info)
        return None

    def _on_evaluated(self, active: Active, found: Evaluation, rows_need: LockNeed) -> None:
        participant = self._participant
        error = found.error or self._over_bound(active, found)
        self._host.note(steps.EVALUATED, active.txn, (len(found.images), error.message if error else ""))
        if error is not None:
            participant.refuse_evaluated(active, Refused(active.txn, self._host.group, FAILED, error=error))
            return
        active.rows, active.images = found.rows, found.images
        held = participant.locks.held_by(active.txn)
        need = rows_need + evaluated.image_locks(self._state.engine, held, active.images)
        if active.finish == HOLD:
            need += participant.spilling.table_locks(active.txn, active.images)
        if need and not participant.locks.request(active.txn, active.age, need):
            participant.wait(active)  # it is evaluated again later, because the holder may change the rows
            return
        participant.finish(active)

    def _over_bound(self, active: Active, found: Evaluation) -> ErrorInfo | None:
        """An interactive transaction has limits for each step, and none for their sum."""
        if active.finish != HOLD:
            return evaluated.over_bound(found.images, found.rows)
        return evaluated.over_bound((), found.rows) or self._participant.spilling.over_bound(active, found.images)
