"""Finds the catalog's entries by name, by the identifiers of a statement, and by what they depend on."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from nodes.sql.schema import FOREIGN_KEY, INDEX, SEQUENCE, TABLE, ForeignKeyDef, TableDef


class Catalog:
    """Holds the entries of one catalog `version`. `named` and `numbered` find them by name and by id."""

    def __init__(self, version: int = 0, entries: Iterable[TableDef] = ()) -> None:
        self.version = version
        self.named: dict[str, TableDef] = {}
        self.numbered: dict[int, TableDef] = {}
        self._by_short_name: dict[str, dict[str, None]] = {}
        self._dependents: dict[str, dict[str, None]] = {}
        for entry in entries:
            self.put(entry)

    def put(self, entry: TableDef) -> None:
        """Adds an entry, or replaces the one with its name."""
        self.remove(entry.name)
        self.named[entry.name] = self.numbered[entry.id] = entry
        self._by_short_name.setdefault(entry.short_name or entry.name, {})[entry.name] = None
        for need in entry.needs:
            self._dependents.setdefault(need, {})[entry.name] = None

    def remove(self, name: str) -> None:
        entry = self.named.pop(name, None)
        if entry is not None:
            if self.numbered.get(entry.id) is entry:
                del self.numbered[entry.id]
            dependents = ((self._dependents, each) for each in entry.needs)
            for lists, key in [(self._by_short_name, entry.short_name or name), *dependents]:
                lists.get(key, {}).pop(name, None)
                if not lists.get(key, True):
                    del lists[key]

    def table(self, name: str) -> TableDef | None:
        return self.named.get(name)

    def mentioned(self, identifiers: Iterable[str]) -> list[TableDef]:
        return _ordered(
            self.named[name] for short_name in identifiers for name in self._by_short_name.get(short_name, ())
        )

    def dependents(self, entry: TableDef) -> list[TableDef]:
        return _ordered(self.named[name] for name in self._dependents.get(entry.name, ()))

    def needs(self, entry: TableDef) -> list[TableDef]:
        return [self.named[name] for name in entry.needs if name in self.named]

    def parts(self, entry: TableDef) -> list[TableDef]:
        """Returns the indexes and identity sequences of a table, which exist wherever the table does."""
        return [each for each in self._owned(entry) if not each.builder]

    def indexes(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes that have rows, including those that are still being built."""
        return [each for each in self._owned(table) if each.is_stored_index]

    def staged(self, table: TableDef) -> list[TableDef]:
        """Returns the indexes that are still being built, and that may refuse a value."""
        return [each for each in self._owned(table) if each.builder and each.script]

    def _owned(self, table: TableDef) -> list[TableDef]:
        """An index needs its table first. It may also need types, and other tables for the types of their rows."""
        found = self.dependents(table) if table.kind == TABLE else []
        return [each for each in found if each.kind in (INDEX, SEQUENCE) and each.needs[0] == table.name]

    def foreign_keys(self, table: TableDef) -> list[TableDef]:
        """Returns the foreign keys in which the table is the child or the parent."""
        return [each for each in self.dependents(table) if each.kind == FOREIGN_KEY]

    def cascades(self, entry: TableDef) -> list[TableDef]:
        """Leads from a table to the foreign keys that act when its rows change, and from these to their children."""
        if entry.kind == FOREIGN_KEY:
            return [self.named[entry.needs[0]]]
        keys = [key for key in self.foreign_keys(entry) if key.needs[1] == entry.name]
        return [key for key in keys if isinstance(key.detail, ForeignKeyDef) and key.detail.acts]


def closure(entries: Iterable[TableDef], follow: Callable[[TableDef], Iterable[TableDef]]) -> list[TableDef]:
    """Returns the entries together with all that `follow` leads to, directly or not."""
    found = {entry.name: entry for entry in entries}
    left = list(found.values())
    while left:
        for entry in follow(left.pop()):
            if entry.name not in found:
                found[entry.name] = entry
                left.append(entry)
    return list(found.values())


def _ordered(entries: Iterable[TableDef]) -> list[TableDef]:
    return sorted(entries, key=lambda entry: entry.id)
