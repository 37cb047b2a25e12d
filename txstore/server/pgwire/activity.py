"""Lets the admin list this server's connections, and cancel or end one. It needs neither the store nor its users.

As with PgBouncer's console, the web server logs in under a reserved name, and sends commands instead of SQL. The
password follows from `DataDir.hosts_key`. admin_client.py is the other side.

*Invariant*: this log-in gets no session, so it cannot reach the store.
"""

import time
from collections.abc import Collection

import msgspec

from txstore.protocol.requests import Column
from txstore.server.pgwire.admin_client import ACTIVE, ANY_USER, CANCEL, END, IDLE, LIST, Connection
from txstore.server.pgwire.errors import FatalError
from txstore.server.pgwire.session import SqlSession
from txstore.server.pgwire.wire import messages
from txstore.server.pgwire.wire.channel import FrontendChannel
from txstore.server.pgwire.wire.encodings import UTF8

MAX_COMMAND_BYTES = 100
_READY = messages.framed(b"Z", b"I")


async def serve_admin(channel: FrontendChannel, sessions: Collection[SqlSession]) -> None:
    """Answers each command with one value in JSON."""
    channel.send(messages.framed(b"S", messages.strings("client_encoding", "UTF8")) + _READY)
    await channel.flush()
    while (message := await channel.message(MAX_COMMAND_BYTES))[0] == messages.QUERY:
        answer = _run(messages.MessageReader(message[1]).string(), sessions)
        channel.send(messages.row_description([Column("answer", "TEXT")], [0], UTF8))
        channel.send(messages.data_row([msgspec.json.encode(answer)]))
        channel.send(messages.framed(b"C", messages.strings("SELECT 1")) + _READY)
        await channel.flush()


def _run(command: str, sessions: Collection[SqlSession]) -> list[Connection]:
    """Returns the connections that the command concerns, as they were before it."""
    action, _, id = command.partition(" ")
    if action not in (LIST, CANCEL, END):
        raise FatalError(f"this user may only send {LIST}, {CANCEL} and {END}", "42501")
    chosen = [each for each in sessions if action == LIST or id in (_id_of(each), f"{ANY_USER}-{each.pid}")]
    found = [_describe(each) for each in chosen]
    for session in chosen:
        if action == CANCEL:
            session.cancel()
        elif action == END:
            session.terminate("terminating connection due to administrator command")
    return found


def _id_of(session: SqlSession) -> str:
    return f"{session.user.account.id}-{session.pid}"


def _describe(session: SqlSession) -> Connection:
    now, block = time.monotonic(), session.transactions.block
    idle = IDLE if block is None else "idle in transaction (aborted)" if block.is_failed else "idle in transaction"
    return Connection(
        id=_id_of(session),
        pid=session.pid,
        user=session.user.account.name,
        database=session.settings.context.database,
        address=session.channel.address,
        application=session.settings["application_name"][:64],
        is_encrypted=session.channel.is_encrypted,
        age_ms=round((now - session.connected_at) * 1_000),
        state=ACTIVE if session.is_active else idle,
        state_ms=round((now - session.changed_at) * 1_000),
        statement=session.current_sql,
        transaction=block.txn.id if block and block.txn else "".join(session.transactions.interrupts.attempts[-1:]),
    )
