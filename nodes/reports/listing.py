"""Lists tables, definitions and shards for clients, in the types of `txstore.protocol.requests`.

*Left out*: the expressions of CHECKs, which are stored in the engine's dialect, and the catalog's own table.
"""

from __future__ import annotations

import bisect
import heapq

from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.host import GatewayHost
from nodes.sql.databases import (
    all_databases,
    database_def,
    database_info,
    find_database,
    require_database,
)
from nodes.sql.schema import ColumnDef, EntryKind, TableDef
from nodes.sql.values.types import to_client
from nodes.sql.versions import schema_object
from txstore.protocol.messages import (
    DatabasesRequest,
    DatabasesResponse,
    DefinitionsRequest,
    DefinitionsResponse,
    TablesRequest,
    TablesResponse,
)
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import SchemaObject, ShardInfo, TableColumn, TableInfo
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import SYSTEM_PREFIX

MAX_TABLES = 500
PAGE_CHARACTERS = 250_000  # of the scripts in a page of definitions

CatalogRequest = TablesRequest | DefinitionsRequest | DatabasesRequest


def answer(
    catalog: Catalog, request: CatalogRequest, visibility: Visibility
) -> TablesResponse | DefinitionsResponse | DatabasesResponse:
    """Returns the response to a request for tables, definitions or databases. Raises BadRequest if it asks for the
    tables of an unknown database.
    """
    if isinstance(request, TablesRequest):
        return TablesResponse(request.request_id, tables(catalog, request))
    if isinstance(request, DefinitionsRequest):
        return DefinitionsResponse(request.request_id, definitions(catalog, request.after, visibility))
    databases = [find_database(catalog.table, request.name)] if request.name else [*all_databases(catalog.objects)]
    return DatabasesResponse(
        request.request_id, [database_info(catalog.table, database) for database in databases if database is not None]
    )


def tables(catalog: Catalog, request: TablesRequest) -> list[TableInfo]:
    """Returns the one table that the request names, or else a page of at most MAX_TABLES tables in the order of their
    names. A page leaves out the store's own system tables.

    The catalog keeps the databases apart by a prefix of each name, the *namespace* (txstore/protocol/namespaces.py).
    """
    namespace = database_def(require_database(catalog.table, request.database)).namespace
    if request.name:
        # A name with a namespace of its own could reach into another database.
        table = None if namespace_of(request.name) else catalog.user_tables.get(namespace + request.name)
        return [] if table is None else [_table(table)]
    names = [
        name for name in catalog.user_tables if namespace_of(name) == namespace and not name.startswith(SYSTEM_PREFIX)
    ]
    # `user_tables` is sorted by name.
    first = bisect.bisect_right(names, namespace + request.after)
    page = names[first : first + max(0, min(request.limit, MAX_TABLES))]
    return [_table(catalog.user_tables[name]) for name in page]


def definitions(catalog: Catalog, after: int, visibility: Visibility = EVERYTHING) -> list[SchemaObject]:
    """Returns a page of the schema's objects whose ids are above `after`, each with the SQL that creates it. The page
    is empty only if there are none. It leaves out the objects of the databases that `visibility` does not show.
    """
    remaining = [
        entry
        for entry in catalog.objects
        if entry.id > after
        and (entry.kind == EntryKind.DATABASE or visibility.shows_namespaces([namespace_of(entry.name)]))
    ]
    page = list[SchemaObject]()
    characters = 0
    for entry in heapq.nsmallest(MAX_TABLES, remaining, key=lambda candidate: candidate.id):
        page.append(schema_object(entry))
        characters += len(page[-1].script)
        if characters > PAGE_CHARACTERS:
            break
    return page


def shards(host: GatewayHost) -> list[ShardInfo]:
    """Returns every shard that has not split, `s0` first. Each has its hash slots as [(first, last)], except `s0`,
    which holds the catalog.
    """
    ranges = {number: host.shards.slots_of(number) for number in sorted(host.shards.live)}
    slots = {f"s{number}": [(slot_range[0], slot_range[-1])] for number, slot_range in ranges.items()}
    return [_shard(name, owned, host) for name, owned in {"s0": [], **slots}.items()]


def _shard(name: str, slots: list[tuple[int, int]], host: GatewayHost) -> ShardInfo:
    return ShardInfo(name, slots, list(host.members_of(name)), host.leader_of(name))


def _table(table: TableDef) -> TableInfo:
    names = [column.name for column in table.columns]
    columns = [_column(table.columns[index]) for index in table.visible]
    # A table that was created without a primary key has a hidden one, which clients do not see.
    primary_key, shard_by = (
        [] if table.has_hidden_key else [names[index] for index in key] for key in (table.primary_key, table.shard_by)
    )
    return TableInfo(
        table.local_name, table.version, columns, primary_key, shard_by, [check.name for check in table.checks]
    )


def _column(column: ColumnDef) -> TableColumn:
    default = None if column.default_is_now else to_client(column.type, column.default)
    has_default = column.has_default or bool(column.default_sql)
    return TableColumn(
        column.name, column.type, not column.not_null, has_default, default, column.default_is_now, column.default_sql
    )
