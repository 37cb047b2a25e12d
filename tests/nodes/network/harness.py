"""Provides a transport that records its events, and hand-driven peers and clients, on real sockets at 127.0.0.1."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from nodes.network.transport import Connection, ConnectionLimits, Transport
from tests.support import cluster
from tests.support.certificates import SECRET, SECRETS, bundle
from tests.support.waiting import TIMEOUT_S
from txstore.client.connection import Connection as ClientConnection
from txstore.client.threads import BlockingEnvironment, run
from txstore.errors import AuthenticationFailed
from txstore.protocol.codec import Codec
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.frames import LENGTH_BYTES, WIRE_VERSION, encode_frame
from txstore.protocol.handshake import (
    Introduction,
    decode_close_reason,
    encode_introduction,
    explain,
    read_introduction,
)

CLUSTER = b"cluster 1"
FAST_RETRY = ConnectionLimits(
    retry_min_s=0.01, retry_max_s=0.1, connect_s=TIMEOUT_S, handshake_s=TIMEOUT_S, accepted_handshake_s=TIMEOUT_S
)
SHORT_HANDSHAKE = ConnectionLimits(retry_min_s=0.01, retry_max_s=0.1, handshake_s=0.2, accepted_handshake_s=0.2)

messages: Codec[list[int | bytes]] = Codec(list[int | bytes])
requests: Codec[str] = Codec(str)

RunAsync = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]


@dataclass(eq=False)
class Node:
    """A transport with a record of every callback and log line."""

    number: int
    ports: dict[int, int]
    options: dict[str, Any]
    received: list[tuple[int, list[Any]]] = field(default_factory=list)
    up: list[int] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)
    client_requests: list[tuple[Connection, str]] = field(default_factory=list)
    lost_clients: list[Connection] = field(default_factory=list)
    log_lines: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.changed = asyncio.Event()
        self.on_request: Callable[[Connection, str], Any] = self._on_request
        log = logging.Logger(f"n{self.number}")
        handler = logging.Handler()
        handler.emit = lambda record: self._record(self.log_lines, record.getMessage())  # type: ignore[method-assign]
        log.addHandler(handler)
        options: dict[str, Any] = {
            "credential": lambda: bundle(SECRETS[CredentialRole.NODE]),
            "check_revocation": lambda certificate: None,
            "addresses": {number: ("127.0.0.1", port) for number, port in self.ports.items()},
            "limits": FAST_RETRY,
            "incarnation": b"i%d" % self.number,
        }
        self.transport = Transport(
            **{"cluster_id": lambda: CLUSTER, **options, **self.options},
            node=self.number,
            listen=("127.0.0.1", self.ports[self.number]),
            decode=messages.decode,
            decode_client=requests.decode,
            on_peer_message=lambda peer, batch: self._record(self.received, (peer, batch)),
            on_peer_up=lambda peer: self._record(self.up, peer),
            on_peer_lost=lambda peer: self._record(self.lost, peer),
            on_client_message=lambda connection, request: self.on_request(connection, request),
            on_client_lost=lambda connection: self._record(self.lost_clients, connection),
            log=log,
        )

    def _record(self, events: list[Any], event: Any) -> None:
        events.append(event)
        self.changed.set()

    def _on_request(self, connection: Connection, request: str) -> None:
        self._record(self.client_requests, (connection, request))
        if request.startswith("echo "):
            connection.send(request.encode())

    async def until(self, condition: Callable[[], bool]) -> None:
        async def wait() -> None:
            while not condition():
                self.changed.clear()
                await self.changed.wait()

        await asyncio.wait_for(wait(), TIMEOUT_S)

    def received_from(self, peer: int) -> list[Any]:
        return [message for sender, batch in self.received if sender == peer for message in batch]


def free_ports(count: int) -> dict[int, int]:
    return dict(enumerate(cluster.free_ports(count), start=1))


@asynccontextmanager
async def running(count: int = 1, **options: Any) -> AsyncIterator[list[Node]]:
    """Starts `count` nodes, and waits until they are all connected to each other."""
    ports = free_ports(count)
    nodes = [Node(number, ports, options) for number in ports]
    try:
        for node in nodes:
            await node.transport.start()
        for node in nodes:
            await node.until(lambda node=node: len(node.up) == count - 1)  # type: ignore[misc]
        yield nodes
    finally:
        for node in nodes:
            await node.transport.stop()


async def open_socket(node: Node) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", node.transport.port, limit=1 << 26)


async def authenticate(node: Node, number: int = 0, secret: bytes = b"", **changes: Any) -> asyncio.StreamWriter:
    """Connects as the node `number`, or as a client if it is 0."""
    return (await _shake_hands(node.transport.port, number, secret, **changes))[1]


async def _shake_hands(
    port: int, number: int, secret: bytes = b"", **changes: Any
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    context = bundle(secret or SECRETS[CredentialRole.NODE if number else CredentialRole.CLIENT]).dialling
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, limit=1 << 26)
    try:
        read_introduction(await _read_frame(reader))
    except BaseException:
        writer.close()
        raise
    if number:
        fields = {"format": WIRE_VERSION, "node": number, "cluster": CLUSTER, "incarnation": b"i%d" % number}
        writer.write(encode_frame(encode_introduction(Introduction(**fields | changes))))
    return reader, writer


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big"))


async def refusal(port: int, number: int, message: bytes = b"", **changes: Any) -> str:
    """Returns the reason with which a node refuses this peer, or "" if it only closes the connection.

    Sends `message` as soon as the handshake is done.
    """
    try:
        reader, writer = await _shake_hands(port, number, **changes)
        with contextlib.closing(writer):
            writer.write(encode_frame(message) if message else b"")
            reason: Any = decode_close_reason(await _read_frame(reader))
    except ssl.SSLError as error:
        return str(explain(error, is_dialler=True))
    except AuthenticationFailed as error:
        return str(error)
    except ConnectionError, asyncio.IncompleteReadError:
        return ""
    return str(reason.reason)


async def round_trip(node: Node, request: str) -> str:
    """Sends a request with the blocking client in a thread, and returns the answer."""

    def round_trip() -> str:
        client = run(
            ClientConnection.open(BlockingEnvironment(), ("127.0.0.1", node.transport.port), bundle(SECRET), TIMEOUT_S)
        )
        run(client.send(requests.encode(request), TIMEOUT_S))
        answer = run(client.receive(TIMEOUT_S)).decode()
        client.close()
        return answer

    return await asyncio.to_thread(round_trip)


async def must_be_closed(reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(ConnectionError):
        while await asyncio.wait_for(reader.read(1 << 16), TIMEOUT_S):
            pass


async def must_still_serve(node: Node) -> None:
    assert await round_trip(node, "echo still here") == "echo still here"
