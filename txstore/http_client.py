"""Provides HTTP connections that a slow peer cannot keep for long."""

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
    """Limits the time for the whole response to its `timeout`, which otherwise applies to each read."""

    def getresponse(self) -> HTTPResponse:
        with shut_down_after(self.timeout, self.sock):
            return super().getresponse()


class DeadlineTlsConnection(DeadlineConnection, HTTPSConnection):
    pass


@contextmanager
def shut_down_after(seconds: float, connection: socket.socket) -> Iterator[None]:
    """Ends the connection if the block takes longer than that."""
    end = Timer(seconds, _end, [connection])
    end.start()
    try:
        yield
    finally:
        end.cancel()


def _end(connection: socket.socket) -> None:
    """Wakes up a thread that is reading from the connection."""
    with suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


class _NoRedirect(HTTPRedirectHandler):
    """Fails on a redirect, which would turn the POST into a GET without a body."""

    def redirect_request(self, *_: Any) -> None:
        return None


class _HttpHandler(HTTPHandler):
    def http_open(self, request: Request) -> Any:
        return self.do_open(DeadlineConnection, request)


class _HttpsHandler(HTTPSHandler):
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
    """Raises OSError unless the receiver answers 2xx in time. The message omits the URL's path and query, which may
    contain a secret. If it `is_direct`, it ignores a proxy that the environment names, and may verify the receiver
    with a `context`."""
    request = Request(url, body, {"Content-Type": "application/json", "User-Agent": "txstore", **headers})
    try:
        with (direct_opener(context) if is_direct else _opener).open(request, timeout=seconds):
            return
    except (OSError, HTTPException) as error:  # a status of 300 or more is an OSError, too
        parts = urlsplit(url)
        raise OSError(f"{parts.scheme}://{parts.netloc} did not take it: {error}") from error
