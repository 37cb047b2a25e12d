"""Compares the embedded database's objects before and after DDL, and makes the catalog's new entries.

PostgreSQL runs the DDL in the embedded database, describes the objects before and after it, and rolls it back. That is
the *dry run*. `SchemaDiff` decides from it which entries change, which of them keep their rows, and what the store
cannot do. planner.py turns the result into a schema change.

Two kinds of ids occur. An `id` that is a string is that of an object in the embedded database. `TableDef.id` is that of
an entry, and of its rows on the shards. A column has a *number* in PostgreSQL, and a *position* in its entry.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from msgspec.structs import replace

from nodes.grammar import syntax_of
from nodes.graphs import closure
from nodes.sql import routines, schema, sequences
from nodes.sql.catalog import Catalog
from nodes.sql.ddl import introspection
from nodes.sql.ddl.introspection import MappedTable, PgColumn, PgObject, TypeNames
from nodes.sql.schema import ConstraintTiming, EntryKind, OnCommit, SequenceState
from nodes.sql.values import types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol import temporary
from txstore.protocol.classifier import is_refresh, is_reindex, is_truncate

Objects = dict[str, PgObject]  # by their ids in the embedded database

# This matches a constant array of objects. PostgreSQL does not record what such a value needs.
_NAMES_OBJECTS = re.compile(rf"'::({schema.OBJECT_ID_TYPES}|regrole)\[\]")
_CHECKS_SEQUENCE = re.compile(r" CHECK \((?:[^';]|'[^']*+')*\b(nextval|setval|pg_sequence_last_value)\(")
_CALLS_INTERNAL = re.compile(r"\btxstore_\w+\(")
_READS_SEARCH_PATH = re.compile(r'\bcurrent_schemas?"?\(|\bCURRENT_SCHEMA\b')
RELATIONS = (EntryKind.TABLE, EntryKind.VIEW, EntryKind.INDEX, EntryKind.SEQUENCE)
_WHOLE_ROW = " :varattno 0 "  # in a printed tree, the column with the number 0 is the whole row

MAX_INCREMENT = 1 << 31  # the step for all values of a statement must fit in 64 bits
MAX_CACHED = 1_000_000  # PostgreSQL counts through the cache in a loop that cannot be interrupted


class NeedsForeignKeys(Exception):
    """Reports that the dry run must be repeated with more foreign keys, because the change may affect one that was left
    out.

    The first dry run leaves out those that the text does not name, because they may lead to hundreds of tables.
    """

    def __init__(self, omitted: Sequence[schema.TableDef] = ()) -> None:
        super().__init__()
        self.omitted = omitted


class NeedsCallers(Exception):
    """Reports that the dry run must be repeated with these indexes and tables, because their definitions may
    inline a function that the change affects.
    """

    def __init__(self, callers: list[schema.TableDef]) -> None:
        super().__init__()
        self.callers = callers


class DryRun(NamedTuple):
    """Holds what PostgreSQL made of some `statements`. `shard_by` has the clause of each new table that has one.
    `examined` has the names of the entries that `NeedsCallers` has asked for.
    """

    statements: Sequence[str]
    before: Objects
    after: Objects
    shard_by: dict[str, tuple[str, ...]]
    is_restore: bool
    examined: frozenset[str]


class SchemaDiff:
    """Works out what a dry run means for the catalog. The constructor raises NotSupported, BadRequest,
    NeedsForeignKeys or NeedsCallers.

    `before` and `after` map the embedded database's ids to PostgreSQL's descriptions, and `old` and `new` to entries. A
    new entry has the id 0 unless it keeps the rows of an old one. `seq_states` and `empty_tables` are as in
    `DdlRequest`. `unloaded` has the entries that are dropped too, although the embedded database did not have them.

    `copied` lists the tables that have to be copied. `relabelled` has those that use an enum with a renamed label, and
    `constrained` those that use a domain with a new constraint.
    """

    def __init__(
        self,
        dry_run: DryRun,
        entries: Catalog,
        names: TypeNames,
        seq_states: dict[str, SequenceState],
        empty_tables: list[int],
        unloaded: Sequence[schema.TableDef],
    ) -> None:
        self.statements, self.before, self.after, self._shard_by, self._is_restore, examined = dry_run
        self.names = names
        self._seq_states = seq_states
        self._empty_tables = empty_tables
        self.old = {id: entry for id, obj in self.before.items() if (entry := entries.table(obj.name))}
        self._described = {obj.name for obj in self.before.values()}
        self._unloaded = {entry.name for entry in unloaded}
        self._altered = {obj.name for id, obj in self.after.items() if obj != self.before.get(id)}
        self._parts: dict[str, list[str]] = {}  # by their `owner`
        for id in self.after:
            self._parts.setdefault(self.owner(id), []).append(id)
        self._entries = entries
        self.relabelled = self._users(_renames_label)  # rows hold an enum's labels as texts
        self.constrained = self._users(lambda old, new: not set(old.constraints).issuperset(new.constraints))
        self.copied: list[str] = []
        self.truncates = _truncates(self.statements) or all(map(is_refresh, self.statements))
        self._reindexes = any(map(is_reindex, self.statements))
        _refuse_same_names(entries, self._described, self.after)
        _refuse_mixed_lifetimes(self.before, self.after)
        _refuse_unsupported(self.after, self.after if self._is_restore else self.before)
        _refuse_changed_search(self.before, self.after)
        self._mapped = {id: self._table(id) for id in self.of_kind(EntryKind.TABLE)}
        self.new = {id: self._entry(id, obj) for id, obj in self.after.items()}
        self._require_callers(examined)
        for id in [id for id, old_entry in self.old.items() if old_entry.kind == EntryKind.TABLE]:
            self._require_foreign_keys(id)

    def _require_callers(self, examined: frozenset[str]) -> None:
        """Raises NeedsCallers unless the dry run has `examined` each index and table whose definition may inline a
        changed object, and so needs a new trial (nodes/postgres/ddl/reloading.py).
        """
        missing = []
        for caller, changed in self._inlined_changes():
            if not (caller.job_id or self._is_restore):
                missing += [] if caller.name in examined else [caller]
            elif any(entry.kind not in RELATIONS for entry in changed):
                if caller.job_id:
                    raise NotSupported("changing a function while an index that calls it is being built: try later")
                raise NotSupported(f"changing a function that {caller.sql_name} uses: drop that first")
        if missing:
            raise NeedsCallers(missing)

    def _inlined_changes(self) -> Iterator[tuple[schema.TableDef, list[schema.TableDef]]]:
        """Yields the old entry of each remaining index or table that may inline changed objects, and these objects."""
        entries = self._entries
        changed = self._changed_for_inlining() if entries.has_code else set()
        if not changed:
            return
        replaced = {entry.name for entry in self.old.values()} | self._unloaded
        kept = [entry for entry in entries.by_name.values() if entry.name not in replaced]
        pairs = [(entry, entry) for entry in kept]
        pairs += [(entry, self.new[id]) for id, entry in self.old.items() if id in self.new]
        remaining = None
        for old, new in pairs:
            is_caller = old.kind in (EntryKind.INDEX, EntryKind.TABLE) and old.calls_routine and old.script
            if not is_caller or not (inlined := routines.inlined_by(entries, old)):
                continue
            if remaining is None:
                remaining = Catalog(0, [*kept, *self.new.values()])
                remaining.database = entries.database
            if used := [entry for entry in inlined + routines.inlined_by(remaining, new) if entry.name in changed]:
                yield old, used

    def _changed_for_inlining(self) -> set[str]:
        """Returns the old and the new names of the changed objects that the body of a function may use.

        A restore brings back objects that have fitted together, so only what it takes away counts.
        """
        names = set[str]()
        for id in self.before | self.after:
            versions = [obj for obj in (self.before.get(id), self.after.get(id)) if obj is not None]
            meanings = {(obj.name, obj.body if self._is_restore else _definition(obj)) for obj in versions}
            is_added = id not in self.before and not self._is_restore
            if is_added or id not in self.after or len(meanings) > 1:
                names.update([obj.name for obj in versions])
        return names

    def of_kind(self, kind: EntryKind, table: str = "") -> list[str]:
        """Returns the ids of the objects of this kind after the change. With `table`, only those whose `owner` has that
        id.
        """
        return [id for id in (self._parts.get(table, []) if table else self.after) if self.after[id].kind == kind]

    def _users(self, is_changed: Callable[[PgObject, PgObject], bool]) -> set[str]:
        """Returns the tables that depend in any way on a type or a domain with such a change."""
        surviving_types = [
            id
            for id, entry in self.old.items()
            if entry.kind in (EntryKind.TYPE, EntryKind.DOMAIN) and id in self.after
        ]
        changed = [self.old[id] for id in surviving_types if is_changed(self.before[id], self.after[id])]
        users = closure(changed, self._entries.dependents)
        names = {entry.depends_on[0] if entry.kind == EntryKind.INDEX else entry.name for entry in users}
        return {id for id, entry in self.old.items() if entry.kind == EntryKind.TABLE and entry.name in names}

    def may_have_rows(self, id: str) -> bool:
        """Returns whether the table may have rows that the change must keep."""
        return id in self.old and not self.truncates and self.old[id].id not in self._empty_tables

    def owner(self, id: str) -> str:
        """Returns the id of the table of an index or a trigger, or of the child table of a foreign key, or else ""."""
        return str(self.after[id].tables[0]) if self.after[id].tables else ""

    def old_id(self, id: str) -> str | None:
        """Returns the id that an object had before, or None if it is new.

        PostgreSQL makes indexes and foreign keys again when a type changes, so they may have had another id. An index
        that becomes deferrable counts as new, because its entries have another form. So does one that is made again,
        and that an earlier version has kept without entries. So does one that calls a routine after a REINDEX.
        """
        obj = self.after[id]
        is_rebuilt = self._reindexes and id in self.old and obj.filenode != self.before[id].filenode
        if is_rebuilt and obj.keys and self.old[id].calls_routine:
            return None
        if id in self.before and obj.keys and self.before[id].timing == ConstraintTiming.IMMEDIATE != obj.timing:
            return None
        if id in self.before or not obj.tables:
            return id if id in self.before else None
        former_id = next(
            (old_id for old_id, old in self.before.items() if _fingerprint(old) == _fingerprint(obj)), None
        )
        return None if former_id in self.old and introspection.lacks_entries(self.old[former_id]) else former_id

    def columns(self, id: str) -> tuple[dict[int, PgColumn], dict[int, PgColumn]]:
        """Returns the columns of a table before and after, by their numbers."""
        old, new = ({column.number: column for column in objects[id].columns} for objects in (self.before, self.after))
        return old, new

    def changed(self) -> dict[str, schema.TableDef]:
        """Returns the new entries that the change must write, by their ids in the embedded database.

        These are the ones that differ. A table counts too if one of its indexes, foreign keys or types has changed,
        because its new version makes the plans over it stale.
        """
        before = self.before
        after = self.after
        ids = {id for id in before.keys() | after.keys() if before.get(id) != after.get(id)}
        parts = [obj for objects in (before, after) for id, obj in objects.items() if id in ids]
        ids |= {str(table) for part in parts for table in part.tables}
        ids |= self.relabelled | self._users(_changes_plans)
        # If a table is copied, the columns of its foreign keys may get other positions.
        copied_ids = {id for id, entry in self.new.items() if not entry.id}
        ids |= {id for id, obj in after.items() if copied_ids.intersection(map(str, obj.tables))}
        return {id: entry for id, entry in self.new.items() if id in ids or (not entry.id and self.owner(id) in ids)}

    def dropped(self) -> list[schema.TableDef]:
        """Returns the old entries whose ids no new entry keeps. They include those that are replaced, as by a copy."""
        live_ids = {entry.id for entry in self.new.values()}
        return [entry for entry in self.old.values() if entry.id not in live_ids]

    # -- tables

    def _require_foreign_keys(self, id: str) -> None:
        """Raises NeedsForeignKeys if the change of this table may affect a foreign key that the dry run has left out.

        A foreign key relies on the names and the storage of its tables, on its columns, and on a unique index.
        """
        table = self.old[id]
        new = self.new.get(id)
        if not (
            omitted := [
                foreign_key
                for foreign_key in self._entries.foreign_keys(table)
                if foreign_key.name not in self._described and foreign_key.name not in self._unloaded
            ]
        ):
            return
        if new is None or (new.id, new.name) != (table.id, table.name):
            raise NeedsForeignKeys(omitted)
        if any(
            obj.is_unique and obj.tables == [int(id)] for obj_id, obj in self.before.items() if obj_id not in self.after
        ):
            raise NeedsForeignKeys(omitted)
        before, after = self.columns(id)
        altered = {
            position
            for position, number in zip(table.visible, before, strict=True)
            if before[number] != after.get(number)
        }
        for key in omitted:
            assert isinstance(key.detail, schema.ForeignKeyDef), "the entry is a foreign key"
            sides = zip(key.depends_on, (key.detail.columns, key.detail.parent_columns), strict=False)
            if any(name == table.name and altered.intersection(columns) for name, columns in sides):
                raise NeedsForeignKeys(omitted)

    def _table(self, id: str) -> MappedTable:
        """Returns the new entry of a table, and adds the table to `copied` if it has to be copied."""
        old = self.old.get(id)
        primary = next(
            (self.after[index_id] for index_id in self.of_kind(EntryKind.INDEX, id) if self.after[index_id].is_primary),
            None,
        )
        key = introspection.storable_key(primary, self.names)
        previous = None if old is None else MappedTable(old, dict(zip(self.columns(id)[0], old.visible, strict=True)))
        is_copied = previous is not None and self._needs_copy(id, previous, key)
        mapped = introspection.table(self.after[id], key, None if is_copied else previous, self.names)
        shard_by = self._declared_shard_key(id, mapped) if previous is None else _inherited_shard_key(mapped, previous)
        table = replace(mapped.table, shard_by=shard_by, key_name=primary.short_name if primary and key else "")
        if old is not None:
            # A copied table keeps the id 0, and so gets a new one at the commit.
            table = replace(table, first_id=old.first_id or (old.id if is_copied else 0))
            if not is_copied:
                table = replace(table, id=old.id, complete_at=old.complete_at, origin=old.origin, ancestry=old.ancestry)
            elif self.truncates:
                table = replace(table, origin=schema.TableOrigin(old.id))
            else:
                table = replace(table, origin=self._origin(id, mapped), ancestry=self._ancestry(id, mapped))
                self.copied.append(id)
        return MappedTable(table, mapped.positions)

    def _origin(self, id: str, copy: MappedTable) -> schema.TableOrigin:
        """Returns where the columns of a copy come from.

        It assumes that values of the same form stay as they are. The pass finds out whether they do.
        """
        old = self.old[id]
        columns = [-1] * len(copy.table.columns)
        for number, old_position in zip(self.columns(id)[0], old.visible, strict=True):
            if (new_position := copy.positions.get(number)) is not None:
                if types.family(old.columns[old_position].type) != types.family(copy.table.columns[new_position].type):
                    return schema.TableOrigin(old.id)
                columns[new_position] = old_position
        return schema.TableOrigin(old.id, tuple(columns))

    def _ancestry(self, id: str, copy: MappedTable) -> schema.Ancestry | None:
        """Returns the ancestry of a copy, or None if it might change a row that the old table has ever had."""
        old = self.old[id]
        old_columns, new_columns = self.columns(id)
        old_positions = dict(zip(old_columns, old.visible, strict=True))
        kept = {at: old_positions[number] for number, at in copy.positions.items() if number in old_positions}
        if old.has_hidden_key and copy.table.has_hidden_key:
            kept[copy.table.primary_key[0]] = old.primary_key[0]
        if (
            id in self.relabelled
            or old.is_materialized_view
            or tuple([kept.get(at) for at in copy.table.primary_key]) != old.primary_key
            # The columns do not show a USING, nor a conversion that a later one of the same request reverses.
            or any(syntax_of(sql).converts_column for sql in self.statements)
            or any(column.type != old_columns.get(number, column).type for number, column in new_columns.items())
        ):
            return None
        columns = {at: old.ancestry_of(old_position) for at, old_position in kept.items()}
        for number, at in copy.positions.items():
            if at not in kept:
                # The copy has no id yet. The old table ends here, so no other column can get these positions in it.
                identity = (old.id, len(old.columns) + at)
                columns[at] = self._added_column(id, identity, new_columns[number], copy.table.columns[at])
        return schema.Ancestry(old.ancestor, tuple([columns[at] for at in sorted(columns)]))

    def _added_column(
        self, id: str, identity: tuple[int, int], described: PgColumn, column: schema.ColumnDef
    ) -> schema.ColumnAncestry:
        """Returns the ancestry of a column that a copy of the table adds."""
        is_rewritten = self.before[id].filenode != self.after[id].filenode
        if not is_rewritten and not column.is_generated:
            return schema.ColumnAncestry(identity, (column.missing_value,))
        # PostgreSQL forgets the missing values when it rewrites a table, so only the default tells what the rows got.
        if any(syntax_of(sql).replaces_default for sql in self.statements):
            return schema.ColumnAncestry(identity, None)
        if column.has_default and not column.default_is_now:
            return schema.ColumnAncestry(identity, (column.default,))
        if column.default_sql or described.has_domain_default:
            return schema.ColumnAncestry(identity, None, column.default_sql)
        return schema.ColumnAncestry(identity, (None,))

    def _needs_copy(self, id: str, previous: MappedTable, key: list[int]) -> bool:
        """Returns whether the table needs a new entry with new storage, because its stored rows no longer fit, or it is
        emptied.

        `key` has the numbers of its new primary key's columns. PostgreSQL changes the `filenode` when it rewrites or
        truncates a table.
        """
        (old, new) = self.columns(id)
        table = previous.table
        old_key = [] if table.has_hidden_key else list(table.primary_key)
        if (
            self.before[id].filenode != self.after[id].filenode
            or id in self.relabelled
            or self._changes_indexed_row(id)
            or [previous.positions.get(number) for number in key] != old_key
        ):
            return True
        # A column's stored values no longer fit if they are generated in a new way, or compared or stored in another
        # one.
        for number, column in new.items():
            if column.is_generated and (number not in old or old[number].tree != column.tree):
                return True
            if number in old and old[number].folded_by != column.folded_by:
                return True
            if (
                number in old
                and len({types.family(self.names.type(str(version.type))) for version in (old[number], column)}) > 1
            ):
                return True
        # A new index is normally built while other writers maintain it. They cannot do that if the same change alters
        # the columns or what the index depends on, or if only PostgreSQL enforces its uniqueness. Then the table is
        # copied instead.
        return any(
            old != new
            or not self._altered.isdisjoint(index.dependency_names[1:])
            or introspection.admits_duplicates(index, self.names)
            for index in [
                self.after[index_id] for index_id in self.of_kind(EntryKind.INDEX, id) if not self.old_id(index_id)
            ]
            if index.keys or index.using
        )

    def _changes_indexed_row(self, id: str) -> bool:
        """Returns whether an index uses the whole row, and that gets other fields."""
        indexes = [self.after[index_id] for index_id in self.of_kind(EntryKind.INDEX, id)]
        if not any(_WHOLE_ROW in f"{index.tree}{index.condition_tree}" for index in indexes):
            return False
        old, new = (
            [(column.number, column.name, column.type) for column in columns.values()] for columns in self.columns(id)
        )
        return old != new

    def _declared_shard_key(self, id: str, mapped: MappedTable) -> tuple[int, ...]:
        """Returns the positions of a new table's SHARD BY, or else of its key's first column. Raises BadRequest."""
        table = mapped.table
        declared = self._shard_by.get(id, ())
        positions = {table.columns[position].name: position for position in table.visible}
        for name in declared:
            if name not in positions:
                raise BadRequest(f'column "{name}" named in SHARD BY does not exist', sqlstate="42703")
            if declared.count(name) > 1:
                raise BadRequest(f'column "{name}" appears twice in SHARD BY', sqlstate="42701")
            if positions[name] not in table.primary_key:
                message = (
                    "SHARD BY takes columns of the primary key, which must have types that docs/reference/sql.md lists"
                )
                raise BadRequest(message, sqlstate="42P16")
        return tuple([positions[name] for name in declared]) or table.primary_key[:1]

    # -- other entries

    def _entry(self, id: str, obj: PgObject) -> schema.TableDef:
        """Returns the new entry for any object. It has the id of the old one if it keeps the rows of that."""
        old = self.old.get(self.old_id(id) or "")
        keeps_id = True
        if obj.kind == EntryKind.TABLE:
            return self._mapped[id].table
        if obj.kind == EntryKind.INDEX:
            mapped = self._mapped[self.owner(id)]
            is_own_key = obj.is_primary and not mapped.table.has_hidden_key
            keeps_id = mapped.table.id != 0
            entry = introspection.index(
                obj, mapped, not is_own_key, self.names, old if keeps_id else None, self._is_restore
            )
        elif obj.kind == EntryKind.FOREIGN_KEY:
            child, parent = (self._mapped[str(table)] for table in obj.tables)
            entry = introspection.foreign_key(obj, child, parent, self.names)
        elif obj.kind == EntryKind.SEQUENCE:
            keeps_id = obj.restart is None
            entry = self._sequence(obj, old if keeps_id else None)
            if old is not None:  # sessions keep their `currval` under the first id
                entry = replace(entry, first_id=old.first_id or (0 if keeps_id else old.id))
        else:
            entry = introspection.entry(obj)
        return replace(entry, id=old.id, complete_at=old.complete_at) if old is not None and keeps_id else entry

    def _sequence(self, obj: PgObject, old: schema.TableDef | None) -> schema.TableDef:
        """Returns the new entry of a sequence, which continues with the row of `old` if there is one. Raises
        NotSupported.
        """
        start, increment, min_value, max_value, cache = obj.seq_options
        if abs(increment) > MAX_INCREMENT or cache > MAX_CACHED:
            raise NotSupported(f"a sequence with an INCREMENT over {MAX_INCREMENT} or a CACHE over {MAX_CACHED}")
        new = SequenceState(start if obj.restart is None else obj.restart, False)
        state = sequences.initial(old) if old else self._seq_states.get(obj.name, new)
        entry = introspection.entry(
            obj, schema.SequenceDef(state.last_value, increment, min_value, max_value, cache, state.is_called)
        )
        return replace(entry, columns=old.columns if old else sequences.COLUMNS)


def _renames_label(old: PgObject, new: PgObject) -> bool:
    """Returns whether an enum has lost one of its labels, which only a rename can cause."""
    return not old.labels.items() <= new.labels.items()


def _changes_plans(old: PgObject, new: PgObject) -> bool:
    """Returns whether the change of a type or a domain makes the plans over its tables stale.

    Plans have the names of types and of their fields, and the defaults of domains. A new label does not matter.
    """
    return old.name != new.name or (not new.labels and (old.script, old.constraints) != (new.script, new.constraints))


def _fingerprint(part: PgObject) -> tuple[object, ...]:
    """Returns what identifies an index or a foreign key that PostgreSQL has made again under another id.

    The trees and numbers show whether the same text has got another meaning, as with another column of that name.
    """
    numbers = [key.number for key in part.keys], part.numbers, part.parent_numbers
    return part.name, part.script, part.tables, part.tree, part.condition_tree, numbers


def _inherited_shard_key(mapped: MappedTable, previous: MappedTable) -> tuple[int, ...]:
    """Returns the new positions of the old shard key, or the key's first column if the primary key no longer has them
    all.
    """
    numbers = {position: number for number, position in previous.positions.items()}
    shard_by = [mapped.positions.get(numbers.get(position, 0), -1) for position in previous.table.shard_by]
    return tuple(shard_by) if set(shard_by) <= set(mapped.table.primary_key) else mapped.table.primary_key[:1]


def _refuse_changed_search(before: Objects, after: Objects) -> None:
    """Refuses new mappings for a text search configuration that an index or a generated column uses.

    Generated columns and the keys of indexes are computed again whenever a row is loaded.
    """
    for id, old in before.items():
        if old.kind == EntryKind.SEARCH_CONFIGURATION and id in after:
            mappings = {version.script.partition("; COMMENT ON")[0] for version in (old, after[id])}
            for user in [obj for obj_id, obj in after.items() if obj_id in before and old.name in obj.dependency_names]:
                if len(mappings) > 1 and (user.keys or any(column.is_generated for column in user.columns)):
                    raise NotSupported(f'changing a {old.kind} that "{user.short_name}" uses: create a new one')


def _refuse_same_names(entries: Catalog, described: set[str], after: Objects) -> None:
    """Refuses two objects whose entries would have the same name.

    PostgreSQL tells the table "a.b" from the table b of the schema a, but their entries would have one name.
    """
    names = {obj.name for obj in after.values()}
    if len(names) < len(after) or any(map(entries.table, names - described)):
        raise NotSupported('two objects whose full names read alike, such as "a.b" and a.b: choose another name')


def _refuse_mixed_lifetimes(before: Objects, after: Objects) -> None:
    """Refuses dependencies between temporary and permanent objects, and some uses of ON COMMIT DELETE ROWS.

    Nothing that lasts may need a temporary object, which backups leave out.
    """
    for id, obj in after.items():
        # The schema is "" for a permanent object.
        own_schema = temporary.schema_of(obj.name)
        needed_schemas = {temporary.schema_of(name) for name in obj.dependency_names}
        # For a foreign key, this has one item for the child table and one for the parent.
        emptied = [str(table) in after and after[str(table)].on_commit == OnCommit.DELETE_ROWS for table in obj.tables]
        if id in before and temporary.schema_of(before[id].name) != own_schema:
            raise NotSupported("cannot move objects into or out of temporary schemas")
        if obj.kind == EntryKind.FOREIGN_KEY and needed_schemas != {own_schema}:
            kind = "temporary" if own_schema else "permanent"
            raise BadRequest(f"constraints on {kind} tables may reference only {kind} tables", sqlstate="42P16")
        if needed_schemas - {"", own_schema}:
            advice = "put it into pg_temp" if obj.kind == EntryKind.STATISTICS else "write CREATE TEMP"
            raise NotSupported(f'"{obj.short_name}" needs a temporary object, but is not temporary: {advice}')
        # The commit would delete the parents, and keep their children.
        if obj.kind == EntryKind.FOREIGN_KEY and emptied == [False, True]:
            raise NotSupported("unsupported ON COMMIT and foreign key combination")
        if obj.kind == EntryKind.TRIGGER and any(emptied):
            raise NotSupported("a trigger on a table with ON COMMIT DELETE ROWS")


def _truncates(statements: Sequence[str]) -> bool:
    """Returns whether the statements are all TRUNCATE. Raises NotSupported if only some are."""
    kinds = set(map(is_truncate, statements))
    if len(kinds) > 1:
        raise NotSupported("TRUNCATE together with other schema changes: send it in a request of its own")
    return kinds == {True}


def _definition(obj: PgObject) -> tuple[object, ...]:
    return obj.script, *obj.constraints, *[column.sql for column in obj.columns]


def _unsupported(obj: PgObject | None) -> list[str]:
    """Returns the features of an object that the store does not have, although an older version may have taken them."""
    if obj is None or obj.kind in schema.ROUTINES:
        return []
    scripts = [obj.script, *(check.sql for check in obj.checks)]
    features = [obj.unsupported] if obj.unsupported else []
    if any(map(_CHECKS_SEQUENCE.search, scripts)):
        features.append("a sequence function in a CHECK")
    if obj.kind in (EntryKind.TABLE, EntryKind.DOMAIN, EntryKind.INDEX) and any(map(_CALLS_INTERNAL.search, scripts)):
        features.append("a call of an internal function in a definition")
    if _READS_SEARCH_PATH.search(obj.query):  # PostgreSQL fills it with another search path than the store
        features.append("current_schema in a materialized view: write the name of the schema")
    return features


def _refuse_unsupported(objects: Objects, accepted: Objects) -> None:
    """Raises NotSupported for an object with a feature that the store does not have.

    An object may keep the features with which it was `accepted` before.
    """
    relations = {obj.name for obj in objects.values() if obj.kind in (EntryKind.TABLE, EntryKind.VIEW)}
    for id, obj in objects.items():
        for feature in _unsupported(obj):
            if feature not in _unsupported(accepted.get(id)):
                raise NotSupported(feature)
        # A body in quotes looks its names up when it runs.
        script = obj.script.partition("\nAS $")[0] if obj.kind in schema.ROUTINES else obj.script
        if any(_NAMES_OBJECTS.search(sql) for sql in (script, *(part.sql for part in obj.columns + obj.checks))):
            raise NotSupported("a constant array of objects, such as '{a}'::regclass[]: write ARRAY['a'::regclass]")
        if (
            obj.kind in (EntryKind.TABLE, EntryKind.TYPE, EntryKind.DOMAIN)
            and not obj.query
            and relations.intersection(obj.dependency_names)
        ):
            # The stored values could not follow a change of that table or view.
            raise NotSupported("the row type of a table or a view as the type of a column: use CREATE TYPE")
    try:  # the embedded database could not create such objects again
        TopologicalSorter({obj.name: obj.dependency_names for obj in objects.values()}).prepare()
    except CycleError as error:
        raise NotSupported(f"objects that depend on each other ({', '.join(error.args[1][1:])})") from None
