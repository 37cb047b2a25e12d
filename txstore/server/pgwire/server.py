"""Accepts connections, and runs each from its log-in to its end.

*Invariant*: connections that have not logged in are few and short-lived. The address that has most of them loses one
when another arrives.
"""

import asyncio
import itertools
import logging
import resource
import secrets
import signal
import sys
from collections import Counter
from contextlib import suppress
from weakref import WeakValueDictionary

from django.conf import settings

from txstore.client.aio import AsyncCluster
from txstore.errors import StoreError, Unavailable
from txstore.protocol.requests import DatabaseInfo
from txstore.server.accounts.lockout import normalize_address
from txstore.server.config.data_dir import DataDirError
from txstore.server.config.tls import ServerCertificate
from txstore.server.pgwire import admin_client, users
from txstore.server.pgwire.activity import serve_admin
from txstore.server.pgwire.admin_client import ADMIN_USER
from txstore.server.pgwire.databases import Databases, apply_defaults
from txstore.server.pgwire.errors import FatalError
from txstore.server.pgwire.handler import ProtocolHandler
from txstore.server.pgwire.notifications import NotificationHub
from txstore.server.pgwire.session import SqlSession
from txstore.server.pgwire.users import Account, UserState
from txstore.server.pgwire.wire import messages, startup
from txstore.server.pgwire.wire.channel import ClientDisconnected, FrontendChannel
from txstore.server.state import follower

ROLE_CHECK_MS = 3_000
MAX_CONNECTIONS, MAX_UNAUTHENTICATED = 4_000, 256
LOGIN_TIMEOUT_S = 10.0
DISCONNECT_GRACE_S = 1.0  # a statement may still end for this long after its client has gone
NODE_CONNECTIONS = 2 * MAX_CONNECTIONS  # to each node: a session's statement must never wait for one, nor its heartbeat
DISCOVERY_INTERVAL_S = 5.0  # for nodes that have joined or left
SHUTDOWN_TIMEOUT_S = 3.0
# The event loop waits this long for a thread that converts, after each of its system calls.
GIL_SWITCH_INTERVAL_S = 0.001

log = logging.getLogger("txstore.pgwire")


class PgwireServer:
    def __init__(self, certificate: ServerCertificate | None) -> None:
        self._certificate = certificate
        self._requires_tls = settings.DATA_DIR.host() is not None
        self._tasks: dict[FrontendChannel, asyncio.Task[None]] = {}
        # The connections that have not logged in, and their addresses.
        self._unauthenticated: dict[FrontendChannel, str] = {}
        self._sessions: dict[bytes, SqlSession] = {}  # by the key that cancels their statements
        self._cancelling = WeakValueDictionary[str, asyncio.Lock]()  # by address
        self._users: dict[int, UserState] = {}
        self._options: dict[str, object] = {}
        self._cluster: AsyncCluster | None = None
        self._has_cluster = False
        self._session_numbers = itertools.count(1)
        self._hub = NotificationHub(lambda: self._client(0))
        self._databases = Databases(lambda: self._client(0), self._sessions.values())

    async def serve(self, address: str, port: int) -> None:
        """Runs until SIGTERM or SIGINT, and then rolls back the open transactions."""
        loop, stopping = asyncio.get_running_loop(), asyncio.Event()
        sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, stopping.set)
        follower.start()
        listener = await loop.create_server(lambda: FrontendChannel(self._on_opened), address, port, backlog=1_024)
        while not stopping.is_set():
            self._find_nodes()
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), DISCOVERY_INTERVAL_S)
        listener.close()
        for channel in list(self._tasks):
            channel.close()
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=SHUTDOWN_TIMEOUT_S)

    def _find_nodes(self) -> None:
        """An open transaction keeps using the former client."""
        with suppress(DataDirError, OSError):
            if (options := settings.DATA_DIR.client_options()) not in ({}, self._options):
                self._cluster = AsyncCluster.connect(**options, max_connections=NODE_CONNECTIONS)
                self._options = options

    def _client(self, user: int) -> AsyncCluster:
        if self._cluster is None:
            raise Unavailable("this data directory has no cluster yet")
        return self._cluster.on_behalf_of(user)

    def _on_opened(self, channel: FrontendChannel) -> None:
        self._unauthenticated[channel] = normalize_address(channel.address)
        self._tasks[channel] = asyncio.create_task(self._run(channel))
        if len(self._unauthenticated) > MAX_UNAUTHENTICATED:
            ((busiest, _),) = Counter(self._unauthenticated.values()).most_common(1)
            oldest = next(each for each, address in self._unauthenticated.items() if address == busiest)
            del self._unauthenticated[oldest]
            oldest.close()
            asyncio.get_running_loop().call_soon(self._tasks[oldest].cancel)  # after the task has begun

    async def _run(self, channel: FrontendChannel) -> None:
        try:
            await self._handle_startup(channel)
        except (ClientDisconnected, TimeoutError):
            pass
        except FatalError as error:
            channel.send(messages.error_response(error.fields))
        except StoreError as error:
            channel.send(messages.error_response(FatalError(str(error), error.info.sqlstate).fields))
        except Exception:
            log.exception("a connection ends because of a bug")
            message = "a bug in the SQL server, which its log describes, ends the connection; the outcome is unknown"
            channel.send(messages.error_response(FatalError(message, "XX000").fields))
        finally:
            self._unauthenticated.pop(channel, None)
            del self._tasks[channel]
            channel.close()

    async def _handle_startup(self, channel: FrontendChannel) -> None:
        async with asyncio.timeout(LOGIN_TIMEOUT_S):
            channel.address = await startup.client_address(channel)
            if channel in self._unauthenticated:
                self._unauthenticated[channel] = normalize_address(channel.address)
            tls = self._certificate and self._certificate.read()
            parameters = await startup.negotiate(channel, tls, self._requires_tls)
            if isinstance(parameters, startup.CancelRequest):
                await self._cancel(parameters.key, normalize_address(channel.address))
                return
            account = await startup.authenticate(channel, parameters, tls)
            if account.name == ADMIN_USER:
                await serve_admin(channel, self._sessions.values())
                return
            await self._require_cluster()
            database = await self._databases.find(parameters.get("database") or account.name)
        self._unauthenticated.pop(channel, None)
        await self._run_session(channel, self._admit(account), database, startup.startup_settings(parameters))

    async def _cancel(self, key: bytes, address: str) -> None:
        """A load balancer may send the request to another server than that of its session."""
        pid = int.from_bytes(key[:4], "big")
        if key in self._sessions:
            self._sessions[key].cancel()
        elif secrets.compare_digest(key, admin_client.cancel_key(pid)):
            # A key outlives its session, so its holder must not be able to crowd out the others.
            async with self._cancelling.setdefault(address, asyncio.Lock()):
                with suppress(StoreError):  # the protocol has no answer
                    await admin_client.signal(admin_client.CANCEL, pid)

    async def _require_cluster(self) -> None:
        """Refuses sessions until the cluster has been bootstrapped."""
        if not self._has_cluster:
            status = await self._client(0).status(wide=False, timeout=LOGIN_TIMEOUT_S / 2)
            self._has_cluster = bool(status["cluster_id"])
        if not self._has_cluster:
            raise FatalError("the cluster is starting", "57P03")

    def _admit(self, account: Account) -> UserState:
        user = self._users.setdefault(account.id, UserState(account))
        user.update(account)
        if len(user.sessions) >= users.MAX_CONNECTIONS:
            raise FatalError(f'the user "{account.name}" already has {users.MAX_CONNECTIONS} connections', "53300")
        if len(self._sessions) >= MAX_CONNECTIONS:
            raise FatalError(f"the server already has {MAX_CONNECTIONS} connections", "53300")
        return user

    async def _run_session(
        self, channel: FrontendChannel, user: UserState, database: DatabaseInfo, options: dict[str, str]
    ) -> None:
        pid = 0
        while not pid or any(pid in other.sessions for other in self._users.values()):
            pid = secrets.randbelow(2**31)
        key = admin_client.cancel_key(pid)
        number = next(self._session_numbers)
        session = SqlSession(
            user,
            pid,
            channel,
            lambda: self._client(user.account.id).for_session(number),
            self._hub,
            self._databases,
            database,
        )
        apply_defaults(session, database)
        for name, value in (*user.account.settings, *options.items()):
            session.settings.set_initial(name, value)
        if user.account.granted or not user.account.may_write or session.settings.context.role:
            with suppress(Unavailable):  # each statement is checked anyway
                await session.transactions.check_role(ROLE_CHECK_MS)
        channel.send(messages.framed(b"K", key))
        loop, abandon = asyncio.get_running_loop(), session.transactions.interrupts.abandon
        channel.on_closed = lambda: loop.call_later(DISCONNECT_GRACE_S, abandon)
        self._sessions[key] = user.sessions[pid] = session
        try:
            await ProtocolHandler(channel, session).run()
        finally:
            del self._sessions[key]
            try:
                await session.close()
            finally:
                del user.sessions[pid]
