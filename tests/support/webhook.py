"""A real HTTP server that records POST requests and answers with the statuses that the test sets."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class WebhookReceiver:
    """Answers with each of `statuses` in turn, then with 204. Only the bodies that have the fields of `match` use up
    `statuses`. `received` holds each body with its content type."""

    def __init__(self, address: tuple[str, int], tls: ssl.SSLContext | None) -> None:
        self.statuses: list[int] = []
        self.match: dict[str, str] = {}
        self.received: list[dict[str, Any]] = []
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                receiver.received.append(body | {"type": self.headers["Content-Type"]})
                matches = receiver.statuses and receiver.match.items() <= body.items()
                self.send_response(receiver.statuses.pop(0) if matches else 204)
                self.send_header("Location", "/elsewhere")
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(address, Handler)
        if tls:
            self.server.socket = tls.wrap_socket(self.server.socket, server_side=True, do_handshake_on_connect=False)
        self.url = f"http://127.0.0.1:{self.server.server_port}/hook"

    def changes(self, since: int = 0) -> list[dict[str, Any]]:
        """Returns the changes of alerts in the bodies from the index `since` on, including the related ones."""
        return [change for body in self.received[since:] for change in (body, *body["related"])]


@contextmanager
def webhook_server(
    address: tuple[str, int] = ("127.0.0.1", 0), tls: ssl.SSLContext | None = None
) -> Iterator[WebhookReceiver]:
    """Runs a receiver, by default on a free port of 127.0.0.1."""
    found = WebhookReceiver(address, tls)
    thread = threading.Thread(target=found.server.serve_forever)
    thread.start()
    try:
        yield found
    finally:
        found.server.shutdown()
        thread.join()
        found.server.server_close()
