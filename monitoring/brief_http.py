"""Provides HTTP connections that a slow peer cannot keep for long."""

from __future__ import annotations

import socket
from contextlib import suppress
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from threading import Timer


class BriefConnection(HTTPConnection):
    """Limits the time for the whole response to its `timeout`, which otherwise applies to each read."""

    def getresponse(self) -> HTTPResponse:
        end = Timer(self.timeout, _end, [self.sock])
        end.start()
        try:
            return super().getresponse()
        finally:
            end.cancel()


class BriefSecureConnection(BriefConnection, HTTPSConnection):
    pass


def _end(connection: socket.socket) -> None:
    """Wakes up a thread that is reading from the connection."""
    with suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_RDWR)
