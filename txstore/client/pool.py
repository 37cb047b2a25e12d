"""Pools a client's connections, and sends each question over one of them.

A call that is sent over a dead connection has an unknown outcome, so the pool checks a connection before it lends it.
It discards the connection if the node has closed it, or if the credential file has changed since the handshake (nodes
will stop accepting the old secret). If it was idle for PROBE_AFTER_S or its node is suspect, the pool first asks for
the node's status, which finds a frozen node before that node receives a call that it could run later.

A connection that was idle for `idle_s` is closed when another one to its node is returned. A forked child closes its
copies of the sockets and starts with an empty pool; the parent is not affected.

*Invariants*: a connection is either idle or used by one call. It is closed if it failed or may still deliver an
unwanted answer. When it breaks, the node's idle connections are closed too. At most `connections` are open per node.
"""

from __future__ import annotations

import itertools
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from txstore.client.admission import Admission, NodeDown
from txstore.client.connection import Connection
from txstore.client.exchange import Answer, Exchange, GivesUp, Lost, NotSent
from txstore.client.health import ANY, Candidates, Health
from txstore.client.surroundings import Address, Deadline, Surroundings
from txstore.errors import BadRequest, StoreError, TooLarge
from txstore.protocol.capabilities import can_answer
from txstore.protocol.credentials import Credential
from txstore.protocol.frames import FrameError
from txstore.protocol.messages import AskStatus, Done, Failed, FromClient, StatusIs
from txstore.protocol.priority import Ages

PROBE_AFTER_S = 0.5


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits the `connections` per node, their idle time, and the time to connect and authenticate."""

    connections: int = 64
    idle_s: float = 60.0
    connect_s: float = 1.0

    def __post_init__(self) -> None:
        if self.connections < 1 or not (self.idle_s > 0 and self.connect_s > 0):
            raise ValueError(f"connections and times must be above 0: {self}")


class Pool:
    """Holds connections to the nodes at `addresses`. It is thread-safe, and safe to fork at any time."""

    def __init__(
        self, addresses: Sequence[Address], credential: Credential, surroundings: Surroundings, limits: Limits
    ) -> None:
        self.surroundings = surroundings
        self._addresses = list(addresses)
        self._credential = credential
        self._limits = limits
        self._numbers = itertools.count(1)
        self._node_of: dict[int, int] = {}  # node number from the handshake -> index of its address
        self._begin()
        _pools.add(self)

    def _begin(self) -> None:
        """Resets the pool to its empty state."""
        count = len(self._addresses)
        self._health = Health(count, self.surroundings)
        self._admission = Admission(count, self._limits.connections, self.surroundings.turn)
        self._lock = threading.Lock()
        self._idle: list[deque[tuple[float, Connection]]] = [deque() for _ in range(count)]
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()

    @property
    def ages(self) -> Ages:
        return Ages(self._credential.read())

    def candidates(self, number: int = 0) -> Candidates:
        """Returns the nodes for one call to try, beginning with node `number` if its address is known."""
        return self._health.candidates(self._node_of.get(number, ANY))

    def gateways(self) -> Candidates:
        """Returns the nodes for a transaction or read to try, beginning with the recommended gateway."""
        return self._health.gateways()

    def in_order(self) -> Candidates:
        return self._health.in_order()

    async def ask(
        self,
        candidates: Candidates,
        question: Callable[[int], FromClient],
        answer: type[Answer],
        begin: Deadline,
        until: Deadline,
        gives_up: GivesUp,
    ) -> tuple[Answer | Failed, str]:
        """Pops the next candidate and sends it a question. Returns the answer, and the attempt's id or "".

        `question(number)` builds the message once a connection is ready. Raises NodeDown if there is none by `begin`,
        and the errors of `Exchange.run`.
        """
        if self.surroundings.is_elsewhere():
            self.forget()
        admission = self._admission
        node = await admission.enter(candidates.next(), begin)
        try:
            connection = await self._connected(node, begin)
            return await self._put(node, connection, question, answer, until, gives_up)
        finally:
            admission.leave(node)

    def close(self) -> None:
        """Closes the idle connections and refuses waiting calls. A busy connection closes when its call ends."""
        if self.surroundings.is_elsewhere():
            self.forget()
        self._admission.close()
        for node in range(len(self._addresses)):
            self._close_idle(node)

    def forget(self) -> None:
        """Abandons all connections, because they belong to another process or event loop."""
        abandoned, is_closed = list(self._open), self._admission.is_closed
        self._begin()
        self._admission.is_closed = is_closed
        for connection in abandoned:
            connection.abandon()

    async def _put(
        self,
        node: int,
        connection: Connection,
        question: Callable[[int], FromClient],
        answer: type[Answer],
        until: Deadline,
        gives_up: GivesUp,
    ) -> tuple[Answer | Failed, str]:
        """Runs one exchange, and then returns the connection to the pool or closes it."""

        def silent(named: str) -> bool:
            self._health.suspect(node)
            return gives_up(named)

        is_reusable = False
        try:
            message = question(next(self._numbers))
            if connection.vocabulary is not None and not can_answer(connection.vocabulary.from_clients, message):
                raise NodeDown(f"n{connection.number} runs a version of txstore that lacks this call; upgrade it")
            exchange = Exchange(connection, message)
            reply = await exchange.run(answer, until, silent)
            self._health.clear(node)
            if isinstance(reply, Done):
                self._health.advise(node, self._node_of.get(reply.gateway, ANY))
            is_reusable = exchange.is_reusable
        except (BadRequest, TooLarge, NodeDown):
            is_reusable = True
            raise
        except (NotSent, Lost) as error:
            self._blame(node, error)
            raise
        finally:  # after a cancellation the node is not suspect, but its answer may still arrive
            self._keep(node, connection) if is_reusable else connection.close()
        return reply, exchange.named

    async def _connected(self, node: int, deadline: Deadline) -> Connection:
        """Returns a checked idle connection or a new one. Raises NodeDown if neither is available in time."""
        with self._lock:
            lent = self._idle[node].pop() if self._idle[node] else None
        if lent is not None:
            since, connection = lent
            if connection.secrets != self._credential.read():
                connection.close()
            elif not connection.is_idle():
                connection.close()
                self._close_idle(node)
            elif not self._is_doubtful(node, since) or await self._is_alive(node, connection, deadline):
                return connection
        return await self._dialled(node, deadline)

    async def _dialled(self, node: int, deadline: Deadline) -> Connection:
        address, seconds = self._addresses[node], self._seconds(deadline)
        try:
            secrets, role = self._credential.read(), self._credential.role
            connection = await Connection.open(self.surroundings, address, secrets, seconds, role)
        except (OSError, FrameError) as error:
            self._health.suspect(node)
            raise NodeDown("{}:{}: {}".format(*address, error)) from error
        except StoreError:
            self._health.suspect(node)
            raise
        self._open.add(connection)
        self._node_of[connection.number] = node
        self._health.clear(node)
        return connection

    def _is_doubtful(self, node: int, since: float) -> bool:
        return self._health.is_suspect(node) or self.surroundings.now() - since > PROBE_AFTER_S

    async def _is_alive(self, node: int, connection: Connection, deadline: Deadline) -> bool:
        """Probes the node. Returns False if the connection is broken, and raises NodeDown if the node is silent."""
        probe, is_alive = Exchange(connection, AskStatus(next(self._numbers))), False
        until = Deadline(self.surroundings, self._seconds(deadline))
        try:
            await probe.run(StatusIs, until, lambda named: True)
            self._health.clear(node)
            is_alive = True
        except (NotSent, Lost) as error:
            self._blame(node, error)
            if isinstance(error, Lost) and error.silent:
                raise NodeDown(str(error)) from error
        finally:
            if not is_alive:
                connection.close()
        return is_alive

    def _seconds(self, deadline: Deadline) -> float:
        seconds = min(deadline.left(), self._limits.connect_s)
        if seconds <= 0:
            raise NodeDown("no time is left")
        return seconds

    def _keep(self, node: int, connection: Connection) -> None:
        """Returns a reusable connection to the pool, and closes those that have been idle for too long."""
        now = self.surroundings.now()
        closing: list[tuple[float, Connection]] = []
        with self._lock:
            idle = self._idle[node]
            (closing if self._admission.is_closed else idle).append((now, connection))
            while idle and now - idle[0][0] > self._limits.idle_s:
                closing.append(idle.popleft())
        for _, each in closing:
            each.close()

    def _blame(self, node: int, error: NotSent | Lost) -> None:
        """Marks the node as suspect. If the connection broke, closes the idle ones, which probably broke too."""
        self._health.suspect(node)
        if isinstance(error, NotSent) or not error.silent:
            self._close_idle(node)

    def _close_idle(self, node: int) -> None:
        with self._lock:
            idle, self._idle[node] = self._idle[node], deque()
        for _, connection in idle:
            connection.close()


_pools: weakref.WeakSet[Pool] = weakref.WeakSet()


def _forget_all() -> None:
    for pool in list(_pools):
        pool.forget()


os.register_at_fork(after_in_child=_forget_all)
