"""Turns an error into an HTTP response of the type `application/problem+json` (RFC 9457).

*Invariant*: every error says whether the request happened. A 500 reports an unknown outcome if the request could have
written.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
from django.http import HttpResponse

from txstore.errors import ErrorInfo, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.json_numbers import encode_json
from txstore.protocol.json_values import time_to_json, untyped_to_json

PROBLEM_JSON = "application/problem+json"
RETRY_AFTER_S = 1
SAFE_METHODS = ("GET", "HEAD", "OPTIONS")
MALFORMED = ErrorInfo(
    "bad_request", "The request is malformed, has too many parameters, or is for a host that is not served here."
)
# These entries of `ErrorInfo.detail` are copied into the response as they are.
_PUBLIC_DETAILS = ("database", "position", "more", "hint", "constraint", "line")


class ProblemType(NamedTuple):
    """The HTTP status and the title that all errors with one code share."""

    status: int
    title: str


PROBLEM_TYPES = {
    "bad_request": ProblemType(400, "The request is wrong"),
    "not_supported": ProblemType(400, "Not supported"),
    "unauthenticated": ProblemType(401, "A valid token is needed"),
    "forbidden": ProblemType(403, "Not allowed"),
    "not_found": ProblemType(404, "Not found"),
    "method_not_allowed": ProblemType(405, "This path does not take this method"),
    "conflict": ProblemType(409, "Lost to another transaction"),
    "constraint": ProblemType(409, "A constraint was violated"),
    "expectation_failed": ProblemType(409, "The row count is not the expected one"),
    "aborted": ProblemType(409, "The transaction cannot go on"),
    "lock_not_available": ProblemType(409, "Another has the lock"),
    "lock_lost": ProblemType(409, "The lease of a lock has ended"),
    "snapshot_too_old": ProblemType(409, "The snapshot is too old"),
    "too_large": ProblemType(413, "Too large"),
    "key_reused": ProblemType(422, "The key belongs to another request"),
    "unsupported_media_type": ProblemType(415, "The body has the wrong Content-Type"),
    "too_many_requests": ProblemType(429, "Too many requests; nothing happened"),
    "internal": ProblemType(500, "The server failed"),
    "results_lost": ProblemType(500, "Committed, but the answer was lost"),
    "unavailable": ProblemType(503, "Not available now; nothing happened"),
    "disk_full": ProblemType(503, "The disks have no room; nothing happened"),
    "outcome_unknown": ProblemType(504, "It is not known whether it happened"),
}


def problem(info: ErrorInfo) -> dict[str, Any]:
    """Returns the body that describes an error, without the fields that do not apply."""
    code = info.code if info.code in PROBLEM_TYPES else "internal"
    body: dict[str, Any] = {
        "type": f"/docs/errors#{code}",
        "title": PROBLEM_TYPES[code].title,
        "status": PROBLEM_TYPES[code].status,
        "detail": info.message,
        "code": code,
        "outcome": info.outcome,
        "retryable": info.retryable,
    }
    body |= {name: value for name in ("sqlstate", "transaction") if (value := getattr(info, name))}
    if info.statement != -1:
        body["statement"] = info.statement
    body |= {name: info.detail[name] for name in _PUBLIC_DETAILS if name in info.detail}
    # The store remembers the outcomes of the requests that were first sent after this timestamp.
    if "known_since" in info.detail:
        body["known_since"] = time_to_json(ids.time_at(info.detail["known_since"]))
    # A retry that passes the age back keeps the priority of the aborted transaction.
    if info.detail.get("age"):
        body["age"] = info.detail["age"]
    if conflict := info.conflict:
        body["conflict"] = {**msgspec.structs.asdict(conflict), "key": [untyped_to_json(part) for part in conflict.key]}
    # The hook turns subclasses of `str`, which msgspec does not encode, into plain strings.
    return dict(msgspec.to_builtins(body, enc_hook=str.__str__))


def headers(info: ErrorInfo) -> dict[str, str]:
    """Returns the headers that go with the error: when to retry (429, 503), or where to ask for the outcome (504)."""
    status = PROBLEM_TYPES.get(info.code, PROBLEM_TYPES["internal"]).status
    if status in (429, 503):
        return {"Retry-After": str(info.detail.get("retry_after_s", RETRY_AFTER_S))}
    if status == 504 and info.transaction:
        return {"Location": f"/api/v1/transactions/{info.transaction}"}
    return {}


def internal_error_info(method: str | None) -> ErrorInfo:
    """Returns the error for a request that has met a bug. Its outcome is unknown unless its HTTP method only reads."""
    outcome = TxnOutcome.DID_NOT_HAPPEN if method in SAFE_METHODS else TxnOutcome.UNKNOWN
    return ErrorInfo("internal", "The server failed; its log says how.", outcome=outcome)


def problem_response(info: ErrorInfo) -> HttpResponse:
    """Returns the `application/problem+json` response for an error, with the status and headers that its code requires.

    Use it in a plain Django view: catch a `StoreError`, and return `problem_response(error.info)`.
    """
    body = problem(info)
    content = encode_json(body)
    return HttpResponse(content, status=body["status"], headers=headers(info), content_type=PROBLEM_JSON)
