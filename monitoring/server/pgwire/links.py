"""Keeps a link from this SQL server to each node, and chooses the node for a new session.

A *link* is one connection that carries the bytes of all sessions in that node (txstore/protocol/relay.py).

A node is *serving* if it answers, and is in touch with a majority. A new session goes to a serving node, and if
possible to one of this host (`Links._preference`). Among equally good nodes, each gets SESSIONS_AT_ONCE sessions before
the next one's turn. Sessions are cheaper in groups, because those in one node share network frames, rounds of its
scheduler, and cached plans.

A node's silence is counted in this server's heartbeats (*beats*), and not in seconds. So a pause of this process does
not look like a failure of the nodes.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from monitoring.server.pgwire.relay import Relay
from nodes.pgwire.errors import FatalError
from txstore.client import arguments
from txstore.client.aio import AsyncCluster
from txstore.client.discovery import NodeDirectory
from txstore.client.environment import Address
from txstore.client.pool import FORKED
from txstore.errors import AuthenticationFailed, StoreError, internal_error
from txstore.protocol import ids, relay
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import Bundle, Certificate, Credential, CredentialRole, load_credential
from txstore.protocol.frames import MAX_NODE_BYTES, FrameDecoder, encode_frame
from txstore.protocol.handshake import Introduction, read_introduction
from txstore.protocol.messages import NodeList, RelayRequest, RelayResponse
from txstore.protocol.relay import HEARTBEAT_S, NodeState, Output, SessionState

# Measured with eight clients: the shop's workload has a fifth more throughput than with all sessions in one node.
SESSIONS_AT_ONCE = 4
# Up to this many nodes, the leader of the timestamp oracle wins a tie, because its sessions save a round trip for
# each timestamp. In a larger cluster, that is the busiest node even without sessions.
MAX_NODES_WITH_PREFERENCE = 3
SUSPECT_BEATS = 3  # a node that is silent for this long gets no new sessions
GIVE_UP_BEATS = 10  # its sessions end if it has not served for this long, while another node has
MAX_SILENT_BEATS = 120  # after this long a silence, its sessions end in any case
CONNECT_S = 3.0
LIST_S = 1.0  # a node has this long to list its sessions
MAX_CATALOG_READS = 512  # queries of the system catalogs that this server passes on at once, for all users

_codec: Codec[RelayResponse] = Codec(RelayResponse)


class _NodeConnection(asyncio.Protocol):
    """One TLS connection to a node, which was made with the certificate in `bundle`.

    The future `introduced` ends with the node's first frame, or with None if the connection closes before. Frames reach
    the link only while this is its `connection`.
    """

    def __init__(self, link: Link, bundle: Bundle) -> None:
        self.bundle = bundle
        self.introduced: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
        self.transport: Any = None
        self._link = link
        self._frames = FrameDecoder(MAX_NODE_BYTES)

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        for body in self._frames.feed(data):
            if self._link.connection is self:
                self._link.on_batch(_codec.decode(body))
            elif not self.introduced.done():
                self.introduced.set_result(body)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.introduced.done():
            self.introduced.set_result(None)
        if self._link.connection is self:
            self._link.drop("has gone")


class Link:
    """The SQL server's end of the link to the node at `address`, to which it connects again and again.

    `relays` has its sessions by pid. `node` and `state` are what the node has last said about itself. `failure` says
    why the link has no connection.
    """

    def __init__(self, links: Links, address: Address) -> None:
        self.address = address
        self.relays: dict[int, Relay] = {}
        self.connection: _NodeConnection | None = None
        self.node = Introduction(0, 0)
        self.state = NodeState()
        self.failure = ""
        self.rank = secrets.randbits(32)  # breaks ties at random, so that the servers prefer different nodes
        self._links = links
        self._loop = asyncio.get_running_loop()
        self._id = b""  # the node knows the link by this, also on another connection
        self._items: list[relay.ToNode] = []
        self._bytes = 0
        self._successor: _NodeConnection | None = None  # has a renewed certificate, and waits for the node's Detach
        self._silent_beats = 0
        self._failed_beats = 0  # in a row, in which this node has not served while another has
        self._listing: asyncio.Future[dict[int, SessionState]] | None = None
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._dialling: asyncio.Task[None] | None = None

    @property
    def is_usable(self) -> bool:
        """Returns whether the node can take a session, even if it has lost its majority."""
        return self.state.is_ready and self._silent_beats <= SUSPECT_BEATS

    @property
    def is_serving(self) -> bool:
        return self.is_usable and self.state.has_leader

    def send(self, item: relay.ToNode, size: int = 0) -> None:
        """Queues an item with `size` bytes of data. The items of one turn of the event loop leave together."""
        if not self._items:
            self._loop.call_soon(self._flush)
        self._items.append(item)
        self._bytes += size
        if self._bytes > relay.BATCH_BYTES:
            self._flush()

    def _flush(self) -> None:
        # While the link moves to its successor, the items wait.
        if self._items and self._successor is None:
            if self.connection is not None and not self.connection.transport.is_closing():
                self.connection.transport.write(encode_frame(_codec.encode(RelayRequest(0, self._items))))
            self._items = []
            self._bytes = 0

    def on_batch(self, batch: RelayResponse) -> None:
        self._silent_beats = 0
        for item in batch.items:
            if type(item) is not Output:
                self._on_item(item)
            elif (session := self.relays.get(item.pid)) is not None:
                session.on_output(item)
        if batch.nodes is not None:
            self._links.on_nodes(self, batch.nodes)

    def _on_item(self, item: relay.FromNode) -> None:
        match item:
            case NodeState():
                self.state = item
            case relay.Refused(pid, reason) if pid in self.relays:
                self.relays[pid].channel.log_refusal(reason)
            case relay.SessionList(states) if self._listing is not None:
                self._listing.set_result(states)
                self._listing = None
            case relay.Call(number, relay.ConfirmOutput()):  # a commit waits for this, so it gets no task
                self.send(relay.Answer(number))
            case relay.Call():
                self._calls[item.number] = asyncio.create_task(self._answer(item))
            case relay.Withdraw(number) if number in self._calls:
                self._calls.pop(number).cancel()
            case relay.Detach():  # the node will send nothing more on the old connection
                assert self.connection is not None
                assert self._successor is not None, "a node detaches a link only for its successor"
                self.connection.transport.abort()
                self._use(self._successor)

    async def _answer(self, call: relay.Call) -> None:
        """Serves a call of a session, and sends the value or the error."""
        try:
            answer = relay.Answer(call.number, await self._links.answer(call.question))
        except Exception as error:
            failure = error if isinstance(error, StoreError) else internal_error(error)
            answer = relay.Answer(call.number, error=failure.info)
        del self._calls[call.number]
        self._flush()  # the answer may fill a frame by itself
        self.send(answer)
        self._flush()

    def list_sessions(self) -> asyncio.Future[dict[int, SessionState]]:
        """Asks the node for the states of its sessions, by pid. The future never ends if the node does not answer."""
        if self._listing is None:
            self._listing = self._loop.create_future()
            self.send(relay.ListSessions())
        return self._listing

    # -- the connection

    def beat(self, is_another_serving: bool) -> None:
        """Sends a heartbeat, and gives up a node that has failed for too long.

        `is_another_serving` says that some node serves. If none does, clients could not go elsewhere, so this node
        keeps its sessions until MAX_SILENT_BEATS.
        """
        self.dial()
        if self.connection is None:
            return
        self._silent_beats += 1
        self._failed_beats = self._failed_beats + 1 if is_another_serving and not self.is_serving else 0
        self.send(relay.Heartbeat(self._id))
        if self._silent_beats > MAX_SILENT_BEATS or (self._failed_beats > GIVE_UP_BEATS and self.relays):
            self.drop("is cut off from the other nodes" if self.is_usable else "does not answer")
        elif self._failed_beats:
            # The sessions that this node has not opened yet try another node.
            for opening in [session for session in self.relays.values() if not session.is_answered.done()]:
                opening.close()

    def dial(self) -> None:
        """Connects if there is no connection, or if the certificate was renewed."""
        if self._successor is None and (self._dialling is None or self._dialling.done()):
            bundle = self._links.credential()
            if self.connection is None or self.connection.bundle is not bundle:
                self._dialling = asyncio.create_task(self._connect(_NodeConnection(self, bundle)))

    async def _connect(self, connection: _NodeConnection) -> None:
        """Makes a new connection, and lets it carry the link, or notes the `failure`."""
        try:
            async with asyncio.timeout(CONNECT_S):
                self.node = await self._handshake(connection)
            self._links.check_cluster(self.node.cluster)
        except (OSError, StoreError) as error:
            self.failure = "{}:{}: {}".format(*self.address, str(error) or "timed out")
            if connection.transport is not None:
                connection.transport.abort()
            return
        if self.connection is not None and self.relays:
            # The certificate was renewed. The sessions move once the node has answered the Detach.
            self.send(relay.Detach())
            self._flush()
            self._successor = connection
        else:
            self.drop("")
            self._id = secrets.token_bytes(16)
            self._use(connection)

    async def _handshake(self, connection: _NodeConnection) -> Introduction:
        await self._loop.create_connection(
            lambda: connection, *self.address, ssl=connection.bundle.dialling, server_hostname=""
        )
        introduction = await connection.introduced
        if introduction is None:
            raise ConnectionError("it has closed the connection, and its log may say why")
        if Certificate.parse(connection.transport.get_extra_info("peercert")).role != CredentialRole.NODE:
            raise AuthenticationFailed("the other end is not a node")
        return read_introduction(introduction)

    def _use(self, connection: _NodeConnection) -> None:
        """Makes this the link's connection, and sends the items that have waited, after a heartbeat that names the
        link.
        """
        self.connection = connection
        self.failure = ""
        self._successor = None
        self._silent_beats = 0
        waiting = self._items
        self._items = []
        self._bytes = 0
        for item in [relay.Heartbeat(self._id), *waiting]:
            self.send(item, len(getattr(item, "data", b"")))
        if connection.transport.is_closing():
            self.drop("has gone")

    def drop(self, reason: str, fences: bool = True) -> None:
        """Ends the connection with all its sessions. Their clients read `reason` in a sentence such as "its node n1 has
        gone".

        If it `fences`, each client first waits for the outcome of a transaction that may have committed.
        """
        for connection in filter(None, (self.connection, self._successor)):
            connection.transport.abort()
        self.connection = None
        self._successor = None
        self.state = NodeState()
        for session in list(self.relays.values()):
            session.on_link_lost(f"its node n{self.node.node} {reason}", self._links.client if fences else None)
        while self._calls:
            self._calls.popitem()[1].cancel()
        self._items = []
        self._listing = None
        self._failed_beats = 0


class Links:
    """The links of this SQL server to all nodes. `answer` serves the calls of their sessions.

    `credential` and `client` exist after `configure`. The client is an ordinary one, for the sessions' reads of the
    catalogs.
    """

    def __init__(self, answer: Callable[[relay.Question], Awaitable[Any]]) -> None:
        self.answer = answer
        self.credential: Credential
        self.client: AsyncCluster
        self._links: dict[Address, Link] = {}
        self._directory = NodeDirectory([], discovers=True)
        self._local: list[Address] = []  # of the nodes on this host
        self._options: dict[str, Any] = {}
        self._cluster_id = b""
        self._has_seen_fork = False

    def configure(self, options: dict[str, Any]) -> None:
        """Applies the `DataDir.client_options`, if they have changed. Raises OSError or ValueError for an unusable
        credential.
        """
        if options and options != self._options:
            if not self._options:
                self.credential = load_credential(options["secret"])
            self._directory = NodeDirectory(_addresses(options["addresses"]), discovers=True)
            self._local = _addresses(options["local_node"])
            self.client = AsyncCluster.connect(**options, max_connections=MAX_CATALOG_READS)
            self._options = options

    def on_nodes(self, link: Link, nodes: NodeList) -> None:
        """Takes the list of the cluster's nodes that the node of `link` has sent."""
        directory = self._directory
        # The directory must first know which of its addresses belongs to which node.
        for known_link in self._links.values():
            if known_link.node.node and known_link.address in directory.addresses:
                directory.index_of[known_link.node.node] = directory.addresses.index(known_link.address)
        if link.address in directory.addresses:
            directory.update(nodes, directory.addresses.index(link.address), link.node.cluster)

    def check_cluster(self, cluster_id: bytes) -> None:
        """Closes all links if this server meets both a cluster and one that was recovered from it after a lost
        majority.

        The two have different data, so clients must not be spread over them. It then raises ConnectionError, in this
        and all later calls.
        """
        self._has_seen_fork |= ids.have_forked(self._cluster_id, cluster_id)
        self._cluster_id = cluster_id or self._cluster_id
        if self._has_seen_fork:
            self.close()
            raise ConnectionError(FORKED)

    def beat(self) -> None:
        """Adds and removes links as the cluster changes, and sends their heartbeats. Call it every HEARTBEAT_S."""
        wanted = [self._directory.addresses[index] for index in self._directory.serving + self._directory.spare]
        for address in set(wanted) - self._links.keys():
            self._links[address] = Link(self, address)
        is_any_serving = any(link.is_serving for link in self._links.values())
        for link in list(self._links.values()):
            if link.address in wanted or link.relays:
                link.beat(is_any_serving)
            else:
                self._links.pop(link.address).drop("")

    def close(self) -> None:
        for link in self._links.values():
            link.drop("is no longer reached by this SQL server", fences=False)

    async def choose(self) -> Link:
        """Returns the best link for a new session. Raises FatalError if no node can take one within CONNECT_S."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CONNECT_S):
                while not (usable := [link for link in self._links.values() if link.is_usable]):
                    await asyncio.sleep(HEARTBEAT_S / 10)
                return min(usable, key=self._preference)
        failures = [link.failure for link in self._links.values() if link.failure]
        raise FatalError(f"no node takes sessions: {failures[0]}" if failures else "the cluster is starting", "57P03")

    def _preference(self, link: Link) -> tuple[int, ...]:
        """Returns the key by which links are compared. The smallest is the best, and earlier parts matter more."""
        # A node that leaves the cluster is not among those that the directory calls `serving`.
        is_staying = any(self._directory.addresses[index] == link.address for index in self._directory.serving)
        saves_rounds = link.state.leads_oracle and len(self._directory.serving) <= MAX_NODES_WITH_PREFERENCE
        load = len(link.relays) // SESSIONS_AT_ONCE
        return not link.is_serving, not is_staying, link.address not in self._local, load, not saves_rounds, link.rank

    def relays(self) -> list[Relay]:
        """Returns all sessions of this server."""
        return [session for link in self._links.values() for session in link.relays.values()]

    def find(self, pid: int) -> Relay | None:
        return next((link.relays[pid] for link in self._links.values() if pid in link.relays), None)

    async def states_of(self, sessions: Iterable[Relay]) -> dict[int, SessionState]:
        """Returns the states of these sessions and of the others in their nodes, by pid.

        It leaves out the nodes that do not answer within LIST_S.
        """
        listings = [link.list_sessions() for link in {session.link for session in sessions}]
        answered = (await asyncio.wait(listings, timeout=LIST_S))[0] if listings else ()
        return {pid: state for listing in answered for pid, state in listing.result().items()}


def _addresses(text: str) -> list[Address]:
    return [arguments.address(part) for part in text.split(",") if part]
