"""Looks up the database of a new session, and runs the statements about databases."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from nodes.gateway.gateway import Gateway
from nodes.gateway.sessions.store.result_sets import ResultSet
from nodes.gateway.sessions.store.transactions import Transactions
from nodes.gateway.tasks import deadline_after
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.errors import FatalError
from nodes.pgwire.settings import SessionSettings
from nodes.sql.databases import database_def, database_info, find_database
from txstore.errors import Unavailable
from txstore.protocol import database_commands
from txstore.protocol.database_commands import DatabaseAction
from txstore.protocol.requests import DatabaseInfo, StatementContext

LOOKUP_MS = 3_000


async def find(gateway: Gateway, name: str) -> DatabaseInfo:
    """Returns the database to which a new session connects. Raises FatalError.

    If `s0`, the shard of the catalog, has no leader, this node's copy of the catalog serves, so that a new session can
    still read stale rows. The database is looked up again for each of its statements.
    """
    is_current = False
    with suppress(Unavailable):
        await gateway.statements.refresh_catalog(deadline_after(gateway.host.now, LOOKUP_MS))
        is_current = True
    entry = find_database(gateway.catalog.table, name)
    if entry is None and not is_current:
        raise FatalError(
            f'the database "{name:.80}" cannot be looked up: {gateway.host.explain_timeout("s0")}', "57P03"
        )
    if entry is None:
        hint = 'Connect to "txstore" or "postgres", and create it there.'
        raise FatalError(f'database "{name:.80}" does not exist', "3D000", hint)
    if not database_def(entry).allows_connections:
        raise FatalError(f'database "{name}" is not currently accepting connections', "55000")
    return database_info(gateway.catalog.table, entry)


def exists(gateway: Gateway, context: StatementContext) -> bool:
    """Returns whether a session's database is still in this node's catalog, under the same name."""
    entry = find_database(gateway.catalog.table, context.database)
    return entry is not None and database_def(entry).namespace == context.namespace


async def run(
    transactions: Transactions,
    statement: SqlCommand,
    in_store: Callable[[], Awaitable[ResultSet]],
    warn: Callable[..., None],
) -> ResultSet:
    """Runs CREATE, ALTER or DROP DATABASE. Raises StoreError.

    `in_store` runs the statement itself in the store, and `warn` sends a notice to the client.
    """
    statement.check_may_reread()
    command = database_commands.parse(statement.sql)
    # A default that no session could take is refused here, by trying it on throwaway settings.
    if command.action == DatabaseAction.SET and command.value is not None:
        SessionSettings("", 0).set_initial(command.setting, command.value)
    is_missing = (
        command.action == DatabaseAction.DROP
        and find_database((await transactions.current_catalog()).table, command.name) is None
    )
    result = await in_store()
    if is_missing:  # that was no error, so the statement has IF EXISTS
        warn("NOTICE", "00000", f'database "{command.name}" does not exist, skipping')
    return result
