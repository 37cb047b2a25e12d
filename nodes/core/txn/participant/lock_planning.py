"""Computes the locks that a transaction needs before and after its evaluation, and detects stale plans.

execution.py calls these functions on a shard's leader. The *planned* locks come with the fragments, and cover what they
search. The locks of the *images* cover the rows that the evaluation has changed. A plan is *stale* if it was made with
other table definitions than the shard has. An *entry* is an object in the catalog, such as a table or an index.
nodes/core/locks.py describes the lock tree and its modes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nodes.core.engine import Engine
from nodes.core.locks import JOIN, MODES, Mode, Resource
from nodes.core.txn.entries import PrepareTxn
from nodes.core.txn.participant.active_txn import ActiveTxn, LockList
from nodes.core.txn.participant.state import ShardState
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.locks import Lock, LockMode, WaitPolicy
from nodes.sql.schema import CATALOG_TABLE, UNCOMMITTED, Change


def planned_locks(
    fragments: Sequence[Fragment], held: Mapping[Resource, Mode], is_nonserializable: bool = False
) -> tuple[dict[Resource, Mode], dict[Resource, Mode]]:
    """Returns the lasting and the short locks to take before the evaluation. SERIALIZABLE has no short ones.

    Leaves out those in a table on which X is `held`.
    """
    lasting: dict[Resource, Mode] = {}
    short: dict[Resource, Mode] = {}
    for fragment in fragments:
        if fragment.rows is not None and fragment.rows.wait == WaitPolicy.SKIP_LOCKED:
            continue  # SKIP LOCKED never waits for a lock
        locks = fragment.locks
        if fragment.read_ts:  # a snapshot read only keeps the definitions of its tables from being changed
            locks = [Lock(lock.table, b"", LockMode.IS) for lock in locks if not lock.key]
        for lock in locks:
            if held and held.get((lock.table, b"")) == Mode.X:
                continue
            resource = (lock.table, lock.key)
            mode = MODES[lock.mode]
            required = short if lock.is_short and is_nonserializable else lasting
            required[resource] = mode if resource not in required else JOIN[required[resource]][mode]
    return lasting, short


def stale_version(engine: Engine, active: ActiveTxn) -> tuple[int, int] | None:
    """Returns None if the plan is current, or else (id, version here) of the stale table or of the catalog. The version
    of a missing table is 0.

    The answer stays true only if the caller holds the planned locks. Also sets `active.ddl` to the schema change that
    the transaction's commit must apply.
    """
    active.ddl = None
    for fragment in active.fragments:
        for table, version in (*fragment.tables, *fragment.dependencies) if fragment.dependencies else fragment.tables:
            current = engine.table(table)
            # A schema change replaces the whole entry, so it must not miss a change of the privileges either.
            if current is None or (current.version != version and (fragment.spills_ddl or not current.fits(version))):
                return table, 0 if current is None else current.version
        if fragment.spills_ddl:  # its versions are reserved at `s0`, and it takes effect by a spill, not at the commit
            continue
        if fragment.catalog >= 0 and fragment.catalog != engine.catalog_version:
            return CATALOG_TABLE, engine.catalog_version
        active.ddl = fragment.ddl or active.ddl
    return None


def stale_names(state: ShardState, active: ActiveTxn) -> tuple[int, int] | None:
    """Works like `stale_version`, for the names that the plan needs to be absent, and for the entries that grant it its
    privileges.
    """
    for fragment in active.fragments:
        if fragment.grants and not state.are_current(fragment.grants):
            return CATALOG_TABLE, 0
        if fragment.absent and state.may_have_any(fragment.absent, UNCOMMITTED - 1):
            return CATALOG_TABLE, 0
    return None


def ddl_to_spill(fragments: Sequence[Fragment]) -> Change | None:
    """Returns the schema change that must be in the store before the transaction's next step, if there is one."""
    return fragments[0].ddl if fragments and fragments[0].spills_ddl else None


def image_locks(engine: Engine, held: Mapping[Resource, Mode], images: Sequence[Image]) -> dict[Resource, Mode]:
    """Returns X on each image's old and new key, or NX if they are the same, and IX on the nodes above them."""
    required: dict[Resource, Mode] = {}
    for image in images:
        if held.get((image.table, b"")) == Mode.X:
            continue
        table = engine.table(image.table)
        assert table is not None, "an image names a table that this shard does not have"
        path_of = keys.path_encoder(tuple([table.columns[position].type for position in table.primary_key]))
        new_key = None if image.row is None else [image.row[position] for position in table.primary_key]
        required[image.table, b""] = Mode.IX
        for key in (image.old_key, new_key) if image.old_key != new_key else (new_key,):
            if key is not None:
                path = path_of(key)
                required[image.table, path.pop()] = Mode.X if image.old_key != new_key else Mode.NX
                for prefix in path:
                    required[image.table, prefix] = Mode.IX
    return required


def locks_to_acquire(held: Mapping[Resource, Mode], required: Mapping[Resource, Mode]) -> LockList:
    """Returns the locks that `required` adds to `held`."""
    return [
        (resource, mode)
        for resource, mode in required.items()
        if (current := held.get(resource)) is None or JOIN[current][mode] != current
    ]


def prepare_entry(active: ActiveTxn, locks: list[tuple[int, bytes, Mode]], spilled_tables: list[int]) -> PrepareTxn:
    """Returns the entry from which any leader of the shard can commit the transaction."""
    rows = [] if active.prepares else active.rows  # a step's answer has the rows
    entry = PrepareTxn(active.txn, active.priority, active.gateway, active.images, locks, rows, active.min_commit_ts)
    entry.ddl = active.ddl
    entry.is_tentative = active.prepares
    entry.spilled_tables = spilled_tables
    return entry
