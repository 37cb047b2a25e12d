"""Accepts connections of PostgreSQL's protocol, logs them in, and opens their sessions in the nodes.

It also answers what these sessions ask of their SQL server, such as whether a user may still read (`_answer`).
"""

import asyncio
import itertools
import logging
import resource
import secrets
import signal
import time
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

from django.conf import settings

from monitoring.server.accounts.lockout import normalize_address
from monitoring.server.pgwire import admin_client, roles, startup, users
from monitoring.server.pgwire.activity import serve_admin
from monitoring.server.pgwire.admin_client import ADMIN_USER
from monitoring.server.pgwire.admission import LoginStage
from monitoring.server.pgwire.channel import FrontendChannel
from monitoring.server.pgwire.cumulative_views import CUMULATIVE_SETS, CumulativeViews
from monitoring.server.pgwire.links import Links
from monitoring.server.pgwire.relay import Relay
from monitoring.server.pgwire.revocation import Revoker
from monitoring.server.pgwire.statistics_views import StatisticsViews
from monitoring.server.pgwire.table_views import TableViews
from monitoring.server.state import follower
from nodes.hangs import send_heartbeat
from nodes.pgwire.errors import ClientDisconnected, FatalError
from txstore.config.data_dir import DataDirError
from txstore.config.tls import ServerCertificate
from txstore.errors import StoreError, Unavailable
from txstore.protocol import relay
from txstore.protocol.limits import MAX_SQL_CONNECTIONS
from txstore.protocol.relay import Account
from txstore.protocol.roles import FIRST_USER, check_signal

OPEN_TIMEOUT_S = 30.0  # for the nodes to tell a user's privileges, and again to open the session
LOOK_AGAIN_S = 0.2
CANCEL_TIMEOUT_S = 10.0
DISCOVERY_BEATS = 10  # it reads the addresses of the nodes again after this many heartbeats

log = logging.getLogger("txstore.pgwire")


class PgwireServer:
    """The SQL server of one process. Without a `certificate`, it offers no TLS.

    Each connection has a task until its session is open. From then on, its `Relay` serves it.
    """

    def __init__(self, certificate: ServerCertificate | None) -> None:
        self._certificate = certificate
        self._start_ms = round(time.time() * 1_000)
        self._requires_tls = settings.DATA_DIR.host() is not None
        self._tasks: dict[FrontendChannel, asyncio.Task[None]] = {}
        # Each connection needs a file descriptor. The soft limit is raised to the hard one, and those who have not
        # logged in may use only half of it.
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
        limit = min(MAX_SQL_CONNECTIONS, descriptors // 4)
        self._negotiating = LoginStage(limit, drops_oldest=True)
        self._authenticating = LoginStage(limit, drops_oldest=False)
        self._cancelling = WeakValueDictionary[str, asyncio.Lock]()  # by address
        self._links = Links(self._answer)
        self._statistics_views = StatisticsViews(self._links)
        self._table_views = TableViews(self._links)
        self._cumulative_views = CumulativeViews(self._links)

    async def serve(self, address: str, port: int) -> None:
        """Runs until SIGTERM or SIGINT. It then closes its links, upon which the nodes roll back the
        open transactions."""
        loop = asyncio.get_running_loop()
        stopping = asyncio.Event()
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, stopping.set)
        follower.start()  # keeps this host's copy of Django's users up to date
        listener = await loop.create_server(
            partial(FrontendChannel, self._on_opened), address, port, backlog=MAX_SQL_CONNECTIONS
        )
        revoking = asyncio.create_task(Revoker(self._links).run())
        beats = itertools.count()
        while not stopping.is_set():
            if next(beats) % DISCOVERY_BEATS == 0:
                with suppress(DataDirError, OSError):
                    self._links.configure(settings.DATA_DIR.client_options())
            self._links.beat()
            send_heartbeat()
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), relay.HEARTBEAT_S)
        listener.close()
        revoking.cancel()
        self._links.close()

    def _on_opened(self, channel: FrontendChannel) -> None:
        self._tasks[channel] = asyncio.create_task(self._run(channel))

    async def _run(self, channel: FrontendChannel) -> None:
        """Serves one connection until its session is open, and refuses it for any error that comes before."""
        try:
            await self._handle_startup(channel)
        except ClientDisconnected:
            pass
        except FatalError as error:
            channel.refuse(error)
        except StoreError as error:
            channel.refuse(FatalError(str(error), error.info.sqlstate))
        except Exception:
            log.exception("a connection ends because of a bug")
            message = "a bug in the SQL server, which its log describes, ends the connection; the outcome is unknown"
            channel.refuse(FatalError(message, "XX000"))
        finally:
            del self._tasks[channel]
            channel.close()

    async def _handle_startup(self, channel: FrontendChannel) -> None:
        """Serves a request to cancel, or the admin's log-in, or else logs a user in and opens the session."""
        with self._negotiating.holding(channel):
            channel.address = await startup.client_address(channel)
        with self._negotiating.holding(channel):  # now under the address that a load balancer has named
            tls = self._certificate.read() if self._certificate else None
            parameters = await startup.negotiate(channel, tls, self._requires_tls)
        with self._authenticating.holding(channel):
            if isinstance(parameters, startup.CancelRequest):
                await self._cancel(parameters.key, normalize_address(channel.address))
                return
            login = await startup.authenticate(channel, parameters, tls)
        if login.account.name == ADMIN_USER:
            await serve_admin(channel, self._links)
            return
        login = await self._with_privileges(channel, login)
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                while not await self._open_session(channel, login, parameters):
                    pass
        except TimeoutError:
            raise FatalError(f"no node has opened the session within {OPEN_TIMEOUT_S:.0f} seconds", "57P03") from None

    async def _with_privileges(self, channel: FrontendChannel, login: users.Login) -> users.Login:
        """Returns the log-in of a user who may read. If the nodes were too busy to tell that, it asks them again.

        Raises FatalError if the user may not read or no node answers at all, and Unavailable after OPEN_TIMEOUT_S.
        """
        account = login.account
        deadline = time.monotonic() + OPEN_TIMEOUT_S
        while account.is_unconfirmed and not account.may_read:
            since = time.monotonic()
            if since > deadline:
                raise Unavailable(account.unconfirmed_message)
            await self._links.choose()
            await asyncio.sleep(LOOK_AGAIN_S)
            present = await users.find_login(users.LOOKUPS, channel, account.name, since)
            account = startup.same_user(login, present, account.name).account
        if not account.may_read:
            message = f'the user "{account.name}" may not read the store'
            raise FatalError(message, "28000", "Grant it a privilege, or the permission txstore.connect.")
        return login._replace(account=account)

    async def _cancel(self, key: bytes, address: str) -> None:
        """Serves a CancelRequest with this key, which has come from `address`.

        A load balancer may send the request to another server than that of its session, so it may have to be passed on.
        """
        pid = int.from_bytes(key[:4], "big")
        if not secrets.compare_digest(key, admin_client.cancel_key(pid)):
            return
        if (session := self._links.find(pid)) is not None:
            session.cancel()
        else:
            # A key stays valid after its session has ended, so anybody who had one can make this server ask all the
            # others. Each address gets one such request at a time, so that it cannot occupy all threads.
            with suppress(StoreError, TimeoutError):  # the protocol has no answer
                async with asyncio.timeout(CANCEL_TIMEOUT_S), self._cancelling.setdefault(address, asyncio.Lock()):
                    await admin_client.signal(admin_client.AdminCommand.CANCEL, pid)

    async def _open_session(self, channel: FrontendChannel, login: users.Login, parameters: dict[str, str]) -> bool:
        """Opens a session in the best node. Returns False if that node has failed before it answered."""
        link = await self._links.choose()
        account = login.account
        self._admit(account)
        pid = 0
        while not pid or self._links.find(pid) is not None:
            pid = secrets.randbelow(2**31)
        database = parameters.get("database") or account.name
        endpoints = relay.Endpoints(channel.address, channel.server_address, channel.server_port, self._start_ms)
        initial_settings = startup.startup_settings(parameters)
        request = relay.Open(pid, account, database, initial_settings, admin_client.cancel_key(pid), endpoints)
        session = Relay(link, channel, request, login.session_version)
        try:
            return await session.is_answered
        except asyncio.CancelledError:
            session.close()
            raise

    def _admit(self, account: Account) -> None:
        """Raises FatalError if the user or this server has too many connections."""
        sessions = self._links.relays()
        if sum(session.account.id == account.id for session in sessions) >= users.MAX_CONNECTIONS:
            raise FatalError(f'the user "{account.name}" already has {users.MAX_CONNECTIONS} connections', "53300")
        if len(sessions) >= MAX_SQL_CONNECTIONS:
            raise FatalError(f"the server already has {MAX_SQL_CONNECTIONS} connections", "53300")

    async def _answer(self, question: relay.Question) -> object:
        """Returns the value of a session's call. txstore/protocol/relay.py describes each question."""
        match question:
            case relay.ReadCatalogs(user, request):
                return await self._links.client.on_behalf_of(user).submit(request, in_order=True)
            case relay.ConfirmOutput():
                return None
            case relay.ResetStatements():
                await self._cumulative_views.reset(question)
                return None
            case relay.ReadClusterRows(wanted) if wanted in CUMULATIVE_SETS:
                return await self._cumulative_views.answer(question)
            case relay.ReadClusterRows():
                return await self._statistics_views.answer(question)
            case relay.ReadTableRows(wanted, scope):
                return await self._table_views.answer(wanted, scope)
            case relay.CheckAccount(account):
                return await users.recheck(account)
            case relay.EditRoles(account):
                if (session := self._links.find(question.pid)) is None:
                    raise Unavailable("the client has gone, so nothing was changed")
                return await users.edit_roles(account, partial(roles.run, question, session))
            case relay.SignalBackend():
                return await self._signal(question)

    async def _signal(self, request: relay.SignalBackend) -> bool:
        """Serves pg_cancel_backend or pg_terminate_backend, here or on another server.

        Returns whether it has found the session. Raises BadRequest if the sender may not signal it.
        """
        if (session := self._links.find(request.pid)) is not None:
            _check_signal(request, FIRST_USER + session.account.id, session.account.is_superuser)
            if request.terminates:
                session.terminate()
            else:
                session.cancel()
            return True
        target = await admin_client.signal(admin_client.AdminCommand.LIST, request.pid, request.is_superuser)
        if target is None:
            return False
        _check_signal(request, target.role_id, target.is_superuser)
        action = admin_client.AdminCommand.END if request.terminates else admin_client.AdminCommand.CANCEL
        return await admin_client.signal(action, request.pid, request.is_superuser) is not None


def _check_signal(request: relay.SignalBackend, role_id: int, is_superuser: bool) -> None:
    """Raises PostgreSQL's error unless the sender may signal a session of this role."""
    if not request.is_superuser:
        check_signal(request.roles, role_id, is_superuser, request.terminates)
