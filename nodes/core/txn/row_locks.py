"""Takes the row locks of SELECT … FOR UPDATE and FOR SHARE (docs/architecture/5-shard-transactions.md).

NOWAIT and SKIP LOCKED request their locks separately, before any lock that may block, so they never queue or wound.
SKIP LOCKED locks only the rows that it returns, and holds an intention lock that keeps their table in place.

A prepared transaction may already be reported as committed while it still holds its locks here and its rows are not
visible. So, like a snapshot read, these statements first wait for the transactions that were prepared on their arrival.
The wait ends after FLIGHT_TICKS, because a prepared transaction may be waiting for this one on another shard.

No lock protects the rows while a helper searches them for SKIP LOCKED. So every row that another transaction had locked
for writing during the search is skipped, as if it were still locked.

*Invariant*: each returned row is the last committed version or this transaction's own. It is locked, unless the
fragment only peeks at the free rows (nodes/gateway/gathering.py).
*Left out*: rows that the plan locks by their full keys, which work as in any other statement.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

import msgspec

from nodes.core.engine import Evaluation
from nodes.core.locks import IS, IX, MODES, LockTable, Node, X
from nodes.core.txn.shard_state import ShardState
from nodes.core.txn.states import Active, LockNeed
from nodes.sql import keys
from nodes.sql.schema import NOWAIT, SKIP_LOCKED, WAIT, Fragment, RowLocks, ShardRows
from txstore.errors import ConflictInfo, ErrorInfo, ExpectationFailed, LockNotAvailable
from txstore.protocol import ids

NOT_AVAILABLE, HELP = "not_available", "try again when the other transaction has ended, or without NOWAIT"
FLIGHT_TICKS = 10  # half a second
SPARE_ROWS = 64  # extra rows read beyond a LIMIT to replace skipped ones; each retry reads four times as many


Evaluate = Callable[[Sequence[Fragment], Callable[[Evaluation], None]], None]
Then = Callable[[Evaluation, LockNeed], None]


class _Arrived(NamedTuple):
    """`active` waits for the `prepared` transactions to end, at most until the tick `until`."""

    active: Active
    prepared: dict[bytes, None]
    until: int


class RowLocking:
    """Belongs to one participant, and shares its lock table."""

    def __init__(self, state: ShardState, locks: LockTable) -> None:
        self._state = state
        self._locks = locks
        self._arrived: dict[bytes, _Arrived] = {}
        self._looking: dict[bytes, set[Node]] = {}  # the nodes written since each SKIP LOCKED search began

    # -- waiting for prepared transactions

    def arrive(self, active: Active, prepared: Container[bytes], now: int) -> bytes:
        """Returns a prepared transaction that `active` must wait for, or b"". `ready` reports when the wait is over."""
        found: dict[bytes, None] = {}
        for fragment in active.fragments if active.locks_rows else ():
            if fragment.rows is not None and fragment.rows.wait != WAIT:
                need = _planned(fragment)
                if fragment.rows.keys:
                    need = [(node, MODES[fragment.rows.mode]) for node, _ in need if not node[1]]
                found |= {txn: None for txn in self._locks.conflicting(need) if txn in prepared}
        if not found:
            return b""
        self._arrived[active.txn] = _Arrived(active, found, now + FLIGHT_TICKS)
        return next(iter(found))

    @property
    def is_any_waiting(self) -> bool:
        return bool(self._arrived)

    def on_release(self, txn: bytes) -> None:
        """Notes that `txn` has ended. It must be called before the locks of `txn` are released."""
        self._arrived.pop(txn, None)
        self._looking.pop(txn, None)
        if self._looking:
            written = [node for node, mode in self._locks.held_by(txn).items() if mode == X]
            for changed in self._looking.values():
                changed.update(written)
        for arrived in self._arrived.values():
            arrived.prepared.pop(txn, None)

    def ready(self, now: int) -> list[Active]:
        """Removes and returns the transactions whose wait is over."""
        if not self._arrived:
            return []
        found = [each.active for each in self._arrived.values() if not each.prepared or each.until <= now]
        for active in found:
            del self._arrived[active.txn]
        return found

    # -- evaluating

    def take_planned(self, active: Active) -> ErrorInfo | None:
        """Takes the planned locks of NOWAIT statements. Returns the client's error if one is not free."""
        for fragment in active.fragments if active.locks_rows else ():
            if fragment.rows is not None and fragment.rows.wait == NOWAIT:
                need = _planned(fragment)
                if not self._take(active, need):
                    return self._not_available(active, fragment, need)
        return None

    def evaluate(self, active: Active, evaluate: Evaluate, then: Then) -> None:
        """Runs the fragments through `evaluate`, which may answer later. Passes the result to `then` without the
        skipped rows, together with the row locks that the transaction may still have to wait for."""
        if active.locks_rows:
            skipping = {place: self._may_look(active, f) for place, f in enumerate(active.fragments) if _skips(f)}
            self._look(active, evaluate, then, skipping, SPARE_ROWS)
        else:
            evaluate(active.fragments, lambda found: then(found, []))

    def _look(self, active: Active, evaluate: Evaluate, then: Then, skipping: dict[int, bool], spare: int) -> None:
        """Evaluates with a growing LIMIT until enough rows are free."""
        asked = [_with_spare_rows(f, skipping.get(place), spare) for place, f in enumerate(active.fragments)]

        if skipping:
            self._looking[active.txn] = set()

        def looked(found: Evaluation) -> None:
            changed = self._looking.pop(active.txn, set())
            if found.error is not None:
                then(found, [])
                return
            free = {
                place: self._free(active, active.fragments[place], found.rows[place].rows, changed)
                for place in skipping
            }
            if any(_may_find_more(asked[place], found.rows[place], free[place]) for place in free):
                self._look(active, evaluate, then, skipping, spare * 4)
            else:
                then(*self._lock_rows(active, found, free))

        evaluate(asked, looked)

    # -- rows

    def _lock_rows(
        self, active: Active, found: Evaluation, free: dict[int, list[list[object]]]
    ) -> tuple[Evaluation, LockNeed]:
        """Locks the rows, or returns their locks if the statement may wait, and removes the added key columns."""
        waited: LockNeed = []
        for place, fragment in enumerate(active.fragments):
            rows = fragment.rows
            if rows is None or not rows.keys:
                continue
            given = free[place] if place in free else found.rows[place].rows
            if 0 <= fragment.expect_rows != len(given):
                error = ExpectationFailed.of_rows(fragment.expect_rows, len(given), statement=fragment.statement)
                return Evaluation([], [], error.info), []
            need = [one for row in given for one in self._need(fragment, rows, row)]
            if rows.wait == WAIT:
                waited += need
            elif not rows.peeks and not self._take(active, need):
                return Evaluation([], [], self._not_available(active, fragment, need)), []
            found.rows[place] = ShardRows([row[: -rows.keys] for row in given], len(given))
        return found, waited

    def _free(
        self, active: Active, fragment: Fragment, rows: Sequence[list[object]], changed: set[Node]
    ) -> list[list[object]]:
        """Returns the rows that can be locked at once and were not written meanwhile, up to the LIMIT."""
        assert fragment.rows is not None, "only a locking SELECT skips rows"
        limit = fragment.rows.limit
        found: list[list[object]] = []
        for row in rows:
            if len(found) == limit:
                break
            need = self._need(fragment, fragment.rows, row)
            if self._locks.is_free(active.txn, active.age, need) and not any(node in changed for node, _ in need):
                found.append(row)
        return found

    def _need(self, fragment: Fragment, rows: RowLocks, row: Sequence[object]) -> LockNeed:
        """Returns the lock on a row, and the intention locks above it."""
        ((table_id, _),) = fragment.tables
        table = self._state.engine.table(table_id)
        assert table is not None, "the rows belong to a table that this shard does not have"
        *prefixes, key = keys.path_encoder(tuple([table.columns[i].type for i in table.primary_key]))(row[-rows.keys :])
        mode = MODES[rows.mode]
        intention = IX if mode == X else IS
        return [*(((table_id, above), intention) for above in (b"", *prefixes)), ((table_id, key), mode)]

    # -- locks

    def _may_look(self, active: Active, fragment: Fragment) -> bool:
        return self._take(active, _planned(fragment))

    def _take(self, active: Active, need: LockNeed) -> bool:
        """Takes all these locks if they are free, and otherwise none."""
        return self._locks.is_free(active.txn, active.age, need) and self._locks.request(active.txn, active.age, need)

    def timed_out(self, active: Active, blocker: tuple[bytes, Node]) -> ErrorInfo:
        """Returns the error of a statement that has waited behind `blocker` for its whole lock timeout."""
        winner, table = ids.to_text(blocker[0]), self._state.engine.table(blocker[1][0])
        name = "" if table is None else table.name
        hint = "The statement has changed nothing. Try again when that transaction has ended."
        detail = {"more": f'It waited for the transaction {winner} in relation "{name}".', "hint": hint}
        conflict = ConflictInfo(winner, name, [], active.lock_timeout_ms, NOT_AVAILABLE, hint)
        return LockNotAvailable("canceling statement due to lock timeout", conflict=conflict, detail=detail).info

    def _not_available(self, active: Active, fragment: Fragment, need: LockNeed) -> ErrorInfo:
        ((table_id, _),) = fragment.tables
        table = self._state.engine.table(table_id)
        name = "" if table is None else table.name
        holders = [txn for txn in self._locks.conflicting(need) if txn != active.txn]
        winner = ids.to_text(holders[0]) if holders else ""
        conflict = ConflictInfo(winner, name, [], 0, NOT_AVAILABLE, HELP)
        words = f'could not obtain lock on row in relation "{name}"'
        return LockNotAvailable(words, statement=fragment.statement, conflict=conflict).info


def _planned(fragment: Fragment) -> LockNeed:
    return [((lock.table, lock.key), MODES[lock.mode]) for lock in fragment.locks]


def _skips(fragment: Fragment) -> bool:
    return fragment.rows is not None and fragment.rows.wait == SKIP_LOCKED


def _with_spare_rows(fragment: Fragment, may_look: bool | None, spare: int) -> Fragment:
    """Adapts a SKIP LOCKED fragment, so that it reads `spare` extra rows, or nothing if its table is locked."""
    if may_look is None or fragment.rows is None:
        return fragment
    if not may_look:
        return msgspec.structs.replace(fragment, sql="")
    params, limit = fragment.params, fragment.rows.limit
    if limit >= 0:
        params = [*params[:-2], limit + spare, 0]
    return msgspec.structs.replace(fragment, params=params, expect_rows=-1)


def _may_find_more(asked: Fragment, found: ShardRows, free: Sequence[object]) -> bool:
    """Returns whether too few rows are free although the search reached its LIMIT."""
    limit = asked.rows.limit if asked.rows is not None else -1
    return bool(asked.sql) and 0 <= len(free) < limit and len(found.rows) == asked.params[-2]
