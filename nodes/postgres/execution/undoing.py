"""Judges whether changes of rows can be undone, and turns them into writes (docs/architecture/features.md#undo).

PostgreSQL runs no statement on these rows, and only holds them (scratch_table.py).
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.scratch_table import Key, ScratchTable, all_checks, is_stale, unique_values
from nodes.postgres.worker import with_database
from nodes.sql import sequences, versions
from nodes.sql.gather import changes, indexes, rows
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.constraints import ForeignKeySide, sides_of
from nodes.sql.gather.planner import without_ddl
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import PackedRows, Row, key_of
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import BYTEA, NO_LAYER, SequenceState, TableDef
from nodes.sql.undo import Change, CountQuery, as_complete, changes_of, content_of, parameter_of
from txstore.errors import BadRequest, ConstraintViolation, NotSupported
from txstore.protocol.undo import ChangedRows, Findings, KeyDelta, KeyKind, RowChange, ValueCount


class RivalSearch(msgspec.Struct, array_like=True):
    """Says that the `old_rows` must be compared with those that `read` finds in its index.

    They are encoded as in `Findings.completed`, because they may have values that the statement's parameter lacks.
    """

    old_rows: bytes
    read: ReadPlan


class Judgement(msgspec.Struct, array_like=True, tag="judgement"):
    """Holds encoded Findings, and the reads from which the remaining ones follow."""

    findings: bytes
    count_queries: list[CountQuery]
    searches: list[RivalSearch]


class Draws(msgspec.Struct, array_like=True, tag="draws"):
    """Asks for `count` values of each of the `sequences`, which are listed by the positions of their columns."""

    sequences: dict[int, TableDef]
    count: int


class JudgeRows(msgspec.Struct, array_like=True, tag="judge"):
    """A task that compares the changes of a JUDGE_UNDO with the `present` rows, and finds their deltas.

    If it returns `Draws`, it must run again with the `sequence_starts`, which are the states before the drawn values.
    Like the other tasks here, it returns None if the table has changed since the statement was planned.
    """

    result_type: ClassVar[Any] = Judgement | Draws | None

    context: ReadContext
    gathered: GatherStatement
    present: PackedRows
    is_preview: bool
    sequence_starts: dict[int, SequenceState] = {}

    def run(self, evaluator: Evaluator) -> Judgement | Draws | None:
        return with_database(evaluator, 0, self._judge, NO_LAYER, self.gathered.plan.context)

    def _judge(self, database: EmbeddedDatabase) -> Judgement | Draws | None:
        if is_stale(database, self.gathered):
            return None
        scratch = ScratchTable(database, self.gathered)
        table = scratch.table
        changed = parameter_of(self.gathered)
        all_changes = changes_of(table, changed)
        present = {key_of(table, row): row for row in rows.unpack(table, self.present)}
        added = _AddedColumns(scratch, changed.positions)
        added.keep_present_values(all_changes, present)
        obstacles = added.unverifiable(all_changes) | _later_changes(table, all_changes, present, changed.is_copy)
        possible = [change for number, change in enumerate(all_changes) if number not in obstacles]
        returning = [change.before for change in possible if change.before is not None and change.after is None]
        updated = [change.before for change in possible if change.before is not None and change.after is not None]
        if returning and added.sequences and not self.sequence_starts:
            return Draws({at: without_ddl(sequence) for at, sequence in added.sequences.items()}, len(returning))
        skipped_values = changed.earlier_deletions if self.is_preview else 0
        reasons = added.fill(returning, self.sequence_starts, skipped_values) | added.generate(updated)
        old_rows = [row for row in returning + updated if key_of(table, row) not in reasons]
        broken = scratch.broken_rules(old_rows) | _partly_null_references(self.gathered, old_rows)
        reasons |= {key: f"its old values violate {rule}" for key, rule in broken.items()}
        obstacles |= {number: reasons[change.key] for number, change in enumerate(all_changes) if change.key in reasons}
        remaining = {number: change for number, change in enumerate(all_changes) if number not in obstacles}
        finder = _DeltaFinder(self.context, self.gathered, remaining)
        finder.add_foreign_keys()
        finder.add_unique_indexes(scratch)
        findings = Findings(obstacles, finder.deltas)
        if added.positions and not self.is_preview:
            findings.completed = as_complete(table, remaining)
        return Judgement(msgspec.msgpack.encode(findings), finder.count_queries, finder.searches)


def _later_changes(
    table: TableDef, all_changes: list[Change], present: dict[Key, Row], is_copy: bool
) -> dict[int, str]:
    """Returns the obstacle of each row that is no longer as the transaction left it, by the number of its change."""
    obstacles = {}
    for number, (key, _, after, _) in enumerate(all_changes):
        row = present.get(key)
        if row is None and after is not None and is_copy and table.has_hidden_key:
            obstacles[number] = "it cannot be found, because the table was copied later and has no usable primary key"
        elif row is None and after is not None:
            obstacles[number] = "it was deleted later"
        elif row is not None and after is None:
            obstacles[number] = "a later row has its key"
        elif content_of(table, row) != content_of(table, after):
            obstacles[number] = "it was changed later"
    return obstacles


class _AddedColumns:
    """Gives rows their values in the columns that the transaction has never `seen`. It changes the rows in place.

    `sequences` has the sequence of each serial or identity column among these, by the column's position. `fill` and
    `generate` return an obstacle for each row that cannot get its values, by the row's key.
    """

    def __init__(self, scratch: ScratchTable, seen: list[int]) -> None:
        self._scratch = scratch
        self._table = table = scratch.table
        self.positions = sorted(set(table.visible) - set(seen))
        self.sequences: dict[int, TableDef] = {}
        self._generated: list[int] = []
        self._constants: dict[int, Any] = {}
        self._defaulted: list[int] = []
        self._unknown: list[int] = []
        for at in self.positions:
            column = table.columns[at]
            ancestry = table.ancestry_of(at)
            if column.is_generated:
                self._generated.append(at)
            elif ancestry.constant is not None:
                (self._constants[at],) = ancestry.constant
            elif not ancestry.default_sql or ancestry.default_sql != column.default_sql:
                self._unknown.append(at)
            elif sequence := scratch.sequence_of(column):
                self.sequences[at] = sequence
            else:
                self._defaulted.append(at)

    def keep_present_values(self, all_changes: list[Change], present: dict[Key, Row]) -> None:
        """Gives both versions of each row that still exists its present values, so that these are not compared.

        An inserted row gets the constants that ADD COLUMN has given it instead. Any other value there is later work,
        which would be deleted with the row.
        """
        for key, before, after, _ in all_changes:
            for row in filter(None, (before, after)) if key in present else ():
                for at in self.positions:
                    is_compared = before is None and at in self._constants
                    row[at] = self._constants[at] if is_compared else present[key][at]

    def unverifiable(self, all_changes: list[Change]) -> dict[int, str]:
        """Returns an obstacle for each inserted row, by the number of its change, if ADD COLUMN has given each row a
        value of its own. Nothing records those values, so the present ones may be later work.
        """
        computed = [*self.sequences, *self._defaulted, *self._unknown]
        if not computed:
            return {}
        name = self._table.columns[min(computed)].name
        reason = f"its value in the added column {name} may be later work: check that, and delete the row yourself"
        return {number: reason for number, change in enumerate(all_changes) if change.before is None}

    def generate(self, updated: list[Row]) -> dict[Key, str]:
        """Computes the generated columns of rows that still exist, from their old values."""
        return self._compute(updated, self._generated) if self._generated else {}

    def fill(self, returning: list[Row], starts: dict[int, SequenceState], skipped_values: int) -> dict[Key, str]:
        """Gives deleted rows what ADD COLUMN would have given them. Each sequence continues from its start."""
        table = self._table
        if self._unknown:
            name = table.columns[self._unknown[0]].name
            reason = f"it has no value in the added column {name}, whose original default is gone or unknown"
            return {key_of(table, row): reason for row in returning}
        reasons = {}
        for number, row in enumerate(returning, skipped_values):
            for at, value in self._constants.items():
                row[at] = value
            for at, sequence in self.sequences.items():
                state = sequences.after(sequence, starts[at], number + 1)
                row[at] = state.last_value
                if sequences.distance(sequence, starts[at], state) <= number:
                    reasons[key_of(table, row)] = f"the sequence {sequence.sql_name} has no value left for it"
        if self._defaulted or self._generated or self.sequences:  # a sequence's value may be too large for its column
            return self._compute(returning, self._defaulted + self._generated) | reasons
        return reasons

    def _compute(self, some_rows: list[Row], positions: list[int]) -> dict[Key, str]:
        """Has PostgreSQL compute the columns at these positions. It halves the rows to find the cause of an error."""
        table = self._table
        # `broken_rules` reports the other rows. PostgreSQL would refuse them.
        required = [at for at in table.visible if table.columns[at].not_null and at not in positions]
        loadable = [row for row in some_rows if all(row[at] is not None for at in required)]
        if not loadable:
            return {}
        try:
            self._scratch.compute(loadable, positions)
        except (BadRequest, ConstraintViolation) as error:
            if len(loadable) == 1 or isinstance(error, NotSupported):
                reason = f"its values in the added columns cannot be computed ({error.info.message})"
                return {key_of(table, row): reason for row in loadable}
            half = len(loadable) // 2
            return self._compute(loadable[:half], positions) | self._compute(loadable[half:], positions)
        return {}


def _partly_null_references(gathered: GatherStatement, some_rows: list[Row]) -> dict[Key, str]:
    """Returns a foreign key with MATCH FULL that each row breaks by itself, by the keys of the rows that break any."""
    table = gathered.plan.tables[0].table
    return {
        key_of(table, row): f"MATCH FULL of the foreign key {reference.key.short_name}"
        for reference in gathered.plan.references
        if reference.child == 0 and reference.detail.is_match_full
        for row in some_rows
        if len({row[at] is None for at in reference.detail.columns}) > 1
    }


class _DeltaFinder:
    """Collects the deltas of some changes, which it gets by their numbers, and the reads that these deltas need."""

    def __init__(self, context: ReadContext, gathered: GatherStatement, numbered: dict[int, Change]) -> None:
        self.deltas: list[KeyDelta] = []
        self.count_queries: list[CountQuery] = []
        self.searches: list[RivalSearch] = []
        self._context = context
        self._plan = gathered.plan
        self._stored = gathered.plan.tables[0]
        self._changes = numbered
        self._old = {number: change.before for number, change in numbered.items() if change.before is not None}
        self._new = {number: change.after for number, change in numbered.items() if change.after is not None}

    def add_foreign_keys(self) -> None:
        """A child that comes back needs a parent, and a parent that goes must leave no children."""
        tables = self._plan.tables
        for reference in self._plan.references:
            id = reference.key.id
            child, parent = sides_of(reference.detail, tables[reference.child], tables[reference.parent])
            if reference.child == 0:
                gained, _ = self._add(id, KeyKind.CHILD, _references(child, self._old), _references(child, self._new))
                self._count(id, KeyKind.PARENT, parent, gained)
            if reference.parent == 0:
                _, lost = self._add(id, KeyKind.PARENT, _references(parent, self._old), _references(parent, self._new))
                self._count(id, KeyKind.CHILD, child, lost)

    def add_unique_indexes(self, scratch: ScratchTable) -> None:
        """A value that comes back must be free."""
        table = self._stored.table
        index_defs = self._stored.indexes
        if not any(indexes.detail_of(index).is_unique for index in index_defs):
            return
        old_rows = dict(zip(self._old, scratch.with_keys(list(self._old.values())), strict=True))
        new_rows = dict(zip(self._new, scratch.with_keys(list(self._new.values())), strict=True))
        old_entries = {number: fetched.entries(table, index_defs) for number, fetched in old_rows.items()}
        new_entries = {number: fetched.entries(table, index_defs) for number, fetched in new_rows.items()}
        for at, index in enumerate(index_defs):
            detail = indexes.detail_of(index)
            old = unique_values(index, {number: entries[at] for number, entries in old_entries.items()})
            if detail.is_lossless:
                new = unique_values(index, {number: entries[at] for number, entries in new_entries.items()})
                gained, _ = self._add(index.id, KeyKind.UNIQUE, old, new)
                entries = ForeignKeySide(IndexedTable(index), [(key, BYTEA) for key in range(len(detail.keys))])
                self._count(index.id, KeyKind.UNIQUE, entries, gained)
            elif detail.is_unique and not index.job_id:
                self._add_rivals(index, old)

    def _add_rivals(self, index: TableDef, old_values: dict[int, Key]) -> None:
        """Handles an index whose keys do not tell whether two rows conflict. `FindRivals` adds the gains later."""
        columns = indexes.detail_of(index).columns
        moved = [
            number
            for number, (_, before, after, _) in self._changes.items()
            if before is None or after is None or any(before[at] != after[at] for at in columns)
        ]
        self._add(index.id, KeyKind.RIVAL, {}, {number: self._changes[number].key for number in moved})
        if returning := [number for number in moved if number in old_values]:
            entries = TableDelta(index, added=[list(old_values[number]) for number in returning])
            read = changes.with_same_keys(self._context, self._stored.table, entries)
            searched = {number: self._changes[number]._replace(after=None) for number in returning}
            self.searches.append(RivalSearch(msgspec.msgpack.encode(as_complete(self._stored.table, searched)), read))

    def _add(self, id: int, kind: KeyKind, old: dict[int, Key], new: dict[int, Key]) -> tuple[list[Key], list[Key]]:
        """Adds the deltas from the rows' `new` values back to their `old` ones. Returns the gained and lost values.

        In a foreign key, a row that has taken the key of another loses its value, and the other gains it, even if it is
        the same.
        """

        def is_kept(number: int) -> bool:
            is_same_row = kind not in (KeyKind.PARENT, KeyKind.CHILD) or self._changes[number].is_update
            return is_same_row and old.get(number) == new.get(number)

        gained = {number: value for number, value in old.items() if not is_kept(number)}
        lost = {number: value for number, value in new.items() if not is_kept(number)}
        for values, is_gain in ((gained, True), (lost, False)):
            self.deltas += [
                KeyDelta(number, id, kind, versions.identity(list(value)), is_gain) for number, value in values.items()
            ]
        return list(gained.values()), list(lost.values())

    def _count(self, id: int, kind: KeyKind, side: ForeignKeySide, values: list[Key]) -> None:
        if values:
            encoded = msgspec.msgpack.encode(list(dict.fromkeys(values)))
            self.count_queries.append(CountQuery(self._context, side.stored, side.columns, id, kind, encoded))


def _references(side: ForeignKeySide, numbered: dict[int, Row]) -> dict[int, Key]:
    """Returns the rows' values on one side of a foreign key, except for those with a NULL, which refer to nothing."""
    values = {number: side.key_in(row) for number, row in numbered.items()}
    return {number: value for number, value in values.items() if None not in value}


class FindRivals(msgspec.Struct, array_like=True, tag="rivals"):
    """A task that returns the encoded Findings of a search, from the `present` rows that its read has found."""

    result_type: ClassVar[Any] = bytes | None

    gathered: GatherStatement
    index: TableDef
    old_rows: bytes
    present: PackedRows

    def run(self, evaluator: Evaluator) -> bytes | None:
        return with_database(evaluator, 0, self._find, NO_LAYER, self.gathered.plan.context)

    def _find(self, database: EmbeddedDatabase) -> bytes | None:
        if is_stale(database, self.gathered):
            return None
        table = self.gathered.plan.tables[0].table
        completed = msgspec.msgpack.decode(self.old_rows, type=dict[int, RowChange])
        searched = changes_of(table, ChangedRows(table.id, [], list(completed.values())))
        numbers = {change.key: number for number, change in zip(completed, searched, strict=True)}
        old_rows = [change.before or [] for change in searched]
        pairs = ScratchTable(database, self.gathered).rivals(self.index, old_rows, rows.unpack(table, self.present))
        id = self.index.id
        deltas = [
            KeyDelta(numbers[old], id, KeyKind.RIVAL, versions.identity(list(rival)), True) for old, rival in pairs
        ]
        value_counts = [
            ValueCount(id, KeyKind.RIVAL, value, 1) for value in dict.fromkeys([delta.value for delta in deltas])
        ]
        return msgspec.msgpack.encode(Findings(deltas=deltas, value_counts=value_counts))


class UndoRows(msgspec.Struct, array_like=True, tag="undo"):
    """A task that returns the steps of an UNDO_ROWS, and the checks that must precede the commit."""

    result_type: ClassVar[Any] = GatherResult | None

    context: ReadContext
    gathered: GatherStatement

    def run(self, evaluator: Evaluator) -> GatherResult | None:
        return with_database(evaluator, 0, self._undo, NO_LAYER, self.gathered.plan.context)

    def _undo(self, database: EmbeddedDatabase) -> GatherResult | None:
        if is_stale(database, self.gathered):
            return None
        plan = self.gathered.plan
        stored = plan.tables[0]
        scratch = ScratchTable(database, self.gathered)
        all_changes = changes_of(stored.table, parameter_of(self.gathered))
        removed = scratch.with_keys(
            [change.after for change in all_changes if change.after is not None], are_removed=True
        )
        added = scratch.with_keys([change.before for change in all_changes if change.before is not None])
        deltas = as_changes(stored, removed, added)
        deltas[stored.table.id].updated_keys = {change.key for change in all_changes if change.is_update}
        # An orphan under a NOT VALID key may stay, but looks new here if it was removed to free a unique value.
        # JUDGE_UNDO has locked the parents of the children that really are new.
        checks = all_checks(self.context, plan, deltas, spares_orphans=True)
        steps = encoded_steps(self.context, list(deltas.values()))
        return GatherResult(row_count=len(all_changes), steps=steps, checks=checks)
