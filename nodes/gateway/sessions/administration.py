"""Carries out the functions that reach beyond their session: the signals, and pg_stat_statements_reset.

The session runs a lone signal without a worker process, because the very statement that it should stop may occupy that.
Within a larger query, these functions are effects (txstore/protocol/effects.py).
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from nodes.gateway.base.authorizer import denied
from nodes.gateway.sessions.base.channel import Channel
from nodes.gateway.sessions.store.transactions import Transactions
from nodes.sql.databases import database_def, require_database
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.relay import ResetStatements, SignalBackend
from txstore.protocol.requests import StatementContext
from txstore.protocol.roles import ADMIN


class AdministrationFunctions:
    """Serves these functions for one session, with the rights of its current role. The methods raise StoreError.

    `warn` sends a notice with a severity, a sqlstate and a message.
    """

    def __init__(self, transactions: Transactions, channel: Channel, warn: Callable[..., None]) -> None:
        self._transactions = transactions
        self._user = transactions.user
        self._channel = channel
        self._warn = warn

    async def apply(self, effect: Effect) -> None:
        """Carries out one of `effects.ADMINISTRATION`."""
        if effect.kind == EffectKind.RESET_TOTALS:
            role_id, query_id = effect.name.split(",")
            await self._reset_statements(effect.value, int(role_id), int(query_id))
        else:
            await self.signal(effect.name, terminates=effect.kind == EffectKind.TERMINATE)

    async def signal(self, pid: str, terminates: bool) -> bool:
        """Cancels the statement of the session `pid`, or ends that session. Returns whether it exists."""
        number = int(pid) if pid.isdecimal() and len(pid) <= 10 else 0
        await self._user.check_now()
        account = self._user.account
        has_set_role = self._transactions.settings.context.role not in ("", account.role_name)
        is_superuser = account.is_superuser and not has_set_role
        # A superuser needs no catalog, and so can end sessions while the store is unavailable.
        roles = [] if is_superuser else sorted(await self._signalling_roles())
        is_found = await self._user.link.call(SignalBackend(number, terminates, roles, is_superuser))
        if not is_found:
            self._warn("WARNING", "01000", f"PID {number} is not a PostgreSQL backend process")
        # The session may have signalled itself.
        self._channel.check_termination()
        self._transactions.interrupts.check_for_interrupts()
        return bool(is_found)

    async def _reset_statements(self, database: str | None, role_id: int, query_id: int) -> None:
        if ADMIN not in await self._held_roles(self._transactions.settings.context):
            raise denied("for function pg_stat_statements_reset")
        catalog = self._transactions.requester.gateway.catalog
        namespace = None if database is None else database_def(require_database(catalog.table, database)).namespace
        await self._user.link.call(ResetStatements(namespace, role_id, query_id))

    async def _signalling_roles(self) -> frozenset[int]:
        """Returns the roles of which both the current role and the login are members.

        A writer may take any role, which must not give it the right to stop the work of others.
        """
        context = self._transactions.settings.context
        roles = await self._held_roles(context)
        if context.role and not self._user.account.is_superuser:
            return roles & await self._held_roles(replace(context, role=""))
        return roles

    async def _held_roles(self, context: StatementContext) -> frozenset[int]:
        await self._transactions.current_catalog()  # a membership may just have been revoked
        authorizer = self._transactions.requester.gateway.statements.authorizer
        return authorizer.held_roles(self._user.account.id, context)
