"""Provides HTTP connections that a slow peer cannot keep for long.

The timeout of `urllib` applies to each read, so a peer that sends a byte now and then never exceeds it. The openers
here also limit the whole wait for a response's status and headers. They follow no redirects.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from threading import Timer
from typing import Any
from urllib.parse import urlsplit
from urllib.request import (
    HTTPHandler,
    HTTPRedirectHandler,
    HTTPSHandler,
    OpenerDirector,
    ProxyHandler,
    Request,
    build_opener,
)


class DeadlineConnection(HTTPConnection):
    """An HTTP connection whose `timeout` limits all of `getresponse`, and not only each read."""

    def getresponse(self) -> HTTPResponse:
        assert self.timeout is not None, "every caller gives a timeout"
        with shut_down_after(self.timeout, self.sock):
            return super().getresponse()


class DeadlineTlsConnection(DeadlineConnection, HTTPSConnection):
    """A `DeadlineConnection` over TLS."""


@contextmanager
def shut_down_after(seconds: float, connection: socket.socket) -> Iterator[None]:
    """Shuts the connection down if the `with` block takes longer than `seconds`."""
    timer = Timer(seconds, _end, [connection])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _end(connection: socket.socket) -> None:
    """Shuts the connection down, which wakes up a thread that is reading from it."""
    with suppress(OSError):
        # This bypasses `SSLSocket.shutdown`, which would take the TLS state away from under the reading thread.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


class _NoRedirect(HTTPRedirectHandler):
    """Fails on a redirect, which would turn the POST into a GET without a body."""

    def redirect_request(self, *_: Any) -> None:
        return None


class _HttpHandler(HTTPHandler):
    """Opens `http:` URLs with a `DeadlineConnection`."""

    def http_open(self, request: Request) -> Any:
        return self.do_open(DeadlineConnection, request)


class _HttpsHandler(HTTPSHandler):
    """Opens `https:` URLs with a `DeadlineTlsConnection`."""

    _context: ssl.SSLContext | None  # the constructor of HTTPSHandler sets it

    def https_open(self, request: Request) -> Any:
        return self.do_open(DeadlineTlsConnection, request, context=self._context)


_opener = build_opener(_NoRedirect, _HttpHandler, _HttpsHandler)


def direct_opener(context: ssl.SSLContext | None) -> OpenerDirector:
    """Returns an opener that uses no proxy. Without a `context`, it trusts the system's authorities."""
    return _new_direct_opener(context) if context else _direct_opener


def _new_direct_opener(context: ssl.SSLContext | None) -> OpenerDirector:
    return build_opener(ProxyHandler({}), _NoRedirect, _HttpHandler, _HttpsHandler(context=context))


_direct_opener = _new_direct_opener(None)


def post_json(
    url: str,
    body: bytes,
    seconds: float,
    headers: dict[str, str],
    is_direct: bool = False,
    context: ssl.SSLContext | None = None,
) -> None:
    """Posts the JSON in `body` to the URL. Raises OSError unless the receiver answers 2xx in time.

    Connecting, sending and the wait for the response's headers may each take `seconds`. The error's message omits the
    URL's path and query, which may contain a secret.

    With `is_direct`, the request ignores a proxy that the environment names, and `context` may say how to verify the
    receiver's certificate.
    """
    request = Request(url, body, {"Content-Type": "application/json", "User-Agent": "txstore", **headers})
    try:
        opener = direct_opener(context) if is_direct else _opener
        with opener.open(request, timeout=seconds):
            return
    except (OSError, HTTPException) as error:  # a status of 300 or more is an OSError, too
        parts = urlsplit(url)
        raise OSError(f"{parts.scheme}://{parts.netloc} did not take it: {error}") from error
