"""Describes the body of an error for OpenAPI, and defines Django's error views. txstore/problems.py builds the body."""

from typing import Annotated, Literal

from django.http import HttpRequest, HttpResponse
from django.views import defaults
from django.views.decorators.csrf import csrf_exempt
from msgspec import UNSET, Meta, Struct, UnsetType

from monitoring.server.api import choices
from monitoring.server.api.fields import Age, Count, KnownSince, Value, doc, matching
from txstore.errors import ErrorInfo
from txstore.problems import MALFORMED, internal_error_info, problem_response


class Conflict(Struct):
    """Names the transaction that won a conflict, and the rows that both needed."""

    transaction: Annotated[str, doc("The other transaction; empty if there is none.")]
    table: str
    key: Annotated[list[Value], doc("The primary key of a row, or a prefix that stands for several rows.")]
    waited_ms: Annotated[Count, doc("The time that this transaction had waited for locks.")]
    cause: Literal["deadlock", "wounded", "timed_out", "table_changed", "not_available"]
    help: str


class Problem(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """An error (RFC 9457). `type` links to its documentation, and `outcome` says whether the request happened."""

    type: str
    title: str
    status: choices.ErrorStatus
    detail: Annotated[str, Meta(min_length=1)]
    code: choices.ErrorCode
    outcome: choices.Outcome
    retryable: bool
    sqlstate: Annotated[str, matching("[0-9A-Z]{5}")] = ""
    transaction: str = ""
    statement: Annotated[Count, doc("The statement at fault, counted from 0.")] = -1
    database: Annotated[str | UnsetType, doc("The registered database at fault.")] = UNSET
    position: Annotated[int | UnsetType, doc("The character of the statement at fault, counted from 1.")] = UNSET
    more: Annotated[str | UnsetType, doc("PostgreSQL's DETAIL.")] = UNSET
    hint: Annotated[str | UnsetType, doc("PostgreSQL's HINT.")] = UNSET
    constraint: Annotated[str | UnsetType, doc("The constraint that was violated.")] = UNSET
    line: Annotated[int | UnsetType, doc("The line of the file at fault, counted from 1.")] = UNSET
    known_since: KnownSince = ""
    age: Annotated[Age, doc("Begin the retry with this age, so that it keeps its priority.")] = ""
    conflict: Conflict | UnsetType = UNSET


def _is_api(request: HttpRequest) -> bool:
    return request.path.startswith("/api/")


def bad_request(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Answers a request that Django itself refuses, because it is malformed or names a wrong host."""
    if _is_api(request):
        return problem_response(MALFORMED)
    return defaults.bad_request(request, exception)


def forbidden(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Answers a request for which Django has raised PermissionDenied."""
    if _is_api(request):
        return problem_response(ErrorInfo("forbidden", "Not allowed."))
    return defaults.permission_denied(request, exception)


@csrf_exempt
def no_such_path(request: HttpRequest) -> HttpResponse:
    """Answers a request for a path that the API does not have.

    It is exempt from the CSRF check, so that a POST gets this 404 too, and not a 403.
    """
    return problem_response(ErrorInfo("not_found", f"There is nothing at {request.path[:200]}."))


def not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    return no_such_path(request) if _is_api(request) else defaults.page_not_found(request, exception)


def server_error(request: HttpRequest) -> HttpResponse:
    """Answers a request whose exception no other handler has caught."""
    if _is_api(request):
        return problem_response(internal_error_info(request.method))
    return defaults.server_error(request)
