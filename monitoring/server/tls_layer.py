"""Puts TLS between a socket and a connection of the web server or the SQL server.

The event loop's own TLS hides a connection until its handshake is done, so the servers' limits would miss callers who
never finish one. It also could not pick up a renewed certificate, or begin with bytes that were already read.
"""

import asyncio
import logging
import ssl
from typing import Any

from nodes.hangs import send_heartbeat
from nodes.throttled_log import ThrottledLog
from txstore.protocol.tls import TlsSession

USE_HTTPS = b"HTTP/1.0 400 Bad Request\r\ncontent-type: text/plain\r\n\r\nThis port speaks only HTTPS: use https://.\n"

_failures = ThrottledLog(logging.getLogger("txstore.tls"))


class TlsLayer(asyncio.Protocol):
    """Decrypts and encrypts between a socket and the protocol `inner`.

    The socket's transport sees it as its protocol, and `inner` sees it as its transport.
    """

    def __init__(self, context: ssl.SSLContext, inner: asyncio.Protocol) -> None:
        self._context = context
        self.session = TlsSession(context)
        self._inner: Any = inner
        self._transport: Any = None

    def take_over(self, transport: Any, received: bytes) -> None:
        """Begins TLS on a connection that `inner` already has. `received` is the beginning of the handshake."""
        self._transport = transport
        transport.set_protocol(self)
        self.data_received(received)

    # The event loop calls these methods.

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._inner.connection_made(self)

    def data_received(self, data: bytes) -> None:
        send_heartbeat()  # a handshake is progress too (see HttpConnection)
        try:
            plain = self.session.decrypt(data)
        except ssl.SSLError as error:
            address = (self._transport.get_extra_info("peername") or [""])[0]
            _failures.warn(f"TLS with {address} has failed: {error.reason}")
            # A client that speaks plain HTTP gets a readable answer, and any other gets the TLS alert.
            self._transport.write(USE_HTTPS if error.reason == "HTTP_REQUEST" else self.session.output())
            self._transport.close()
            return
        # TLS may have to answer by itself, as during the handshake.
        if output := self.session.output():
            self._transport.write(output)
        if plain:
            self._inner.data_received(plain)

    def connection_lost(self, error: Exception | None) -> None:
        # Dropping `inner` breaks the reference cycle between the two.
        inner = self._inner
        self._inner = None
        inner.connection_lost(error)

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    # The inner protocol calls these methods.

    def set_protocol(self, inner: asyncio.Protocol) -> None:
        self._inner = inner

    def write(self, data: bytes) -> None:
        if data and self.session.is_established and not self._transport.is_closing():
            self._transport.write(self.session.encrypt(data))

    def writelines(self, pieces: list[bytes]) -> None:
        """uvicorn does not call this yet. If it did, `__getattr__` would send the pieces without encryption."""
        self.write(b"".join(pieces))

    def close(self) -> None:
        if self.session.is_established and not self._transport.is_closing():
            self._transport.write(self.session.close_notify())
        self._transport.close()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._context if name == "sslcontext" else self._transport.get_extra_info(name, default)

    def __getattr__(self, name: str) -> Any:
        """Leaves flow control and `abort` to the socket's transport."""
        return getattr(self._transport, name)
