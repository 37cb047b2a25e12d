"""Provides an exception handler for Django REST framework. A traceback goes only to the log."""

from __future__ import annotations

import logging
import math
import sqlite3
from typing import Any

from django.core.exceptions import PermissionDenied, SuspiciousOperation
from django.db import OperationalError
from django.http import Http404
from rest_framework import exceptions, views
from rest_framework.response import Response

from txstore.errors import ErrorInfo, StoreError
from txstore.problems import MALFORMED, PROBLEM_JSON, RETRY_AFTER_S, headers, internal_error_info, problem

# With these result codes, SQLite says that its disk is full or that its file cannot be written.
UNWRITABLE = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN)
logger = logging.getLogger("txstore.api")
_CODE_OF_EXCEPTION: list[tuple[type[exceptions.APIException], str]] = [
    (exceptions.NotAuthenticated, "unauthenticated"),
    (exceptions.AuthenticationFailed, "unauthenticated"),
    (exceptions.PermissionDenied, "forbidden"),
    (exceptions.NotFound, "not_found"),
    (exceptions.MethodNotAllowed, "method_not_allowed"),
    (exceptions.Throttled, "too_many_requests"),
    (exceptions.UnsupportedMediaType, "unsupported_media_type"),
    (exceptions.ParseError, "bad_request"),
]


def exception_handler(error: Exception, context: dict[str, Any]) -> Response:
    """Turns any exception of a view, a parser or the authentication into an `application/problem+json` response.

    To use it, set `"EXCEPTION_HANDLER": "txstore.exception_handler"` in the setting `REST_FRAMEWORK`. Django REST
    framework then calls it with the `error`, and with a `context` that holds the request.

    Like DRF's own handler, it rolls back the transaction that `ATOMIC_REQUESTS` has begun.

    | exception | response |
    |---|---|
    | a `StoreError` | its own status, code and outcome, with the header `Retry-After` or `Location` where one applies |
    | DRF's errors of authentication, permissions, throttling and parsing | the matching status and code |
    | DRF's `NotFound`, `MethodNotAllowed` and `UnsupportedMediaType` | 404, 405 and 415 |
    | another `APIException`, such as `ValidationError` | what DRF's own handler sends, which is no problem document |
    | Django's `Http404` and `PermissionDenied` | 404 and 403 |
    | Django's `SuspiciousOperation` | 400 |
    | Django's SQLite database is full or read-only | 503 |
    | any other | 500, and the traceback is logged. The outcome is unknown, except for GET, HEAD and OPTIONS |
    """
    # The exception ends here, so Django would take the view for a success, and commit half of its writes.
    views.set_rollback()
    if isinstance(error, Http404):
        error = exceptions.NotFound()
    elif isinstance(error, PermissionDenied):
        error = exceptions.PermissionDenied()
    if isinstance(error, StoreError):
        return _response(error.info, headers(error.info))
    if isinstance(error, exceptions.APIException):
        return _of_api_exception(error, context)
    if isinstance(error, SuspiciousOperation):  # for example, too many query parameters
        return _response(MALFORMED)
    # The low byte of SQLite's extended result code is the primary code.
    if isinstance(error, OperationalError) and getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF in UNWRITABLE:
        message = f"Django's own database cannot be written now ({error}); nothing happened. Make room on its disk."
        return _response(ErrorInfo("unavailable", message, retryable=True), {"Retry-After": str(RETRY_AFTER_S)})
    request = context["request"]
    logger.error("%s %s failed", request.method, request.path, exc_info=error)
    return _response(internal_error_info(request.method))


def _of_api_exception(error: exceptions.APIException, context: dict[str, Any]) -> Response:
    """Returns the response for one of DRF's own exceptions."""
    code = next((code for kind, code in _CODE_OF_EXCEPTION if isinstance(error, kind)), "")
    if not code:
        response = views.exception_handler(error, context)
        assert response is not None, "DRF handles each APIException"
        return response
    if isinstance(error, exceptions.Throttled):
        seconds = math.ceil(getattr(error, "wait", None) or RETRY_AFTER_S)
        message = f"The caller has used up its requests. The next one is allowed in {seconds} s."
        return _response(ErrorInfo(code, message, retryable=True), {"Retry-After": str(seconds)})
    auth_header = getattr(error, "auth_header", None)
    return _response(ErrorInfo(code, str(error.detail)), {"WWW-Authenticate": auth_header} if auth_header else {})


def _response(info: ErrorInfo, extra_headers: dict[str, str] | None = None) -> Response:
    body = problem(info)
    return Response(body, status=body["status"], headers=extra_headers, content_type=PROBLEM_JSON)
