"""Lets a recovery on one host use the files of a stopped node on another (docs/architecture/cluster.md#lost-majority).

The stopped node *offers* its files at its own port, as HTTP within the mutual TLS of nodes. So it needs no other rule
in a firewall, and the recovery finds it at the address that it knows.

    GET /n4/        the sizes of the files, by name
    GET /n4/NAME    one file
    POST /n4/       a `NewStart`, which makes the node an empty member of the rebuilt cluster, and ends the offer

The path names the node, because it may have taken over the address of a lost one.

*Invariants*: both ends have a node's credential that is not revoked. Only the files in the listing are sent.
"""

from __future__ import annotations

import shutil
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

import msgspec

from nodes.recovery.files import LocalFiles, NewStart
from nodes.runtime.config import Config
from nodes.runtime.revocations import Revocations
from txstore.errors import AuthenticationFailed
from txstore.protocol.credentials import Certificate, CredentialRole

CONNECT_S = 5.0
SILENCE_S = 60.0  # a transfer fails if nothing arrives for this long


def _check_peer(connection: ssl.SSLSocket, config: Config) -> None:
    """Raises AuthenticationFailed unless the other end has a valid credential of a node."""
    certificate = Certificate.parse(dict(connection.getpeercert() or {}))
    if certificate.role != CredentialRole.NODE:
        raise AuthenticationFailed("the other end is no node")
    Revocations(config.revoked_file).check(certificate)


class OfferServer(ThreadingTCPServer):
    """Offers the files of one node, whose folder the caller must have locked. `has_rejoined` is set once a recovery
    has made it a member. The constructor raises OSError if the port is taken.
    """

    allow_reuse_address = daemon_threads = True

    def __init__(self, config: Config) -> None:
        self.config = config
        self.files = LocalFiles(config.data)
        self.has_rejoined = threading.Event()
        self.rejoining = threading.Lock()
        self.address_family = socket.AF_INET6 if ":" in config.listen[0] else socket.AF_INET
        super().__init__(config.listen, _OfferHandler)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serves one connection. Those of clients and of other strangers are closed without an answer."""
        request.settimeout(CONNECT_S)
        with (
            suppress(OSError, AuthenticationFailed),
            self.config.credential().accepting.wrap_socket(request, server_side=True) as connection,
        ):
            _check_peer(connection, self.config)
            connection.settimeout(SILENCE_S)
            super().finish_request(connection, client_address)


class _OfferHandler(BaseHTTPRequestHandler):
    """Answers one of the requests in the module's docstring."""

    server: OfferServer

    def do_GET(self) -> None:
        sizes = self.server.files.sizes()
        name = self.path.removeprefix(f"/n{self.server.config.node}/")
        if not name:
            self._answer(msgspec.msgpack.encode(sizes))
        elif name in sizes:
            with (self.server.files.data / name).open("rb") as file:
                self._answer(b"", sizes[name])
                shutil.copyfileobj(file, self.wfile)
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def do_POST(self) -> None:
        try:
            start = msgspec.msgpack.decode(self.rfile.read(int(self.headers["Content-Length"])), type=NewStart)
            with self.server.rejoining:
                if self.server.has_rejoined.is_set():
                    raise ValueError("it has joined another recovery")
                self.server.files.rejoin(start)
                try:
                    self._answer(b"")
                finally:
                    self.server.has_rejoined.set()
        except (OSError, ValueError, TypeError, msgspec.DecodeError) as error:
            self.send_error(HTTPStatus.CONFLICT, ascii(str(error)))

    def _answer(self, body: bytes, following_bytes: int = 0) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body) + following_bytes))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Logs nothing, because running nodes keep dialling this port."""


class RemoteFiles:
    """Implements `NodeFiles` for the offer of a `node` at an `address`. `config` is that of the node on this host.

    The constructor raises OSError if there is no offer.
    """

    def __init__(self, config: Config, node: int, address: tuple[str, int]) -> None:
        self._config = config
        self._node = node
        self._address = address
        with self._request("GET", "", timeout_s=CONNECT_S) as response:
            self._sizes = msgspec.msgpack.decode(response.read(), type=dict[str, int])

    def is_offered(self) -> bool:
        """Returns whether the offer still answers. Otherwise the node may be running again."""
        with suppress(OSError), self._request("GET", "", timeout_s=CONNECT_S):
            return True
        return False

    def sizes(self) -> dict[str, int]:
        return self._sizes

    def copy(self, name: str, target: Path) -> None:
        with self._request("GET", name) as response, target.open("wb") as file:
            shutil.copyfileobj(response, file)
        # A connection that ends early raises no error.
        if target.stat().st_size != self._sizes[name]:
            raise ConnectionError(f"{name} has arrived incompletely from {self._address[0]}")

    def rejoin(self, start: NewStart) -> None:
        with self._request("POST", "", msgspec.msgpack.encode(start)):
            pass

    @contextmanager
    def _request(
        self, method: str, name: str, body: bytes | None = None, timeout_s: float = SILENCE_S
    ) -> Iterator[HTTPResponse]:
        context = self._config.credential().dialling
        try:
            with closing(HTTPSConnection(*self._address, timeout=timeout_s, context=context)) as connection:
                connection.connect()
                assert isinstance(connection.sock, ssl.SSLSocket), "an HTTPS connection uses TLS"
                _check_peer(connection.sock, self._config)
                connection.request(method, f"/n{self._node}/{name}", body)
                response = connection.getresponse()
                if response.status != HTTPStatus.OK:
                    raise HTTPException(response.reason)
                yield response
        except (HTTPException, AuthenticationFailed, msgspec.DecodeError) as error:
            raise ConnectionError("the offer at {}:{} has failed: {}".format(*self._address, error)) from error
