"""Runs TLS over bytes in memory, so that each caller keeps its own sockets, timeouts and limits.

*Invariant*: no thread is within a handshake when the process forks. OpenSSL holds global locks there, which the child
would never get back.
"""

from __future__ import annotations

import os
import ssl
import threading
from contextlib import suppress
from typing import Any

RECORD_BYTES = 16 << 10  # the most plain text in one record
RECORD_OVERHEAD_BYTES = 22  # in TLS 1.3: header, content type and tag
# A memory buffer of OpenSSL never shrinks, so a large message passes through it in pieces.
PIECE_BYTES = 4 * RECORD_BYTES
# Measured with Debian 12's OpenSSL: a handshake takes both ends 7 ms with this curve, and 21 ms with X25519.
CURVE = "prime256v1"

# Whoever calls into a handshake holds this lock, so that a fork waits until the call is over.
fork_lock = threading.RLock()
os.register_at_fork(before=fork_lock.acquire, after_in_parent=fork_lock.release, after_in_child=fork_lock.release)


class TlsSession:
    """One end of a TLS connection, without a socket.

    The caller passes received bytes to `decrypt`, and sends what `encrypt` returns. Until the session `is_established`,
    and after an error, the caller must also send its `output`.
    """

    __slots__ = ("_incoming", "_outgoing", "_ssl", "has_ended", "has_partial_record", "is_established")

    def __init__(self, context: ssl.SSLContext) -> None:
        self.is_established = False
        self.has_ended = False  # the other end's close_notify has arrived, and so has all that it wrote
        self.has_partial_record = False  # OpenSSL holds the beginning of a record, and waits for the rest
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        with fork_lock:
            self._ssl = context.wrap_bio(self._incoming, self._outgoing, context.protocol == ssl.PROTOCOL_TLS_SERVER)

    def decrypt(self, data: bytes) -> bytes:
        """Returns the plain text that `data` completes, and advances the handshake. Raises ssl.SSLError."""
        incoming = self._incoming
        pieces = []
        incoming.write(data)
        try:
            if not self.is_established:
                with fork_lock:
                    self._ssl.do_handshake()
                self.is_established = True
                self.has_partial_record = False
            while incoming.pending:  # reading until an exception would cost more than the decryption
                # A buffer for a whole record would be too large for Python's fast allocator.
                piece = self._ssl.read(RECORD_BYTES if self.has_partial_record else min(incoming.pending, RECORD_BYTES))
                if not piece:  # close_notify; whatever follows it is dropped
                    incoming.read()
                    self.has_ended = True
                pieces.append(piece)
                self.has_partial_record = False
        except ssl.SSLWantReadError:
            self.has_partial_record = True
        return b"".join(pieces)

    def encrypt(self, data: bytes | memoryview) -> bytes:
        """Returns the bytes to send. They must be sent in the order of the calls."""
        if len(data) > PIECE_BYTES:
            view = memoryview(data)
            return b"".join(
                [self.encrypt(view[start : start + PIECE_BYTES]) for start in range(0, len(view), PIECE_BYTES)]
            )
        self._ssl.write(data)
        return self._outgoing.read()

    def output(self) -> bytes:
        """Returns what TLS itself has to send: a part of the handshake, or an alert."""
        return self._outgoing.read()

    def close_notify(self) -> bytes:
        """Returns the alert that ends the stream."""
        with suppress(ssl.SSLError):
            self._ssl.unwrap()
        return self.output()

    @property
    def application_protocol(self) -> str | None:
        """Returns the protocol on which both ends have agreed by ALPN, or None."""
        return self._ssl.selected_alpn_protocol()

    def peer_certificate(self) -> dict[str, Any]:
        """Returns the fields of the other end's certificate, as `getpeercert` does."""
        return dict(self._ssl.getpeercert() or {})
