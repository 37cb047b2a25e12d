"""Recognizes the lock waits that a statement below SERIALIZABLE is spared, because PostgreSQL would not wait there.

PostgreSQL first finds a row among the committed ones, and only then asks for its lock. A shard locks a key before it
looks at the row. So when a lock is not free, these functions look at the committed rows, on the event loop.

| a statement that                                | waits for the holder of a key only if  |
|-------------------------------------------------|----------------------------------------|
| searches by key (`Execute.probes`)              | the committed row meets its conditions |
| inserts the key, or skips it as a conflict      | the holder has written the row         |
| needs the key as the parent of a foreign key    | the row is committed                   |

*Invariant*: in case of doubt, a search by key starts over in a snapshot, and the others wait.
"""

from __future__ import annotations

from collections.abc import Mapping

from nodes.core import limits
from nodes.core.engine import Evaluation, StoreBlocked
from nodes.core.locks import LockTable, Resource
from nodes.core.txn.participant import snapshot_isolation
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn
from nodes.core.txn.participant.lock_planning import stale_names, stale_version
from nodes.core.txn.participant.state import ShardState
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock, LockMode
from nodes.sql.pushdown.expressions import last_parameter
from nodes.sql.schema import EntryKind, IndexDef, TableDef
from nodes.sql.time_budget import BudgetExceeded

MAX_PROBED_ROWS = 16  # the event loop looks up this many for one step
# In all other states, the holder's client may have heard of its commit by the time that the waiter is answered.
_UNDECIDED = (ActiveState.LOCKING, ActiveState.EVALUATING, ActiveState.IDLE)


def wants_all_its_rows(state: ShardState, active: ActiveTxn) -> bool:
    """Returns whether each planned lock, other than an intention lock, is for a single committed row that meets the
    condition of its fragment.

    A step that `probes` may wait for its locks only then. An outdated answer is harmless, because it only decides
    whether the step waits.
    """
    if stale_version(state.engine, active) is not None:
        return False  # its keys may not fit the table
    lookups: dict[tuple[Lock, str], Fragment] = {}
    for fragment in active.fragments:
        for lock in [lock for lock in fragment.locks if not lock.is_intention]:
            lookup = _lookup(state.engine.table(lock.table), lock, fragment)
            if lookup is None or len(lookups) == MAX_PROBED_ROWS:
                return False
            lookups[lock, lookup.sql] = lookup
    are_wanted = _find(state, active, list(lookups.values()))
    return are_wanted is not None and all(are_wanted)


def needless_locks(
    state: ShardState, locks: LockTable, others: Mapping[bytes, ActiveTxn], active: ActiveTxn
) -> set[Resource]:
    """Returns the nodes for which a queued step waits, if it can do without all of them, provided that it is evaluated
    at once and writes nothing. Otherwise it returns none. `others` are the shard's running transactions.
    """
    if active.prepares or active.locks_rows or not all(map(_may_do_without_locks, active.fragments)):
        return set()
    requested = locks.requested_by(active.txn)
    on_keys = [lock for lock in requested if lock[0][1]]
    contested = {lock[0]: lock for lock in on_keys if not locks.is_free(active.txn, active.priority, [lock])}
    if not contested or stale_version(state.engine, active) is not None:
        return set()
    lookups: list[Fragment] = []
    expected: list[bool] = []
    for fragment in active.fragments:
        for lock in [lock for lock in fragment.locks if (lock.table, lock.key) in contested]:
            table = state.engine.table(lock.table)
            is_parent = lock.mode == LockMode.KS and table is not None and table.kind == EntryKind.TABLE
            if not (is_parent or _may_read_unlocked(lock, fragment) or fragment.is_insert):
                return set()
            for txn in locks.conflicting([contested[lock.table, lock.key]]):
                holder = others.get(txn)
                if holder is None or (holder is not active and not _is_open(state, holder, lock, is_parent)):
                    return set()
            if not fragment.is_insert:  # an INSERT that writes nothing has found a duplicate
                if (lookup := _lookup(table, lock, None)) is None or len(lookups) == MAX_PROBED_ROWS:
                    return set()
                lookups.append(lookup)
                expected.append(not is_parent)
    planned = {(lock.table, lock.key) for fragment in active.fragments for lock in fragment.locks}
    if not (planned.issuperset(contested) and _find(state, active, lookups) == expected):
        return set()
    # This comes last, because it searches all waiters of the tables, and each of them asks again and again.
    on_tables = [lock for lock in requested if not lock[0][1]]
    return set(contested) if locks.is_free(active.txn, active.priority, on_tables) else set()


def is_needless(state: ShardState, locks: LockTable, others: Mapping[bytes, ActiveTxn], active: ActiveTxn) -> bool:
    """Returns whether a queued step could be answered now."""
    return bool(needless_locks(state, locks, others, active)) and evaluate_at_once(state, active) is not None


def evaluate_at_once(state: ShardState, active: ActiveTxn) -> Evaluation | None:
    """Evaluates a step that has `needless_locks` on the event loop. Returns None if it writes, or takes too long."""
    if stale_names(state, active) is not None or not limits.may_run_inline(active.fragments):
        return None
    evaluation = _evaluate(state, active, active.fragments)
    if evaluation is None or limits.check_limits((), evaluation.rows) is not None:
        return None
    # The images of a read are only the transaction's earlier writes.
    if evaluation.images and any(fragment.writes for fragment in active.fragments):
        return None
    if (outdated := snapshot_isolation.check_step(state, active, evaluation.error is not None)) is not None:
        return Evaluation([], [], outdated)
    return evaluation


def _may_do_without_locks(fragment: Fragment) -> bool:
    return fragment.is_insert or not (fragment.writes or fragment.read_ts)


def _may_read_unlocked(lock: Lock, read: Fragment) -> bool:
    """Returns whether a search for conflicts may use a row that its holder can still change.

    A statement that may go on to write that row needs a snapshot, against which the write is then checked.
    """
    return lock.is_short and (lock.is_optional or read.unchanged_since > 0)


def _is_open(state: ShardState, holder: ActiveTxn, lock: Lock, may_have_written: bool) -> bool:
    """Returns whether the holder runs in steps, has not begun to commit, and unless it `may_have_written`, has only
    locked the row.
    """
    if not holder.step or holder.state not in _UNDECIDED or holder.txn in state.spilled:
        return False
    writes = holder.writes.tables.get(lock.table)
    return may_have_written or writes is None or not writes.under(lock.key)


def _lookup(table: TableDef | None, lock: Lock, search: Fragment | None) -> Fragment | None:
    """Returns the read of the row or the unique index entry that the lock names, or None if it names a range.

    The row must also meet the condition of the fragment `search`, if that has one.
    """
    if table is None:
        return None
    columns = [table.columns[position] for position in table.primary_key]
    index = table.detail
    values = keys.decode([column.type for column in columns], lock.key)
    unique_length = len(columns)
    # In other unique indexes, such as those of exclusion constraints, a further row may get the same key.
    if isinstance(index, IndexDef) and index.is_unique and index.is_lossless:
        unique_length = len(index.keys)
    if len(values) < unique_length:
        return None
    where = "" if search is None or search.batch else search.sql[search.condition[0] : search.condition[1]]
    params = search.params[: last_parameter(where)] if search is not None and where else []
    conditions = [f"{columns[position].sql} = ?{len(params) + position + 1}" for position in range(len(values))]
    if where:
        conditions.append(f"({where.strip().removeprefix('WHERE')})")
    sql = f"SELECT 1 FROM {table.physical} WHERE {' AND '.join(conditions)} LIMIT 1"
    return Fragment(0, sql, [*params, *values], [(table.id, table.version)], [lock], writes=False, is_narrow=True)


def _find(state: ShardState, active: ActiveTxn, lookups: list[Fragment]) -> list[bool] | None:
    """Returns whether each lookup finds a row, or None if the event loop cannot tell."""
    if not lookups:
        return []
    evaluation = _evaluate(state, active, lookups)
    if evaluation is None or evaluation.error is not None:
        return None
    return [bool(result.rows) for result in evaluation.rows]


def _evaluate(state: ShardState, active: ActiveTxn, fragments: list[Fragment]) -> Evaluation | None:
    """Evaluates on the committed rows and the transaction's own. Returns None if the event loop cannot do that."""
    tables = {table for fragment in fragments for table, _ in fragment.tables}
    if any(state.has_foreign_spills(table, active.txn) for table in tables):
        return None  # the store has uncommitted rows
    staged = [write.image for write in active.writes.visible_to(fragments)]
    try:
        return state.evaluate(fragments, staged, limits.INLINE_BUDGET_MS)
    except BudgetExceeded, StoreBlocked:
        return None
