"""Accepts connections, and runs each from its log-in to its end.

*Invariant*: connections that have not logged in are few and short-lived. The address that has most of them loses one
when another arrives.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import secrets
import signal
import sys
from collections import Counter
from contextlib import suppress

from django.conf import settings

from txstore.client.aio import Cluster
from txstore.errors import StoreError, Unavailable
from txstore.server.accounts.attempts import caller_at
from txstore.server.config.home import HomeError
from txstore.server.pgwire import users
from txstore.server.pgwire.conversation import Conversation
from txstore.server.pgwire.errors import Fatal
from txstore.server.pgwire.session import Session
from txstore.server.pgwire.statements.listening import Hub
from txstore.server.pgwire.users import Account, User
from txstore.server.pgwire.wire import messages, startup
from txstore.server.pgwire.wire.channel import Channel, Closed
from txstore.server.pgwire.wire.tls import Tls

MOST_CONNECTIONS, MAX_STRANGERS = 4_000, 256
LOG_IN_S = 10.0
ABANDONED_S = 1.0  # a statement may still end for this long after its client has gone
NODE_CONNECTIONS = 512  # to each node
LOOK_EVERY_S = 5.0  # for nodes that have joined or left
STOP_S = 3.0
SWITCH_S = 0.001  # the event loop waits this long for a thread that converts, after each of its system calls

log = logging.getLogger("txstore.server.pgwire")


class Server:
    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._tasks: dict[Channel, asyncio.Task[None]] = {}
        self._strangers: dict[Channel, str] = {}  # the connections that have not logged in, and their addresses
        self._sessions: dict[bytes, Session] = {}  # by the key that cancels their statements
        self._users: dict[int, User] = {}
        self._addresses: list[str] = []
        self._cluster: Cluster | None = None
        self._is_upgraded = False
        self._hub = Hub(lambda: self._client(0))

    async def serve(self, address: str, port: int) -> None:
        """Runs until SIGTERM or SIGINT, and then rolls back the open transactions."""
        loop, stopping = asyncio.get_running_loop(), asyncio.Event()
        sys.setswitchinterval(SWITCH_S)
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopping.set)
        listener = await loop.create_server(lambda: Channel(self._on_opened), address, port, backlog=1_024)
        while not stopping.is_set():
            self._find_nodes()
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), LOOK_EVERY_S)
        listener.close()
        for channel in list(self._tasks):
            channel.close()
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=STOP_S)

    def _find_nodes(self) -> None:
        """An open transaction keeps using the former client."""
        with suppress(HomeError, OSError):
            if (addresses := settings.HOME.node_addresses()) not in ([], self._addresses):
                secret = settings.HOME.cluster_secret_file
                self._cluster = Cluster.connect(",".join(addresses), secret=secret, max_connections=NODE_CONNECTIONS)
                self._addresses = addresses

    def _client(self, user: int) -> Cluster:
        if self._cluster is None:
            raise Unavailable("this home has no cluster yet")
        return self._cluster.on_behalf_of(user)

    def _on_opened(self, channel: Channel) -> None:
        self._strangers[channel] = caller_at(channel.address)
        self._tasks[channel] = asyncio.create_task(self._run(channel))
        if len(self._strangers) > MAX_STRANGERS:
            ((greediest, _),) = Counter(self._strangers.values()).most_common(1)
            oldest = next(each for each, address in self._strangers.items() if address == greediest)
            del self._strangers[oldest]
            oldest.close()
            asyncio.get_running_loop().call_soon(self._tasks[oldest].cancel)  # after the task has begun

    async def _run(self, channel: Channel) -> None:
        try:
            await self._greet(channel)
        except (Closed, TimeoutError):
            pass
        except Fatal as error:
            channel.send(messages.error(error.fields))
        except StoreError as error:
            channel.send(messages.error(Fatal(str(error), error.info.sqlstate).fields))
        except Exception:
            log.exception("a connection ends because of a bug")
            words = "a bug in the SQL server, which its log describes, ends the connection; the outcome is unknown"
            channel.send(messages.error(Fatal(words, "XX000").fields))
        finally:
            self._strangers.pop(channel, None)
            del self._tasks[channel]
            channel.close()

    async def _greet(self, channel: Channel) -> None:
        async with asyncio.timeout(LOG_IN_S):
            parameters = await startup.first_words(channel, self._tls)
            if isinstance(parameters, startup.Cancellation):
                if parameters.key in self._sessions:
                    self._sessions[parameters.key].cancel()
                return
            account = await startup.log_in(channel, parameters, self._tls)
            await self._require_upgrade()
        self._strangers.pop(channel, None)
        await self._converse(channel, self._admit(account), startup.settings_in(parameters))

    async def _require_upgrade(self) -> None:
        """A node of version 0.2 would take the texts of parameters for values."""
        if not self._is_upgraded:
            self._is_upgraded = bool((await self._client(0).status(wide=False, timeout=LOG_IN_S / 2)).get("upgraded"))
        if not self._is_upgraded:
            raise Fatal("the cluster is starting, or not all of its nodes run this version of txstore yet", "57P03")

    def _admit(self, account: Account) -> User:
        user = self._users.setdefault(account.id, User(account))
        user.update(account)
        if len(user.sessions) >= users.MOST_CONNECTIONS:
            raise Fatal(f'the user "{account.name}" already has {users.MOST_CONNECTIONS} connections', "53300")
        if len(self._sessions) >= MOST_CONNECTIONS:
            raise Fatal(f"the server already has {MOST_CONNECTIONS} connections", "53300")
        return user

    async def _converse(self, channel: Channel, user: User, given: dict[str, str]) -> None:
        number = 0
        while not number or number in user.sessions:
            number = secrets.randbelow(2**31)
        key = number.to_bytes(4, "big") + secrets.token_bytes(4)
        session = Session(user, number, channel, lambda: self._client(user.account.id), self._hub)
        for name, value in given.items():
            session.settings.start_with(name, value)
        channel.send(messages.framed(b"K", key))
        loop, abandon = asyncio.get_running_loop(), session.transactions.interrupts.abandon
        channel.on_closed = lambda: loop.call_later(ABANDONED_S, abandon)
        self._sessions[key] = user.sessions[number] = session
        try:
            await Conversation(channel, session).run()
        finally:
            del self._sessions[key]
            try:
                await session.close()
            finally:
                del user.sessions[number]
