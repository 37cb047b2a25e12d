"""Opens the sessions of this gateway, hands them what arrives from their SQL servers, and ends them.

Each SQL server has one *link* to this node, which carries batches of items for all its sessions
(txstore/protocol/relay.py). Each session runs as a task, and is known by its `pid`.

*Invariants*: an exception in a session ends only its connection. The sessions of an SQL server are rolled back if it
has gone, or sends no heartbeat for the longer of SILENT_MS and `interactive_idle_ms` (nodes/constants.py).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.constants import ORACLE_GROUP, SYSTEM_SHARD
from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.gateway import Gateway
from nodes.gateway.sessions import databases
from nodes.gateway.sessions.base.channel import Channel
from nodes.gateway.sessions.base.link import Link, SendBatch
from nodes.gateway.sessions.base.scheduler import RunQueue, Scheduler, log
from nodes.gateway.sessions.base.users import UserState
from nodes.gateway.sessions.handler import ProtocolHandler
from nodes.gateway.sessions.notifications import NotificationHub
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.requests import Requester
from nodes.messages import SessionsRequest, SessionsResponse
from nodes.pgwire import messages
from nodes.pgwire.errors import ClientDisconnected, FatalError
from txstore.errors import StoreError
from txstore.protocol import ids, relay
from txstore.protocol.roles import FIRST_USER

SILENT_MS = 10_000  # or `interactive_idle_ms`, if that is longer
DISCONNECT_GRACE_MS = 1_000  # a statement may still end for this long after its client has gone


class _Server:
    """Holds what this node has of one SQL server: its link, and the users and sessions on that link.

    `users` is keyed by the user's id, and `channels` and `sessions` by pid. A session has its channel before it is
    open.
    """

    def __init__(self, id: bytes, link: Link) -> None:
        self.id = id
        self.link = link
        self.heard_at = 0  # the tick of its last heartbeat
        self.users: dict[int, UserState] = {}
        self.channels: dict[int, Channel] = {}
        self.sessions: dict[int, SqlSession] = {}


class SessionManager:
    """Owns all SQL sessions of a node. The node calls `receive`, `on_lost`, `tick` and `stop`.

    A `connection` is any object that stands for one of the node's network connections.
    """

    def __init__(self, gateway: Gateway, on_progress: Callable[[], None]) -> None:
        self._gateway = gateway
        self._host = gateway.host
        self._servers: dict[bytes, _Server] = {}
        self._by_connection: dict[object, _Server] = {}
        self._scheduler = Scheduler(gateway.host.env, self._flush, on_progress)
        self._hub = NotificationHub(Requester(gateway, RunQueue(self._scheduler), 0))
        self._is_stopping = False
        self._is_leaving = False
        self._catalog_version = 0  # the last one in which the sessions' databases were looked up
        gateway.handlers[SessionsRequest] = self._on_sessions_request

    def receive(self, connection: object, items: list[Any], send_batch: SendBatch) -> None:
        """Takes a batch of `relay.ToNode`. `send_batch` answers on the same connection. No session runs within this
        call.
        """
        for item in items:
            server = self._by_connection.get(connection)
            if server is not None and type(item) is relay.Input:
                if (channel := server.channels.get(item.pid)) is not None:
                    channel.on_input(item.data, item.taken)
            elif type(item) is relay.Heartbeat:
                server = server or self._attach(connection, item.link, send_batch)
                self._on_heartbeat(server)
            elif server is not None and type(item) is relay.Detach:
                self._detach(connection)
            elif server is not None:
                self._on_item(server, item)

    def on_lost(self, connection: object) -> None:
        """Ends the sessions of a connection that has closed."""
        if (server := self._by_connection.pop(connection, None)) is not None:
            self._drop(server)

    def tick(self, is_leaving: bool) -> None:
        """Ends the sessions of silent SQL servers. `is_leaving` says whether this node is leaving the cluster."""
        if is_leaving and not self._is_leaving:
            self._drain()
        self._is_leaving = is_leaving
        if self._gateway.catalog.version != self._catalog_version:
            self._end_without_database()
        silent_ticks = max(SILENT_MS, self._host.constants.interactive_idle_ms) // TICK_MS
        for server in list(self._servers.values()):
            if self._host.now - server.heard_at <= silent_ticks:
                continue
            if server.link.send_batch is None:  # no new connection has taken the link over
                self._drop(server)
            else:
                server.heard_at = self._host.now
                self._terminate(server, "the SQL server was silent for too long")
                server.link.fail_calls()

    def send_states(self) -> None:
        """Sends this node's state to the SQL servers at once, because it is too busy to read their heartbeats."""
        for server in self._servers.values():
            server.link.send(self._state())
        self._flush()

    def stop(self) -> None:
        """Ends all sessions before the node stops. A commit that is under way still gets its answer."""
        self._is_stopping = True
        for server in self._servers.values():
            self._on_heartbeat(server)
            self._terminate(server, f"terminating connection because n{self._host.node} stops")

    def _drain(self) -> None:
        """Ends each open session after its transaction, because this node leaves the cluster.

        Sessions that open later stay until the node ends. An SQL server chooses a leaving node only if it has no better
        one.
        """
        for server in self._servers.values():
            self._on_heartbeat(server)  # its batch has the new list of nodes, which shows this one as leaving
            for session in server.sessions.values():
                session.terminate_when_idle(f"terminating connection because n{self._host.node} leaves the cluster")

    # -- databases

    def _on_sessions_request(self, sender: int, request: SessionsRequest) -> None:
        """Tells a gateway that drops or renames a database which sessions this node has in it."""
        roles: list[int] = []
        for session in self._sessions():
            if session.settings.context.database == request.database:
                role = FIRST_USER + session.user.account.id
                roles.append(role)
                if role in request.ended_roles:
                    session.terminate(relay.ADMIN_COMMAND)
        self._host.send(sender, GATEWAY, SessionsResponse(request.request_id, roles))

    def _end_without_database(self) -> None:
        """Ends the sessions that have begun while their database was being dropped or renamed."""
        self._catalog_version = self._gateway.catalog.version
        for session in self._sessions():
            if not databases.exists(self._gateway, session.settings.context):
                session.terminate("terminating connection because its database was dropped or renamed")

    def _sessions(self) -> list[SqlSession]:
        return [session for server in self._servers.values() for session in server.sessions.values()]

    # -- links

    def _attach(self, connection: object, id: bytes, send_batch: SendBatch) -> _Server:
        """Makes a connection carry the link with this id, which is new or has been detached."""
        server = self._by_connection[connection] = self._servers.setdefault(id, _Server(id, Link(self._scheduler)))
        server.link.send_batch = send_batch
        return server

    def _detach(self, connection: object) -> None:
        """Confirms that a link leaves its connection. The sessions stay, and wait for the next connection."""
        link = self._by_connection.pop(connection).link
        link.send(relay.Detach())
        link.flush()
        link.send_batch = None

    def _on_heartbeat(self, server: _Server) -> None:
        """Notes that the SQL server is alive, and sends it this node's state."""
        server.heard_at = self._host.now
        server.link.send(self._state())

    def _state(self) -> relay.NodeState:
        host = self._host
        is_ready = host.is_ready and not self._is_stopping
        return relay.NodeState(is_ready, host.leader_of(SYSTEM_SHARD) > 0, host.leader_of(ORACLE_GROUP) == host.node)

    def _flush(self) -> None:
        for server in self._servers.values():
            server.link.flush()

    def _drop(self, server: _Server) -> None:
        """Forgets an SQL server, and ends its sessions without a message to their clients."""
        self._servers.pop(server.id, None)
        server.link.close()
        for pid in list(server.channels):
            self._disconnect(server, pid, grace_ms=0)

    def _on_item(self, server: _Server, item: Any) -> None:
        if isinstance(item, relay.Open):
            self._open(server, item)
        elif isinstance(item, relay.Answer):
            server.link.on_answer(item)
        elif isinstance(item, relay.ListSessions):
            server.link.send(relay.SessionList({pid: session.state() for pid, session in server.sessions.items()}))
        elif isinstance(item, relay.Disconnect):
            self._disconnect(server, item.pid, DISCONNECT_GRACE_MS)
        elif (session := server.sessions.get(item.pid)) is not None:
            if isinstance(item, relay.Cancel):
                session.cancel()
            else:  # only Terminate is left
                session.terminate(item.reason)

    # -- sessions

    def _open(self, server: _Server, request: relay.Open) -> None:
        """Starts the task of a new session. It ignores a request with an invalid user, or with a pid that is in use."""
        account = request.account
        if not 0 < account.id <= ids.MAX_USER or request.pid in server.channels:
            return
        if account.id not in server.users:
            backlog = partial(self._gateway.backlog_of, account.id)
            tasks = RunQueue(self._scheduler)
            server.users[account.id] = UserState(account, server.link, tasks, self._memory_bytes, backlog)
        user = server.users[account.id]
        user.update(account)
        server.channels[request.pid] = Channel(server.link, request.pid)
        user.tasks.spawn(self._run(server, user, request))

    async def _run(self, server: _Server, user: UserState, request: relay.Open) -> None:
        """Runs one session, as its task.

        However the session ends, this cleans up, and sends the client any fatal error.
        """
        channel = server.channels[request.pid]
        fatal: FatalError | None = None
        try:
            session = await self._open_session(server, user, channel, request)
            await ProtocolHandler(channel, session).run()
        except ClientDisconnected:
            pass
        except FatalError as error:
            fatal = error
        except StoreError as refusal:
            fatal = FatalError(str(refusal), refusal.info.sqlstate)
        except Exception:
            log.exception("a session ends because of a bug")
            message = f"a bug, which the log of n{self._host.node} describes, ends the connection"
            fatal = FatalError(f"{message}; the outcome is unknown", "XX000")
        try:
            if (opened := server.sessions.pop(request.pid, None)) is not None:
                await opened.close()
        finally:
            del server.channels[request.pid]
            if fatal is not None:
                channel.send(messages.error_response(fatal.fields))
            channel.close()

    async def _open_session(
        self, server: _Server, user: UserState, channel: Channel, request: relay.Open
    ) -> SqlSession:
        try:
            database = await databases.find(self._gateway, request.database)
            session = server.sessions[request.pid] = SqlSession(user, request.pid, channel, self._hub, database)
            session.runner.connect(request.endpoints)
            session.start(database, request.settings)
        except (FatalError, StoreError) as error:
            server.link.send(relay.Refused(request.pid, str(error)))
            raise
        channel.send(messages.framed(b"K", request.cancel_key))  # BackendKeyData
        return session

    def _disconnect(self, server: _Server, pid: int, grace_ms: int) -> None:
        """Tells a session that its client has gone. A statement that still runs after `grace_ms` is cancelled."""
        if (channel := server.channels.get(pid)) is not None:
            channel.on_disconnected()
            self._host.env.call_later(grace_ms, partial(_abandon, server, pid))

    def _terminate(self, server: _Server, reason: str) -> None:
        for session in server.sessions.values():
            session.terminate(reason)

    def _memory_bytes(self) -> int:
        return sum([user.memory_bytes for server in self._servers.values() for user in server.users.values()])


def _abandon(server: _Server, pid: int) -> None:
    if (session := server.sessions.get(pid)) is not None:
        session.transactions.interrupts.abandon()
