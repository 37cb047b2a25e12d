"""Django's middleware for people with browsers, which leaves the API's requests alone: they have no session, no cookie
and no messages, and to prepare those costs a tenth of what Django does for one of them (measured: 25 of 250 µs).

Subclasses, so that Django's checks still find what the admin needs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from csp.middleware import CSPMiddleware
from django.contrib.admin.exceptions import DisallowedModelAdminLookup
from django.contrib.auth.middleware import AuthenticationMiddleware
from django.contrib.messages.middleware import MessageMiddleware
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.exceptions import FieldDoesNotExist, FieldError, ValidationError
from django.db import DataError
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.middleware.csrf import CsrfViewMiddleware

from txstore.config.headers import UNUSED
from txstore.web.callers import USER

API = "/api/v1/"

logger = logging.getLogger("txstore.pages")


class ForBrowsers:
    """Passes by whatever is for the API. Its views take no cookie for a token, so that nothing can be forged."""

    get_response: Any

    def __call__(self, request: HttpRequest) -> Any:
        if request.path_info.startswith(API):
            return self.get_response(request)
        return super().__call__(request)  # type: ignore[misc]


class Policies(ForBrowsers, CSPMiddleware):
    """The headers of txstore/config/headers.py."""

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        response.headers["Permissions-Policy"] = UNUSED
        return super().process_response(request, response)


class Queries:
    """Tells 400 for a page whose address has parameters that it can't read. Django's admin hands some of them to the
    database as they are, and fails by what comes back: a number beyond 64 bits, a NUL, a year before Christ."""

    UNREADABLE = (
        ValueError, OverflowError, DataError, FieldDoesNotExist, FieldError, ValidationError,
        DisallowedModelAdminLookup,
    )  # fmt: skip

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        return self._get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """None: the server's own fault, which is a 500 with its trace in the log."""
        if request.method not in ("GET", "HEAD") or not request.GET or not isinstance(error, self.UNREADABLE):
            return None
        logger.warning("%s cannot read its parameters: %s: %s", request.path, type(error).__name__, error)
        words = "This page cannot read the parameters in its address (what follows the question mark).\n"
        return HttpResponse(words, status=400, content_type="text/plain")


class Sessions(ForBrowsers, SessionMiddleware):
    pass


class Forgeries(ForBrowsers, CsrfViewMiddleware):
    pass


class Users(ForBrowsers, AuthenticationMiddleware):
    """It also tells the web server whose session this is, if a page has asked for the user."""

    def process_response(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        user = getattr(request, "_cached_user", None)
        if user is not None and user.is_authenticated:
            request.META[USER] = user.pk
        return response


class Messages(ForBrowsers, MessageMiddleware):
    pass
