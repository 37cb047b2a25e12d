"""Looks up the database of a new session, and runs the statements about databases.

DROP DATABASE without FORCE, and ALTER DATABASE … RENAME, first wait for the other sessions in the database to end, and
fail after five seconds. DROP then ends any sessions that are left.

Both steps see only the sessions of the same SQL server, on whichever node they are. A session of another SQL server
gets an error at its next statement in a dropped database.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from nodes.gateway.base.tasks import deadline_after
from nodes.gateway.gateway import Gateway
from nodes.gateway.sessions.base.users import UserState
from nodes.gateway.sessions.store.result_sets import ResultSet
from nodes.gateway.sessions.store.transactions import Transactions
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.errors import FatalError
from nodes.pgwire.settings import SessionSettings
from nodes.sql.databases import database_def, database_info, find_database
from txstore.errors import BadRequest, Unavailable
from txstore.protocol import database_commands
from txstore.protocol.database_commands import DatabaseAction
from txstore.protocol.relay import FindSessions
from txstore.protocol.requests import DatabaseInfo

LOOKUP_MS = 3_000
# As in PostgreSQL, the other sessions in a database get five seconds to end.
EXIT_POLLS = 100
POLL_S = 0.05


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
    if (
        command.action not in (DatabaseAction.DROP, DatabaseAction.RENAME)
        or command.name == transactions.settings.context.database
    ):
        return await in_store()
    entry = find_database((await transactions.current_catalog()).table, command.name)
    if entry is not None and not command.options.get("force"):
        await _wait_until_unused(transactions.user, command.name, database_def(entry).namespace)
    result = await in_store()
    # A missing database was no error, so the statement has IF EXISTS.
    if entry is None:
        warn("NOTICE", "00000", f'database "{command.name}" does not exist, skipping')
    elif command.action == DatabaseAction.DROP:
        await transactions.user.link.call(FindSessions(database_def(entry).namespace, terminates=True))
    return result


async def _wait_until_unused(user: UserState, name: str, namespace: str) -> None:
    for _ in range(EXIT_POLLS):
        if not await user.link.call(FindSessions(namespace, terminates=False)):
            return
        await user.tasks.sleep(POLL_S)
    raise BadRequest(f'database "{name}" is being accessed by other users', sqlstate="55006")
