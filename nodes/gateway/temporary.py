"""Drops the temporary schemas of SQL sessions that have ended without doing that (decision 023).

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
from nodes.sql.schema import SCHEMA
from txstore.errors import StoreError
from txstore.protocol import library_sql, temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import Request, Statement, StatementContext

SWEEP_TICKS = 10_000 // TICK_MS


class TempSchemaSweeper:
    """It works on the leader of `s0`."""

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
        databases = {database_def(each).namespace: each.short_name for each in all_databases(entries)}
        for each in entries:
            namespace = namespace_of(each.name)
            if each.kind == SCHEMA and temporary.schema_of(each.name) and namespace in databases:
                with suppress(StoreError):
                    await self._drop_if_free(databases[namespace], namespace, each.short_name)

    async def _drop_if_free(self, database: str, namespace: str, schema: str) -> None:
        """Raises ExpectationFailed if its session is alive."""
        is_free = Statement(library_sql.LOCK_LIST_ONE, [temporary.lock_name(schema), 1], 0, appends_timestamp=True)
        context = StatementContext(database=database, namespace=namespace, temp_schema=schema)
        drop = Statement(temporary.drop_sql(schema), context=context)
        for each in [is_free, drop] if self._gateway.catalog.table("txstore_locks") else [drop]:
            await OneShotRequest(self._gateway, Request([each]), 0, b"", None).run()
