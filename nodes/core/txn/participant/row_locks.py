"""Takes the row locks of SELECT … FOR UPDATE and FOR SHARE (docs/architecture/transactions.md#locks).

NOWAIT and SKIP LOCKED take a row's lock only if it is free, so they neither queue for it nor abort its holder. SKIP
LOCKED locks only the rows that it returns, and holds an intention lock that keeps their table from being altered. It
does wait for an uncommitted schema change.

A prepared transaction may already be reported as committed while it still holds its locks here and its rows are not
visible. So, like a snapshot read, these statements first wait for the transactions that were prepared on their arrival.
The wait ends after PREPARED_WAIT_TICKS, because a prepared transaction may be waiting for this one on another shard.
That limit does not apply to one whose outcome is already known here, because only its EndTxn has yet to be written.

No lock protects the rows while a worker searches them for SKIP LOCKED. So every row that another transaction had locked
for writing during the search is skipped, as if it were still locked.

*Invariant*: each returned row is the last committed version or this transaction's own. It is locked, unless the
fragment only reads the free rows, and defers their locks (nodes/gateway/execution/row_marks.py).
*Left out*: rows that the plan locks by their full keys, which work as in any other statement.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from nodes.core.engine import Evaluation
from nodes.core.locks import COARSE, MODES, LockTable, Mode, Resource
from nodes.core.txn.participant import snapshot_isolation
from nodes.core.txn.participant.active_txn import ActiveTxn, LockList
from nodes.core.txn.participant.lock_planning import planned_locks
from nodes.core.txn.participant.state import ShardState
from nodes.sql import keys
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.locks import RowLocks, WaitPolicy
from nodes.sql.schema import entry_id
from txstore.errors import ConflictInfo, ErrorInfo, ExpectationFailed, LockNotAvailable
from txstore.protocol import ids

NOT_AVAILABLE = "not_available"
HELP = "try again when the other transaction has ended, or without NOWAIT"
PREPARED_WAIT_TICKS = 10  # half a second
SPARE_ROWS = 64  # extra rows read beyond a LIMIT to replace skipped ones; each retry reads four times as many


# This evaluates fragments, and passes the result to its second argument, at once or later.
RunFragments = Callable[[Sequence[Fragment], Callable[[Evaluation], None]], None]
# This receives the result, and the row locks for which the transaction may still have to wait.
RowsCallback = Callable[[Evaluation, LockList], None]


@dataclass
class _PreparedWait:
    """Describes the wait of a NOWAIT or SKIP LOCKED statement for prepared transactions.

    `active` waits for the `prepared` transactions to end, and for the undecided ones only until the tick `until`.
    """

    active: ActiveTxn
    prepared: dict[bytes, None]
    until: int

    def is_over(self, now: int, decided: set[bytes]) -> bool:
        return not self.prepared or (self.until <= now and decided.isdisjoint(self.prepared))


class RowLocker:
    """Evaluates locking SELECTs, and takes the locks of the rows that they return.

    It belongs to one participant, and shares its lock table.
    """

    def __init__(self, state: ShardState, locks: LockTable) -> None:
        self._state = state
        self._locks = locks
        self._prepared_waits: dict[bytes, _PreparedWait] = {}
        # Each running SKIP LOCKED search collects the write locks that others have released since it began.
        self._scans: dict[bytes, set[Resource]] = {}

    # -- waiting for prepared transactions

    def wait_for_prepared(self, active: ActiveTxn, prepared: Container[bytes], now: int) -> bytes:
        """Returns a prepared transaction that `active` must wait for, or b"". `ready` reports when the wait is over."""
        blockers: dict[bytes, None] = {}
        for fragment in active.fragments if active.locks_rows else ():
            if fragment.rows is not None and fragment.rows.wait != WaitPolicy.WAIT:
                required = _planned(fragment)
                if fragment.rows.keys:  # its rows are not known yet, so any row of the table may be among them
                    required = [
                        (resource, COARSE[MODES[fragment.rows.mode]]) for resource, _ in required if not resource[1]
                    ]
                blockers |= {txn: None for txn in self._locks.conflicting(required) if txn in prepared}
        if not blockers:
            return b""
        self._prepared_waits[active.txn] = _PreparedWait(active, blockers, now + PREPARED_WAIT_TICKS)
        return next(iter(blockers))

    @property
    def is_any_waiting(self) -> bool:
        return bool(self._prepared_waits)

    def on_release(self, txn: bytes) -> None:
        """Notes that `txn` has ended. It must be called before the locks of `txn` are released."""
        self._prepared_waits.pop(txn, None)
        self._scans.pop(txn, None)
        self.note_writes(txn)
        self.stop_awaiting(txn)

    def note_writes(self, txn: bytes) -> None:
        """Lets the running searches skip the rows that `txn` may have written, before it releases any locks."""
        if self._scans:
            written = [resource for resource, mode in self._locks.held_by(txn).items() if COARSE[mode] == Mode.X]
            written += [(table, b"") for table in self._locks.spilled_tables(txn)]
            for changed in self._scans.values():
                changed.update(written)

    def stop_awaiting(self, txn: bytes) -> None:
        """Notes that `txn` is not prepared any more."""
        for wait in self._prepared_waits.values():
            wait.prepared.pop(txn, None)

    def ready(self, now: int, decided: set[bytes]) -> list[ActiveTxn]:
        """Removes and returns the transactions whose wait is over. `decided` has the prepared transactions whose
        outcome is known but not applied.
        """
        if not self._prepared_waits:
            return []
        resumed = [wait.active for wait in self._prepared_waits.values() if wait.is_over(now, decided)]
        for active in resumed:
            del self._prepared_waits[active.txn]
        return resumed

    # -- evaluating

    def lock_nowait(self, active: ActiveTxn) -> ErrorInfo | None:
        """Takes the planned locks of NOWAIT statements. Returns the client's error if one is not free."""
        for fragment in active.fragments if active.locks_rows else ():
            if fragment.rows is not None and fragment.rows.wait == WaitPolicy.NOWAIT:
                required = _planned(fragment)
                lasting, short = planned_locks([fragment], {}, active.is_nonserializable)
                if not self._try_lock(active, list(lasting.items()), list(short.items())):
                    return self._not_available(active, fragment, required)
        return None

    def evaluate(self, active: ActiveTxn, evaluate: RunFragments, callback: RowsCallback) -> None:
        """Runs the fragments through `evaluate`, which may answer later. Passes the result to `callback` without the
        skipped rows, together with the row locks that the transaction may still have to wait for."""
        if active.locks_rows:
            skipping = {
                index: self._may_scan(active, fragment)
                for index, fragment in enumerate(active.fragments)
                if _skips(fragment)
            }
            self._scan(active, evaluate, callback, skipping, SPARE_ROWS)
        else:
            evaluate(active.fragments, lambda evaluation: callback(evaluation, []))

    def _scan(
        self, active: ActiveTxn, evaluate: RunFragments, callback: RowsCallback, skipping: dict[int, bool], spare: int
    ) -> None:
        """Evaluates with a growing LIMIT until enough rows are free.

        `skipping` maps the index of each SKIP LOCKED fragment to whether it has got its planned locks, and so may
        search.
        """
        widened = [
            _with_spare_rows(fragment, skipping.get(index), spare) for index, fragment in enumerate(active.fragments)
        ]

        if skipping:
            self._scans[active.txn] = set()

        def scanned(evaluation: Evaluation) -> None:
            changed = self._scans.pop(active.txn, set())
            if evaluation.error is not None:
                callback(evaluation, [])
                return
            free_rows = {
                index: self._unlocked_rows(active, active.fragments[index], evaluation.rows[index].rows, changed)
                for index in skipping
            }
            if any(_may_find_more(widened[index], evaluation.rows[index], free_rows[index]) for index in free_rows):
                self._scan(active, evaluate, callback, skipping, spare * 4)
            else:
                callback(*self._lock_rows(active, evaluation, free_rows))

        evaluate(widened, scanned)

    # -- rows

    def _lock_rows(
        self, active: ActiveTxn, evaluation: Evaluation, free_rows: dict[int, list[list[object]]]
    ) -> tuple[Evaluation, LockList]:
        """Locks the rows, or returns their locks if the statement may wait, and removes the added key columns.

        `free_rows` has the rows that were not skipped, by the index of their SKIP LOCKED fragment.
        """
        blocking: LockList = []
        for index, fragment in enumerate(active.fragments):
            row_locks = fragment.rows
            if row_locks is None or not row_locks.keys:
                continue
            returned = free_rows[index] if index in free_rows else evaluation.rows[index].rows
            if row_locks.is_page:
                evaluation.rows[index] = _page_of(evaluation.rows[index].rows, returned)
                continue
            if fragment.expect_rows >= 0 and fragment.expect_rows != len(returned):
                error = ExpectationFailed.of_rows(fragment.expect_rows, len(returned), statement=fragment.statement)
                return Evaluation([], [], error.info), []
            required = [lock for row in returned for lock in self._locks_for(fragment, row_locks, row)]
            if (outdated := self._check_unchanged(active, fragment, required)) is not None:
                return Evaluation([], [], outdated), []
            if row_locks.wait == WaitPolicy.WAIT:
                blocking += required
            elif not row_locks.defers_locks:
                short = (
                    [lock for lock in required if lock[0][1]]
                    if row_locks.is_short and active.is_nonserializable
                    else []
                )
                lasting = [lock for lock in required if not lock[0][1]] if short else required
                if not self._try_lock(active, lasting, short):
                    return Evaluation([], [], self._not_available(active, fragment, required)), []
            evaluation.rows[index] = ShardRows([row[: -row_locks.keys] for row in returned], len(returned))
        return evaluation, blocking

    def _check_unchanged(self, active: ActiveTxn, fragment: Fragment, required: LockList) -> ErrorInfo | None:
        """Returns an error if the `required` rows have changed since the fragment's snapshot. SKIP LOCKED has no
        planned locks by which the end of the step could check its rows.
        """
        if not fragment.unchanged_since or fragment.rows is None or fragment.rows.defers_locks:
            return None
        rows = [resource for resource, mode in required if mode not in (Mode.IS, Mode.IX)]
        return snapshot_isolation.check_locked(self._state, active, fragment, rows)

    def _unlocked_rows(
        self, active: ActiveTxn, fragment: Fragment, rows: Sequence[list[object]], changed: set[Resource]
    ) -> list[list[object]]:
        """Returns the rows that can be locked at once and were not written meanwhile, up to the LIMIT."""
        assert fragment.rows is not None, "only a locking SELECT skips rows"
        limit = fragment.rows.limit
        unlocked: list[list[object]] = []
        for row in rows:
            if len(unlocked) == limit:
                break
            required = self._locks_for(fragment, fragment.rows, row)
            if self._is_free(active, required) and not any(resource in changed for resource, _ in required):
                unlocked.append(row)
        return unlocked

    def _locks_for(self, fragment: Fragment, rows: RowLocks, row: Sequence[object]) -> LockList:
        """Returns the lock on a row, and the intention locks above it."""
        ((table_id, _),) = fragment.tables
        table = self._state.engine.table(table_id)
        assert table is not None, "the rows belong to a table that this shard does not have"
        path_of = keys.path_encoder(tuple([table.columns[position].type for position in table.primary_key]))
        *prefixes, key = path_of(row[-rows.keys :])
        mode = MODES[rows.mode]
        intention = Mode.IX if COARSE[mode] == Mode.X else Mode.IS
        return [*(((table_id, above), intention) for above in (b"", *prefixes)), ((table_id, key), mode)]

    # -- locks

    def _may_scan(self, active: ActiveTxn, fragment: Fragment) -> bool:
        """Tries to take the planned locks of a SKIP LOCKED fragment, and returns whether they were free."""
        return self._try_lock(active, _planned(fragment))

    def _try_lock(self, active: ActiveTxn, required: LockList, short: Sequence[tuple[Resource, Mode]] = ()) -> bool:
        """Takes all these locks if they are free, and otherwise none."""
        if not self._is_free(active, [*required, *short]):
            return False
        if not self._locks.request(active.txn, active.priority, required, short):
            active.is_woundable = False  # or those that it passes would abort it
            self._locks.skip_queue(active.txn)
        return True

    def _is_free(self, active: ActiveTxn, required: LockList) -> bool:
        if self._locks.is_free(active.txn, active.priority, required):
            return True
        return active.is_nonserializable and self._locks.may_pass_queue(active.txn, active.priority, required)

    def timed_out(self, active: ActiveTxn, blocker: tuple[bytes, Resource]) -> ErrorInfo:
        """Returns the error of a statement that has waited behind `blocker` for its whole lock timeout."""
        winner = ids.to_text(blocker[0])
        table = self._state.engine.table(entry_id(blocker[1][0]))
        name = "" if table is None else table.local_name
        hint = "The statement has changed nothing. Try again when that transaction has ended."
        detail = {"more": f'It waited for the transaction {winner} in relation "{name}".', "hint": hint}
        conflict = ConflictInfo(winner, name, [], active.lock_timeout_ms, NOT_AVAILABLE, hint)
        return LockNotAvailable("canceling statement due to lock timeout", conflict=conflict, detail=detail).info

    def _not_available(self, active: ActiveTxn, fragment: Fragment, required: LockList) -> ErrorInfo:
        """Returns the error (55P03) of a statement whose `required` locks are not free."""
        ((table_id, _),) = fragment.tables
        table = self._state.engine.table(table_id)
        name = "" if table is None else table.local_name
        holders = [txn for txn in self._locks.conflicting(required) if txn != active.txn]
        winner = ids.to_text(holders[0]) if holders else ""
        conflict = ConflictInfo(winner, name, [], 0, NOT_AVAILABLE, HELP)
        message = f'could not obtain lock on row in relation "{name}"'
        return LockNotAvailable(message, statement=fragment.statement, conflict=conflict).info


def _page_of(scanned: list[list[Any]], free: list[list[Any]]) -> ShardRows:
    """Returns the `free` rows in the form of one page of a gathered read: a single row (count, packed rows, last row).

    The count and the last row, from which the next page follows, are those of all `scanned` rows.
    """
    # The second value of each row is a JSON array. Their contents are joined into one array.
    packed = b"[" + b",".join([row[1][1:-1] for row in free]) + b"]"
    return ShardRows([[len(scanned), packed, scanned[-1][1] if scanned else None]], 1)


def _planned(fragment: Fragment) -> LockList:
    return [((lock.table, lock.key), MODES[lock.mode]) for lock in fragment.locks]


def _skips(fragment: Fragment) -> bool:
    return fragment.rows is not None and fragment.rows.wait == WaitPolicy.SKIP_LOCKED


def _with_spare_rows(fragment: Fragment, may_scan: bool | None, spare: int) -> Fragment:
    """Adapts a SKIP LOCKED fragment, so that it reads `spare` extra rows, or nothing if its table is locked. `may_scan`
    is None for any other fragment, which stays as it is.
    """
    if may_scan is None or fragment.rows is None:
        return fragment
    if not may_scan:
        return msgspec.structs.replace(fragment, sql="")
    params = fragment.params
    limit = fragment.rows.limit
    if limit >= 0:  # the last two parameters are LIMIT and OFFSET
        params = [*params[:-2], limit + spare, 0]
    return msgspec.structs.replace(fragment, params=params, expect_rows=-1)


def _may_find_more(widened: Fragment, scanned: ShardRows, free: Sequence[object]) -> bool:
    """Returns whether too few rows are free although the search reached its LIMIT."""
    limit = widened.rows.limit if widened.rows is not None else -1
    # `params[-2]` is the LIMIT that `_with_spare_rows` has set.
    return bool(widened.sql) and 0 <= len(free) < limit and len(scanned.rows) == widened.params[-2]
