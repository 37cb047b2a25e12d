"""Connects a client to one node with mutual TLS, and then sends and receives whole messages.

If `open` fails, no request was sent. Later, `EndOfStream` means that the node has ended the stream with TLS's
close_notify, so everything that it wrote has arrived. After any other ConnectionError, the last messages may be
missing. That includes the bare end of the TCP stream, which a proxy can cause too. Silence raises TimeoutError. The
caller decides what these errors mean for its request.

*Invariants*: only the handshake is sent until the node has shown a node's certificate. A ConnectionError closes the
connection. After a TimeoutError from `receive` it stays usable, and the message may still arrive.
*Left out*: choosing a node, reconnecting, and concurrent calls on one connection.
"""

from __future__ import annotations

import ssl
from collections import deque

from txstore.client.environment import Address, ClientEnvironment, Socket
from txstore.errors import AuthenticationFailed, Unavailable
from txstore.protocol.credentials import Bundle
from txstore.protocol.frames import MAX_HANDSHAKE_BYTES, MAX_NODE_BYTES, FrameDecoder, FrameError, encode_frame
from txstore.protocol.handshake import explain, peer_certificate, read_introduction
from txstore.protocol.timing import Deadline
from txstore.protocol.tls import RECORD_OVERHEAD_BYTES, TlsSession


class Unreachable(Unavailable, ConnectionError):
    """Connecting failed: nothing listens at the address, it did not answer in time, or it is not a node."""


class EndOfStream(ConnectionError):
    """The peer closed the stream after a complete frame, so everything that it wrote has arrived."""


class Connection:
    """An authenticated TLS connection to one node. Create it with `open`.

    `bytes_received` lets a caller see that a long message is still arriving. `node_id` and `cluster_id` come from the
    handshake, before which they are 0 and b"". `bundle` is the credential that the handshake used.
    """

    __slots__ = (
        "__weakref__",
        "_bodies",
        "_name",
        "_socket",
        "_decoder",
        "_env",
        "bytes_received",
        "node_id",
        "cluster_id",
        "bundle",
        "_tls",
    )

    def __init__(self, env: ClientEnvironment, name: str, connected: Socket, bundle: Bundle) -> None:
        self.bytes_received = 0
        self.node_id = 0
        self.cluster_id = b""
        self.bundle = bundle
        self._env = env
        self._name = name
        self._socket = connected
        self._tls = TlsSession(bundle.dialling)
        self._decoder = FrameDecoder(MAX_HANDSHAKE_BYTES)
        self._bodies: deque[bytes] = deque()  # complete messages that `receive` has not returned yet

    @classmethod
    async def open(
        cls, env: ClientEnvironment, address: Address, bundle: Bundle, seconds: float, grace_s: float = 0.0
    ) -> Connection:
        """Connects and authenticates within `seconds`. Raises Unreachable or AuthenticationFailed.

        `bundle` has the client's certificate and key. A node that has shown its own certificate is alive, so it gets
        `grace_s` more seconds: a new handshake would only add to its load.
        """
        deadline = Deadline(env, seconds)
        name = "{}:{}".format(*address)
        try:
            connected = await env.dial(address, seconds)
        except OSError as error:
            raise Unreachable(f"{name} cannot be reached: {error}") from error
        connection = cls(env, name, connected, bundle)
        try:
            await connection._run_handshake(deadline, grace_s)
        except OSError as error:
            connection.close()
            raise Unreachable(f"{name} did not finish the handshake: {error}") from error
        except BaseException:
            connection.close()
            raise
        return connection

    async def send(self, body: bytes, seconds: float) -> None:
        """Sends one frame. Raises ConnectionError if the socket did not accept all of it."""
        try:
            await self._socket.send(self._tls.encrypt(encode_frame(body)), seconds)
        except OSError as error:
            raise self._fail(str(error)) from error

    async def receive(self, seconds: float, min_bytes: int = 1) -> bytes:
        """Returns the next message. Raises TimeoutError after `seconds`, and EndOfStream at the end of the stream.

        `min_bytes` is a hint that saves wake-ups (SO_RCVLOWAT): fewer bytes may go unnoticed until the time is up.
        """
        if not self._bodies:
            deadline = Deadline(self._env, seconds)
            # The socket counts encrypted bytes. The rest of a message that has begun to arrive may be of any length.
            wanted = 1 if min_bytes == 1 or self._is_within_message() else min_bytes + RECORD_OVERHEAD_BYTES
            self._feed(await self._receive_chunk(seconds, wanted))
            while not self._bodies:
                self._feed(await self._receive_chunk(deadline.left()))
        return self._bodies.popleft()

    def is_idle(self) -> bool:
        """Returns whether the connection seems reusable: no data, end of stream or reset has arrived."""
        return not self._bodies and not self._is_within_message() and self._socket.is_idle()

    def close(self) -> None:
        """Closes the socket. A second call does nothing."""
        self._socket.close()

    def abandon(self) -> None:
        """Drops the connection without notifying the node, after a fork or after its event loop has ended."""
        self._socket.abandon()

    async def _run_handshake(self, deadline: Deadline, grace_s: float) -> None:
        """Runs the TLS handshake, checks that the peer has a node's certificate, and reads the node's introduction."""
        try:
            self._feed(b"")  # makes TLS produce its first message
            while not self._tls.is_established:
                if output := self._tls.output():
                    await self._socket.send(output, deadline.left())
                self._feed(await self._receive_chunk(deadline.left()))
            peer_certificate(self._tls, is_dialler=True)
            deadline = deadline.minus(-grace_s)  # the node is alive, so the deadline moves later
            await self._socket.send(self._tls.output(), deadline.left())
            node = read_introduction(await self.receive(deadline.left()))
        except FrameError as error:
            raise self._fail(f"it does not speak this protocol: {error}") from error
        except AuthenticationFailed as error:
            raise AuthenticationFailed(f"{self._name}: {error}") from error
        self._decoder.limit = MAX_NODE_BYTES
        self.node_id = node.node
        self.cluster_id = node.cluster

    def _is_within_message(self) -> bool:
        return self._decoder.has_partial_frame or self._tls.has_partial_record

    async def _receive_chunk(self, seconds: float, min_bytes: int = 1) -> bytes:
        try:
            if seconds <= 0:
                raise TimeoutError
            chunk = await self._socket.receive(seconds, min_bytes)
        except TimeoutError as error:
            raise TimeoutError(f"{self._name} gave no answer in time") from error
        except OSError as error:
            raise self._fail(str(error)) from error
        if not chunk:
            raise self._on_eof()
        self.bytes_received += len(chunk)
        return chunk

    def _feed(self, chunk: bytes) -> None:
        """Decrypts received bytes, and queues the messages that they complete."""
        try:
            self._bodies.extend(self._decoder.feed(self._tls.decrypt(chunk)))
        except ssl.SSLError as error:
            failure = explain(error, is_dialler=True)
            # After the handshake, a request may have been sent, so the error must count as a lost connection.
            raise (self._fail(str(failure)) if self.node_id else failure) from error
        except FrameError as error:
            raise self._fail(str(error)) from error

    def _on_eof(self) -> ConnectionError:
        if self._is_within_message():
            return self._fail("closed by the other end within a message")
        if not self._tls.has_ended:
            return self._fail("closed by the other end")
        self.close()
        return EndOfStream(f"the connection to {self._name} is lost: closed by the other end")

    def _fail(self, reason: str) -> ConnectionError:
        """Closes the connection, and returns the error for the caller to raise."""
        self.close()
        return ConnectionError(f"the connection to {self._name} is lost: {reason}")
