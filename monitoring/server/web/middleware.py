"""Defines the middleware of the admin's pages, and makes Django's middleware for browsers skip API requests.

API requests need no session, cookies or messages, and skipping these saves 25 of 250 µs per request. The classes are
subclasses of Django's, so that the admin's system checks still find them.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from django.conf import settings
from django.contrib.admin.exceptions import DisallowedModelAdminLookup
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.middleware import AuthenticationMiddleware, get_user
from django.contrib.auth.models import User
from django.contrib.messages.middleware import MessageMiddleware
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.exceptions import FieldDoesNotExist, FieldError, ValidationError
from django.db import DataError
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.middleware.csp import ContentSecurityPolicyMiddleware
from django.middleware.csrf import CsrfViewMiddleware
from django.utils.functional import SimpleLazyObject

from monitoring.server.accounts import actors, session_versions
from monitoring.server.accounts.browser_sessions import BrowserSession
from monitoring.server.accounts.lockout import full_address
from monitoring.server.accounts.refusals import drop_messages
from monitoring.server.state import follower
from txstore.client.pool import request_origin
from txstore.config.http import API_PREFIX, BROWSER_SESSION_KEY, PERMISSIONS_POLICY, USER_KEY
from txstore.errors import StoreError
from txstore.protocol.requests import Origin

# These pages may end or renew their own session, and must still answer.
ACCOUNT_PAGES = ("/admin/login/", "/admin/logout/", "/admin/password_change/", "/admin/auth/user/")

logger = logging.getLogger("txstore.pages")


class BrowserOnlyMixin:
    """Makes a middleware skip API requests.

    They need no protection against cross-site request forgery either, because the API never authenticates by cookie.
    """

    get_response: Any

    def __call__(self, request: HttpRequest) -> Any:
        if request.path_info.startswith(API_PREFIX):
            return self.get_response(request)
        return super().__call__(request)  # type: ignore[misc]


class SecurityHeaders(BrowserOnlyMixin, ContentSecurityPolicyMiddleware):
    """Sets the headers that txstore/config/http.py defines. Behind TLS, it makes all cookies Secure."""

    def process_response(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        response.headers["Permissions-Policy"] = PERMISSIONS_POLICY
        if request.is_secure() or settings.PUBLIC_URL.startswith("https:"):
            for cookie in response.cookies.values():
                cookie["secure"] = True
        return super().process_response(request, response)


class BadQueryHandler:
    """Answers 400 if a page cannot use its query parameters. Django's admin passes some of them to the database
    unchecked, and fails on a number beyond 64 bits, a NUL, or a negative year."""

    UNREADABLE = (
        ValueError, OverflowError, DataError, FieldDoesNotExist, FieldError, ValidationError,
        DisallowedModelAdminLookup,
    )  # fmt: skip

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        return self._get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Returns None for a fault of the server, which Django logs and answers with 500."""
        if request.method not in ("GET", "HEAD") or not request.GET or not isinstance(error, self.UNREADABLE):
            return None
        logger.warning("%s cannot read its parameters: %s: %s", request.path, type(error).__name__, error)
        message = "This page cannot read the parameters in its address (what follows the question mark).\n"
        return HttpResponse(message, status=400, content_type="text/plain")


class SharedState:
    """Lets the admin see what other hosts have just changed, and reports a change that the store has not taken.

    Users and rules are kept in the store, and Django's database has a replica of them (monitoring/server/state/).
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        if request.path_info.startswith("/admin/"):
            follower.catch_up()
        return self._get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        if request.method != "POST" or not request.path_info.startswith("/admin/") or not isinstance(error, StoreError):
            return None
        drop_messages(request)
        return HttpResponse(f"{error}\n", status=error.status, content_type="text/plain; charset=utf-8")


class Actors:
    """Says who has sent the request, for the audit log and the rules of access, here and in the nodes."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        origin = Origin(actors.via_of(request), full_address(request))
        with actors.find_actor.set(partial(actors.of_request, request)), request_origin.set(origin):
            return self._get_response(request)


class Sessions(BrowserOnlyMixin, SessionMiddleware):
    """Django's session middleware, for pages only."""


class Csrf(BrowserOnlyMixin, CsrfViewMiddleware):
    """Django's protection against cross-site request forgery, for pages only."""


class Authentication(BrowserOnlyMixin, AuthenticationMiddleware):
    """Django's authentication by session, for pages only.

    If the page has loaded the session's user, it also reports that user to the web server's admission control, and
    the session to the request's job, which stops when the session ends (jobs.py).
    """

    def process_request(self, request: HttpRequest) -> None:
        super().process_request(request)
        request.user = SimpleLazyObject(partial(self._user_of, request))  # type: ignore[assignment]

    def _user_of(self, request: HttpRequest) -> object:
        """Returns the session's user. It first ends a session whose version is outdated."""
        version = session_versions.of_session(request)
        if (pk := request.session.get(SESSION_KEY)) and version != session_versions.version_of(int(pk)):
            request.session.flush()
        user = get_user(request)
        if isinstance(user, User) and user.is_staff and not request.path_info.startswith(ACCOUNT_PAGES):
            session = BrowserSession(request.session.session_key, user.pk, version)
            request.META[BROWSER_SESSION_KEY] = session
        return user

    def process_response(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        user = getattr(request, "_cached_user", None)
        if user is not None and user.is_authenticated:
            request.META[USER_KEY] = user.pk
        return response


class Messages(BrowserOnlyMixin, MessageMiddleware):
    """Django's messages middleware, for pages only."""
