"""Turns the rows that PostgreSQL removed and added into writes, and finds out what else they concern.

An updated row is removed and added. The shard merges both into one image if its key stays the same.

*Invariant*: on each shard, all deletions come before the first insertion, so rows can exchange their keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest

from nodes.sql.binding import KeyLocator, insert_head, placeholders
from nodes.sql.gather import indexes, reads
from nodes.sql.gather.constraints import REMOVED_PARENTS, ConstraintCheck, ForeignKeySide, sides_of
from nodes.sql.gather.reads import FragmentsByShard, ReadContext, ReadPlan, Tuples
from nodes.sql.gather.rows import Row, key_of
from nodes.sql.plan import ForeignKeyRef, GatherPlan, IndexedTable
from nodes.sql.schema import IMMEDIATE, ForeignKeyDef, Fragment, Lock, TableDef

FRAGMENT_ROWS, FRAGMENT_VALUES = 100, 2_000
STEP_ROWS, STEP_BYTES = 1_500, 1 << 20  # on one shard, whose event loop locks each row


@dataclass
class TableDelta:
    """Lists the rows that were removed from a table or an index, and those that were added."""

    table: TableDef
    removed: list[Row] = field(default_factory=list)
    added: list[Row] = field(default_factory=list)


Deltas = dict[int, TableDelta]  # by the id of the table or index


def steps(context: ReadContext, changes: Sequence[TableDelta]) -> list[FragmentsByShard]:
    """Returns the steps that write the changes. Each one is small enough for a shard."""
    by_shard: dict[str, list[list[Fragment]]] = {}
    loads: dict[str, tuple[int, int]] = {}
    pieces = [_pieces(context, each, is_added=False) for each in changes]
    pieces += [_pieces(context, each, is_added=True) for each in changes]
    for shard, fragment, count, size in (piece for each in pieces for piece in each):
        batches, (rows_so_far, size_so_far) = by_shard.setdefault(shard, [[]]), loads.get(shard, (0, 0))
        if batches[-1] and (rows_so_far + count > STEP_ROWS or size_so_far + size > STEP_BYTES):
            batches.append([])
            rows_so_far = size_so_far = 0
        batches[-1].append(fragment)
        loads[shard] = rows_so_far + count, size_so_far + size
    rounds = zip_longest(*by_shard.values())
    return [{shard: batches for shard, batches in zip(by_shard, step, strict=True) if batches} for step in rounds]


def _pieces(context: ReadContext, delta: TableDelta, is_added: bool) -> Iterator[tuple[str, Fragment, int, int]]:
    """Yields fragments with their shard, their number of rows, and their bytes."""
    table, rows = delta.table, delta.added if is_added else delta.removed
    mode = "NX" if delta.added and delta.removed else "X"  # the shard sees from its images which keys change
    locator, table_lock = KeyLocator(table, table.primary_key, len(table.primary_key)), Lock(table.id, b"", "IX")
    max_rows = max(1, min(FRAGMENT_ROWS, FRAGMENT_VALUES // len(table.columns)))
    waiting: dict[int, tuple[list[Row], dict[bytes, Lock], list[int]]] = {}
    for row in rows:
        path, shard = locator.locate(key_of(table, row), context.shards)
        batch, locks, sizes = waiting.get(shard) or waiting.setdefault(shard, ([], {}, []))
        batch.append(row)
        locks.update([(lock.key, lock) for lock in locator.locks(table_lock, path, "IX", mode)])
        sizes.append(sum([len(value) for value in row if type(value) in (str, bytes)]))
        if len(batch) >= max_rows or sizes[-1] * max_rows > STEP_BYTES:
            del waiting[shard]
            yield f"s{shard}", _fragment(context, table, batch, list(locks.values()), is_added), len(batch), sum(sizes)
    for shard, (batch, locks, sizes) in waiting.items():
        yield f"s{shard}", _fragment(context, table, batch, list(locks.values()), is_added), len(batch), sum(sizes)


def _fragment(context: ReadContext, table: TableDef, rows: list[Row], locks: list[Lock], is_added: bool) -> Fragment:
    tables = [(table.id, table.version)]
    if is_added:
        sql = insert_head(table) + placeholders(len(table.columns), len(rows), 0)
        return Fragment(
            context.statement, sql, [value for row in rows for value in row], tables, locks, True, point=True
        )
    # The entry with these keys may belong to another row while a unique index is being built, or if its function lies.
    may_be_foreign = table.job_id or (table.is_stored_index and table.calls_routine)
    columns = range(len(table.columns)) if may_be_foreign else table.primary_key
    head = f"DELETE FROM {table.physical}"
    sql = f"{head} WHERE {reads.one_of([table.columns[at].sql for at in columns], len(rows), 0)}"
    values = [row[at] for row in rows for at in columns]
    return Fragment(context.statement, sql, values, tables, locks, True, point=True, condition=(len(head), len(sql)))


def dependent_reads(context: ReadContext, plan: GatherPlan, changes: Deltas) -> list[ReadPlan]:
    """Returns the reads of all rows that might have changed the outcome, had PostgreSQL seen them: rows with which
    a new one conflicts, and the children of parents that are gone."""
    context = ReadContext(context.statement, context.shards, writes=True, max_rows=context.max_rows)
    found = [each for at in plan.written for each in conflict_reads(context, plan, plan.tables[at], changes)]
    for reference in plan.references:
        key, child, parent = _parts_of(plan, reference)
        children, parents = sides_of(key, child, parent)
        if key.has_action and (keys := _replaced_keys(plan, changes.get(parent.table.id), parents)):
            found.append(children.find(context, keys))
    return [read_plan for read_plan in found if read_plan.parts]


def conflict_reads(context: ReadContext, plan: GatherPlan, stored: IndexedTable, changes: Deltas) -> Iterator[ReadPlan]:
    """The engine refuses a duplicate by itself, unless the statement resolves conflicts or the keys are hashes."""
    table, context = (
        stored.table,
        ReadContext(context.statement, context.shards, writes=True, max_rows=context.max_rows, row_mode="NX"),
    )
    if plan.resolves_conflicts and not table.has_hidden_key:
        keys = [key_of(table, row) for row in changes[table.id].added]
        yield ReadPlan(context, table, reads.by_keys(context, table, keys), "by key")
    for index in stored.indexes:
        detail = indexes.detail_of(index)
        is_compared = not detail.is_lossless and detail.timing == IMMEDIATE
        if (plan.resolves_conflicts or is_compared) and not index.job_id:
            yield with_same_keys(context, table, changes[index.id])


def with_same_keys(context: ReadContext, table: TableDef, entries: TableDelta) -> ReadPlan:
    """Returns the read of the rows that have the unique keys of an index's new entries."""
    index = entries.table
    return ReadPlan(
        context, table, reads.by_keys(context, index, _unique_keys(entries)), f"by index {index.local_name}", index
    )


def _unique_keys(changed: TableDelta) -> Tuples:
    detail = indexes.detail_of(changed.table)
    keys = dict.fromkeys(tuple(entry[: len(detail.keys)]) for entry in changed.added)
    return [key for key in keys if indexes.is_unique(detail, key)]


def _replaced_keys(plan: GatherPlan, changed: TableDelta | None, parent: ForeignKeySide) -> Tuples:
    """Returns the values that rows no longer have, even if other rows have taken them. An action also runs when 1.0
    becomes 1.00."""
    if changed is None:
        return []
    table, columns = changed.table, [at for at, _ in parent.columns]

    def identity(row: Row) -> str:
        return repr([row[at] for at in (*table.primary_key, *columns)])

    overlaps_pk = bool(set(columns) & set(table.primary_key))  # then rows that exchange their keys look unchanged
    can_match = (not overlaps_pk or len(changed.removed) == 1) and not plan.may_replace_rows
    unchanged = {identity(row) for row in changed.added if can_match and not table.has_hidden_key}
    keys = dict.fromkeys(parent.key_in(row) for row in changed.removed if identity(row) not in unchanged)
    return [key for key in keys if None not in key]


def checks(context: ReadContext, plan: GatherPlan, changes: Deltas) -> list[ConstraintCheck]:
    """Returns the checks that the changes need once they are written. Raises ConstraintViolation for MATCH FULL."""
    found, context = [], ReadContext(context.statement, context.shards)
    for stored in (plan.tables[at] for at in plan.written):
        for index in stored.indexes:
            if indexes.detail_of(index).timing != IMMEDIATE and not index.job_id:
                check = ConstraintCheck(context, index, stored, stored, b"", database=plan.context.database)
                found += check.with_keys(_unique_keys(changes[index.id]))
    for reference in plan.references:
        key, child, parent = _parts_of(plan, reference)
        if (children := changes.get(child.table.id)) is not None:
            check = ConstraintCheck(context, reference.key, child, parent, b"", shows_key=reference.shows_child_key)
            found += new_children(check, children, reference.may_have_orphans)
        if (parents := changes.get(parent.table.id)) is not None:
            lost = _only_in(sides_of(key, child, parent)[1], parents.removed, parents.added)
            check = ConstraintCheck(context, reference.key, child, parent, b"", REMOVED_PARENTS)
            check.shows_key = reference.shows_parent_key
            found += check.with_keys(lost)
    return found


def new_children(check: ConstraintCheck, children: TableDelta, may_have_orphans: bool = False) -> list[ConstraintCheck]:
    """Returns checks like this one for the keys of the added rows.

    Under NOT VALID, a removed row does not prove that its parent exists. Then only a row that keeps its primary key is
    spared, so that no orphan can move behind the pass of a VALIDATE CONSTRAINT."""
    key = check.constraint.detail
    assert isinstance(key, ForeignKeyDef), "only a foreign key has children"
    for row in children.added if key.is_match_full else ():
        if len({row[at] is None for at in key.columns}) > 1:
            raise check.violation([row[at] for at in key.columns])
    side, table = sides_of(key, check.child, check.parent)[0], children.table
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
