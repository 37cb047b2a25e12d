"""Gives a transaction its view of the catalog: the committed entries, and its own schema changes over them.

*Invariant*: the transaction has locked all entries and names that its changes rely on. So they fit every later version
of the committed catalog, or else the transaction has lost its locks and cannot commit.
"""

from __future__ import annotations

from collections.abc import Container

import msgspec
from msgspec.structs import replace

from nodes.gateway.catalog.committed import Catalog
from nodes.sql.prepare import PlanCache
from nodes.sql.schema import NO_LAYER, CatalogLayer, Change, EntryKind, TableDef, TableOrigin
from txstore.errors import TooLarge

CACHED_BYTES = 1 << 20


class PrivateCatalog:
    """The catalog as one transaction sees it after its schema changes. It looks up entries like `Catalog`.

    Its entries never change, so a savepoint can keep it; `after` makes a new one. `layer` has the changes in the form
    that workers get, and `plans` caches what was planned with them.
    """

    def __init__(self, committed: Catalog) -> None:
        self.layer = NO_LAYER
        self.plans = PlanCache(CACHED_BYTES, is_short_lived=True)
        self._committed = committed
        self._changed: dict[int, TableDef | None] = {}  # by id; None stands for a committed entry that is dropped
        self._named: dict[str, TableDef] = {}  # the entries of `_changed`, by name
        self._encoded: dict[int, bytes] = {}  # the same by id, encoded for `layer`
        self._unfilled: set[int] = set()  # the new tables into which no schema change has copied rows

    @property
    def version(self) -> int:
        return self._committed.version

    def table(self, name: str) -> TableDef | None:
        committed = self._committed.table(name)
        # The transaction may have changed, renamed or dropped the committed entry of this name.
        return self._named.get(name) if committed is None or committed.id in self._changed else committed

    def table_of(self, table: int) -> TableDef | None:
        return self._changed[table] if table in self._changed else self._committed.table_of(table)

    @property
    def own_entries(self) -> list[TableDef]:
        """Returns the entries that the transaction has created or changed."""
        return [entry for entry in self._changed.values() if entry is not None]

    def after(self, change: Change, max_bytes: int) -> PrivateCatalog:
        """Returns a new catalog with one more change. Raises TooLarge if the changed entries exceed `max_bytes`."""
        catalog = PrivateCatalog(self._committed)
        catalog._changed = dict(self._changed)
        catalog._named = dict(self._named)
        catalog._encoded = dict(self._encoded)
        catalog._unfilled = self._unfilled - set(change.ids)
        # Free the old names first, because the change may give one of them to another entry.
        for id in change.ids:
            if (old := self._changed.get(id)) is not None:
                del catalog._named[old.name]
        for entry in map(self._with_committed_origin, change.put):
            catalog._changed[entry.id] = catalog._named[entry.name] = entry
            catalog._encoded[entry.id] = msgspec.msgpack.encode(entry)
            if entry.kind == EntryKind.TABLE and not entry.complete_at and self._is_new(entry.id):
                catalog._unfilled.add(entry.id)
        for id in change.dropped:
            catalog._changed[id] = None
            catalog._encoded.pop(id, None)
            if self._is_new(id):  # there is no committed entry to hide
                del catalog._changed[id]
        dropped = [*self.layer.dropped, *[id for id in change.dropped if not self._is_new(id)]]
        catalog.layer = CatalogLayer(change.version, tuple(catalog._encoded.values()), tuple(dropped))
        if sum(map(len, catalog.layer.entries)) > max_bytes:
            raise TooLarge(f"the transaction's changed definitions have over {max_bytes} bytes: split it")
        return catalog

    def _is_new(self, id: int) -> bool:
        return self._committed.table_of(id) is None

    def _with_committed_origin(self, entry: TableDef) -> TableDef:
        """Returns the entry with an `origin` that names a committed table, or with none.

        The origin is the table that a copy or a TRUNCATE has replaced. Change feeds follow the origins, and will never
        know a table that came and went within the transaction.
        """
        replaced = None if entry.origin is None else self._changed.get(entry.origin.table)
        if replaced is None:
            return entry
        # The origin's column positions may refer to columns that this transaction has added. No feed has seen those,
        # so the positions are dropped.
        if not self._is_new(replaced.id):
            return replace(entry, origin=TableOrigin(replaced.id)) if self._is_wider(replaced) else entry
        # The replaced table is itself new, so the entry takes over that table's origin.
        return replace(entry, origin=None if replaced.origin is None else TableOrigin(replaced.origin.table))

    def _is_wider(self, entry: TableDef) -> bool:
        """Returns whether the transaction has added columns to this table."""
        committed = self._committed.table_of(entry.id)
        return committed is None or len(entry.columns) > len(committed.columns)

    def empty_tables(self, written: set[int]) -> list[int]:
        """Returns the ids of the new tables that have no rows: no schema change has copied any into them, and they are
        not among those that statements have `written`.
        """
        return sorted(self._unfilled - written)

    def net_change(self, written: Container[int]) -> Change:
        """Returns all changes as one, without a version, for the commit.

        `written` has the ids of the tables in which statements have changed rows. If such a table was also copied, its
        change feed must show the copy as new rows. So the copy's origin loses its column positions, which would claim
        that all rows have kept their values (`TableOrigin`).
        """
        put = []
        for entry in self.own_entries:
            origin = entry.origin
            if origin is not None and self._is_new(entry.id) and (entry.id in written or origin.table in written):
                put.append(replace(entry, origin=TableOrigin(origin.table)))
            else:
                put.append(entry)
        return Change(0, tuple(put), self.layer.dropped)
