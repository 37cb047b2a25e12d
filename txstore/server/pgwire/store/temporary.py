"""Gives a session its temporary schema, which the first statement that needs it creates (decision 023)."""

import secrets
from collections.abc import Callable
from contextlib import suppress

from txstore.client.aio import AsyncCluster
from txstore.client.locks import AsyncLock
from txstore.errors import StoreError, Unavailable
from txstore.protocol import temporary
from txstore.protocol.requests import Request, Statement, StatementContext
from txstore.server.pgwire.settings import SessionSettings

TTL_S = 30.0
DROP_TIMEOUT_MS = 10_000


class TempSchema:
    """`client` returns the server's own client. The session must end in `on_lost`, because the nodes drop a schema
    whose lock is free."""

    def __init__(
        self, settings: SessionSettings, client: Callable[[], AsyncCluster], on_lost: Callable[[], None]
    ) -> None:
        self._settings, self._client, self._on_lost = settings, client, on_lost
        self._lock: AsyncLock | None = None

    async def claim(self) -> None:
        """Puts a new name into the session's context, unless it has one. Raises StoreError."""
        if self._lock is None:
            name, holder = f"{temporary.ALIAS}{secrets.randbelow(10**18):018}", self._settings["session_authorization"]
            lock = self._client().lock(temporary.lock_name(name), TTL_S, holder=holder[:70], on_lost=self._on_lost)
            if not await lock.acquire(timeout=TTL_S):
                raise Unavailable("the lock of the temporary schema was not granted in time; nothing happened")
            self._lock = lock
            self._settings.use_temp_schema(name)

    async def discard(self) -> None:
        """Call it outside a transaction. If the schema cannot be dropped now, the nodes do that later."""
        lock, self._lock, own = self._lock, None, self._settings.context
        if lock is not None:
            self._settings.use_temp_schema("")
            context = StatementContext(database=own.database, temp_schema=own.temp_schema)
            drop = Statement(temporary.drop_sql(own.temp_schema), context=context)
            with suppress(StoreError):
                await self._client().submit(Request([drop], DROP_TIMEOUT_MS))
            with suppress(StoreError):
                await lock.release()
