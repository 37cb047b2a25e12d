"""Turns the rows that PostgreSQL removed and added into writes, and finds out what else they concern.

`steps` returns the writes. A *step* is one round of fragments within a transaction. `dependent_reads` returns the reads
of rows that PostgreSQL has not seen but may need, and `checks` the constraints to check after the writes.

An updated row is removed and added. If its key stays the same, the shard gets one UPDATE for both. So it can tell an
update from a delete and an insert, which an undo must know (nodes/storage/sqlite/reinserts.py).

*Invariant*: on each shard, all deletions come before the first insertion, so rows can exchange their keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache
from typing import Any

from nodes.sql.binding import KeyLocator, insert_head, placeholders
from nodes.sql.fragments import Fragment
from nodes.sql.gather import duplicates, indexes, read_fragments
from nodes.sql.gather.constraints import CheckReason, ConstraintCheck, ForeignKeySide, sides_of
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import Tuples
from nodes.sql.gather.rows import Row, in_key_order, key_of
from nodes.sql.gather.search_sql import one_of
from nodes.sql.locks import Lock, LockMode
from nodes.sql.plans.gathered import ForeignKeyRef, GatherPlan, IndexedTable
from nodes.sql.schema import ConstraintTiming, ForeignKeyDef, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.time_budget import length_of

# These limit one fragment.
FRAGMENT_ROWS = 250
FRAGMENT_BYTES = 128 << 10
# These limit a step on one shard, whose event loop locks and tries each row. A short transaction may wait for such
# steps of all the node's shards at each of its messages.
STEP_ROWS = 500
STEP_BYTES = 1 << 20


@dataclass
class TableDelta:
    """Lists the rows that were removed from a table or an index, and those that were added.

    The rows with the `updated_keys` stay: such a key's added row overwrites the stored one, and nothing is deleted.
    An index that calls a routine has no `removed` entries, but their `removed_pointers` (indexes.py).
    """

    table: TableDef
    removed: list[Row] = field(default_factory=list)
    added: list[Row] = field(default_factory=list)
    may_exist: bool = False  # ON CONFLICT may find these keys taken, so it locks NX, which does not wait for KS
    updated_keys: set[tuple[Any, ...]] = field(default_factory=set)
    removed_pointers: list[tuple[Any, ...]] = field(default_factory=list)

    def by_operation(self) -> tuple[list[Row], list[Row], list[Row]]:
        """Returns the rows to delete, to update and to insert."""
        keys = self.updated_keys
        if not keys:
            return self.removed, [], self.added
        deleted = [row for row in self.removed if key_of(self.table, row) not in keys]
        updated: dict[tuple[Any, ...], Row] = {}
        inserted: list[Row] = []
        for row in self.added:
            key = key_of(self.table, row)
            if key in keys and key not in updated:
                updated[key] = row
            else:  # the shard refuses a second row with an updated key
                inserted.append(row)
        return deleted, list(updated.values()), inserted


def kept_keys(table: TableDef, updates: Iterable[tuple[Row, Row]]) -> set[tuple[Any, ...]]:
    """Takes the old and the new version of each updated row, and returns the keys that have stayed the same."""
    keys = [(key_of(table, old), key_of(table, new)) for old, new in updates]
    return {old_key for old_key, new_key in keys if old_key == new_key}


class Operation(Enum):
    """The statement with which a fragment writes its rows."""

    DELETE = auto()
    UPDATE = auto()
    INSERT = auto()


Deltas = dict[int, TableDelta]  # by the id of the table or index


class Piece:
    """Holds one fragment of a step, while it is being filled. `size` counts the bytes of its rows."""

    def __init__(self, shard: int, fragment: Fragment) -> None:
        self.shard = f"s{shard}"
        self.fragment = fragment
        self.size = 0
        self.prefixes: set[bytes] = set()  # the key prefixes that it locks already


class TableWriter:
    """Builds the fragments that write rows of one table or index by their keys. Get it from `writer_of`."""

    def __init__(self, table: TableDef) -> None:
        self.table = table
        self._locator = KeyLocator(table, table.primary_key, len(table.primary_key))
        self._tables = [(table.id, table.version)]
        self._insert = insert_head(table) + placeholders(len(table.columns), 1, 0)
        # An index entry with a row's keys may point to another row while a unique index is still being built. So a
        # deletion then compares all columns, and not only the key.
        self._identity = list(range(len(table.columns)) if table.job_id else table.primary_key)
        self._locks_pointers = table.is_searched_by_pointer
        head = f"DELETE FROM {table.physical}"
        self._delete = f"{head} WHERE {one_of([table.columns[position].sql for position in self._identity], 1, 0)}"
        self._condition = len(head), len(self._delete)
        assignments = [f"{column.sql} = ?{number}" for number, column in enumerate(table.columns, 1)]
        head = f"UPDATE {table.physical} SET {', '.join(assignments)}"
        self._update = f"{head} WHERE {' AND '.join([assignments[position] for position in table.primary_key])}"
        self._update_condition = len(head), len(self._update)

    def shard_of(self, row: Row, shards: ShardMap) -> str:
        return f"s{self._locator.locate(key_of(self.table, row), shards)[1]}"

    def pieces(self, context: ReadContext, rows: list[Row], operation: Operation, mode: LockMode) -> list[Piece]:
        """Returns the pieces that write the rows, with a lock of this `mode` on each."""
        table_id = self.table.id
        key_columns = self.table.primary_key
        shards = context.shards
        pieces: list[Piece] = []
        filling: dict[int, Piece] = {}
        for row in rows:
            path, shard = self._locator.locate([row[position] for position in key_columns], shards)
            size = length_of(row)
            piece = filling.get(shard)
            if piece is None or len(piece.fragment.batch) >= FRAGMENT_ROWS or piece.size + size > FRAGMENT_BYTES:
                piece = filling[shard] = Piece(shard, self._fragment(context.statement, operation, mode))
                pieces.append(piece)
            fragment = piece.fragment
            key = path.pop()
            if self._locks_pointers:
                path.append(indexes.pointer_lock(self.table, indexes.row_key(self.table, row)))
            for prefix in path:
                if prefix not in piece.prefixes:
                    piece.prefixes.add(prefix)
                    fragment.locks.append(Lock(table_id, prefix, LockMode.IX))
            fragment.locks.append(Lock(table_id, key, mode))
            fragment.batch.append(
                [row[position] for position in self._identity] if operation == Operation.DELETE else row
            )
            piece.size += size
        return pieces

    def pointer_deletions(self, context: ReadContext, pointers: list[tuple[Any, ...]]) -> list[Piece]:
        """Returns the pieces that delete the index's entries for the rows with these keys, which must be locked.

        Only the shard of an inverted index's entry is known. Any other may be on any shard, which may not have applied
        the commit that has inserted it. So a first fragment waits for the `pointer_lock` of that transaction.
        """
        head = f"DELETE FROM {self.table.physical}"
        pointer = [column.sql for column in indexes.pointer_columns(self.table)]
        sql = f"{head} WHERE {one_of(pointer, 1, 0)}"
        intention = Lock(self.table.id, b"", LockMode.IX)
        pieces = []
        for shard, (of_shard, paths) in self._places(pointers, context.shards).items():
            for at in range(0, len(of_shard), FRAGMENT_ROWS):
                locks = [
                    lock
                    for path in paths[at : at + FRAGMENT_ROWS]
                    for lock in self._locator.locks(intention, path, LockMode.IX, LockMode.X)
                ]
                waiting = Fragment(context.statement, "", [], self._tables, locks, False, point=True)
                deletion = Fragment(context.statement, sql, [], self._tables, [intention], True, is_narrow=True)
                deletion.condition = len(head), len(sql)
                deletion.batch = [list(pointer) for pointer in of_shard[at : at + FRAGMENT_ROWS]]
                pieces += [Piece(shard, waiting), Piece(shard, deletion)]
        return pieces

    def _places(self, pointers: list[Any], shards: ShardMap) -> dict[int, tuple[list[Any], list[list[bytes]]]]:
        """Works like `KeyLocator.group` for the pointers of index entries."""
        index = self.table
        if index.is_inverted:
            columns = index.primary_key[:-1]
            return KeyLocator(index, columns, len(columns)).group(pointers, shards)
        return dict.fromkeys(shards.live, (pointers, [[indexes.pointer_lock(index, pointer)] for pointer in pointers]))

    def _fragment(self, statement: int, operation: Operation, mode: LockMode) -> Fragment:
        locks = [Lock(self.table.id, b"", LockMode.IX)]
        fragment = Fragment(statement, self._insert, [], self._tables, locks, True)
        fragment.point = True
        fragment.keeps_rows = operation != Operation.DELETE
        if operation == Operation.INSERT:
            fragment.is_ready = mode == LockMode.X
        elif operation == Operation.UPDATE:
            fragment.sql = self._update
            fragment.condition = self._update_condition
        else:
            fragment.sql = self._delete
            fragment.condition = self._condition
        return fragment


writer_of = lru_cache(maxsize=read_fragments.MAX_CACHED_TABLES)(TableWriter)


def steps(
    context: ReadContext,
    changes: Sequence[TableDelta],
    shown_keys: Sequence[int] = (),
) -> list[FragmentsByShard]:
    """Returns the steps that write the changes. Each one is small enough for a shard. `shown_keys` is that of
    `GatherPlan`."""
    deletions: list[Piece] = []
    updates: list[Piece] = []
    insertions: list[Piece] = []
    shown_tables = [delta.table.name for delta in changes if delta.table.id in shown_keys]
    for delta in changes:
        writer = writer_of(delta.table)
        # An update may keep its keys, so it asks only for NX (FOR NO KEY UPDATE). The shard sees which keys really
        # change, and takes X for those.
        mode = LockMode.NX if (delta.added and delta.removed) or delta.may_exist else LockMode.X
        deleted, updated, inserted = delta.by_operation()
        if deleted:
            deletions += writer.pieces(context, deleted, Operation.DELETE, mode)
        if delta.removed_pointers:
            deletions += writer.pointer_deletions(context, delta.removed_pointers)
        if updated:
            rekeyed = rekeyed_rows(delta.table, changes)
            if rekeyed and (exclusive := [row for row in updated if key_of(delta.table, row) in rekeyed]):
                updates += writer.pieces(context, exclusive, Operation.UPDATE, LockMode.X)
                updated = [row for row in updated if key_of(delta.table, row) not in rekeyed]
            updates += writer.pieces(context, updated, Operation.UPDATE, mode)
        added = writer.pieces(context, inserted, Operation.INSERT, mode)
        if delta.table.id in shown_keys:
            for piece in added:
                piece.fragment.shows_rows_from = 0
            if added and delta.table.detail is not None and duplicates.loses_values(delta.table):
                _add_shown_values(delta.table, added, changes)
        if added and delta.table.is_stored_index and delta.table.depends_on[0] in shown_tables:
            for piece in added:
                piece.fragment.shows_row_key = True
        insertions += added
    # Each shard's pieces fill its steps in order. The n-th steps of all shards make one round.
    rounds: list[FragmentsByShard] = []
    loads: dict[str, tuple[int, int, int]] = {}  # the number, the rows and the bytes of each shard's last step
    for piece in deletions + updates + insertions:
        number, row_count, size = loads.get(piece.shard, (0, 0, 0))
        added_rows = len(piece.fragment.batch)
        if row_count and (row_count + added_rows > STEP_ROWS or size + piece.size > STEP_BYTES):
            number += 1
            row_count = 0
            size = 0
        loads[piece.shard] = number, row_count + added_rows, size + piece.size
        if number == len(rounds):
            rounds.append({})
        rounds[number].setdefault(piece.shard, []).append(piece.fragment)
    return rounds


def rekeyed_rows(table: TableDef, changes: Sequence[TableDelta]) -> set[tuple[Any, ...]]:
    """Returns the primary keys of the table's rows that lose an entry in an index to which a foreign key could refer.

    As in PostgreSQL, such an update locks its row like a DELETE, so FOR KEY SHARE holds it off.
    """
    keys: set[tuple[Any, ...]] = set()
    for delta in changes:
        index = delta.table
        is_own_index = index.is_stored_index and index.depends_on[0] == table.name
        if delta.removed and is_own_index and indexes.key_columns(index):
            keys.update([indexes.row_key(index, entry) for entry in delta.removed])
    return keys


def _add_shown_values(index: TableDef, pieces: list[Piece], changes: Sequence[TableDelta]) -> None:
    """Gives the pieces that insert an index's entries the values of their rows, for the error of a duplicate."""
    for delta in changes:
        if delta.table.name == index.depends_on[0]:
            by_key = {key_of(delta.table, row): row for row in delta.added}
            for piece in pieces:
                piece.fragment.shown_values = duplicates.shown_values(index, piece.fragment.batch, delta.table, by_key)


def dependent_reads(context: ReadContext, plan: GatherPlan, changes: Deltas) -> list[ReadPlan]:
    """Returns the reads of all rows that might have changed the outcome, had PostgreSQL seen them: rows with which
    a new one conflicts, and the children of parents that are gone."""
    read_plans: list[ReadPlan] = []
    for stored in [plan.tables[position] for position in plan.written]:
        read_plans += arbiter_reads(context, plan, stored, changes)
        read_plans += violation_reads(context, plan, stored, changes)
    context = ReadContext(context.statement, context.shards, writes=True, max_rows=context.max_rows)
    for reference in plan.references:
        key, child, parent = _parts_of(plan, reference)
        children, parents = sides_of(key, child, parent)
        if key.has_action and (keys := _replaced_keys(plan, changes.get(parent.table.id), parents)):
            read_plans.append(_children_read(context, children, parents, changes[parent.table.id], keys))
    return [read_plan for read_plan in read_plans if read_plan.parts]


def _children_read(
    context: ReadContext, children: ForeignKeySide, parents: ForeignKeySide, changed: TableDelta, keys: Tuples
) -> ReadPlan:
    """Returns the read of the children of the `changed` parents that have these keys."""
    read_plan = children.find(context, keys)
    wanted = set(keys)
    table = changed.table
    parent_keys = [key_of(table, row) for row in changed.removed if parents.key_in(row) in wanted]
    read_plan.finds_children = True
    read_plan.parents = ReadPlan(context, table, read_fragments.by_keys(context, table, parent_keys), "by key")
    return read_plan


def conflict_context(context: ReadContext, plan: GatherPlan) -> ReadContext:
    """Returns the context in which a statement looks for conflicts.

    ON CONFLICT keeps none of these locks. It locks a row for longer by writing it, or else by a row mark.
    """
    return ReadContext(
        context.statement,
        context.shards,
        writes=True,
        max_rows=context.max_rows,
        row_mode=LockMode.NX,
        is_short=plan.resolves_conflicts,
        is_optional=plan.only_adds_rows and not plan.runs_code,
        may_lock_unchanged=plan.resolves_conflicts and not plan.skips_conflicts,
    )


def arbiter_reads(context: ReadContext, plan: GatherPlan, stored: IndexedTable, changes: Deltas) -> list[ReadPlan]:
    """Returns the reads of the rows that ON CONFLICT may find for the new rows of one table."""
    arbiters = [keyed for keyed in stored.with_indexes if keyed.id in plan.arbiters]
    return conflict_reads(context, plan, stored.table, [changes[keyed.id] for keyed in arbiters])


def violation_reads(
    context: ReadContext, plan: GatherPlan, stored: IndexedTable, changes: Deltas, in_all_keys: bool = False
) -> list[ReadPlan]:
    """Returns the reads of the rows with which the written rows of one table may conflict, other than in an arbiter.

    The engine refuses a duplicate by itself. So unless they are wanted `in_all_keys`, these are needed only if
    different values can have the same key in an index, as with hashes. PostgreSQL must then compare the rows.
    """
    compared = [] if context.compares_after_writes else list(filter(_is_compared, stored.indexes))
    wanted = [keyed for keyed in (stored.with_indexes if in_all_keys else compared) if keyed.id not in plan.arbiters]
    read_plans = conflict_reads(context, plan, stored.table, [changes[keyed.id] for keyed in wanted])
    for read_plan in read_plans:
        read_plan.finds_violations = True
    return read_plans


def _is_compared(index: TableDef) -> bool:
    detail = indexes.detail_of(index)
    return not detail.is_lossless and detail.timing == ConstraintTiming.IMMEDIATE


def conflict_reads(
    context: ReadContext, plan: GatherPlan, table: TableDef, changes: Iterable[TableDelta]
) -> list[ReadPlan]:
    """Returns the reads of the rows that have the new unique keys of these `changes` of a table or its indexes.

    The keys are sorted, so that the gateway recognizes a read that it has made already (conflicts.py).
    """
    context = conflict_context(context, plan)
    read_plans = []
    for delta in changes:
        if delta.table.id != table.id:
            read_plans += [] if delta.table.job_id else [with_same_keys(context, table, delta)]
        elif not table.has_hidden_key:
            keys = [key_of(table, row) for row in in_key_order(table, delta.added)]
            read_plans.append(ReadPlan(context, table, read_fragments.by_keys(context, table, keys), "by key"))
    return read_plans


def with_same_keys(context: ReadContext, table: TableDef, entries: TableDelta) -> ReadPlan:
    """Returns the read of the rows that have the unique keys of an index's new entries."""
    index = entries.table
    return ReadPlan(
        context,
        table,
        read_fragments.by_keys(context, index, sorted(_unique_keys(entries))),
        f"by index {index.local_name}",
        index,
    )


def _unique_keys(changed: TableDelta) -> Tuples:
    """Returns the distinct keys of an index's new entries that no second row may have."""
    detail = indexes.detail_of(changed.table)
    keys = dict.fromkeys(tuple(entry[: len(detail.keys)]) for entry in changed.added)
    return [key for key in keys if indexes.is_unique(detail, key)]


def _replaced_keys(plan: GatherPlan, changed: TableDelta | None, parent: ForeignKeySide) -> Tuples:
    """Returns the referenced values of the parent rows that were deleted or changed, whose children an action such as
    CASCADE may reach. A value counts even if another row has taken it.

    It compares the texts, because an action also runs when 1.0 becomes 1.00.
    """
    if changed is None:
        return []
    table = changed.table
    columns = [position for position, _ in parent.columns]

    def identity(row: Row) -> str:
        return repr([row[position] for position in (*table.primary_key, *columns)])

    # A removed row is unchanged if an added one has the same `identity`. That does not hold if rows may have exchanged
    # their primary keys, unless it is known to have kept its own. Nor does it if rows were deleted and inserted again.
    overlaps_pk = bool(set(columns) & set(table.primary_key))
    may_exchange = overlaps_pk and len(changed.removed) > 1
    comparable = [] if plan.may_replace_rows or table.has_hidden_key else changed.added
    unchanged = {identity(row) for row in comparable if not may_exchange or key_of(table, row) in changed.updated_keys}
    keys = dict.fromkeys(parent.key_in(row) for row in changed.removed if identity(row) not in unchanged)
    return [key for key in keys if None not in key]


def checks(context: ReadContext, plan: GatherPlan, changes: Deltas) -> list[ConstraintCheck]:
    """Returns the checks that the changes need once they are written. Raises ConstraintViolation for MATCH FULL."""
    needed = []
    compares = context.compares_after_writes
    context = ReadContext(context.statement, context.shards)
    for stored in (plan.tables[position] for position in plan.written):
        for index in stored.indexes:
            is_deferrable = indexes.detail_of(index).timing != ConstraintTiming.IMMEDIATE
            if (is_deferrable or (compares and _is_compared(index))) and not index.job_id:
                check = ConstraintCheck(context, index, stored, stored, b"", database=plan.context.database)
                check.shows_key = index.id in plan.shown_keys
                needed += check.with_keys(_unique_keys(changes[index.id]))
    for reference in plan.references:
        key, child, parent = _parts_of(plan, reference)
        if (children := changes.get(child.table.id)) is not None and not key.is_child_disabled:
            check = ConstraintCheck(context, reference.key, child, parent, b"", shows_key=reference.shows_child_key)
            needed += new_children(check, children, reference.may_have_orphans)
        if (parents := changes.get(parent.table.id)) is not None and not key.is_parent_disabled:
            lost = _only_in(sides_of(key, child, parent)[1], parents.removed, parents.added)
            check = ConstraintCheck(context, reference.key, child, parent, b"", CheckReason.REMOVED_PARENTS)
            check.shows_key = reference.shows_parent_key
            needed += check.with_keys(lost)
    return needed


def new_children(check: ConstraintCheck, children: TableDelta, may_have_orphans: bool = False) -> list[ConstraintCheck]:
    """Returns checks like `check` for the foreign-key values of the added rows. Raises ConstraintViolation for MATCH
    FULL.

    Usually a value that a removed row also had needs no check, because it had its parent. A NOT VALID key
    `may_have_orphans`, so there only a row that keeps both its value and its primary key is spared. Otherwise an orphan
    could move to a key that a running VALIDATE CONSTRAINT has already passed.
    """
    key = check.constraint.detail
    assert isinstance(key, ForeignKeyDef), "only a foreign key has children"
    for row in children.added if key.is_match_full else ():
        if len({row[position] is None for position in key.columns}) > 1:
            raise check.violation([row[position] for position in key.columns])
    side = sides_of(key, check.child, check.parent)[0]
    table = children.table
    if not may_have_orphans:
        return check.with_keys(_only_in(side, children.added, children.removed))
    before = {key_of(table, row): side.key_in(row) for row in children.removed}
    changed = [row for row in children.added if before.get(key_of(table, row)) != side.key_in(row)]
    return check.with_keys(_only_in(side, changed, []))


def _only_in(side: ForeignKeySide, rows: list[Row], others: list[Row]) -> Tuples:
    """Returns the keys without NULL that `rows` have and `others` do not."""
    excluded = {side.key_in(row) for row in others}
    keys = dict.fromkeys(side.key_in(row) for row in rows)
    return [key for key in keys if None not in key and key not in excluded]


def _parts_of(plan: GatherPlan, reference: ForeignKeyRef) -> tuple[ForeignKeyDef, IndexedTable, IndexedTable]:
    return reference.detail, plan.tables[reference.child], plan.tables[reference.parent]
