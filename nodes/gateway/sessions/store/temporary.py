"""Gives a session its temporary schema, which the first statement that needs it creates.

A temporary table is an ordinary table in a schema with a random name. The session holds a named lock for that schema.
The nodes drop each such schema whose lock is free, so nothing stays behind if the session's node dies.
See docs/architecture/sql.md#effects.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from nodes.gateway.sessions.store.interrupts import Interrupts
from nodes.gateway.sessions.store.requests import Requester
from nodes.pgwire.settings import SessionSettings
from txstore.errors import StoreError, Unavailable
from txstore.protocol import temporary
from txstore.protocol.leases import AsyncLock
from txstore.protocol.requests import Statement, StatementContext

TTL_S = 30.0  # of the lock's lease
DROP_TIMEOUT_MS = 10_000


class TempSchema:
    """The name and the lock of one session's temporary schema.

    `system` makes requests for the store itself. `on_lost` must end the session, because the nodes drop a schema whose
    lock is free.
    """

    def __init__(self, settings: SessionSettings, system: Requester, on_lost: Callable[[], None]) -> None:
        self._settings = settings
        self._system = system
        self._on_lost = on_lost
        self._lock: AsyncLock | None = None

    async def claim(self, interrupts: Interrupts) -> None:
        """Chooses a name, takes its lock, and puts it into the session's settings, unless that was done before.

        Raises StoreError.
        """
        if self._lock is None:
            name = f"{temporary.ALIAS}{secrets.randbelow(10**18):018}"
            holder = self._settings["session_authorization"]
            lock = self._system.lock(temporary.lock_name(name), TTL_S, False, holder, self._on_lost)
            lock.on_poll = partial(_check, interrupts)
            interrupts.begin_request()
            if not await lock.acquire(timeout=TTL_S):
                raise Unavailable("the lock of the temporary schema was not granted in time; nothing happened")
            self._lock = lock
            self._settings.use_temp_schema(name)

    async def discard(self) -> None:
        """Drops the schema, and releases its lock. Call it outside a transaction.

        If the schema cannot be dropped now, the nodes do that later.
        """
        lock = self._lock
        self._lock = None
        session_context = self._settings.context
        if lock is not None:
            self._settings.use_temp_schema("")
            context = StatementContext(database=session_context.database, temp_schema=session_context.temp_schema)
            drop = Statement(temporary.drop_sql(session_context.temp_schema), context=context)
            with suppress(StoreError):
                await self._system.submit([drop], DROP_TIMEOUT_MS)
            with suppress(StoreError):
                await lock.release()


async def _check(interrupts: Interrupts) -> bool:
    """Lets an interrupt end the wait for the lock. False means that the claim does not skip the lock's queue."""
    interrupts.check_request()
    return False
