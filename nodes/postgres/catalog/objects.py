"""Lists the objects of an embedded database by PostgreSQL's ids, with the names that they have in the catalog.

PostgreSQL's ids differ from one database to the next (oids.py has the exceptions). The list grows as entries are
loaded, and PostgreSQL is asked only for what is new, so the cost does not depend on how much the database holds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from nodes.postgres.catalog.oids import FIRST_TABLE_ID, table_oid
from nodes.postgres.client.connection import PostgresConnection
from nodes.sql.catalog import Catalog, name_in_catalog
from nodes.sql.schema import EntryKind
from txstore.errors import NotSupported
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import FIRST_TYPE_ID


class ObjectName(NamedTuple):
    """Describes an object of the database. `name` is as in the catalog, and `table` owns an index or a foreign key."""

    kind: EntryKind
    name: str
    short_name: str
    table: str

    @property
    def lookup_names(self) -> set[str]:
        """Returns the names under which `ids_of` finds the object. An index is also found by its table's name, because
        a table of version 0.2.0 has no entry for the index of its primary key.
        """
        return {self.name, self.table} if self.kind == EntryKind.INDEX else {self.name}


ObjectNames = dict[str, ObjectName]  # by PostgreSQL's id


class ObjectIndex:
    """The objects of one database. `entries` returns the catalog that the database follows."""

    def __init__(self, connection: PostgresConnection, entries: Callable[[], Catalog]) -> None:
        self._connection = connection
        self._entries = entries
        self._objects: ObjectNames = {}  # what `by_id` has listed so far
        self._ids_by_name: dict[str, dict[str, int]] = {}  # each id with its place in the order of listing
        self._listed_count = 0
        self._newest_id = 0  # among the objects, apart from the renumbered ones
        self.is_outdated = True  # something was loaded or dropped since the last listing
        self.unlisted: set[str] = set()  # the names of loaded entries that `by_id` may not have seen

    def by_id(self) -> ObjectNames:
        """Returns the names of the database's objects by their ids. It asks PostgreSQL only after something was loaded
        or dropped.
        """
        if self.is_outdated:
            loaded = filter(None, map(self._entries().table, self.unlisted))
            fixed_ids = {str(table_oid(entry)) for entry in loaded if entry.kind in (EntryKind.TABLE, EntryKind.SCHEMA)}
            for id, obj in self.read([id for id in fixed_ids if id not in self._objects]).items():
                if id not in self._objects:
                    self._add_object(id, obj)
            self.unlisted.clear()
            self.is_outdated = False
        return self._objects

    def _add_object(self, id: str, added: ObjectName) -> None:
        self._objects[id] = added
        self._listed_count += 1
        for name in added.lookup_names:
            self._ids_by_name.setdefault(name, {})[id] = self._listed_count
        if self._newest_id < int(id) < FIRST_TYPE_ID:
            self._newest_id = int(id)

    def forget(self, gone: set[str]) -> list[str]:
        """Removes the objects of the dropped entries with these names, and returns their ids."""
        ids = [id for id, obj in self._objects.items() if obj.name in gone or obj.table in gone]
        for id in ids:
            self._remove_object(id)
        return ids

    def _remove_object(self, id: str) -> None:
        for name in self._objects.pop(id).lookup_names:
            del self._ids_by_name[name][id]
            if not self._ids_by_name[name]:
                del self._ids_by_name[name]

    def ids_of(self, names: set[str]) -> list[str]:
        """Returns the ids of the objects with these names and of their indexes, in the order of `by_id`."""
        self.by_id()
        places: dict[str, int] = {}
        for name in names:
            places |= self._ids_by_name.get(name, {})
        return sorted(places, key=places.__getitem__)

    def read(self, ids: list[str]) -> ObjectNames:
        """Asks PostgreSQL for the objects that `by_id` has not listed yet, those of `ids` that still exist, and the
        renumbered types.

        After DDL, that shows what it has added and what it has left. New objects come in the order of their creation,
        in which their entries then get their ids.
        """
        arguments = f"'{{{','.join(ids)}}}', {self._newest_id}, {FIRST_TABLE_ID}"
        rows = self._connection.rows(f"SELECT * FROM txstore_list_objects({arguments})")
        listed: ObjectNames = {}
        namespace = self._entries().namespace
        for id, kind_name, schema, word, owner, suffix in rows:  # a table comes before its parts
            kind = EntryKind(kind_name)
            parent = listed.get(owner) or self._objects.get(owner)
            table = "" if parent is None else parent.name.removeprefix(namespace)
            is_part = kind in (EntryKind.FOREIGN_KEY, EntryKind.TRIGGER)
            name = f"{table}/{word}{suffix}" if is_part else name_in_catalog(kind, schema, word + suffix)
            listed[id] = _in_namespace(ObjectName(kind, name, word, table), namespace)
        return listed


def _in_namespace(local: ObjectName, namespace: str) -> ObjectName:
    """Returns the object with its database's namespace in front of its names. Raises NotSupported if its own name looks
    as if it had one.
    """
    if prefix := namespace_of(local.name):
        raise NotSupported(f'a name with "{prefix}" in front, which stands for a database: choose another one')
    return (
        local._replace(name=namespace + local.name, table=local.table and namespace + local.table)
        if namespace
        else local
    )
