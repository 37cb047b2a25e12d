"""Lets Django's admin list this SQL server's connections, and cancel or end one.

As with PgBouncer's console, the web server logs in under a reserved name, and sends commands instead of SQL. The
password is derived from the key that all hosts share. So this works without a majority of the nodes, and without the
database of users. admin_client.py is the other side.

*Invariant*: this log-in gets no session, so it cannot reach the store.
"""

import time

import msgspec

from monitoring.server.pgwire.admin_client import ANY_USER, AdminCommand, Connection
from monitoring.server.pgwire.channel import FrontendChannel
from monitoring.server.pgwire.links import Links
from monitoring.server.pgwire.relay import Relay
from nodes.pgwire import messages
from nodes.pgwire.encodings import UTF8
from nodes.pgwire.errors import FatalError
from txstore.protocol.relay import SessionState
from txstore.protocol.requests import Column
from txstore.protocol.roles import FIRST_USER

MAX_COMMAND_BYTES = 100
UNKNOWN = SessionState("unknown")  # its node has not answered
_READY = messages.framed(b"Z", b"I")  # ReadyForQuery


async def serve_admin(channel: FrontendChannel, links: Links) -> None:
    """Serves the reserved log-in until it sends anything but a Query. Each answer is one row with one value in JSON."""
    channel.send(messages.framed(b"S", messages.strings("client_encoding", "UTF8")) + _READY)
    await channel.flush()
    while (message := await channel.message(MAX_COMMAND_BYTES))[0] == messages.QUERY:
        answer = await _run(messages.MessageReader(message[1]).string(), links)
        channel.send(messages.row_description([Column("answer", "TEXT")], [0], UTF8))
        channel.send(messages.data_row([msgspec.json.encode(answer)]))
        channel.send(messages.framed(b"C", messages.strings("SELECT 1")) + _READY)
        await channel.flush()


async def _run(command: str, links: Links) -> list[Connection]:
    """Runs "list [ID]", "cancel ID" or "end ID". Returns the connections that it concerns, as they were."""
    action, _, id = command.partition(" ")
    if action not in (AdminCommand.LIST, AdminCommand.CANCEL, AdminCommand.END):
        raise FatalError(
            f"this user may only send {AdminCommand.LIST}, {AdminCommand.CANCEL} and {AdminCommand.END}", "42501"
        )
    chosen = [
        session
        for session in links.relays()
        if command.strip() == AdminCommand.LIST or id in (_id_of(session), f"{ANY_USER}-{session.pid}")
    ]
    connections = await describe(chosen, links)
    for session in chosen:
        if action == AdminCommand.CANCEL:
            session.cancel()
        elif action == AdminCommand.END:
            session.terminate()
    return connections


async def describe(sessions: list[Relay], links: Links) -> list[Connection]:
    """Asks the nodes of these sessions for their states, and returns their connections."""
    states = await links.states_of(sessions)
    return [_describe(session, states.get(session.pid, UNKNOWN)) for session in sessions]


def _id_of(session: Relay) -> str:
    """Returns the id of a connection, which consists of its user's id and its pid."""
    return f"{session.account.id}-{session.pid}"


def _describe(session: Relay, state: SessionState) -> Connection:
    return Connection(
        id=_id_of(session),
        pid=session.pid,
        user=session.account.name,
        role_id=FIRST_USER + session.account.id,
        is_superuser=session.account.is_superuser,
        port=session.port,
        connected_ms=session.connected_ms,
        database=session.database,
        node=session.link.node.node,
        address=session.address,
        is_encrypted=session.is_encrypted,
        age_ms=round((time.monotonic() - session.connected_at) * 1_000),
        **msgspec.structs.asdict(state),
    )
