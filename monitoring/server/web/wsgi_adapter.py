"""The web server's threads call Django through these functions, to authenticate or to answer a request."""

import re
import sys
from collections.abc import Callable
from functools import lru_cache
from io import BytesIO
from typing import Any

from django.core.handlers.wsgi import WSGIRequest
from rest_framework.exceptions import APIException
from rest_framework.request import Request

from monitoring.server.api.auth import BearerToken
from monitoring.server.web.jobs import HttpJob
from monitoring.server.web.responses import RawResponse, as_problem
from txstore import drf
from txstore.config.http import ARRIVED_KEY
from txstore.errors import StoreError

AUTHENTICATED = RawResponse(0, [], b"")
"""This answer means that the token is valid, and the server may read the body."""

# Django decodes the query with any Python codec that Content-Type names. Some codecs raise errors, and some are slow.
_NAMES_A_CODEC = re.compile(r'\*\s*=|charset\s*=(?!\s*"?utf-?8"?\s*(?:;|$))', re.I)
_BASE_ENVIRON = {
    "SCRIPT_NAME": "",
    "wsgi.version": (1, 0),
    "wsgi.errors": sys.stderr,
    "wsgi.multithread": True,
    "wsgi.multiprocess": False,
    "wsgi.run_once": False,
}


def call_application(application: Callable[..., Any], job: HttpJob) -> RawResponse:
    """Returns the WSGI application's response to a complete request."""
    _fill_environ(job)
    start: list[Any] = []  # gets the arguments of WSGI's `start_response`: a status such as "200 OK", and the headers
    response = application(job.environ, lambda *status_and_headers: start.extend(status_and_headers))
    try:
        body = b"".join(response)
    finally:
        response.close()
    headers = [(name.lower().encode("latin1"), value.encode("latin1")) for name, value in start[1]]
    return RawResponse(int(start[0][:3]), headers, body)


def authenticate(job: HttpJob) -> RawResponse:
    """Returns AUTHENTICATED if the request's token is valid, or else the API's error."""
    _fill_environ(job)
    request = Request(WSGIRequest(job.environ), authenticators=[BearerToken()])
    try:
        BearerToken().authenticate(request)
    except (APIException, StoreError) as error:
        if isinstance(error, APIException):
            # DRF's views set this attribute too, but its stubs do not declare it.
            error.auth_header = BearerToken().authenticate_header(request)  # type: ignore[attr-defined]
        response = drf.exception_handler(error, {"request": request})
        del response.headers["Content-Type"]  # DRF sets the right one later
        return as_problem(response.data, response.headers)
    return AUTHENTICATED


def _fill_environ(job: HttpJob) -> None:
    """Puts the request into the WSGI environment (PEP 3333). asgiref's adapter takes three times as long."""
    scope = job.scope
    environ = job.environ
    server = scope["server"] or ("localhost", 80)
    environ.update(_BASE_ENVIRON)
    environ[ARRIVED_KEY] = job.arrived
    environ["REQUEST_METHOD"] = scope["method"]
    environ["PATH_INFO"] = scope["path"].encode().decode("latin1")
    environ["QUERY_STRING"] = scope["query_string"].decode("latin1")
    environ["SERVER_PROTOCOL"] = f"HTTP/{scope['http_version']}"
    environ["SERVER_NAME"] = server[0]
    environ["SERVER_PORT"] = str(server[1])
    environ["REMOTE_ADDR"] = scope["client"][0] if scope["client"] else ""
    environ["wsgi.url_scheme"] = scope["scheme"]
    environ["wsgi.input"] = BytesIO(job.body)
    for raw_name, raw_value in scope["headers"]:
        if b"_" in raw_name:  # such a header could pose as a hyphenated one that a proxy has set
            continue
        name = _variable_of(raw_name)
        value = raw_value.decode("latin1")
        environ[name] = f"{environ[name]},{value}" if name in environ else value
    # This made-up type hides the codec from Django, and makes the API refuse the body.
    if _NAMES_A_CODEC.search(environ.get("CONTENT_TYPE", "")):
        environ["CONTENT_TYPE"] = "application/x-not-utf-8"


@lru_cache(1_000)
def _variable_of(header: bytes) -> str:
    """Returns the key of a header in the WSGI environment."""
    name = header.decode("latin1").upper().replace("-", "_")
    return name if name in ("CONTENT_TYPE", "CONTENT_LENGTH") else f"HTTP_{name}"
