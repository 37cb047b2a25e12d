"""Finds the catalog's entries by name, by the identifiers of a statement, and by what they depend on."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from nodes.sql.schema import (
    FOREIGN_KEY,
    IMPLICIT_KINDS,
    INDEX,
    ROUTINES,
    SEQUENCE,
    TABLE,
    TRIGGER,
    VIEW,
    ForeignKeyDef,
    TableDef,
)


class Catalog:
    """Holds the entries of one catalog `version`. `by_name` and `by_id` find them by name and by id."""

    def __init__(self, version: int = 0, entries: Iterable[TableDef] = ()) -> None:
        self.version = version
        self.by_name: dict[str, TableDef] = {}
        self.by_id: dict[int, TableDef] = {}
        self._by_short_name: dict[str, dict[str, None]] = {}
        self._dependents: dict[str, dict[str, None]] = {}
        self._code: set[str] = set()  # the names of routines and triggers
        self.implicit: dict[str, TableDef] = {}  # the entries of IMPLICIT_KINDS
        for entry in entries:
            self.put(entry)

    def put(self, entry: TableDef) -> None:
        """Adds an entry, or replaces the one with its name."""
        self.remove(entry.name)
        self.by_name[entry.name] = self.by_id[entry.id] = entry
        self._by_short_name.setdefault(entry.short_name or entry.name, {})[entry.name] = None
        if entry.kind in (*ROUTINES, TRIGGER):
            self._code.add(entry.name)
        if entry.kind in IMPLICIT_KINDS:
            self.implicit[entry.name] = entry
        for dep in entry.depends_on:
            self._dependents.setdefault(dep, {})[entry.name] = None

    def remove(self, name: str) -> None:
        entry = self.by_name.pop(name, None)
        self._code.discard(name)
        if entry is not None:
            self.implicit.pop(name, None)
            if self.by_id.get(entry.id) is entry:
                del self.by_id[entry.id]
            dependents = ((self._dependents, each) for each in entry.depends_on)
            for lists, key in [(self._by_short_name, entry.short_name or name), *dependents]:
                lists.get(key, {}).pop(name, None)
                if not lists.get(key, True):
                    del lists[key]

    @property
    def has_code(self) -> bool:
        return bool(self._code)

    def table(self, name: str) -> TableDef | None:
        return self.by_name.get(name)

    def mentioned(self, identifiers: Iterable[str]) -> list[TableDef]:
        return _ordered(
            self.by_name[name] for short_name in identifiers for name in self._by_short_name.get(short_name, ())
        )

    def dependents(self, entry: TableDef) -> list[TableDef]:
        return _ordered(self.by_name[name] for name in self._dependents.get(entry.name, ()))

    def dependencies(self, entry: TableDef) -> list[TableDef]:
        return [self.by_name[name] for name in entry.depends_on if name in self.by_name]

    def parts(self, entry: TableDef) -> list[TableDef]:
        """Returns the indexes, triggers and identity sequences of a table, which exist wherever the table does."""
        return [each for each in self._owned(entry) if not each.job_id]

    def indexes(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes that have rows, including those that are still being built."""
        return [each for each in self._owned(table) if each.is_stored_index]

    def staged(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes that are still being built, and that may refuse a value."""
        return [each for each in self._owned(table) if each.job_id and each.script]

    def _owned(self, table: TableDef) -> list[TableDef]:
        """An index needs its table first. It may also need types, and other tables for the types of their rows."""
        found = self.dependents(table) if table.kind in (TABLE, VIEW) else []
        return [each for each in found if each.kind in (INDEX, SEQUENCE, TRIGGER) and each.depends_on[0] == table.name]

    def foreign_keys(self, table: TableDef) -> list[TableDef]:
        """Returns the foreign keys in which the table is the child or the parent."""
        return [each for each in self.dependents(table) if each.kind == FOREIGN_KEY]

    def cascades(self, entry: TableDef) -> list[TableDef]:
        """Leads from a table to the foreign keys that act when its rows change, and from these to their children."""
        if entry.kind == FOREIGN_KEY:
            return [self.by_name[entry.depends_on[0]]]
        keys = [key for key in self.foreign_keys(entry) if key.depends_on[1] == entry.name]
        return [key for key in keys if isinstance(key.detail, ForeignKeyDef) and key.detail.has_action]


def closure(entries: Iterable[TableDef], follow: Callable[[TableDef], Iterable[TableDef]]) -> list[TableDef]:
    """Returns the entries together with all that `follow` leads to, directly or not."""
    found = {entry.name: entry for entry in entries}
    pending = list(found.values())
    while pending:
        for entry in follow(pending.pop()):
            if entry.name not in found:
                found[entry.name] = entry
                pending.append(entry)
    return list(found.values())


def _ordered(entries: Iterable[TableDef]) -> list[TableDef]:
    return sorted(entries, key=lambda entry: entry.id)
