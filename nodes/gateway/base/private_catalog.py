"""Gives a transaction its view of the catalog: the committed entries, and its own schema changes over them.

*Invariant*: the transaction has locked all entries and names that its changes rely on. So they fit every later version
of the committed catalog, or else the transaction has lost its locks and cannot commit.
"""

from __future__ import annotations

from collections.abc import Container

import msgspec
from msgspec.structs import replace

from nodes.gateway.base.catalog import Catalog
from nodes.sql.prepare import PlanCache
from nodes.sql.schema import NO_LAYER, TABLE, CatalogLayer, Change, TableDef, TableOrigin
from txstore.errors import TooLarge

MAX_LAYER_BYTES = 4 << 20  # each task of a worker carries them, and `s0` applies them in one turn of its event loop
CACHED_PLANS = 200
CACHED_BYTES = 256 << 10


class PrivateCatalog:
    """Its entries never change, so a savepoint can keep it. `layer` has them in the form that workers get, and `plans`
    has what was planned with them."""

    def __init__(self, committed: Catalog) -> None:
        self.layer = NO_LAYER
        self.plans = PlanCache(CACHED_PLANS, CACHED_BYTES, is_short_lived=True)
        self._committed = committed
        self._changed: dict[int, TableDef | None] = {}  # None stands for a committed entry that is dropped
        self._named: dict[str, TableDef] = {}
        self._encoded: dict[int, bytes] = {}
        self._unfilled: set[int] = set()  # the new tables that no pass has written

    @property
    def version(self) -> int:
        return self._committed.version

    def table(self, name: str) -> TableDef | None:
        found = self._committed.table(name)
        return self._named.get(name) if found is None or found.id in self._changed else found

    def table_of(self, table: int) -> TableDef | None:
        return self._changed[table] if table in self._changed else self._committed.table_of(table)

    @property
    def own_entries(self) -> list[TableDef]:
        return [entry for entry in self._changed.values() if entry is not None]

    def after(self, change: Change) -> PrivateCatalog:
        """Returns the catalog with one more change. Raises TooLarge."""
        found = PrivateCatalog(self._committed)
        found._changed = dict(self._changed)
        found._named = dict(self._named)
        found._encoded = dict(self._encoded)
        found._unfilled = self._unfilled - set(change.ids)
        for id in change.ids:
            if (old := self._changed.get(id)) is not None:
                del found._named[old.name]
        for entry in map(self._with_committed_origin, change.put):
            found._changed[entry.id] = found._named[entry.name] = entry
            found._encoded[entry.id] = msgspec.msgpack.encode(entry)
            if entry.kind == TABLE and not entry.complete_at and self._is_new(entry.id):
                found._unfilled.add(entry.id)
        for id in change.dropped:
            found._changed[id] = None
            found._encoded.pop(id, None)
            if self._is_new(id):
                del found._changed[id]
        dropped = [*self.layer.dropped, *[id for id in change.dropped if not self._is_new(id)]]
        found.layer = CatalogLayer(change.version, tuple(found._encoded.values()), tuple(dropped))
        if sum(map(len, found.layer.entries)) > MAX_LAYER_BYTES:
            raise TooLarge(f"the transaction's changed definitions have over {MAX_LAYER_BYTES} bytes: split it")
        return found

    def _is_new(self, id: int) -> bool:
        return self._committed.table_of(id) is None

    def _with_committed_origin(self, entry: TableDef) -> TableDef:
        """Change feeds follow the origins, and will never know a table that came and went within the transaction."""
        between = None if entry.origin is None else self._changed.get(entry.origin.table)
        if between is None:
            return entry
        if not self._is_new(between.id):  # the positions of the origin would refer to columns that nobody has seen
            return replace(entry, origin=TableOrigin(between.id)) if self._is_wider(between) else entry
        return replace(entry, origin=None if between.origin is None else TableOrigin(between.origin.table))

    def _is_wider(self, entry: TableDef) -> bool:
        committed = self._committed.table_of(entry.id)
        return committed is None or len(entry.columns) > len(committed.columns)

    def empty_tables(self, written: set[int]) -> list[int]:
        """Returns the ids of the new tables that neither a pass nor a statement has `written`."""
        return sorted(self._unfilled - written)

    def net_change(self, written: Container[int]) -> Change:
        """Returns all changes as one, without a version. If statements have `written` a table that was also copied,
        its feed must show the copy as new rows."""
        put = []
        for each in self.own_entries:
            origin = each.origin
            if origin is not None and self._is_new(each.id) and (each.id in written or origin.table in written):
                put.append(replace(each, origin=TableOrigin(origin.table)))
            else:
                put.append(each)
        return Change(0, tuple(put), self.layer.dropped)
