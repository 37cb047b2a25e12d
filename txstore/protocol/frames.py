"""Splits a byte stream into frames (docs/architecture/replication.md#wire).

    frame = length of the body, 4 bytes big-endian | body

A `FrameDecoder` takes pieces of any size and returns whole bodies. It refuses an excessive length before it buffers the
body, so an untrusted client cannot make it use much memory.

*Invariants*: each body is returned once, in order. A decoder holds at most one frame and the last piece of the stream.
*Left out*: the contents of a body (`codec.py`), encryption (`tls.py`), and the check of WIRE_VERSION (`handshake.py`).
"""

from __future__ import annotations

from collections.abc import Iterator

from txstore.errors import BadRequest
from txstore.protocol.limits import MAX_MESSAGE_BYTES

WIRE_VERSION = 10  # the version of frames, handshake and messages; peers and clients with another one are refused

LENGTH_BYTES = 4
# These limit the body of a frame.
MAX_HANDSHAKE_BYTES = 1 << 10
MAX_CLIENT_BYTES = MAX_MESSAGE_BYTES + (256 << 10)  # a request's values, its SQL and its frame
MAX_NODE_BYTES = 4 * MAX_MESSAGE_BYTES  # between nodes, from a worker, and from a node to a client


class FrameError(BadRequest):
    """The received data is not a frame or message of this protocol, so its connection is closed."""


def encode_frame(body: bytes) -> bytes:
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


class FrameDecoder:
    """Splits one stream into bodies of at most `limit` bytes. The limit may change between two bodies."""

    __slots__ = ("_buffer", "_needed", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._buffer = bytearray()  # the beginning of a frame
        self._needed = LENGTH_BYTES  # the bytes needed to go on, so that a long frame is joined only once

    @property
    def has_partial_frame(self) -> bool:
        return bool(self._buffer)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the bodies that `data` completes, and raises FrameError for a length over the limit. Exhaust the
        iterator before the next call, or drop the stream."""
        if not self._buffer and int.from_bytes(data[:LENGTH_BYTES], "big") == len(data) - LENGTH_BYTES <= self.limit:
            return iter((data[LENGTH_BYTES:],))  # most pieces are exactly one frame, and need no buffer
        return self._split(data)

    def _split(self, data: bytes) -> Iterator[bytes]:
        """Yields the complete bodies in the buffer and `data`, and keeps the rest in the buffer."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        start = 0
        needed = LENGTH_BYTES
        size = len(data)
        while size - start >= LENGTH_BYTES:
            needed = LENGTH_BYTES + self._checked(int.from_bytes(data[start : start + LENGTH_BYTES], "big"))
            if size - start < needed:
                break
            yield data[start + LENGTH_BYTES : start + needed]
            start = start + needed
            needed = LENGTH_BYTES
        if start < size:
            self._buffer += memoryview(data)[start:]
        self._needed = needed

    def _checked(self, length: int) -> int:
        if length > self.limit:
            raise FrameError(f"a frame of {length} bytes, where at most {self.limit} are allowed")
        return length
