"""Tells the SQL server which tables and databases a session's statistics views may describe.

As in PostgreSQL, every role sees the sizes and the counters of all tables of its database, and the sizes of the
databases to which it may connect.
See docs/architecture/sql.md#statistics-views.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.gateway.catalog.committed import Catalog
from nodes.postgres.catalog.oids import table_oid
from nodes.sql.databases import all_databases, database_def, require_database
from nodes.sql.schema import EntryKind, IndexDef, TableDef
from txstore.protocol import temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.statistics_views import ScopedIndex, ScopedTable, TableScope
from txstore.protocol.workload import SYSTEM_PREFIX


def table_scope(
    catalog: Catalog,
    database: str,
    holds: Callable[[str, TableDef], bool],
    analyzed_ms: Callable[[TableDef], tuple[int, int]],
) -> TableScope:
    """Returns the scope of a session in this database.

    `holds` says whether its role has a privilege on an entry, and `analyzed_ms` when a table was last sampled.
    """
    namespace = database_def(require_database(catalog.table, database)).namespace
    objects = catalog.objects
    own = [entry for entry in objects if namespace_of(entry.name) == namespace]
    tables = {
        entry.name: ScopedTable(
            entry.id,
            entry.first_id or entry.id,
            table_oid(entry),
            is_temporary=bool(temporary.schema_of(entry.name)),
            is_readable=holds("SELECT", entry),
            analyzed_ms=analyzed_ms(entry)[0],
            auto_analyzed_ms=analyzed_ms(entry)[1],
        )
        for entry in own
        if entry.kind == EntryKind.TABLE and not entry.name.startswith(SYSTEM_PREFIX)
    }
    for entry in own:
        if isinstance(entry.detail, IndexDef) and (table := tables.get(entry.depends_on[0])) is not None:
            is_table_key = entry.detail.is_primary and not entry.is_stored_index
            index = ScopedIndex(
                entry.id, entry.first_id or entry.id, entry.short_name, entry.is_stored_index, is_table_key
            )
            table.indexes.append(index)
    databases = {
        entry.short_name: database_def(entry).namespace for entry in all_databases(objects) if holds("CONNECT", entry)
    }
    return TableScope(list(tables.values()), databases)
