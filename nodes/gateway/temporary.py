"""Drops the temporary schemas of SQL sessions that have ended without doing that (decision 023).

A session keeps its temporary tables in a schema of its own. While it lives, it holds a named lock for that schema
(docs/architecture/16-locks.md), which expires if its node dies.

*Invariant*: a session has the lock of its schema before the schema exists, and never takes it a second time. So a
schema whose lock is free has no session, and will not get one.
"""

from __future__ import annotations

from contextlib import suppress

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.base.tasks import Task
from nodes.gateway.execution.services import Services
from nodes.gateway.one_shot import OneShotRequest
from nodes.sql.databases import all_databases, database_def
from nodes.sql.schema import EntryKind
from txstore.errors import StoreError
from txstore.protocol import library_sql, temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import Request, Statement, StatementContext

SWEEP_TICKS = 10_000 // TICK_MS


class TempSchemaSweeper:
    """Looks for abandoned temporary schemas every ten seconds, and drops them.

    It works only on the node that leads `s0`.
    """

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._is_running = False

    def tick(self) -> None:
        host = self._gateway.host
        if host.now % SWEEP_TICKS == 0 and not self._is_running and host.leader_of("s0") == host.node:
            self._is_running = True
            Task(self._sweep(), self._on_swept)

    def _on_swept(self, result: object) -> None:
        self._is_running = False

    async def _sweep(self) -> None:
        entries = self._gateway.catalog.objects
        databases = {database_def(database).namespace: database.short_name for database in all_databases(entries)}
        for entry in entries:
            namespace = namespace_of(entry.name)
            if entry.kind == EntryKind.SCHEMA and temporary.schema_of(entry.name) and namespace in databases:
                with suppress(StoreError):
                    await self._drop_if_free(databases[namespace], namespace, entry.short_name)

    async def _drop_if_free(self, database: str, namespace: str, schema: str) -> None:
        """Drops the schema. Raises ExpectationFailed if its session is alive, and so still holds the lock.

        The check and the drop are two requests. That is safe, because a lock that is free is never taken again.
        """
        # The parameters are the lock's name and a LIMIT of 1, and the gateway appends the time. It expects 0 rows.
        is_free = Statement(library_sql.LOCK_LIST_ONE, [temporary.lock_name(schema), 1], 0, appends_timestamp=True)
        context = StatementContext(database=database, namespace=namespace, temp_schema=schema)
        drop = Statement(temporary.drop_sql(schema), context=context)
        # Without the table of named locks, nobody can hold one.
        for statement in [is_free, drop] if self._gateway.catalog.table("txstore_locks") else [drop]:
            await OneShotRequest(self._gateway, Request([statement]), 0, b"", None).run()
