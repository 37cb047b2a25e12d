"""Defines a response, and builds the errors that the web server sends without Django."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from txstore import problems
from txstore.errors import ErrorInfo
from txstore.protocol.json_numbers import encode_json


class RawResponse(NamedTuple):
    """A complete HTTP response, ready to be sent. The names of its headers are in lower case, as ASGI wants them."""

    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes


def problem(info: ErrorInfo, retry_after: float = 0) -> RawResponse:
    """Returns an error in the API's format. `retry_after` is in seconds, and 0 omits the header."""
    return as_problem(problems.problem(info), {"Retry-After": str(math.ceil(retry_after))} if retry_after else {})


def as_problem(body: dict[str, Any], headers: Mapping[str, str]) -> RawResponse:
    """Returns an error response with the given body and headers."""
    text = encode_json(body)
    base = [(b"content-type", problems.PROBLEM_JSON.encode()), (b"content-length", b"%d" % len(text))]
    extra = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
    return RawResponse(body["status"], base + extra, text)
