"""Gives a worker the catalog of each database, and shows the store's databases in the embedded PostgreSQL."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import xxhash

from nodes.core.engine import Evaluator
from nodes.postgres.connection import FIRST_USER_ID, quote_literal
from nodes.sql.catalog import Catalog
from nodes.sql.databases import all_databases, database_def, require_database
from nodes.sql.ddl.scripts import with_loadable_script
from nodes.sql.privileges import Roles, past_catalog
from nodes.sql.schema import SHARED_KINDS, CatalogLayer, DatabaseDef, Locale, TableDef
from txstore.errors import BadRequest
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import StatementContext

_SHARED = "*"  # stands for the namespace of the entries that all databases see
_BUILT_IN_IDS = {"template1": 1, "template0": 4, "postgres": 5, "txstore": FIRST_USER_ID}


class DatabaseCatalog:
    """Holds the `entries` that one database sees. `revision` is replaced when they change, and `source` says where they
    are from."""

    def __init__(self) -> None:
        self.entries = Catalog()
        self.revision = object()
        self.source: object = None
        self._stored: dict[str, TableDef] = {}  # the entries as the store has them

    def update(self, tables: dict[str, TableDef]) -> None:
        for name in self._stored.keys() - tables.keys():
            self.entries.remove(name)
            self.revision = object()
        for name, table in tables.items():
            if (old := self._stored.get(name)) is not table and old != table:  # a layer may have been decoded again
                self.entries.put(with_loadable_script(table))
                self.revision = object()
        self._stored = tables


class Catalogs:
    """Splits the store's catalog by database. Call `read` before the other methods."""

    def __init__(self) -> None:
        self._source: tuple[Evaluator, int, bool, int] | None = None
        self._version = 0
        self._committed: dict[str, dict[str, TableDef]] = {}  # by namespace and name
        self._catalogs: dict[str, DatabaseCatalog] = {}
        self._decoded: dict[bytes, tuple[str, TableDef]] = {}  # the entries of the last layer, with their groups

    def is_current(self, evaluator: Evaluator, catalog_ts: int, is_for_tools: bool) -> bool:
        return self._source == (evaluator, catalog_ts, is_for_tools, evaluator.catalog_version)

    def read(self, evaluator: Evaluator, catalog_ts: int, is_for_tools: bool) -> None:
        version, committed = evaluator.catalog_version, dict[str, dict[str, TableDef]]({_SHARED: {}})
        today = evaluator.tables()
        for each in past_catalog(evaluator.tables_at(catalog_ts), today, is_for_tools) if catalog_ts else today:
            committed.setdefault(_group_of(each), {})[each.name] = each
        self._source = evaluator, catalog_ts, is_for_tools, version
        self._version, self._committed = version, committed
        self._catalogs = {namespace: each for namespace, each in self._catalogs.items() if namespace in committed}

    @property
    def databases(self) -> list[TableDef]:
        return all_databases(self._committed[_SHARED].values())

    def of(self, context: StatementContext, layer: CatalogLayer) -> DatabaseCatalog:
        """Raises BadRequest."""
        database = require_database(self._committed[_SHARED].get, context.database, context.namespace)
        namespace = database_def(database).namespace
        if not database_def(database).allows_connections and (not context.namespace or context.database == "template0"):
            raise BadRequest(f'database "{context.database}" is not currently accepting connections', sqlstate="55000")
        found = self._catalogs.get(namespace) or self._catalogs.setdefault(namespace, DatabaseCatalog())
        if found.source != (self._source, layer.version):
            tables = self._with_layer([_SHARED, namespace], layer)
            found.update(tables)
            found.entries.version, found.entries.database = self._version, database
            found.entries.dropped_names = self._committed.get(namespace, {}).keys() - tables.keys()
            found.source = self._source, layer.version
        found.entries.search_path = context.search_path
        return found

    def whole(self, layer: CatalogLayer) -> Catalog:
        """Returns the entries of all databases."""
        entries = self._with_layer(list(self._committed), layer).values()
        return Catalog(self._version, map(with_loadable_script, entries))

    def _with_layer(self, groups: list[str], layer: CatalogLayer) -> dict[str, TableDef]:
        if layer.entries:
            self._decoded = {encoded: self._decoded.get(encoded) or _decode(encoded) for encoded in layer.entries}
        own = [entry for group, entry in self._decoded.values() if group in groups] if layer.entries else []
        changed = {*layer.dropped, *[entry.id for entry in own]}
        kept = [each for group in groups for each in self._committed.get(group, {}).values() if each.id not in changed]
        return {each.name: each for each in kept + own}


def _decode(encoded: bytes) -> tuple[str, TableDef]:
    entry = msgspec.msgpack.decode(encoded, type=TableDef)
    return _group_of(entry), entry


def _group_of(entry: TableDef) -> str:
    return _SHARED if entry.kind in SHARED_KINDS else namespace_of(entry.name)


def suffix_of(database: DatabaseDef) -> str:
    """Returns how the names of its embedded databases end."""
    key = database.namespace, database.locale
    return "" if key == ("", Locale()) else f"_{xxhash.xxh3_64_hexdigest(msgspec.msgpack.encode(key))}"


def listing_sql(entries: Catalog, roles: Roles) -> str:
    """Returns the statement that fills pg_database (setup/20-databases.sql)."""
    rows = [_row(each, entries.namespace, roles) for each in all_databases(entries.by_name.values())]
    return f"CALL txstore_list_databases({quote_literal(json.dumps(rows))})"


def _row(entry: TableDef, current: str, roles: Roles) -> dict[str, Any]:
    detail, privileges = database_def(entry), roles.effective(entry.privileges)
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
        "settings": [f"{name}={value}" for name, value in detail.settings] or None,
    }
