"""Telling somebody else about a flip: one POST of JSON to the address in TXSTORE_NOTIFY_URL.

Told is what goes to or comes from `warn` or `fail`; that something is not known is told by the check that knows why.
A flip is told at least once: the receiver may see one twice (it has the same `id`), after a crash in between.

*Left out*: when it is tried again (`tasks.py`).
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from threading import Timer
from typing import Any
from urllib.parse import urlsplit
from urllib.request import HTTPHandler, HTTPRedirectHandler, HTTPSHandler, Request, build_opener

import msgspec
from django.conf import settings
from django.utils import timezone

from monitoring.checks.rules import ADVICE
from monitoring.checks.verdicts import FAIL, WARN
from monitoring.models import Flip

PATIENCE_S = 5.0


class NotTold(Exception):
    """The receiver did not take it; it can be tried again."""


def is_bad(state: str) -> bool:
    return state in (WARN, FAIL)


def is_news(before: str, after: str) -> bool:
    return is_bad(before) or is_bad(after)


def tell(id: int) -> None:
    """Tell of a flip, unless it was told already or there is nobody to tell; NotTold if it was not taken."""
    flip = Flip.objects.filter(pk=id, told_at=None).first()
    if flip is not None and settings.NOTIFY_URL:
        post(settings.NOTIFY_URL, message(flip))
        Flip.objects.filter(pk=id).update(told_at=timezone.now())


def message(flip: Flip) -> dict[str, Any]:
    """What the receiver gets; `at` is ISO 8601, UTC."""
    return {
        "id": flip.pk,
        "check": flip.check_name,
        "subject": flip.subject,
        "at": flip.at,
        "before": flip.before,
        "after": flip.after,
        "cause": flip.cause,
        "advice": ADVICE[flip.check_name] if is_bad(flip.after) else "",
    }


class _NoRedirect(HTTPRedirectHandler):
    """A redirected POST would arrive as a GET without its body: better that it fails and says so."""

    def redirect_request(self, *_: Any) -> None:
        return None


class _Brief(HTTPConnection):
    """Ends when the answer has not come in time as a whole. `timeout` alone is the time for each piece of it."""

    def getresponse(self) -> HTTPResponse:
        end = Timer(PATIENCE_S, _end, [self.sock])
        end.start()
        try:
            return super().getresponse()
        finally:
            end.cancel()


class _BriefSecure(_Brief, HTTPSConnection):
    pass


def _end(connection: socket.socket) -> None:
    """Whoever reads from it finds its end."""
    with suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


class _Plain(HTTPHandler):
    def http_open(self, request: Request) -> Any:
        return self.do_open(_Brief, request)


class _Secure(HTTPSHandler):
    def https_open(self, request: Request) -> Any:
        return self.do_open(_BriefSecure, request, context=self._context)


_opener = build_opener(_NoRedirect, _Plain, _Secure)


def post(url: str, body: Mapping[str, Any]) -> None:
    """NotTold unless the receiver answers with 2xx within PATIENCE_S. Its words name the receiver without the rest of
    the address, which may hold a secret."""
    request = Request(url, msgspec.json.encode(body), {"Content-Type": "application/json", "User-Agent": "txstore"})
    try:
        with _opener.open(request, timeout=PATIENCE_S):
            return
    except (OSError, HTTPException) as error:  # a status of 300 or more is an OSError, too
        parts = urlsplit(url)
        raise NotTold(f"{parts.scheme}://{parts.netloc} did not take it: {error}") from error
