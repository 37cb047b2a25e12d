"""Drops the temporary schemas of SQL sessions (docs/architecture/sql.md#effects), and the hidden databases of restores
(txstore/protocol/restoring.py), if these have ended without doing that.

While a session or a restore lives, it holds a named lock (docs/architecture/features.md#named-locks), which expires if
it dies.

*Invariant*: it has that lock before its schema or database exists, and never takes it a second time. So what belongs to
a free lock has no user, and will not get one.
"""

from __future__ import annotations

from contextlib import suppress

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.services import Services
from nodes.gateway.remote_requests import answer, one_shot_of
from nodes.gateway.tasks import Task
from nodes.sql.schema import EntryKind
from txstore.errors import StoreError
from txstore.protocol import library_sql, restoring, temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.quoting import quote
from txstore.protocol.requests import Request, Statement, StatementContext

SWEEP_TICKS = 10_000 // TICK_MS


class TemporarySweeper:
    """Looks for abandoned temporary schemas and hidden databases every ten seconds, and drops them.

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
        databases = self._gateway.catalog.database_names()
        for entry in entries:
            namespace = namespace_of(entry.name)
            if entry.kind == EntryKind.SCHEMA and temporary.schema_of(entry.name) and namespace in databases:
                schema = entry.short_name
                context = StatementContext(database=databases[namespace], namespace=namespace, temp_schema=schema)
                drop = Statement(temporary.drop_sql(schema), context=context)
                await self._run_if_free(temporary.lock_name(schema), drop)
            elif entry.kind == EntryKind.DATABASE and (restore_id := restoring.restore_of(entry.short_name)):
                drop = Statement(f"DROP DATABASE IF EXISTS {quote(entry.short_name)}", is_restore=True)
                await self._run_if_free(restoring.lock_name(restore_id), drop)

    async def _run_if_free(self, lock: str, drop: Statement) -> None:
        """Runs the statement, unless somebody holds the lock. After an error, the next sweep tries again.

        The check and the drop are two requests. That is safe, because a lock that is free is never taken again.
        """
        # The parameters are the lock's name and a LIMIT of 1, and the gateway appends the time. It expects 0 rows.
        is_free = Statement(library_sql.LOCK_LIST_ONE, [lock, 1], 0, appends_timestamp=True)
        with suppress(StoreError):
            # Without the table of named locks, nobody can hold one.
            for statement in [is_free, drop] if self._gateway.catalog.table("txstore_locks") else [drop]:
                await answer(self._gateway, one_shot_of(self._gateway, Request([statement]), 0))
