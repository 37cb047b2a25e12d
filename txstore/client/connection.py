"""Connects a client to one node, authenticates, and then sends and receives whole messages.

If `open` fails, no request was sent. Later, `Ended` means that the stream ended cleanly and everything that the node
wrote has arrived. After any other ConnectionError, such as a reset, the last messages may be missing. Silence raises
TimeoutError. The caller decides what these errors mean for its request.

*Invariants*: only the handshake is sent until the node has proved the credential too. A ConnectionError closes the
connection. After a TimeoutError from `receive` it stays usable, and the message may still arrive.
*Left out*: choosing a node, reconnecting, and concurrent calls on one connection.
"""

from __future__ import annotations

import os
from collections import deque

from txstore.client.surroundings import Address, Deadline, Socket, Surroundings
from txstore.errors import AuthenticationFailed, Unavailable
from txstore.protocol.capabilities import Vocabulary
from txstore.protocol.frames import FORMAT, MAX_HANDSHAKE_BYTES, MAX_NODE_BYTES, FrameError, Splitter, encode_frame
from txstore.protocol.handshake import CLIENT, NONCE_BYTES, Handshake, Hello


class Unreachable(Unavailable, ConnectionError):
    """Connecting failed: nothing listens at the address, it did not answer in time, or it is not a node."""


class Ended(ConnectionError):
    """The peer closed the stream after a complete frame, so everything that it wrote has arrived."""


class Connection:
    """Create it with `open`. `bytes_received` lets a caller see that a long message is still arriving. `number` is the
    node number from the handshake, and `secrets` are the secrets that the handshake used."""

    __slots__ = (
        "__weakref__",
        "_bodies",
        "_name",
        "_socket",
        "_splitter",
        "_surroundings",
        "bytes_received",
        "number",
        "secrets",
        "vocabulary",
    )

    def __init__(self, surroundings: Surroundings, name: str, connected: Socket) -> None:
        self.bytes_received = 0
        self.number = 0
        self.secrets = b""
        self.vocabulary: Vocabulary | None = None
        self._surroundings = surroundings
        self._name = name
        self._socket = connected
        self._splitter = Splitter(MAX_HANDSHAKE_BYTES)
        self._bodies: deque[bytes] = deque()  # complete messages that `receive` has not returned yet

    @classmethod
    async def open(
        cls, surroundings: Surroundings, address: Address, secrets: bytes, seconds: float, role: str = CLIENT
    ) -> Connection:
        """Connects and authenticates within `seconds`. Raises Unreachable or AuthenticationFailed."""
        deadline, name = Deadline(surroundings, seconds), "{}:{}".format(*address)
        try:
            connected = await surroundings.dial(address, seconds)
        except OSError as error:
            raise Unreachable(f"{name} cannot be reached: {error}") from error
        connection = cls(surroundings, name, connected)
        try:
            await connection._shake_hands(secrets, role, deadline)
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
            await self._socket.send(encode_frame(body), seconds)
        except OSError as error:
            raise self._lost(str(error)) from error

    async def receive(self, seconds: float, least: int = 1) -> bytes:
        """Returns the next message. Raises TimeoutError after `seconds`, and Ended at the end of the stream. The caller
        need not be woken before `least` bytes have arrived or the time is up."""
        if not self._bodies:
            deadline = Deadline(self._surroundings, seconds)
            self._take(await self._receive_piece(seconds, 1 if self._splitter.is_within_frame else least))
            while not self._bodies:
                self._take(await self._receive_piece(deadline.left()))
        return self._bodies.popleft()

    def is_idle(self) -> bool:
        """Returns whether the connection seems reusable: no data, end of stream or reset has arrived."""
        return not self._bodies and not self._splitter.is_within_frame and self._socket.is_quiet()

    def close(self) -> None:
        """Closes the socket. A second call does nothing."""
        self._socket.close()

    def abandon(self) -> None:
        """Drops the connection without notifying the node."""
        self._socket.abandon()

    async def _shake_hands(self, secrets: bytes, role: str, deadline: Deadline) -> None:
        mine = Hello(FORMAT, role, 0, b"", b"", os.urandom(NONCE_BYTES))
        handshake = Handshake(secrets, mine, is_dialler=True)
        answers = handshake.begin()
        while not handshake.is_done:
            for answer in answers:
                await self.send(answer, deadline.left())
            try:
                answers = handshake.receive(await self.receive(deadline.left()))
            except FrameError as error:
                raise self._lost(f"it does not speak this protocol: {error}") from error
            except AuthenticationFailed as error:
                raise AuthenticationFailed(f"{self._name}: {error}") from error
        self._splitter.limit = MAX_NODE_BYTES
        self.number = handshake.peer.node if handshake.peer else 0
        self.vocabulary = handshake.peer.vocabulary if handshake.peer else None
        self.secrets = secrets

    async def _receive_piece(self, seconds: float, least: int = 1) -> bytes:
        try:
            if seconds <= 0:
                raise TimeoutError
            piece = await self._socket.receive(seconds, least)
        except TimeoutError as error:
            raise TimeoutError(f"{self._name} gave no answer in time") from error
        except OSError as error:
            raise self._lost(str(error)) from error
        if not piece:
            raise self._ended()
        self.bytes_received += len(piece)
        return piece

    def _take(self, piece: bytes) -> None:
        try:
            self._bodies.extend(self._splitter.feed(piece))
        except FrameError as error:
            raise self._lost(str(error)) from error

    def _ended(self) -> ConnectionError:
        if self._splitter.is_within_frame:
            return self._lost("closed by the other end within a message")
        self.close()
        return Ended(f"the connection to {self._name} is lost: closed by the other end")

    def _lost(self, why: str) -> ConnectionError:
        self.close()
        return ConnectionError(f"the connection to {self._name} is lost: {why}")
