"""Compares the embedded database's objects before and after DDL, and makes the catalog's new entries."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from msgspec.structs import replace

from nodes.sql import routines, schema, sequences
from nodes.sql.catalog import Catalog, closure
from nodes.sql.ddl import introspection
from nodes.sql.ddl.introspection import MappedTable, PgColumn, PgObject, TypeNames
from nodes.sql.schema import SequenceState
from nodes.sql.values import types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol import temporary
from txstore.protocol.classifier import is_refresh, is_truncate

Objects = dict[str, PgObject]  # by their ids in the embedded database

# PostgreSQL does not record what such a value needs.
_NAMES_OBJECTS = re.compile(rf"'::({schema.OBJECT_ID_TYPES}|regrole)\[\]")
_CHECKS_SEQUENCE = re.compile(r" CHECK \((?:[^';]|'[^']*+')*\b(nextval|setval|pg_sequence_last_value)\(")
_CALLS_INTERNAL = re.compile(r"\btxstore_\w+\(")
_READS_SEARCH_PATH = re.compile(r'\bcurrent_schemas?"?\(|\bCURRENT_SCHEMA\b')
_NEVER_COMPUTED_WITH = (schema.TABLE, schema.VIEW, schema.INDEX, schema.SEQUENCE, schema.FOREIGN_KEY, schema.TRIGGER)
# With these, a function that claims to be IMMUTABLE depends on something that its body does not name.
_READS_LABELS = {"enum_first", "enum_last", "enum_range"}
_READS_FIELD_NAMES = {"to_json", "to_jsonb", "row_to_json", "array_to_json", "hstore"}
_READS_ROLE = {"current_user", "current_role", "getpgusername", "pg_has_role"}
_WHOLE_ROW = " :varattno 0 "

MAX_INCREMENT = 1 << 31  # the step for all values of a statement must fit in 64 bits
MAX_CACHED = 1_000_000  # PostgreSQL counts through the cache in a loop that cannot be interrupted


class NeedsForeignKeys(Exception):
    """The dry run has left out a foreign key that the change may affect."""


class DryRun(NamedTuple):
    """Holds what PostgreSQL made of some `statements`. `shard_by` has the clause of each new table that has one."""

    statements: Sequence[str]
    before: Objects
    after: Objects
    shard_by: dict[str, tuple[str, ...]]
    is_restore: bool


class SchemaDiff:
    """`old` and `new` map the embedded database's ids to entries. A new entry has the id 0 unless it keeps the rows of
    an old one. `copied` lists the tables whose rows have to move. `seq_states` and `empty_tables` are as in
    `DdlRequest`. Raises NotSupported."""

    def __init__(
        self,
        dry_run: DryRun,
        entries: Catalog,
        names: TypeNames,
        seq_states: dict[str, SequenceState],
        empty_tables: list[int],
    ) -> None:
        self.statements, self.before, self.after, self._shard_by, self._is_restore = dry_run
        self.names = names
        self._seq_states = seq_states
        self._empty_tables = empty_tables
        self.old = {id: entry for id, each in self.before.items() if (entry := entries.table(each.name))}
        self._described = {each.name for each in self.before.values()}
        self._altered = {each.name for id, each in self.after.items() if each != self.before.get(id)}
        self._parts: dict[str, list[str]] = {}  # by their `owner`
        for id in self.after:
            self._parts.setdefault(self.owner(id), []).append(id)
        self._entries = entries
        self.relabelled = self._users(_renames_label)  # rows hold an enum's labels as texts
        self.constrained = self._users(lambda old, new: not set(old.constraints).issuperset(new.constraints))
        self.copied: list[str] = []
        self.truncates = _truncates(self.statements) or all(map(is_refresh, self.statements))
        _refuse_same_names(entries, self._described, self.after)
        _refuse_mixed_lifetimes(self.before, self.after)
        _refuse_unsupported(self.after, self.after if self._is_restore else self.before)
        _refuse_changed_search(self.before, self.after)
        self._mapped = {id: self._table(id) for id in self.of_kind(schema.TABLE)}
        self.new = {id: self._entry(id, each) for id, each in self.after.items()}
        for id in [id for id, each in self.old.items() if each.kind == schema.TABLE]:
            self._require_foreign_keys(id)
        self._refuse_changed_results(entries)
        self._refuse_changed_roles()

    def _refuse_changed_roles(self) -> None:
        """The keys of an index are computed as the owner of its table."""
        for id in [] if self._is_restore else self.of_kind(schema.TABLE):
            if id not in self.old or self.before[id].privileges.owner == self.after[id].privileges.owner:
                continue
            for routine in routines.with_stored_results(self._entries, self._entries.indexes(self.old[id])):
                if _READS_ROLE & routines.names_in(routine.script):
                    message = f"another owner for {self.old[id].sql_name} while an index uses {routine.sql_name}"
                    raise NotSupported(f"{message}, which depends on the role: drop that index first")

    def _refuse_changed_results(self, entries: Catalog) -> None:
        """Loading a row computes its generated columns and index keys again, and must get the stored values."""
        called = {each.name for each in self.after.values() if each.body}
        if not entries.has_code and not called:
            return
        altered = [it for it in self.new.values() if it.name in self._altered and not self._is_restore]
        callers = [it for it in altered if it.kind in (schema.INDEX, schema.TABLE) and called & set(it.depends_on)]
        pairs = [(self.before.get(id), self.after.get(id)) for id in self.before | self.after]
        changed = [(old, new) for old, new in pairs if old and old != new and old.kind not in _NEVER_COMPUTED_WITH]
        added = [new for old, new in pairs if new and new.body and (old is None or old.name != new.name)]
        taken = {each.short_name for each in self.before.values() if each.body}
        overloads = [] if self._is_restore else [each for each in added if each.overloads or each.short_name in taken]
        if not changed and not overloads and not callers:
            return
        replaced = {each.name for each in self.old.values()}
        remaining = Catalog(0, [*[e for e in entries.by_name.values() if e.name not in replaced], *self.new.values()])
        remaining.database = entries.database
        for routine in routines.with_stored_results(remaining, callers):
            for relation in routines.unrecorded_relations(remaining, routine):
                message = f"an index or a generated column with {routine.sql_name}, whose body names"
                raise NotSupported(f"{message} the {relation.kind} {relation.sql_name}")
        for routine in routines.with_stored_results(remaining, remaining.by_name.values()):
            names = routines.unrecorded_names(routine.script)
            named = {each.name for catalog in (entries, remaining) for each in catalog.mentioned(names)}
            found = [old for old, new in changed if _changes_results(routine, names, old.name in named, old, new)]
            for each in found + [each for each in overloads if each.name in named]:
                message = f"changing {each.sql_name} while an index or a generated column uses {routine.sql_name}"
                raise NotSupported(f"{message}: drop that first")

    def of_kind(self, kind: str, table: str = "") -> list[str]:
        return [id for id in (self._parts.get(table, []) if table else self.after) if self.after[id].kind == kind]

    def _users(self, is_changed: Callable[[PgObject, PgObject], bool]) -> set[str]:
        """Returns the tables that depend in any way on a type or a domain with such a change."""
        kept = [id for id, each in self.old.items() if each.kind in (schema.TYPE, schema.DOMAIN) and id in self.after]
        changed = [self.old[id] for id in kept if is_changed(self.before[id], self.after[id])]
        users = closure(changed, self._entries.dependents)
        names = {each.depends_on[0] if each.kind == schema.INDEX else each.name for each in users}
        return {id for id, each in self.old.items() if each.kind == schema.TABLE and each.name in names}

    def may_have_rows(self, id: str) -> bool:
        return id in self.old and not self.truncates and self.old[id].id not in self._empty_tables

    def owner(self, id: str) -> str:
        """Returns the table of an index, the child table of a foreign key, or ""."""
        return str(self.after[id].tables[0]) if self.after[id].tables else ""

    def old_id(self, id: str) -> str | None:
        """Returns the id that an object had before. A change of a type makes indexes and foreign keys again. An index
        that becomes deferrable counts as new, because its entries have another form."""
        each = self.after[id]
        if id in self.before and each.keys and self.before[id].timing == schema.IMMEDIATE != each.timing:
            return None
        if id in self.before or not each.tables:
            return id if id in self.before else None
        return next((at for at, old in self.before.items() if _fingerprint(old) == _fingerprint(each)), None)

    def columns(self, id: str) -> tuple[dict[int, PgColumn], dict[int, PgColumn]]:
        """Returns the columns of a table before and after, by their numbers."""
        old, new = ({each.number: each for each in objects[id].columns} for objects in (self.before, self.after))
        return old, new

    def changed(self) -> dict[str, schema.TableDef]:
        """Returns the entries that differ, and the tables whose plans rely on an index or a foreign key that does."""
        before = self.before
        after = self.after
        ids = {id for id in before.keys() | after.keys() if before.get(id) != after.get(id)}
        parts = [each for objects in (before, after) for id, each in objects.items() if id in ids]
        ids |= {str(table) for part in parts for table in part.tables}
        ids |= self.relabelled | self._users(_changes_plans)
        # If the rows of a table move, the columns of its foreign keys may get other positions.
        moved = {id for id, entry in self.new.items() if not entry.id}
        ids |= {id for id, each in after.items() if moved.intersection(map(str, each.tables))}
        return {id: entry for id, entry in self.new.items() if id in ids or (not entry.id and self.owner(id) in ids)}

    def dropped(self) -> list[schema.TableDef]:
        live_ids = {entry.id for entry in self.new.values()}
        return [entry for entry in self.old.values() if entry.id not in live_ids]

    # -- tables

    def _require_foreign_keys(self, id: str) -> None:
        """A foreign key relies on the names and the storage of its tables, on its columns, and on a unique index."""
        table = self.old[id]
        new = self.new.get(id)
        if not (omitted := [each for each in self._entries.foreign_keys(table) if each.name not in self._described]):
            return
        if new is None or (new.id, new.name) != (table.id, table.name):
            raise NeedsForeignKeys
        if any(each.is_unique and each.tables == [int(id)] for at, each in self.before.items() if at not in self.after):
            raise NeedsForeignKeys
        before, after = self.columns(id)
        altered = {at for at, number in zip(table.visible, before, strict=True) if before[number] != after.get(number)}
        for key in omitted:
            assert isinstance(key.detail, schema.ForeignKeyDef), "the entry is a foreign key"
            sides = zip(key.depends_on, (key.detail.columns, key.detail.parent_columns), strict=False)
            if any(name == table.name and altered.intersection(columns) for name, columns in sides):
                raise NeedsForeignKeys

    def _table(self, id: str) -> MappedTable:
        old = self.old.get(id)
        primary = next(
            (self.after[each] for each in self.of_kind(schema.INDEX, id) if self.after[each].is_primary), None
        )
        key = introspection.storable_key(primary, self.names)
        previous = None if old is None else MappedTable(old, dict(zip(self.columns(id)[0], old.visible, strict=True)))
        is_moved = previous is not None and self._moves_rows(id, previous, key)
        mapped = introspection.table(self.after[id], key, None if is_moved else previous, self.names)
        shard_by = self._declared_shard_key(id, mapped) if previous is None else _inherited_shard_key(mapped, previous)
        table = replace(mapped.table, shard_by=shard_by, key_name=primary.short_name if primary and key else "")
        if old is not None:
            table = replace(table, first_id=old.first_id or (old.id if is_moved else 0))
            if not is_moved:
                table = replace(table, id=old.id, complete_at=old.complete_at, origin=old.origin)
            elif self.truncates:
                table = replace(table, origin=schema.TableOrigin(old.id))
            else:
                table = replace(table, origin=self._origin(id, mapped))
                self.copied.append(id)
        return MappedTable(table, mapped.positions)

    def _origin(self, id: str, copy: MappedTable) -> schema.TableOrigin:
        """Assumes that values of the same form stay as they are. The pass finds out whether they do."""
        old = self.old[id]
        columns = [-1] * len(copy.table.columns)
        for number, position in zip(self.columns(id)[0], old.visible, strict=True):
            if (at := copy.positions.get(number)) is not None:
                if types.family(old.columns[position].type) != types.family(copy.table.columns[at].type):
                    return schema.TableOrigin(old.id)
                columns[at] = position
        return schema.TableOrigin(old.id, tuple(columns))

    def _moves_rows(self, id: str, previous: MappedTable, key: list[int]) -> bool:
        """Returns whether the stored rows no longer fit, or the table is emptied."""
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
        for number, column in new.items():
            if column.is_generated and (number not in old or old[number].tree != column.tree):
                return True
            if number in old and old[number].folded_by != column.folded_by:
                return True
            if number in old and len({types.family(self.names.type(str(c.type))) for c in (old[number], column)}) > 1:
                return True
        # Writers could not maintain a new index with columns or types that they do not know yet, or that only
        # PostgreSQL enforces.
        return any(
            old != new
            or not self._altered.isdisjoint(each.dependency_names[1:])
            or introspection.admits_duplicates(each, self.names)
            for each in [self.after[at] for at in self.of_kind(schema.INDEX, id) if not self.old_id(at)]
            if each.keys or each.using
        )

    def _changes_indexed_row(self, id: str) -> bool:
        """Returns whether an index uses the whole row, and that gets other fields."""
        indexes = [self.after[at] for at in self.of_kind(schema.INDEX, id)]
        if not any(_WHOLE_ROW in f"{index.tree}{index.condition_tree}" for index in indexes):
            return False
        old, new = ([(c.number, c.name, c.type) for c in columns.values()] for columns in self.columns(id))
        return old != new

    def _declared_shard_key(self, id: str, mapped: MappedTable) -> tuple[int, ...]:
        table = mapped.table
        declared = self._shard_by.get(id, ())
        positions = {table.columns[at].name: at for at in table.visible}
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
        old = self.old.get(self.old_id(id) or "")
        keeps_id = True
        if obj.kind == schema.TABLE:
            return self._mapped[id].table
        if obj.kind == schema.INDEX:
            mapped = self._mapped[self.owner(id)]
            is_own_key = obj.is_primary and not mapped.table.has_hidden_key
            keeps_id = mapped.table.id != 0
            entry = introspection.index(
                obj, mapped, not is_own_key, self.names, old if keeps_id else None, self._is_restore
            )
        elif obj.kind == schema.FOREIGN_KEY:
            child, parent = (self._mapped[str(table)] for table in obj.tables)
            entry = introspection.foreign_key(obj, child, parent, self.names)
        elif obj.kind == schema.SEQUENCE:
            keeps_id = obj.restart is None
            entry = self._sequence(obj, old if keeps_id else None)
            if old is not None:  # sessions keep their `currval` under the first id
                entry = replace(entry, first_id=old.first_id or (0 if keeps_id else old.id))
        else:
            entry = introspection.entry(obj)
        return replace(entry, id=old.id, complete_at=old.complete_at) if old is not None and keeps_id else entry

    def _sequence(self, obj: PgObject, old: schema.TableDef | None) -> schema.TableDef:
        """It continues with the row of `old`."""
        start, increment, min_value, max_value, cache = obj.seq_options
        if abs(increment) > MAX_INCREMENT or cache > MAX_CACHED:
            raise NotSupported(f"a sequence with an INCREMENT over {MAX_INCREMENT} or a CACHE over {MAX_CACHED}")
        new = SequenceState(start if obj.restart is None else obj.restart, False)
        state = sequences.initial(old) if old else self._seq_states.get(obj.name, new)
        entry = introspection.entry(
            obj, schema.SequenceDef(state.last_value, increment, min_value, max_value, cache, state.is_called)
        )
        return replace(entry, columns=old.columns if old else sequences.COLUMNS)


def _changes_results(
    routine: schema.TableDef, names: set[str], is_named: bool, old: PgObject, new: PgObject | None
) -> bool:
    """`names` are those in the routine's body."""
    if new is not None and new.name == routine.name and new.body != old.body:
        return True
    if new is None or new.name != old.name:
        return is_named or not names.isdisjoint(old.members)
    if old.kind == schema.TYPE and not old.labels:  # a field may have a new name
        lost = routines.names_in(old.script.partition(";")[0]) - routines.names_in(new.script.partition(";")[0])
        return bool(names & lost or (lost and _READS_FIELD_NAMES & routines.names_in(routine.script)))
    if old.labels != new.labels and _READS_LABELS & routines.names_in(routine.script):
        return True
    return any(schema.literal(label) in routine.script for _, label in old.labels.items() - new.labels.items())


def _renames_label(old: PgObject, new: PgObject) -> bool:
    return not old.labels.items() <= new.labels.items()


def _changes_plans(old: PgObject, new: PgObject) -> bool:
    """Plans have the names of types and of their fields, and the defaults of domains. A new label does not matter."""
    return old.name != new.name or (not new.labels and (old.script, old.constraints) != (new.script, new.constraints))


def _fingerprint(part: PgObject) -> tuple[object, ...]:
    """The trees and numbers show whether the same text has got another meaning, as with another column of that name."""
    numbers = [key.number for key in part.keys], part.numbers, part.parent_numbers
    return part.name, part.script, part.tables, part.tree, part.condition_tree, numbers


def _inherited_shard_key(mapped: MappedTable, previous: MappedTable) -> tuple[int, ...]:
    numbers = {position: number for number, position in previous.positions.items()}
    shard_by = [mapped.positions.get(numbers.get(at, 0), -1) for at in previous.table.shard_by]
    return tuple(shard_by) if set(shard_by) <= set(mapped.table.primary_key) else mapped.table.primary_key[:1]


def _refuse_changed_search(before: Objects, after: Objects) -> None:
    """Generated columns and the keys of indexes are computed again whenever a row is loaded."""
    for id, old in before.items():
        if old.kind == schema.SEARCH_CONFIGURATION and id in after:
            mappings = {each.script.partition("; COMMENT ON")[0] for each in (old, after[id])}
            for each in [each for at, each in after.items() if at in before and old.name in each.dependency_names]:
                if len(mappings) > 1 and (each.keys or any(column.is_generated for column in each.columns)):
                    raise NotSupported(f'changing a {old.kind} that "{each.short_name}" uses: create a new one')


def _refuse_same_names(entries: Catalog, described: set[str], after: Objects) -> None:
    """PostgreSQL tells the table "a.b" from the table b of the schema a, but their entries would have one name."""
    names = {each.name for each in after.values()}
    if len(names) < len(after) or any(map(entries.table, names - described)):
        raise NotSupported('two objects whose full names read alike, such as "a.b" and a.b: choose another name')


def _refuse_mixed_lifetimes(before: Objects, after: Objects) -> None:
    """Nothing that lasts may need a temporary object, which backups leave out."""
    for id, each in after.items():
        own = temporary.schema_of(each.name)
        needed = {temporary.schema_of(name) for name in each.dependency_names}
        emptied = [str(table) in after and after[str(table)].on_commit == schema.DELETE_ROWS for table in each.tables]
        if id in before and temporary.schema_of(before[id].name) != own:
            raise NotSupported("cannot move objects into or out of temporary schemas")
        if each.kind == schema.FOREIGN_KEY and needed != {own}:
            kind = "temporary" if own else "permanent"
            raise BadRequest(f"constraints on {kind} tables may reference only {kind} tables", sqlstate="42P16")
        if needed - {"", own}:
            raise NotSupported(f'"{each.short_name}" needs a temporary object, but is not temporary: write CREATE TEMP')
        if each.kind == schema.FOREIGN_KEY and emptied == [False, True]:
            raise NotSupported("unsupported ON COMMIT and foreign key combination")
        if each.kind == schema.TRIGGER and any(emptied):
            raise NotSupported("a trigger on a table with ON COMMIT DELETE ROWS")


def _truncates(statements: Sequence[str]) -> bool:
    kinds = set(map(is_truncate, statements))
    if len(kinds) > 1:
        raise NotSupported("TRUNCATE together with other schema changes: send it in a request of its own")
    return kinds == {True}


def _unsupported(each: PgObject | None) -> list[str]:
    """Returns the features of an object that the store does not have, although an older version may have taken them."""
    if each is None or each.kind in schema.ROUTINES:
        return []
    scripts = [each.script, *(check.sql for check in each.checks)]
    features = [each.unsupported] if each.unsupported else []
    if any(map(_CHECKS_SEQUENCE.search, scripts)):
        features.append("a sequence function in a CHECK")
    if each.kind in (schema.TABLE, schema.DOMAIN, schema.INDEX) and any(map(_CALLS_INTERNAL.search, scripts)):
        features.append("a call of an internal function in a definition")
    if _READS_SEARCH_PATH.search(each.query):  # PostgreSQL fills it with another search path than the store
        features.append("current_schema in a materialized view: write the name of the schema")
    return features


def _refuse_unsupported(objects: Objects, accepted: Objects) -> None:
    """An object may keep the features with which it was `accepted` before."""
    relations = {each.name for each in objects.values() if each.kind in (schema.TABLE, schema.VIEW)}
    for id, each in objects.items():
        for feature in _unsupported(each):
            if feature not in _unsupported(accepted.get(id)):
                raise NotSupported(feature)
        # A body in quotes looks its names up when it runs.
        script = each.script.partition("\nAS $")[0] if each.kind in schema.ROUTINES else each.script
        if any(_NAMES_OBJECTS.search(sql) for sql in (script, *(part.sql for part in each.columns + each.checks))):
            raise NotSupported("a constant array of objects, such as '{a}'::regclass[]: write ARRAY['a'::regclass]")
        if (
            each.kind in (schema.TABLE, schema.TYPE, schema.DOMAIN)
            and not each.query
            and relations.intersection(each.dependency_names)
        ):  # stored values could not follow
            raise NotSupported("the row type of a table or a view as the type of a column: use CREATE TYPE")
    try:  # the embedded database could not create such objects again
        TopologicalSorter({each.name: each.dependency_names for each in objects.values()}).prepare()
    except CycleError as error:
        raise NotSupported(f"objects that depend on each other ({', '.join(error.args[1][1:])})") from None
