"""Carries out the functions that reach beyond their session: the signals, and pg_stat_statements_reset.

The session runs a lone signal without a worker process, because the very statement that it should stop may occupy that.
Within a larger query, these functions are effects (txstore/protocol/effects.py).
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.gateway.authorization.authorizer import Authorizer, denied
from nodes.gateway.sessions.base.channel import Channel
from nodes.gateway.sessions.store.transactions import Transactions
from nodes.sql.databases import database_def, require_database
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.relay import ResetStatements, SignalBackend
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
        context = self._transactions.settings.context
        has_set_role = context.role not in ("", account.role_name)
        is_superuser = account.is_superuser and not has_set_role
        # A superuser needs no catalog, and so can end sessions while the store is unavailable.
        roles = [] if is_superuser else sorted((await self._current_authorizer()).signalling_roles(account.id, context))
        is_found = await self._user.link.call(SignalBackend(number, terminates, roles, is_superuser))
        if not is_found:
            self._warn("WARNING", "01000", f"PID {number} is not a PostgreSQL backend process")
        # The session may have signalled itself.
        self._channel.check_termination()
        self._transactions.interrupts.check_for_interrupts()
        return bool(is_found)

    async def _reset_statements(self, database: str | None, role_id: int, query_id: int) -> None:
        authorizer = await self._current_authorizer()
        if ADMIN not in authorizer.held_roles(self._user.account.id, self._transactions.settings.context):
            raise denied("for function pg_stat_statements_reset")
        catalog = self._transactions.requester.gateway.catalog
        namespace = None if database is None else database_def(require_database(catalog.table, database)).namespace
        await self._user.link.call(ResetStatements(namespace, role_id, query_id))

    async def _current_authorizer(self) -> Authorizer:
        await self._transactions.current_catalog()  # a membership may just have been revoked
        return self._transactions.requester.gateway.statements.authorizer
