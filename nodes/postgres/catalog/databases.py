"""Gives a worker the catalog of each database, and shows the store's databases in the embedded PostgreSQL.

The store has one catalog. A database is a *namespace* in it, which is a prefix of its entries' names
(docs/architecture/sql.md#catalog). Roles and the databases themselves are shared, so each database sees them. A *layer*
has the uncommitted schema changes of one transaction.
"""

from __future__ import annotations

import json
from collections import deque
from itertools import takewhile
from operator import eq
from typing import Any, NamedTuple

import msgspec
import xxhash

from nodes.core.engine import Evaluator
from nodes.postgres.client.connection import FIRST_USER_ID
from nodes.sql.catalog import Catalog
from nodes.sql.databases import all_databases, database_def, require_database, settings_by_role
from nodes.sql.ddl.scripts import with_loadable_script
from nodes.sql.past_privileges import Reader, past_catalog
from nodes.sql.privileges import Roles
from nodes.sql.schema import NO_LAYER, SHARED_KINDS, CatalogLayer, DatabaseDef, Locale, TableDef
from txstore.errors import BadRequest
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import StatementContext

_SHARED = "*"  # stands for the namespace of the entries that all databases see
_BUILT_IN_IDS = {"template1": 1, "template0": 4, "postgres": 5, "txstore": FIRST_USER_ID}
KEPT_REVISIONS = 200  # an embedded database that is further behind compares all its entries

_decode = msgspec.msgpack.Decoder(TableDef).decode


class CommittedEntries:
    """The committed entries of all databases. `groups` has them by namespace and name."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[str, TableDef]] = {_SHARED: {}}
        self.by_id: dict[int, TableDef] = {}

    def replace(self, entries: list[TableDef]) -> list[TableDef]:
        """Adopts the store's current entries, and returns those that have gone or come. It compares them by identity,
        because the store returns the same object for an entry until it changes.
        """
        old = self.by_id
        self.by_id = {entry.id: entry for entry in entries}
        added = [entry for entry in entries if old.get(entry.id) is not entry]
        removed = [old[id] for id in old.keys() - self.by_id.keys()]
        removed += [old[entry.id] for entry in added if entry.id in old]
        for entry in removed:
            # The name may be gone already. If the store was last read during a change, two entries may have had it.
            self.groups[_group_of(entry)].pop(entry.name, None)
        for entry in added:
            self.groups.setdefault(_group_of(entry), {})[entry.name] = entry
        self.groups = {group: named for group, named in self.groups.items() if named or group == _SHARED}
        return removed + added


class DatabaseCatalog:
    """The `entries` that one database sees: the committed ones, and a transaction's layer over them.

    A migration changes them with each statement, so `update` looks only at the names that are `outdated`. `revision` is
    a token that is replaced when the entries change. An embedded database remembers it, and asks for what has
    `changed_since`.
    """

    def __init__(self, committed: CommittedEntries, namespace: str) -> None:
        self.entries = Catalog()
        self.revision = object()
        self.outdated = {*committed.groups[_SHARED], *committed.groups.get(namespace, ())}
        self._committed = committed
        self._namespace = namespace
        self._stored: dict[str, TableDef] = {}  # the entries as the store has them
        self._layer = NO_LAYER
        self._own: dict[str, TableDef] = {}  # the entries of the layer
        self._hidden: set[int] = set()  # the ids that the layer replaces or drops
        # This has the earlier revisions, each with the names whose change ended it.
        self._history: deque[tuple[object, list[str]]] = deque(maxlen=KEPT_REVISIONS)

    def sees(self, entry: TableDef) -> bool:
        return _group_of(entry) in (_SHARED, self._namespace)

    def changed_since(self, revision: object) -> set[str] | None:
        """Returns the names of the entries that may differ from that revision, or None if any may."""
        names: set[str] = set()
        for earlier, changed in reversed(self._history):
            names.update(changed)
            if earlier is revision:
                return names
        return None

    def update(self, layer: CatalogLayer) -> None:
        """Brings `entries` up to date with the committed entries and with this layer."""
        if layer != self._layer:
            self._use_layer(layer)
        named = self._committed.groups.get(self._namespace, {})
        changed: dict[str, TableDef | None] = {}
        for name in self.outdated:
            entry = named.get(name) or self._committed.groups[_SHARED].get(name)
            if name in self._own or entry is None or entry.id in self._hidden:
                entry = self._own.get(name)
            # The layer has dropped or renamed a committed entry.
            if entry is None and name in named:
                self.entries.dropped_names.add(name)
            else:
                self.entries.dropped_names.discard(name)
            if entry != self._stored.get(name):
                changed[name] = entry
        if changed:
            self._apply(changed)
        self.outdated = set()

    def use_database(self, committed: TableDef) -> None:
        """Sets the entry of the database itself. If the layer has changed its privileges, that version counts."""
        database = self._own.get(committed.name, committed)
        if database_def(database).namespace != self._namespace:  # the layer has given its name to another one
            database = committed
        if database != self.entries.database:
            self.entries.database = database
            self._apply({})

    def _use_layer(self, layer: CatalogLayer) -> None:
        """Switches to another layer, and marks the names in which the two differ as outdated."""
        # A statement mostly changes the newest entries, and comparing the others is cheaper than hashing them.
        common_length = len(list(takewhile(bool, map(eq, self._layer.entries, layer.entries, strict=False))))
        old = set(self._layer.entries[common_length:])
        new = set(layer.entries[common_length:])
        removed = list(filter(self.sees, map(_decode, old - new)))
        added = list(filter(self.sees, map(_decode, new - old)))
        for entry in removed:
            del self._own[entry.name]
        self._own.update({entry.name: entry for entry in added})
        uncovered = {*self._layer.dropped, *[entry.id for entry in removed]}
        hidden = {*layer.dropped, *[entry.id for entry in added]}
        self._hidden -= uncovered
        self._hidden |= hidden
        uncovered_or_hidden = filter(None, map(self._committed.by_id.get, uncovered ^ hidden))
        self.outdated.update([entry.name for entry in (*removed, *added, *uncovered_or_hidden)])
        self._layer = layer

    def _apply(self, changed: dict[str, TableDef | None]) -> None:
        """Starts a new revision with these entries, by name. None stands for one that is gone."""
        self._history.append((self.revision, list(changed)))
        self.revision = object()
        for name in changed:
            self.entries.remove(name)
            self._stored.pop(name, None)
        for entry in sorted(filter(None, changed.values()), key=lambda entry: entry.id):
            self.entries.put(with_loadable_script(entry))
            self._stored[entry.name] = entry


class PastRead(NamedTuple):
    """Selects the catalog as of the timestamp `ts`. The other fields are as in `past_catalog`."""

    ts: int
    reader: Reader
    is_for_tools: bool


class Catalogs:
    """Splits the store's catalog by database. Call `read` before the other methods."""

    def __init__(self) -> None:
        # The arguments of the last `read`, and the catalog's version at that time.
        self._source: tuple[Evaluator, PastRead | None, int] | None = None
        self._version = 0
        self._committed = CommittedEntries()
        self._catalogs: dict[str, DatabaseCatalog] = {}  # by namespace

    def is_current(self, evaluator: Evaluator, past: PastRead | None) -> bool:
        """Returns whether a `read` with these arguments would change nothing."""
        return self._source == (evaluator, past, evaluator.catalog_version)

    def read(self, evaluator: Evaluator, past: PastRead | None) -> None:
        """Reads the catalog from the store of the system shard `s0`. Without `past`, it is today's."""
        version = evaluator.catalog_version
        entries = evaluator.tables()
        if past is not None:
            entries = past_catalog(evaluator.tables_at(past.ts), entries, past.reader, past.is_for_tools)
        changed = self._committed.replace(entries)
        self._source = evaluator, past, version
        self._version = version
        for namespace, catalog in list(self._catalogs.items()):
            catalog.outdated.update([entry.name for entry in changed if catalog.sees(entry)])
            if namespace not in self._committed.groups:
                del self._catalogs[namespace]

    @property
    def databases(self) -> list[TableDef]:
        return all_databases(self._committed.groups[_SHARED].values())

    def of(self, context: StatementContext, layer: CatalogLayer) -> DatabaseCatalog:
        """Returns the catalog of the context's database, with this layer and the context's search path.

        Raises BadRequest if the database does not exist or accepts no connections.
        """
        database = require_database(self._committed.groups[_SHARED].get, context.database, context.namespace)
        namespace = database_def(database).namespace
        if not database_def(database).allows_connections and (not context.namespace or context.database == "template0"):
            raise BadRequest(f'database "{context.database}" is not currently accepting connections', sqlstate="55000")
        if namespace not in self._catalogs:
            self._catalogs[namespace] = DatabaseCatalog(self._committed, namespace)
        catalog = self._catalogs[namespace]
        catalog.update(layer)
        catalog.use_database(database)
        catalog.entries.version = self._version
        catalog.entries.search_path = context.search_path
        return catalog

    def whole(self, layer: CatalogLayer) -> Catalog:
        """Returns the entries of all databases."""
        own = list(map(_decode, layer.entries))
        hidden = {*layer.dropped, *[entry.id for entry in own]}
        committed = [entry for entry in self._committed.by_id.values() if entry.id not in hidden]
        # Databases come first, because `plan_clean_up` recognizes an unfinished one only as its first staged entry.
        committed.sort(key=lambda entry: entry.kind not in SHARED_KINDS)
        return Catalog(self._version, map(with_loadable_script, committed + own))


def _group_of(entry: TableDef) -> str:
    return _SHARED if entry.kind in SHARED_KINDS else namespace_of(entry.name)


def suffix_of(database: DatabaseDef) -> str:
    """Returns how the names of a database's embedded databases end: with a hash of its namespace and locale, or with ""
    if both are the defaults.
    """
    key = database.namespace, database.locale
    return "" if key == ("", Locale()) else f"_{xxhash.xxh3_64_hexdigest(msgspec.msgpack.encode(key))}"


def listing_sql(entries: Catalog, roles: Roles) -> str:
    """Returns the statement that fills pg_database (setup/20-databases.sql)."""
    rows = [_row(database, entries.namespace, roles) for database in all_databases(entries.shared.values())]
    return f"CALL txstore_list_databases({quote_literal(json.dumps(rows))})"


def _row(entry: TableDef, current: str, roles: Roles) -> dict[str, Any]:
    """Returns a database's row for `listing_sql`. `current` is the namespace of the database in use."""
    detail = database_def(entry)
    privileges = roles.effective(entry.privileges)
    return {
        "oid": _BUILT_IN_IDS.get(entry.short_name, FIRST_USER_ID + entry.id),
        "datname": entry.short_name,
        "datistemplate": detail.is_template,
        "datallowconn": detail.allows_connections,
        **detail.locale.columns,
        "is_current": detail.namespace == current,
        "datdba": privileges.owner,
        "acl": msgspec.to_builtins(privileges.acl),
        "comment": detail.comment or None,
        "settings": {
            str(role): [f"{name}={value}" for name, value in values.items()]
            for role, values in {0: dict(detail.settings), **settings_by_role(detail)}.items()
            if values and roles.exists(role)
        },
    }
