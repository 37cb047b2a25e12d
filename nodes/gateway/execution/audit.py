"""Adds a transaction's changes of owners and privileges to the audit log, as a write of that transaction."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache, partial

from msgspec.structs import replace

from nodes.gateway.execution.ddl.changer import commit_internal_change, ddl_request
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.executor import StatementRun
from nodes.sql.databases import database_def
from nodes.sql.ddl.grant_changes import grant_changes
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.schema import EntryKind, TableDef
from txstore.protocol import audit
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import Origin, Statement
from txstore.protocol.restoring import restore_of
from txstore.protocol.roles import FIRST_USER


async def log_grants(txn: SchemaTxn, origin: Origin, authors: set[int], deadline: int) -> None:
    """Logs what the schema changes of `txn` have done, as the roles `authors`. Raises the client's StoreError.

    A cluster without roles has no servers, and so no audit log.
    """
    gateway = txn.gateway
    catalog = gateway.catalog
    entries = txn.catalog.own_entries
    if not entries or (roles_entry := catalog.table(ROLES_ENTRY)) is None:
        return
    databases = cache(partial(catalog.database_names, entries))
    roles = Roles(roles_entry)
    changes = grant_changes(
        entries, catalog.table_of, roles, authors, lambda namespace: databases().get(namespace, namespace)
    )
    # What a restore does in its hidden databases may never be published. It has an entry of its own.
    if not changes or _are_hidden(entries, catalog.objects):
        return
    if catalog.table(audit.TABLE) is None:
        request = ddl_request(gateway, [Statement(audit.CREATE_TABLE)], 0, deadline, is_alone=True)
        await commit_internal_change(gateway, request, deadline, txn.access.session.priority)
    if user := roles.by_id.get(FIRST_USER + txn.user):
        origin = replace(origin, by=user.name)
    now_ms = gateway.host.clock_ms()
    insert = audit.insert_statement(changes, origin, datetime.fromtimestamp(now_ms / 1000, UTC), gateway.host.rng)
    await StatementRun(gateway, [insert], 0, deadline).run(txn.access, now_ms * 1000)


def _are_hidden(entries: list[TableDef], committed: list[TableDef]) -> bool:
    """Returns whether all entries are hidden databases, or belong to one."""
    hidden = [entry for entry in committed if entry.kind == EntryKind.DATABASE and restore_of(entry.short_name)]
    namespaces = {database_def(database).namespace for database in hidden}
    names = {database.name for database in hidden}
    return all(entry.name in names or namespace_of(entry.name) in namespaces for entry in entries)
