"""Connects sessions to their databases, and does for the statements about databases what only a server with sessions
can do. It knows only its own sessions. Those of other servers lose a dropped database at their next statement."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Protocol, TypeVar

from txstore.client.aio import AsyncCluster
from txstore.errors import BadRequest, StoreError, Unavailable
from txstore.protocol import database_commands
from txstore.protocol.database_commands import DROP, RENAME, SET
from txstore.protocol.requests import DatabaseInfo
from txstore.server.pgwire.errors import FatalError
from txstore.server.pgwire.settings import SessionSettings
from txstore.server.pgwire.store.transactions import TransactionManager

LOOKUP_S, REPEATED_LOOKUP_S = 8.0, 3.0
EXIT_POLLS, POLL_S = 100, 0.05  # like PostgreSQL, it gives other sessions five seconds to end
MAX_REMEMBERED = 1_000

T = TypeVar("T")


class Session(Protocol):
    settings: SessionSettings
    transactions: TransactionManager

    def terminate(self, reason: str) -> None: ...


class Databases:
    """`client` returns the server's own client, and `sessions` is a live view of its sessions."""

    def __init__(self, client: Callable[[], AsyncCluster], sessions: Collection[Session]) -> None:
        self._client, self._sessions = client, sessions
        self._known: dict[str, list[DatabaseInfo]] = {}

    async def find(self, name: str) -> DatabaseInfo:
        """Raises FatalError or StoreError. Without a leader of `s0`, the last answer serves, so that a new session can
        still read stale rows. Each of its statements is checked anyway."""
        known = self._known.get(name)
        try:
            found = await self._client().databases(name, REPEATED_LOOKUP_S if known else LOOKUP_S)
        except Unavailable:
            if not known:
                raise
            found = known
        if len(self._known) > MAX_REMEMBERED:
            self._known.clear()
        self._known[name] = found
        if not found:
            hint = 'Connect to "txstore" or "postgres", and create it there.'
            raise FatalError(f'database "{name:.80}" does not exist', "3D000", hint)
        if not found[0].allows_connections:
            raise FatalError(f'database "{name}" is not currently accepting connections', "55000")
        return found[0]

    async def run(self, session: Session, sql: str, in_store: Callable[[], Awaitable[T]]) -> T:
        """Runs a statement about a database. Raises StoreError."""
        command = database_commands.parse(sql)
        if command.action == SET and command.value is not None:
            SessionSettings("", 0).set_initial(command.setting, command.value)
        if command.action not in (DROP, RENAME) or command.name == session.settings.context.database:
            return await in_store()
        namespaces = [each.namespace for each in await self._client().databases(command.name)]
        if not command.options.get("force"):
            await self._wait_until_unused(command.name, namespaces)
        result = await in_store()
        if not namespaces:
            session.transactions.warn("NOTICE", "00000", f'database "{command.name}" does not exist, skipping')
        for each in self._sessions_in(namespaces) if command.action == DROP else ():
            each.terminate("terminating connection due to administrator command")
        return result

    def _sessions_in(self, namespaces: list[str]) -> list[Session]:
        return [each for each in self._sessions if each.settings.context.namespace in namespaces]

    async def _wait_until_unused(self, name: str, namespaces: list[str]) -> None:
        for _ in range(EXIT_POLLS):
            if not self._sessions_in(namespaces):
                return
            await asyncio.sleep(POLL_S)
        raise BadRequest(f'database "{name}" is being accessed by other users', sqlstate="55006")


def apply_defaults(session: Session, database: DatabaseInfo) -> None:
    """As in PostgreSQL, a default that is not valid only causes a warning."""
    for name, value in database.settings.items():
        try:
            session.settings.set_initial(name, value)
        except StoreError as error:
            session.transactions.warn("WARNING", error.info.sqlstate, str(error))
