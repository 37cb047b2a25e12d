"""Lets a transaction read a snapshot together with its own writes, and finds the commits that this snapshot misses.

READ COMMITTED and REPEATABLE READ search without locks. So the first updater wins: a fragment that is `unchanged_since`
a snapshot fails if a later commit has changed what it locks (Berenson et al. 1995, section 4.2).

A large transaction *spills* uncommitted writes into the store, where they replace the stored versions (spilling.py). So
even a read under locks needs a snapshot, the latest one, to skip the spills of others.

A transaction can read a table that it has altered only as it is now. That equals its snapshot only if no other commit
came between the snapshot and the schema change (`ActiveTxn.last_commits`).

*Invariant*: a step compares versions while it holds their locks, so every commit that has changed them is applied.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from nodes.core.locks import Resource
from nodes.core.txn.messages import concurrent_update
from nodes.core.txn.participant.active_txn import ActiveTxn
from nodes.core.txn.participant.state import ShardState
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.locks import LockMode
from nodes.sql.schema import CATALOG_TABLE, UNCOMMITTED, EntryKind
from txstore.errors import ErrorInfo, SnapshotTooOld, StoreError


def with_snapshot(state: ShardState, active: ActiveTxn, fragment: Fragment) -> Fragment:
    """Makes a fragment read at its `read_ts`, if it has one, and skip the spills of other transactions.

    The transaction's own rows are part of that snapshot, because they keep the timestamps of the versions that they
    replace. Raises a StoreError if the snapshot cannot be read.
    """
    if not fragment.can_read_snapshot:
        return fragment
    table, version = fragment.tables[0]
    if fragment.read_ts and table in active.last_commits:
        if active.last_commits[table] > fragment.read_ts:
            raise concurrent_update()
    elif fragment.read_ts:
        state.engine.check_version(table, version, fragment.read_ts)  # an index may be younger than the snapshot
        return _at(fragment.read_ts, active, fragment)
    return _at(UNCOMMITTED - 1, active, fragment) if state.has_foreign_spills(table, active.txn) else fragment


def _at(ts: int, active: ActiveTxn, fragment: Fragment) -> Fragment:
    where = fragment.sql[fragment.condition[0] : fragment.condition[1]]
    start = fragment.snapshot_sql.rindex(where)
    condition = start, start + len(where)
    return replace(fragment, sql=fragment.snapshot_sql, condition=condition, read_ts=ts, reader=active.txn)


def check_step(state: ShardState, active: ActiveTxn, has_failed: bool) -> ErrorInfo | None:
    """Returns the serialization error of an evaluated step whose rows have changed since its snapshot, or None.

    The caller reports it instead of any other error, because the newer rows may have caused that one. A failed INSERT
    is not checked: a duplicate key stays a duplicate, whenever it was committed.
    """
    for fragment in active.fragments:
        is_checked = fragment.unchanged_since and not (has_failed and fragment.is_insert)
        if is_checked and (error := check_locked(state, active, fragment, _searched(fragment))):
            return error
    return None


def check_locked(
    state: ShardState, active: ActiveTxn, fragment: Fragment, resources: Sequence[Resource]
) -> ErrorInfo | None:
    """Returns an error unless these rows or ranges of a fragment are as in its snapshot."""
    try:
        for table, prefixes in _by_table(resources).items():
            if table in active.last_commits:
                has_changed = active.last_commits[table] > fragment.unchanged_since and not fragment.is_insert
            else:  # if it returns the new entries of an index, the next step reads their rows and checks those
                has_changed = _has_changed(state, fragment, table, prefixes, counts_new_entries=not fragment.sql)
            if has_changed:
                return concurrent_update().info
    except StoreError as error:
        return error.info
    return None


def check_searched(state: ShardState, fragment: Fragment) -> None:
    """Raises a StoreError unless the ranges of a snapshot read are certainly `unchanged_since` an earlier snapshot."""
    for table, prefixes in _by_table(_searched(fragment)).items():
        if _has_changed(state, fragment, table, prefixes, counts_new_entries=True):
            raise concurrent_update()


def _searched(fragment: Fragment) -> list[Resource]:
    """Returns the rows and ranges on whose versions the fragment relies. FOR KEY SHARE relies on none."""
    return [(lock.table, lock.key) for lock in fragment.locks if not lock.is_intention and lock.mode != LockMode.KS]


def _by_table(resources: Sequence[Resource]) -> dict[int, list[bytes]]:
    prefixes: dict[int, list[bytes]] = {}
    for table, prefix in resources:
        prefixes.setdefault(table, []).append(prefix)
    return prefixes


def _has_changed(
    state: ShardState, fragment: Fragment, table_id: int, prefixes: list[bytes], counts_new_entries: bool
) -> bool:
    """Returns whether a commit after the fragment's snapshot has changed the table under one of the key `prefixes`.

    A large range counts as changed if its table may have changed. Without `counts_new_entries`, an index in which no
    entry has ended counts as unchanged. Raises SnapshotTooOld.
    """
    engine = state.engine
    table = engine.table(table_id)
    if table is None or table_id == CATALOG_TABLE or not (table.kind == EntryKind.TABLE or table.is_stored_index):
        return False
    if fragment.unchanged_since < state.watermarks.horizon:
        raise SnapshotTooOld("the statement's snapshot has expired; run its transaction again")
    if state.watches.last_commit(table_id) <= fragment.unchanged_since:
        return False
    state.flush_for([replace(fragment, point=False, writes=False)])
    ts = fragment.unchanged_since
    misses_new_entries = table.is_stored_index and not table.is_inverted  # see `last_change`
    if engine.last_change(table_id) <= engine.read_timestamp(table_id, ts) and not (
        misses_new_entries and counts_new_entries
    ):
        return False
    key_types = [table.columns[position].type for position in table.primary_key]
    return engine.may_have_changed(table_id, [keys.decode(key_types, prefix) for prefix in prefixes], ts)
