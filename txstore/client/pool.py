"""Pools a client's connections, and sends each request over one of them.

In this module, `node` is an index into the directory's addresses (discovery.py), and `node_id` is the node's number in
the cluster. balancer.py decides which nodes a call tries, and which are *suspect*.

A call that is sent over a dead connection has an unknown outcome, so the pool checks a connection before it lends it.
It discards the connection if the node has closed it, or if the credential file has changed since the handshake (nodes
may stop accepting the old one). If it was idle for PROBE_AFTER_S or its node is suspect, the pool first asks for
the node's status, which finds a frozen node before that node receives a call that it could run later.

A connection that was idle for `idle_s` is closed when another one to its node is returned. A forked child closes its
copies of the sockets and starts with an empty pool; the parent is not affected.

*Invariants*: a connection is either idle or used by one call. It is closed if it failed or may still deliver an
unwanted answer. When it breaks, the node's idle connections are closed too. At most `connections` are open per node.
A freed connection goes to the first waiting call that can use its node.
"""

from __future__ import annotations

import itertools
import os
import threading
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Coroutine, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from txstore.client.balancer import ANY, Candidates, LoadBalancer
from txstore.client.connection import Connection
from txstore.client.discovery import NodeDirectory
from txstore.client.environment import Address, ClientEnvironment
from txstore.client.exchange import Exchange, GiveUpPolicy, NotSent, Response, ResponseLost
from txstore.errors import BadRequest, DiskFull, StoreError, TooLarge, Unavailable
from txstore.protocol import ids
from txstore.protocol.credentials import Credential
from txstore.protocol.frames import FrameError
from txstore.protocol.messages import (
    ChangesResponse,
    ErrorResponse,
    ExecuteResponse,
    FromClient,
    StatusRequest,
    StatusResponse,
)
from txstore.protocol.requests import DEFAULT_DATABASE, Origin, Statement
from txstore.protocol.timing import Deadline, Wakeup

PROBE_AFTER_S = 0.5
# A handshake takes milliseconds of CPU time. If hundreds shared that, as after a failover, none would finish in time.
MAX_DIALS = 4  # to one node at once
# This completes the message "all 64 connections …".
IN_USE = "that a node may have stayed in use (max_connections)"
FORKED = (
    "the cluster was rebuilt with `recover`, and this client has also met it as it was before, so it may have seen "
    "transactions that are lost: stop the old nodes, and restart this program"
)


class NodeDown(Exception):
    """No usable connection to the node is available now."""


class _Waiter:
    """Represents a call in the queue. `node` is -1 until the call is granted a connection."""

    __slots__ = ("node", "nodes", "wakeup")

    def __init__(self, wakeup: Wakeup, nodes: list[int]) -> None:
        self.node = -1
        self.nodes = nodes
        self.wakeup = wakeup


class ConnectionSlots:
    """Limits the connections in use to each node, and queues the calls that find none free. It is thread-safe.

    `why_busy` ends the message of the error that a call gets when its wait times out.
    """

    def __init__(self, max_in_use: int, new_wakeup: Callable[[], Wakeup], why_busy: str = IN_USE) -> None:
        self.is_closed = False
        self._max_in_use = max_in_use
        self._new_wakeup = new_wakeup
        self._why_busy = why_busy
        self._lock = threading.Lock()
        self._in_use: Counter[int] = Counter()
        self._queue: deque[_Waiter] = deque()

    def in_use(self, node: int) -> int:
        return self._in_use.get(node, 0)

    async def acquire(self, nodes: list[int], deadline: Deadline) -> int:
        """Reserves a connection to the first of `nodes` that has one free, and pops that node from the list. On
        timeout, empties the list and raises NodeDown. Raises Unavailable after `close`."""
        with self._lock:
            self._refuse_if_closed()
            node = next((node for node in nodes if self._in_use[node] < self._max_in_use), -1)
            if node >= 0:
                self._in_use[node] += 1
                nodes.remove(node)
                return node
            waiter = _Waiter(self._new_wakeup(), nodes)
            self._queue.append(waiter)
        return await self._wait(waiter, deadline)

    def release(self, node: int) -> None:
        """Releases a connection, or hands it to the first call that waits for this node."""
        with self._lock:
            successor = next((waiter for waiter in self._queue if node in waiter.nodes), None)
            if successor is None:
                self._in_use[node] -= 1
                return
            self._queue.remove(successor)
            successor.node = node
            successor.wakeup.set()

    def close(self) -> None:
        """Refuses all waiting and future calls."""
        with self._lock:
            self.is_closed = True
            waiting = self._queue
            self._queue = deque()
        for waiter in waiting:
            waiter.wakeup.set()

    async def _wait(self, waiter: _Waiter, deadline: Deadline) -> int:
        try:
            await waiter.wakeup.wait(deadline.left())
        # A cancelled call passes on a connection that it was granted in the meantime.
        except BaseException:
            if self._dequeue(waiter) >= 0:
                self.release(waiter.node)
            raise
        if self._dequeue(waiter) >= 0:
            waiter.nodes.remove(waiter.node)
            return waiter.node
        self._refuse_if_closed()
        waiter.nodes.clear()
        raise NodeDown(f"all {self._max_in_use} connections {self._why_busy}")

    def _dequeue(self, waiter: _Waiter) -> int:
        """Removes the waiter from the queue. Returns the node that it was granted, or -1."""
        with self._lock:
            if waiter in self._queue:
                self._queue.remove(waiter)
            return waiter.node

    def _refuse_if_closed(self) -> None:
        if self.is_closed:
            raise Unavailable("the client is closed; nothing happened", retryable=False)


@dataclass(frozen=True, slots=True)
class PoolLimits:
    """Limits the `connections` per node, their idle time, and the time to connect and authenticate."""

    connections: int = 64
    idle_s: float = 60.0
    connect_s: float = 1.0

    def __post_init__(self) -> None:
        if self.connections < 1 or not (self.idle_s > 0 and self.connect_s > 0):
            raise ValueError(f"connections and times must be above 0: {self}")


class ConnectionPool:
    """Holds connections to the nodes at `addresses`. It is thread-safe, and safe to fork at any time.

    `local` has the indexes of the addresses that get all calls while they answer. If it `discovers`, it also uses the
    addresses that the nodes list.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        credential: Credential,
        env: ClientEnvironment,
        limits: PoolLimits,
        local: Sequence[int] = (),
        discovers: bool = True,
    ) -> None:
        self.env = env
        self._directory = NodeDirectory(addresses, discovers)
        self._credential = credential
        self._limits = limits
        self._local = local
        self._request_ids = itertools.count(1)
        self._cluster_id = b""
        self._has_seen_fork = False  # a fork of the cluster's history (see FORKED), not of this process
        self._reset()
        _pools.add(self)

    def _reset(self) -> None:
        """Resets the pool to its empty state."""
        self._slots = ConnectionSlots(self._limits.connections, self.env.new_wakeup)
        self._balancer = LoadBalancer(self._directory, self.env, self._local, self._slots.in_use)
        self._dials = ConnectionSlots(MAX_DIALS, self.env.new_wakeup, "are still in their handshake")
        self._dial_errors: dict[int, NodeDown] = {}  # the latest of each node
        self._lock = threading.Lock()
        # Each node's idle connections, oldest first, with the time at which they became idle.
        self._idle: defaultdict[int, deque[tuple[float, Connection]]] = defaultdict(deque)
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()

    def candidates(self, node_id: int = 0) -> Candidates:
        """Returns the nodes for one call to try, beginning with node `node_id` if its address is known."""
        return self._balancer.candidates(self._directory.index_of.get(node_id, ANY))

    def gateways(self, session: int) -> Candidates:
        """Returns the nodes for a one-shot request to try, beginning with the best gateway. `session` is 0 for none."""
        return self._balancer.gateways(session)

    def in_order(self) -> Candidates:
        """Returns the nodes in the order of their addresses, with the suspects last."""
        return self._balancer.in_order()

    async def call(
        self,
        candidates: Candidates,
        make_request: Callable[[int], FromClient],
        response_type: type[Response],
        begin: Deadline,
        until: Deadline,
        should_give_up: GiveUpPolicy,
    ) -> tuple[Response | ErrorResponse, str]:
        """Pops the next candidate and sends it a request. Returns the answer, and the attempt's id or "".

        `make_request(request_id)` builds the message once a connection is ready. Raises NodeDown if there is none by
        the deadline `begin`, and the errors of `Exchange.run`, which waits for the answer until the deadline `until`.
        """
        if self.env.owner_changed():
            self.abandon_connections()
        slots = self._slots
        node = await slots.acquire(candidates.next(), begin)
        try:
            connection = await self._checkout(node, begin)
            return await self._exchange(node, connection, make_request, response_type, until, should_give_up)
        finally:
            slots.release(node)

    def close(self) -> None:
        """Closes the idle connections and refuses waiting calls. A busy connection closes when its call ends."""
        if self.env.owner_changed():
            self.abandon_connections()
        self._slots.close()
        self._dials.close()
        for node in range(len(self._directory.addresses)):
            self._close_idle(node)

    def abandon_connections(self) -> None:
        """Abandons all connections, because they belong to another process or event loop."""
        abandoned = list(self._open)
        is_closed = self._slots.is_closed
        self._reset()
        self._slots.is_closed = is_closed
        for connection in abandoned:
            connection.abandon()

    async def _exchange(
        self,
        node: int,
        connection: Connection,
        make_request: Callable[[int], FromClient],
        response_type: type[Response],
        until: Deadline,
        should_give_up: GiveUpPolicy,
    ) -> tuple[Response | ErrorResponse, str]:
        """Runs one exchange, and then returns the connection to the pool or closes it."""

        def timed_out(attempt_id: str) -> bool:
            self._balancer.suspect(node)
            return should_give_up(attempt_id)

        is_reusable = False
        try:
            message = make_request(next(self._request_ids))
            exchange = Exchange(connection, message)
            reply = await exchange.run(response_type, until, timed_out)
            self._on_reply(node, connection, reply)
            is_reusable = exchange.is_reusable
        except BadRequest, TooLarge, NodeDown:  # nothing was sent
            is_reusable = True
            raise
        except (NotSent, ResponseLost) as error:
            self._on_failure(node, error)
            raise
        finally:
            if is_reusable:
                self._release(node, connection)
            else:  # this includes a cancellation: the node is not suspect, but its answer may still arrive
                connection.close()
        return reply, exchange.attempt_id

    def _on_reply(self, node: int, connection: Connection, reply: object) -> None:
        """Learns from a reply where later calls should go."""
        self._balancer.clear(node)
        if isinstance(reply, (ExecuteResponse, ChangesResponse)) and reply.nodes is not None:
            with self._lock:
                self._directory.update(reply.nodes, node, connection.cluster_id)
                unused = self._idle.keys() - self._directory.serving
            for unused_node in unused:
                self._close_idle(unused_node)
        if isinstance(reply, ExecuteResponse):
            self._balancer.on_gateway_hint(node, reply.gateway)
        elif isinstance(reply, ErrorResponse) and reply.error.code in (Unavailable.code, DiskFull.code):
            self._balancer.avoid(node)

    async def _checkout(self, node: int, deadline: Deadline) -> Connection:
        """Returns a checked idle connection or a new one. Raises NodeDown if neither is available in time."""
        if (connection := await self._take_idle(node, deadline)) is not None:
            return connection
        dials = self._dials
        earlier_error = self._dial_errors.get(node)
        await dials.acquire([node], deadline)
        try:
            if (error := self._dial_errors.get(node)) is not earlier_error:  # a dial ahead in the queue has failed
                raise NodeDown(str(error))
            return await self._take_idle(node, deadline) or await self._dial(node, deadline)
        finally:
            dials.release(node)

    async def _take_idle(self, node: int, deadline: Deadline) -> Connection | None:
        """Returns the node's most recently used idle connection, or None if there is none or it fails the checks."""
        if self._has_seen_fork:
            raise NodeDown(FORKED)
        with self._lock:
            idle = self._idle[node].pop() if self._idle[node] else None
        if idle is not None:
            since, connection = idle
            if connection.bundle is not self._credential():  # the credential's file has changed
                connection.close()
            elif not connection.is_idle():  # it is broken, so the others probably are too
                connection.close()
                self._close_idle(node)
            elif not self._needs_probe(node, since) or await self._is_alive(node, connection, deadline):
                return connection
        return None

    async def _dial(self, node: int, deadline: Deadline) -> Connection:
        """Opens a connection. Raises NodeDown, or AuthenticationFailed if that fails at an address that the application
        gave.
        """
        address = self._directory.addresses[node]
        seconds = self._seconds(deadline)
        grace_s = max(0.0, min(seconds, (deadline.left() - seconds) / 4))  # leaves time to try other nodes
        try:
            connection = await Connection.open(self.env, address, self._credential(), seconds, grace_s)
        except (OSError, FrameError, StoreError) as error:
            self._balancer.suspect(node)
            # A discovered address may belong to another cluster by now, so a refusal there only means "down".
            if not isinstance(error, OSError | FrameError) and node in self._directory.seeds:
                raise
            reason = "{}:{}: {}".format(*address, error)
            self._dial_errors[node] = NodeDown(reason)
            raise NodeDown(reason) from error
        self._check_cluster(connection)
        self._open.add(connection)
        self._directory.index_of[connection.node_id] = node
        self._balancer.clear(node)
        return connection

    def _check_cluster(self, connection: Connection) -> None:
        """Raises NodeDown if this client has met its cluster both before and after a recovery from a lost majority.

        The two have different histories, so the client may have seen commits that no longer exist. All its later calls
        fail too.
        """
        with self._lock:
            self._has_seen_fork |= ids.have_forked(self._cluster_id, connection.cluster_id)
            self._cluster_id = connection.cluster_id or self._cluster_id
        if self._has_seen_fork:
            connection.close()
            raise NodeDown(FORKED)

    def _needs_probe(self, node: int, since: float) -> bool:
        return self._balancer.is_suspect(node) or self.env.now() - since > PROBE_AFTER_S

    async def _is_alive(self, node: int, connection: Connection, deadline: Deadline) -> bool:
        """Probes the node. Returns False if the connection is broken, and raises NodeDown if the node is silent."""
        probe = Exchange(connection, StatusRequest(next(self._request_ids)))
        is_alive = False
        until = Deadline(self.env, self._seconds(deadline))
        try:
            await probe.run(StatusResponse, until, lambda attempt_id: True)
            self._balancer.clear(node)
            is_alive = True
        except (NotSent, ResponseLost) as error:
            self._on_failure(node, error)
            if isinstance(error, ResponseLost) and error.timed_out:
                raise NodeDown(str(error)) from error
        finally:
            if not is_alive:
                connection.close()
        return is_alive

    def _seconds(self, deadline: Deadline) -> float:
        """Returns the time limit of a dial or a probe. Raises NodeDown if the deadline has passed."""
        seconds = min(deadline.left(), self._limits.connect_s)
        if seconds <= 0:
            raise NodeDown("no time is left")
        return seconds

    def _release(self, node: int, connection: Connection) -> None:
        """Returns a reusable connection to the pool, and closes those that have been idle for too long."""
        now = self.env.now()
        closing: list[tuple[float, Connection]] = []
        with self._lock:
            idle = self._idle[node]
            (closing if self._slots.is_closed else idle).append((now, connection))
            while idle and now - idle[0][0] > self._limits.idle_s:
                closing.append(idle.popleft())
        for _, unwanted in closing:
            unwanted.close()

    def _on_failure(self, node: int, error: NotSent | ResponseLost) -> None:
        """Marks the node as suspect. If the connection broke, closes the idle ones, which probably broke too."""
        self._balancer.suspect(node)
        if isinstance(error, NotSent) or not error.timed_out:
            self._close_idle(node)

    def _close_idle(self, node: int) -> None:
        with self._lock:
            idle = self._idle[node]
            self._idle[node] = deque()
        for _, connection in idle:
            connection.close()


_pools: weakref.WeakSet[ConnectionPool] = weakref.WeakSet()


def _abandon_all_pools() -> None:
    for pool in list(_pools):
        pool.abandon_connections()


os.register_at_fork(after_in_child=_abandon_all_pools)


request_origin: ContextVar[Origin | None] = ContextVar("txstore.origin", default=None)
"""A server sets this while it works for a caller, whom the nodes then name in the audit log."""


class UserChannel:
    """Sends requests through the pool on behalf of one user, for one database and session (balancer.py).

    User 0 is the program itself, which acts with its credential's own rights. The constructor raises BadRequest if
    `user` does not fit in a transaction id.
    """

    __slots__ = ("_pool", "user", "env", "database", "session")

    def __init__(self, pool: ConnectionPool, user: int, database: str = DEFAULT_DATABASE, session: int = 0) -> None:
        if not 0 <= user <= ids.MAX_USER:
            raise BadRequest(f"a user is a number from 0 to {ids.MAX_USER}, not {user}; nothing was asked")
        self.env = pool.env
        self._pool = pool
        self.user = user
        self.database = database
        self.session = session

    def in_database(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns the statements, directed to this channel's database unless they name another one or are for the
        store's own tables.
        """
        if self.database == DEFAULT_DATABASE:
            return list(statements)
        return [
            statement
            if statement.is_internal or statement.context.database != DEFAULT_DATABASE
            else replace(statement, context=replace(statement.context, database=self.database))
            for statement in statements
        ]

    def candidates(self, node_id: int = 0) -> Candidates:
        return self._pool.candidates(node_id)

    def gateways(self) -> Candidates:
        return self._pool.gateways(self.session)

    def in_order(self) -> Candidates:
        return self._pool.in_order()

    def call(
        self,
        candidates: Candidates,
        make_request: Callable[[int], FromClient],
        response_type: type[Response],
        begin: Deadline,
        until: Deadline,
        should_give_up: GiveUpPolicy,
    ) -> Coroutine[Any, Any, tuple[Response | ErrorResponse, str]]:
        """Works like `ConnectionPool.call`, and marks the message with this channel's user."""

        def with_user(request_id: int) -> FromClient:
            message = make_request(request_id)
            message.user = self.user
            message.origin = request_origin.get()
            return message

        return self._pool.call(candidates, with_user, response_type, begin, until, should_give_up)
