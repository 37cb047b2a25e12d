"""Finds the catalog's entries by name, by the identifiers of a statement, and by what they depend on.

An entry is one schema object (schema.py). Its full name begins with a prefix for its database, the *namespace*. A plan
is stale once an entry appears under a name that the plan needs to be absent. A *marker* is an entry that is added for
this purpose, and stands for no object (txstore/protocol/namespaces.py). A *staged* entry is one that a running schema
change is still filling (`TableDef.job_id`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import product

from nodes.sql.databases import database_def, next_markers, require_database
from nodes.sql.schema import IMPLICIT_KINDS, ROUTINES, SHARED_KINDS, SUFFIXED_KINDS, EntryKind, ForeignKeyDef, TableDef
from txstore.protocol.namespaces import namespace_of, overload_marker_name
from txstore.protocol.requests import DEFAULT_CONTEXT


class Catalog:
    """Holds the entries of one catalog `version`. `by_name` and `by_id` find them by name and by id."""

    def __init__(self, version: int = 0, entries: Iterable[TableDef] = ()) -> None:
        self.version = version
        # A worker has a catalog for each database, and sets these three for the task at hand.
        self.database = require_database(lambda name: None, DEFAULT_CONTEXT.database)
        self.search_path = DEFAULT_CONTEXT.search_path
        self.dropped_names: set[str] = set()  # committed names that the task's transaction has dropped or renamed
        self.by_name: dict[str, TableDef] = {}
        self.by_id: dict[int, TableDef] = {}
        self._by_first_id: dict[int, TableDef] = {}
        # These two map a short name, or the name of a dependency, to the names of entries. Each inner dict is an
        # ordered set.
        self._by_short_name: dict[str, dict[str, None]] = {}
        self._dependents: dict[str, dict[str, None]] = {}
        self._code: set[str] = set()  # the names of routines and triggers
        self.implicit: dict[str, TableDef] = {}  # the entries of IMPLICIT_KINDS
        self.shared: dict[str, TableDef] = {}  # those of SHARED_KINDS
        self.of_jobs: dict[str, TableDef] = {}  # those that some schema change has staged
        for entry in entries:
            self.put(entry)

    def put(self, entry: TableDef) -> None:
        """Adds an entry, or replaces the one with its name."""
        self.remove(entry.name)
        self.by_name[entry.name] = self.by_id[entry.id] = entry
        if entry.first_id and not entry.job_id:
            self._by_first_id[entry.first_id] = entry
        self._by_short_name.setdefault(entry.short_name or entry.name, {})[entry.name] = None
        if entry.kind in (*ROUTINES, EntryKind.TRIGGER):
            self._code.add(entry.name)
        if entry.kind in IMPLICIT_KINDS:
            self.implicit[entry.name] = entry
        if entry.kind in SHARED_KINDS:
            self.shared[entry.name] = entry
        if entry.job_id:
            self.of_jobs[entry.name] = entry
        for dependency in entry.depends_on:
            self._dependents.setdefault(dependency, {})[entry.name] = None

    def remove(self, name: str) -> None:
        """Removes the entry with this name, if there is one."""
        entry = self.by_name.pop(name, None)
        self._code.discard(name)
        if entry is not None:
            self.implicit.pop(name, None)
            self.shared.pop(name, None)
            self.of_jobs.pop(name, None)
            if self.by_id.get(entry.id) is entry:
                del self.by_id[entry.id]
            if self._by_first_id.get(entry.first_id) is entry:
                del self._by_first_id[entry.first_id]
            dependents = ((self._dependents, dependency) for dependency in entry.depends_on)
            for names_by_key, key in [(self._by_short_name, entry.short_name or name), *dependents]:
                names_by_key.get(key, {}).pop(name, None)
                # An empty set of names is removed too.
                if not names_by_key.get(key, True):
                    del names_by_key[key]

    @property
    def has_code(self) -> bool:
        """Returns whether there is any routine or trigger."""
        return bool(self._code)

    @property
    def routine_names(self) -> set[str]:
        return {self.by_name[name].short_name for name in self._code if self.by_name[name].kind in ROUTINES}

    def table(self, name: str) -> TableDef | None:
        """Returns the entry with this full name, which may be of any kind, or None."""
        return self.by_name.get(name)

    def created_as(self, id: int) -> TableDef | None:
        """Returns the entry that was created with this id, or None. TRUNCATE or a copy may since have given it another
        id (`TableDef.first_id`).
        """
        return self._by_first_id.get(id) or self.by_id.get(id)

    @property
    def namespace(self) -> str:
        return database_def(self.database).namespace

    def schema(self, name: str) -> TableDef | None:
        """Returns the entry of a schema of the current database, or None."""
        return self.by_name.get(self.namespace + name_in_catalog(EntryKind.SCHEMA, name, name))

    @property
    def path_schemas(self) -> list[TableDef]:
        """Returns the entries of the schemas on the search path. A schema that does not exist has none, and neither has
        `public` until it is changed.
        """
        return [schema for schema in map(self.schema, self.search_path) if schema is not None]

    def with_short_name(self, short_name: str) -> list[TableDef]:
        """Returns the entries of this name in any schema."""
        return [self.by_name[name] for name in self._by_short_name.get(short_name, ())]

    def mentioned(self, identifiers: Collection[str]) -> list[TableDef]:
        """Returns the entries that a statement with these identifiers may mean, ordered by id.

        It leaves out databases, roles, and the objects of schemas that are neither mentioned nor on the search path.
        """
        candidates = [
            self.by_name[name] for short_name in identifiers for name in self._by_short_name.get(short_name, ())
        ]
        schemas = {name.partition(".")[0] for name in (*identifiers, *self.search_path)}
        return _ordered(
            entry for entry in candidates if entry.kind not in SHARED_KINDS and not self._is_outside(entry, schemas)
        )

    def _is_outside(self, entry: TableDef, schemas: set[str]) -> bool:
        """Returns whether the entry certainly lies in a schema that is not among `schemas`.

        A dot within a name can only make this False, which is the safe answer.
        """
        head, dot, _ = entry.local_name.partition(".")
        return bool(dot) and head not in schemas and self.schema(head) is not None

    def absent_names(self, identifiers: Collection[str]) -> tuple[str, ...]:
        """Returns the names under which a new entry could give a statement with these identifiers another meaning. Its
        plan is stale once one of them exists.

        They are the database's next marker, and the names that would come earlier on the search path. With the path
        `a, public` and a statement on `public.t`, that is `a.t`, or the schema `a` if it does not exist.
        """
        detail = database_def(self.database)
        absent = set(next_markers(self.database))
        path = [schema for schema in self.search_path if schema != "pg_catalog"]
        # Nothing in the last schema of the path can hide another entry.
        for entry, schema in product(self.mentioned(identifiers), path[:-1]):
            if schema != "public" and self.schema(schema) is None:
                name = name_in_catalog(EntryKind.SCHEMA, schema, schema)
            else:
                name = name_in_catalog(entry.kind, schema, entry.short_name)
            if not namespace_of(name) and detail.namespace + name not in self.by_name:
                absent.add(detail.namespace + name)
        return tuple(sorted(absent - self.dropped_names))

    def overload_markers(self, namespace: str) -> list[TableDef]:
        """Returns a database's markers for overloads: one for each change that has overloaded a built-in function."""
        markers: list[TableDef] = []
        while (marker := self.table(overload_marker_name(namespace, len(markers)))) is not None:
            markers.append(marker)
        return markers

    @property
    def next_overload_marker(self) -> str:
        """Returns the name that the current database's next marker for overloads will get.

        A plan with a call needs this name to stay absent, because it cannot list all possible overloads.
        """
        return overload_marker_name(self.namespace, len(self.overload_markers(self.namespace)))

    def dependents(self, entry: TableDef) -> list[TableDef]:
        """Returns the entries that depend directly on this one, ordered by id."""
        return _ordered(self.by_name[name] for name in self._dependents.get(entry.name, ()))

    def dependencies(self, entry: TableDef) -> list[TableDef]:
        """Returns the entries on which this one depends directly, as far as this catalog has them."""
        return [self.by_name[name] for name in entry.depends_on if name in self.by_name]

    def parts(self, entry: TableDef) -> list[TableDef]:
        """Returns the indexes, triggers and identity sequences of a table, which exist wherever the table does."""
        return [part for part in self._owned(entry) if not part.job_id]

    def indexes(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes that have rows, including those that are still being built."""
        return [part for part in self._owned(table) if part.is_stored_index]

    def staged(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes that are still being built, and that may refuse a value, such as one that is too long.
        Only these staged entries have a script (`_staged` in ddl/planner.py).
        """
        return [part for part in self._owned(table) if part.job_id and part.script]

    def _owned(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes, sequences and triggers that belong to a table or a view, including staged ones.

        They have it as their first dependency. An index may also depend on types, and on other tables for the types of
        their rows.
        """
        dependents = self.dependents(table) if table.kind in (EntryKind.TABLE, EntryKind.VIEW) else []
        return [
            entry
            for entry in dependents
            if entry.kind in (EntryKind.INDEX, EntryKind.SEQUENCE, EntryKind.TRIGGER)
            and entry.depends_on[0] == table.name
        ]

    def foreign_keys(self, table: TableDef) -> list[TableDef]:
        """Returns the foreign keys in which the table is the child or the parent."""
        return [entry for entry in self.dependents(table) if entry.kind == EntryKind.FOREIGN_KEY]

    def cascades(self, entry: TableDef) -> list[TableDef]:
        """Returns the entries that a change reaches next, as one step of a `closure`.

        For a table, these are the foreign keys that act when its rows change. For a foreign key, it is the child table.
        """
        if entry.kind == EntryKind.FOREIGN_KEY:
            return [self.by_name[entry.depends_on[0]]]
        keys = [key for key in self.foreign_keys(entry) if key.depends_on[1] == entry.name]
        return [key for key in keys if isinstance(key.detail, ForeignKeyDef) and key.detail.has_action]


def name_in_catalog(kind: EntryKind, schema_name: str, short_name: str) -> str:
    """Returns an entry's name within its database. Its full name has the database's namespace in front of that.

    Examples are `t` for the table public.t, `s.t` for the table s.t, `s.` for the schema s, and `s.c (collation)`.
    """
    if kind in SUFFIXED_KINDS:
        return f"{short_name} ({kind})" if kind == EntryKind.EXTENSION else f"{schema_name}.{short_name} ({kind})"
    if kind == EntryKind.SCHEMA:
        return f"{short_name}."
    return short_name if schema_name == "public" else f"{schema_name}.{short_name}"


def _ordered(entries: Iterable[TableDef]) -> list[TableDef]:
    return sorted(entries, key=lambda entry: entry.id)
