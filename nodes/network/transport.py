"""Maintains a node's connections, and sends each message over the right one.

Every node dials every other. It sends on the connections that it dialled and receives on those that it accepted, so two
nodes never have to agree on one connection. Peers and clients share a port and differ by their credentials.

*Invariants*:
- A peer's messages come only from its newest connection, in order and at most once. During a certificate renewal, the
  last messages of the previous connection may be interleaved with them.
- Queued frames are written to clients before any are written to peers, usually once per turn of the loop. So an
  attempt's id (`AttemptStarted`) leaves for the client before any peer can act on the attempt.
- `on_peer_lost` is called once per outage, although both connections usually break. It is called again if messages
  were still delivered in between, so that it always follows the last message of a dead peer.
- A peer's identity is authenticated. The node, not the transport, checks its incarnation (`incarnations`).
*Left out*: reliable delivery. A message to a disconnected peer is dropped, and the state machines retransmit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.network.connection import Connection, ConnectionLimits, ConnectionOwner, refuse_all
from nodes.network.listener import RESERVED_FOR_FILES, RESERVED_FOR_NODES, Listener, descriptors_left
from nodes.throttled_log import ThrottledLog
from txstore.errors import AuthenticationFailed
from txstore.protocol.credentials import Bundle, Certificate, Credential, CredentialRole
from txstore.protocol.frames import MAX_CLIENT_BYTES, MAX_NODE_BYTES, WIRE_VERSION
from txstore.protocol.handshake import (
    HandshakeRefused,
    Introduction,
    MemberRemoved,
    TemporaryRefusal,
    decode_close_reason,
    encode_removed,
)
from txstore.protocol.ids import is_rebuilt_from, node_name
from txstore.protocol.timing import ExponentialDelay
from txstore.resolver import resolve

__all__ = ["Connection", "ConnectionLimits", "Transport"]

Address = tuple[str, int]
MAX_CLOSE_MESSAGE_BYTES = 1 << 10  # a dialled peer sends nothing back but its reason to close
CREDENTIAL_CHECK_S = 1.0  # how often the certificates of all connections are checked


class Transport(ConnectionOwner):
    """All connections of one node: it listens, dials its *peers*, which are the other nodes, and serves clients.

    All calls and handlers run on the loop that ran `start`. Handlers are called directly while reading. An exception in
    a decoder closes the connection; one in a handler goes to the loop's exception handler.

    - `addresses` has the initially known nodes, and may include this one. Any node with the credential may connect,
      because it may want to join. Unless the transport `dials`, it connects to none.
    - `check_revocation` raises AuthenticationFailed for a revoked certificate.
    - `decode` decodes a peer's frame for `on_peer_message`, and `decode_client` (by default the same) a client's.
    - After `on_peer_up`, `send` reaches the peer.
    - `on_client_lost` is called once per connection, whichever end closed it.

    A node in `removed` gets only a notice of its removal, upon which its own transport calls `on_removed`. Set that
    attribute before `start`.
    """

    def __init__(
        self,
        *,
        node: int,
        addresses: dict[int, Address],
        listen: Address,
        credential: Credential,
        check_revocation: Callable[[Certificate], None],
        cluster_id: Callable[[], bytes],
        incarnation: bytes,
        decode: Callable[[bytes], Any],
        on_peer_message: Callable[[int, Any], None],
        on_peer_up: Callable[[int], None],
        on_peer_lost: Callable[[int], None],
        on_client_message: Callable[[Connection, Any], None],
        on_client_lost: Callable[[Connection], None],
        log: logging.Logger,
        decode_client: Callable[[bytes], Any] | None = None,
        limits: ConnectionLimits | None = None,
        rng: random.Random | None = None,
        dials: bool = True,
    ) -> None:
        self.limits = limits or ConnectionLimits()
        self.log = log
        self.throttled_log = ThrottledLog(log)
        self.incarnations: dict[int, bytes] = {}  # from each peer's newest connection
        self.removed: set[int] = set()
        self.on_removed: Callable[[], None] = lambda: None
        self.on_rebuilt: Callable[[], None] = lambda: None  # a peer's cluster was rebuilt from this node's
        self.sent_bytes = self.received_bytes = 0
        self._node = node
        self._listen = listen
        self._dials = dials
        self._addresses = {peer: address for peer, address in sorted(addresses.items()) if peer != node}
        self._credential = credential
        self._check_revocation = check_revocation
        self._cluster_id = cluster_id
        self._incarnation = incarnation
        self._decode = decode
        self._decode_client = decode_client or decode
        self._on_peer_message = on_peer_message
        self._on_peer_up = on_peer_up
        self._on_peer_lost = on_peer_lost
        self._on_client_message = on_client_message
        self._on_client_lost = on_client_lost
        self._rng = rng or random.Random()
        self._connections: dict[Connection, None] = {}  # all connections, oldest first
        self._outgoing: dict[int, Connection] = {}  # the dialled connections on which it sends, by peer
        self._outdated: set[Connection] = set()  # outgoing connections whose replacement is being dialled
        self._incoming: dict[int, Connection] = {}  # the accepted connections on which it receives, by peer
        self._is_lost: dict[int, bool] = {}  # whether `on_peer_lost` has reported each peer's current outage
        self._clients_to_flush: list[Connection] = []
        self._peers_to_flush: list[Connection] = []
        self._is_flush_due = self._is_started = self._is_stopped = False
        self._listener = Listener(partial(Connection, self), self.limits.unauthenticated, log)
        self.clients = 0  # the number of established connections of clients
        self._clients_of: Counter[int] = Counter()  # the same by the user of an application; 0 for all others
        self._retry_now: dict[int, asyncio.Event] = {}  # ends the pause before a peer is redialled
        self._diallers: dict[int, asyncio.Task[None]] = {}

    async def start(self) -> None:
        """Starts listening and dialling. Raises OSError if the port is taken."""
        loop = asyncio.get_running_loop()
        self._listener.open(*self._listen)
        self._is_started = True
        self._check_credentials()
        self._retry_now = {peer: asyncio.Event() for peer in self._addresses}
        self._diallers = {peer: loop.create_task(self._keep_dialling(peer)) for peer in self._addresses}

    async def stop(self) -> None:
        """Sends the queued messages and closes all connections. No handler is called afterwards."""
        self.flush()
        self._is_stopped = True
        self._credential_timer.cancel()
        self._listener.close()
        connections = list(self._connections)
        for connection in connections:
            connection.close()
        for task in self._diallers.values():
            task.cancel()
        await asyncio.gather(*self._diallers.values(), return_exceptions=True)
        if connections:
            await asyncio.wait([connection.ended for connection in connections], timeout=2 * self.limits.closing_s)

    @property
    def port(self) -> int:
        """Returns the listening port, which the system chose if 0 was requested."""
        assert self._is_started, "the transport is not started"
        return self._listener.port

    def peers(self) -> list[int]:
        """Returns the numbers of the other nodes."""
        return list(self._addresses)

    def send(self, peer: int, payload: bytes) -> None:
        """Queues one frame, or drops it if the peer is not connected."""
        connection = self._outgoing.get(peer)
        if connection is not None:
            connection.send(payload)

    def send_now(self, peer: int, payload: bytes) -> None:
        """Works like `send`, but writes at once. Use it for the only frame that the peer gets in this turn."""
        if self._clients_to_flush:  # clients come first; see the invariants above
            self.flush()
        connection = self._outgoing.get(peer)
        if connection is not None:
            connection.send_now(payload)

    def flush(self) -> None:
        """Writes the queued frames now, clients first, instead of at the end of this turn of the loop."""
        self._is_flush_due = False
        clients = self._clients_to_flush
        self._clients_to_flush = []
        peers = self._peers_to_flush
        self._peers_to_flush = []
        for connection in clients:
            connection.flush()
        for connection in peers:
            connection.flush()

    def add_peer(self, peer: int, address: Address) -> None:
        """Adds a node to dial, or updates its address."""
        if peer == self._node or self._addresses.get(peer) == address:
            return
        is_new = peer not in self._addresses
        self._addresses[peer] = address
        self.removed.discard(peer)
        if is_new and self._is_started:
            self._retry_now[peer] = asyncio.Event()
            self._diallers[peer] = asyncio.get_running_loop().create_task(self._keep_dialling(peer))

    def remove_peer(self, peer: int) -> None:
        """Stops dialling a removed node and accepting its messages."""
        self.removed.add(peer)
        if self._addresses.pop(peer, None) is not None and peer in self._diallers:
            self._diallers.pop(peer).cancel()
        if (outgoing := self._outgoing.get(peer)) is not None:
            outgoing.refuse(f"{node_name(peer)} was removed from this cluster")
        if (incoming := self._incoming.get(peer)) is not None:
            self._notify_removed(incoming)

    def is_connected(self, peer: int) -> bool:
        """Returns whether this node has a connection on which to send to the peer."""
        return peer in self._outgoing

    def is_active(self, peer: int) -> bool:
        """Returns whether the peer has a connection on which it sends to this node."""
        return peer in self._incoming

    # -- callbacks of connections
    def current_bundle(self) -> Bundle:
        return self._credential()

    def introduction(self, connection: Connection) -> Introduction:
        incarnation = self._incarnation if connection.certificate.role == CredentialRole.NODE else b""
        is_renewal = connection.dialled_node in self._outgoing
        return Introduction(WIRE_VERSION, self._node, self._cluster_id(), incarnation, is_renewal)

    def on_connected(self, connection: Connection) -> None:
        self._connections[connection] = None
        if self._is_stopped:
            connection.close()
        elif not connection.dialled_node:
            self._listener.add_unauthenticated(connection)

    def check_certificate(self, connection: Connection) -> None:
        self._check_revocation(connection.certificate)
        if connection.certificate.role != CredentialRole.NODE:
            self._refuse_if_full(connection)

    def check_node(self, connection: Connection, peer: Introduction) -> None:
        """Refuses a node of another cluster, a node other than the dialled one, and this node itself.

        It records the incarnation of a node that passes. If the peer's cluster was recovered from this one after a lost
        majority, it calls `on_rebuilt` before it refuses.
        """
        name = node_name(peer.node)
        cluster = self._cluster_id()
        if is_rebuilt_from(peer.cluster, cluster):
            self.on_rebuilt()
        if peer.cluster and cluster and peer.cluster != cluster:
            raise AuthenticationFailed("the other end belongs to another cluster")
        if connection.dialled_node and peer.node != connection.dialled_node:
            raise AuthenticationFailed(f"{name} answers where {node_name(connection.dialled_node)} was dialled")
        if peer.node == self._node:
            raise AuthenticationFailed(f"{name} is this node")
        self.incarnations[peer.node] = peer.incarnation

    def _refuse_if_full(self, connection: Connection) -> None:
        """Raises TemporaryRefusal if there is no room for one more connection of this client."""
        if self.clients >= self.limits.clients:
            message = f"{node_name(self._node)} has {self.clients} connections of clients, which is the limit"
            raise TemporaryRefusal(message)
        user = connection.certificate.user
        free = self.limits.clients - self.clients
        # An application may have only as many connections as are still free, which is half of what the others leave.
        if user and self._clients_of[user] >= free:
            message = f"{node_name(self._node)} has {self._clients_of[user]} connections of this application"
            raise TemporaryRefusal(f"{message}, and keeps the rest for others")
        if descriptors_left(connection.descriptor) <= RESERVED_FOR_FILES + RESERVED_FOR_NODES:
            message = f"{node_name(self._node)} keeps its last file descriptors for its files and for other nodes"
            raise TemporaryRefusal(message)

    def on_established(self, connection: Connection) -> None:
        self._listener.remove_unauthenticated(connection)
        peer = connection.peer
        if peer is None:
            self.clients += 1
            self._clients_of[connection.certificate.user] += 1
            connection.deliver_to(self._decode_client, partial(self._on_client_message, connection), MAX_CLIENT_BYTES)
        elif connection.dialled_node:
            self._on_dialled(connection, peer.node)
        else:
            self._on_accepted(connection, peer.node, peer.is_renewal)

    def on_closed(self, connection: Connection, was_established: bool) -> None:
        del self._connections[connection]
        self._outdated.discard(connection)
        self._listener.remove_unauthenticated(connection)
        if was_established and connection.peer is None:
            self.clients -= 1
            self._clients_of[connection.certificate.user] -= 1
        if self._is_stopped or not was_established:
            return
        if connection.peer is None:
            self._on_client_lost(connection)
            return
        peer = connection.peer.node
        current = self._outgoing if connection.dialled_node else self._incoming
        if current.get(peer) is connection:  # the end of a replaced connection is no outage
            del current[peer]
            self._report_lost(peer)

    def on_output(self, connection: Connection) -> None:
        is_peer = connection.peer is not None
        (self._peers_to_flush if is_peer else self._clients_to_flush).append(connection)
        if not self._is_flush_due:
            self._is_flush_due = True
            asyncio.get_running_loop().call_soon(self.flush)

    # -- certificates
    def _check_credentials(self) -> None:
        """Closes connections whose certificate is no longer valid, and redials where one end has a new one."""
        self._credential_timer = asyncio.get_running_loop().call_later(CREDENTIAL_CHECK_S, self._check_credentials)
        bundle = self._credential()
        for connection in list(self._connections):
            if connection.role and (reason := self._why_invalid(connection, bundle)):
                connection.refuse(reason)
        for peer, connection in self._outgoing.items():
            # The peer's newest certificate shows on the connection that it has dialled.
            is_current = (
                connection.bundle is bundle
                and connection.certificate == self._incoming.get(peer, connection).certificate
            )
            if not is_current and connection not in self._outdated and peer in self._diallers:
                self._outdated.add(connection)
                self._diallers[peer].cancel()
                self._diallers[peer] = asyncio.get_running_loop().create_task(self._keep_dialling(peer))

    def _why_invalid(self, connection: Connection, bundle: Bundle) -> str:
        """Returns why the connection's certificate is no longer valid, or "" if it is."""
        certificate = connection.certificate
        if certificate.expires_at < time.time():
            return "its certificate has expired"
        if connection.bundle is not bundle and certificate.issuer not in bundle.authorities:
            return "the authority of its certificate is no longer trusted"
        try:
            self._check_revocation(certificate)
        except AuthenticationFailed as error:
            return str(error)
        return ""

    # -- peers
    def _on_dialled(self, connection: Connection, peer: int) -> None:
        """Makes an established connection the one on which this node sends to the peer."""
        connection.deliver_to(decode_close_reason, partial(self._on_close_reason, connection), MAX_CLOSE_MESSAGE_BYTES)
        former = self._outgoing.get(peer)
        self._outgoing[peer] = connection
        if former is not None:  # it had an outdated certificate
            former.close()
        self._is_lost[peer] = False
        self.log.info("connected to %s", connection.name)
        self._on_peer_up(peer)

    def _notify_removed(self, connection: Connection) -> None:
        """Notifies a node that it was removed, and closes its connection."""
        connection.deliver_to(refuse_all, lambda _: None, 0)
        connection.send(encode_removed())
        connection.flush()
        connection.close()

    def _on_close_reason(self, connection: Connection, message: MemberRemoved | HandshakeRefused) -> None:
        """Handles the only message that a dialled peer sends back."""
        if isinstance(message, HandshakeRefused):
            connection.refuse(f"it refused this node: {message.reason}")
        else:
            self.on_removed()

    def _on_accepted(self, connection: Connection, peer: int, is_renewal: bool) -> None:
        """Makes an established connection the one on which this node receives from the peer.

        If there is an older one, the peer must have found that broken, so this counts as an outage. The exception is a
        connection that `is_renewal`: the peer has dialled it only because of a new certificate, and closes the older
        one itself.
        """
        if peer in self.removed:
            self._notify_removed(connection)
            return
        connection.deliver_to(self._decode, partial(self._deliver, peer), MAX_NODE_BYTES)
        older = self._incoming.get(peer)
        self._incoming[peer] = connection
        if older is not None and not is_renewal:
            older.refuse("the peer has opened a newer one")
            self._report_lost(peer)
        self._is_lost[peer] = False
        if peer in self._retry_now:
            self._retry_now[peer].set()  # a peer that dials us is up, so we dial it at once

    def _deliver(self, peer: int, message: Any) -> None:
        self._is_lost[peer] = False
        self._on_peer_message(peer, message)

    def _report_lost(self, peer: int) -> None:
        """Calls `on_peer_lost`, unless this outage has been reported."""
        if not self._is_lost.get(peer, True):
            self._is_lost[peer] = True
            self._on_peer_lost(peer)

    # -- dialling
    async def _keep_dialling(self, peer: int) -> None:
        """Keeps a connection to the peer until `stop`, and redials with backoff."""
        delay = ExponentialDelay(self.limits.retry_min_s, self.limits.retry_max_s)
        while self._dials and not self._is_stopped and peer in self._addresses:
            self._retry_now[peer].clear()
            was_established = await self._dial(peer)
            if was_established:
                delay.reset()
            else:
                delay.double()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay.seconds * self._rng.uniform(0.5, 1)):
                    await self._retry_now[peer].wait()

    async def _dial(self, peer: int) -> bool:
        """Dials, and waits for the connection to end. Returns whether its handshake succeeded."""
        try:
            async with asyncio.timeout(self.limits.connect_s):
                connection = await self._connect(peer)
        except OSError, ValueError, OverflowError:  # timeouts and failed lookups are too frequent to log
            return False
        return await asyncio.shield(connection.ended)

    async def _connect(self, peer: int) -> Connection:
        """Connects to the first address of the peer's host that answers. Raises OSError."""
        loop = asyncio.get_running_loop()
        host, port = self._addresses[peer]
        for address in await asyncio.wrap_future(resolve(host)):
            with contextlib.suppress(OSError):
                _, connection = await loop.create_connection(partial(Connection, self, peer), address, port)
                return connection
        raise ConnectionError(f"no address of {host} answers")
