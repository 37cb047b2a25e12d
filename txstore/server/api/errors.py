"""Turns every error into `application/problem+json` (RFC 9457). TABLE maps error codes to HTTP statuses.

*Invariant*: every error says whether the request happened. A 500 sends its traceback only to the log, and reports an
unknown outcome if the request could have written.
"""

from __future__ import annotations

import logging
import math
import sqlite3
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from django.core.exceptions import SuspiciousOperation
from django.db import OperationalError
from django.http import HttpRequest, HttpResponse
from django.views import defaults
from django.views.decorators.csrf import csrf_exempt
from msgspec import UNSET, Meta, Struct, UnsetType
from rest_framework import exceptions
from rest_framework.response import Response

from txstore.errors import DID_NOT_HAPPEN, HAPPENED, UNKNOWN, ErrorInfo, StoreError
from txstore.protocol.json_values import untyped_to_json
from txstore.server.api.fields import Age, Count, KnownSince, Value, about, copied, matching, time_of

PROBLEM = "application/problem+json"
RETRY_AFTER_S = 1
BLOCKED = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN)
SAFE_METHODS = ("GET", "HEAD", "OPTIONS")

MALFORMED = ErrorInfo(
    "bad_request", "The request is malformed, has too many parameters, or is for a host that is not served here."
)

logger = logging.getLogger("txstore.server.api")


class Row(NamedTuple):
    status: int
    title: str


TABLE = {
    "bad_request": Row(400, "The request is wrong"),
    "not_supported": Row(400, "Not supported"),
    "unauthenticated": Row(401, "A valid token is needed"),
    "forbidden": Row(403, "Not allowed"),
    "not_found": Row(404, "Not found"),
    "method_not_allowed": Row(405, "This path does not take this method"),
    "conflict": Row(409, "Lost to another transaction"),
    "constraint": Row(409, "A constraint was violated"),
    "expectation_failed": Row(409, "The row count is not the expected one"),
    "aborted": Row(409, "The transaction cannot go on"),
    "lock_not_available": Row(409, "Another has the lock"),
    "lock_lost": Row(409, "The lease of a lock has ended"),
    "snapshot_too_old": Row(409, "The snapshot is too old"),
    "too_large": Row(413, "Too large"),
    "key_reused": Row(422, "The key belongs to another request"),
    "unsupported_media_type": Row(415, "The body has the wrong Content-Type"),
    "too_many_requests": Row(429, "Too many requests; nothing happened"),
    "internal": Row(500, "The server failed"),
    "results_lost": Row(500, "Committed, but the answer was lost"),
    "unavailable": Row(503, "Not available now; nothing happened"),
    "outcome_unknown": Row(504, "It is not known whether it happened"),
}
STATUSES = tuple(sorted({row.status for row in TABLE.values()}))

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


class Conflict(Struct):
    """Names the transaction that won a conflict, and the rows that both needed."""

    transaction: Annotated[str, about("The other transaction; empty if there is none.")]
    table: str
    key: Annotated[list[Value], about("The primary key of a row, or a prefix that stands for several rows.")]
    waited_ms: Annotated[Count, about("The time that this transaction had waited for locks.")]
    cause: Literal["wounded", "timed_out", "table_changed", "not_available"]
    help: str


class Problem(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """An error (RFC 9457). `type` links to its documentation, and `outcome` says whether the request happened."""

    type: str
    title: str
    status: Literal[STATUSES]
    detail: Annotated[str, Meta(min_length=1)]
    code: Literal[tuple(TABLE)]
    outcome: Literal[HAPPENED, DID_NOT_HAPPEN, UNKNOWN]
    retryable: bool
    sqlstate: Annotated[str, matching("[0-9A-Z]{5}")] = ""
    transaction: str = ""
    statement: Annotated[Count, about("The statement at fault, counted from 0.")] = -1
    database: Annotated[str | UnsetType, about("The registered database at fault.")] = UNSET
    position: Annotated[int | UnsetType, about("The character of the statement at fault, counted from 1.")] = UNSET
    more: Annotated[str | UnsetType, about("PostgreSQL's DETAIL.")] = UNSET
    hint: Annotated[str | UnsetType, about("PostgreSQL's HINT.")] = UNSET
    constraint: Annotated[str | UnsetType, about("The constraint that was violated.")] = UNSET
    line: Annotated[int | UnsetType, about("The line of the file at fault, counted from 1.")] = UNSET
    known_since: KnownSince = ""
    age: Annotated[Age, about("Begin the retry with this age, so that it keeps its priority.")] = ""
    conflict: Conflict | UnsetType = UNSET


def problem(info: ErrorInfo) -> dict[str, Any]:
    """Returns the body that describes an error, without the fields that do not apply."""
    code = info.code if info.code in TABLE else "internal"
    lost, more = info.conflict, info.detail
    body = copied(
        info,
        Problem,
        type=f"/docs/errors#{code}",
        **TABLE[code]._asdict(),
        detail=info.message,
        code=code,
        **{name: more.get(name, UNSET) for name in ("database", "position", "hint", "more", "constraint", "line")},
        known_since=time_of(more["known_since"]) if "known_since" in more else "",
        age=more.get("age", ""),
        conflict=copied(lost, Conflict, key=[untyped_to_json(value) for value in lost.key]) if lost else UNSET,
    )
    return msgspec.to_builtins(body, enc_hook=str.__str__)


def headers(info: ErrorInfo) -> dict[str, str]:
    """Returns the headers that the error's status requires."""
    status = TABLE.get(info.code, TABLE["internal"]).status
    if status in (429, 503):
        return {"Retry-After": str(info.detail.get("retry_after_s", RETRY_AFTER_S))}
    if status == 504 and info.transaction:
        return {"Location": f"/api/v1/transactions/{info.transaction}"}
    return {}


def on_exception(error: Exception, context: dict[str, Any]) -> Response:
    """Handles, for DRF, any exception of a view, a parser or the authentication."""
    if isinstance(error, StoreError):
        return _response(error.info, headers(error.info))
    if isinstance(error, exceptions.APIException):
        return _of_api_exception(error)
    if isinstance(error, SuspiciousOperation):  # for example, too many query parameters
        return _response(MALFORMED)
    if isinstance(error, OperationalError) and getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF in BLOCKED:
        words = f"Django's own database cannot be written now ({error}); nothing happened. Make room on its disk."
        return _response(ErrorInfo("unavailable", words, retryable=True), {"Retry-After": str(RETRY_AFTER_S)})
    request = context["request"]
    logger.error("%s %s failed", request.method, request.path, exc_info=error)
    return _response(internal(request.method))


def _of_api_exception(error: exceptions.APIException) -> Response:
    code = next((code for kind, code in _CODE_OF_EXCEPTION if isinstance(error, kind)), "internal")
    if isinstance(error, exceptions.Throttled):
        seconds = math.ceil(error.wait or RETRY_AFTER_S)
        words = f"The caller has used up its requests. The next one is allowed in {seconds} s."
        return _response(ErrorInfo(code, words, retryable=True), {"Retry-After": str(seconds)})
    auth_header = getattr(error, "auth_header", None)
    return _response(ErrorInfo(code, str(error.detail)), {"WWW-Authenticate": auth_header} if auth_header else {})


def internal(method: str | None) -> ErrorInfo:
    outcome = DID_NOT_HAPPEN if method in SAFE_METHODS else UNKNOWN
    return ErrorInfo("internal", "The server failed; its log says how.", outcome=outcome)


def _response(info: ErrorInfo, extra: dict[str, str] | None = None) -> Response:
    body = problem(info)
    return Response(body, status=body["status"], headers=extra, content_type=PROBLEM)


def response(info: ErrorInfo) -> HttpResponse:
    """Returns the response for an error in a plain Django view."""
    body = problem(info)
    return HttpResponse(msgspec.json.encode(body), status=body["status"], headers=headers(info), content_type=PROBLEM)


def _is_api(request: HttpRequest) -> bool:
    return request.path.startswith("/api/")


def bad_request(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Answers a request that Django itself refuses, because it is malformed or names a wrong host."""
    if _is_api(request):
        return response(MALFORMED)
    return defaults.bad_request(request, exception)


def forbidden(request: HttpRequest, exception: Exception) -> HttpResponse:
    if _is_api(request):
        return response(ErrorInfo("forbidden", "Not allowed."))
    return defaults.permission_denied(request, exception)


@csrf_exempt
def no_such_path(request: HttpRequest) -> HttpResponse:
    return response(ErrorInfo("not_found", f"There is nothing at {request.path[:200]}."))


def not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    return no_such_path(request) if _is_api(request) else defaults.page_not_found(request, exception)


def server_error(request: HttpRequest) -> HttpResponse:
    if _is_api(request):
        return response(internal(request.method))
    return defaults.server_error(request)
