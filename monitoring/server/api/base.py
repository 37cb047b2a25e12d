"""The base of every REST endpoint. The type hints of a view's method both validate and document it:

    class SavepointsView(StoreView):
        @endpoint("savepoint", "Make a savepoint", errors=(409,))
        def post(self, request: ApiRequest, id: TransactionId, body: Savepoint) -> Open: ...

`body` and `query` are subclasses of `fields.Input`, `key` is the header Idempotency-Key, and every other argument is a
part of the path. The method returns a msgspec Struct (status 200), a `fields.Created` (201) or None (204). A body or a
reply that is not JSON is a `fields.File`.

*Invariant*: a query parameter, a field of the body or an Idempotency-Key that the method does not take is refused, and
not ignored. A method without `body` does not look at the body.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple, get_type_hints

from django.contrib.auth.models import User
from django.http import HttpResponse
from knox.models import AuthToken
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from monitoring.server.api import throttles, validation
from monitoring.server.api.fields import Created, File, Input
from monitoring.server.api.permissions import DEFAULT_PERMISSIONS, RequiredPermissions
from txstore.errors import BadRequest

Method = Callable[..., Any]


class ApiRequest(Request):
    """The type of an endpoint's request. It has a user, because `HasPermission` has refused any other."""

    user: User
    auth: AuthToken | None  # None stands for the data directory's token


class StoreView(APIView):
    """The base class of the REST API's views. `required_permissions` names the permission for each HTTP method."""

    http_method_names = ["get", "head", "post", "put", "patch", "delete", "trace"]
    required_permissions: ClassVar[RequiredPermissions] = DEFAULT_PERMISSIONS
    throttle_scope = throttles.Scope.TRANSACTIONS


class Endpoint(NamedTuple):
    """Describes one method of a view, for validation and for OpenAPI.

    The first four fields are the arguments of `endpoint`, and the others come from the method's type hints. `path` maps
    the parts of the path to their types. `query` is `Input` itself if the method takes no query parameters, and `body`
    is None if it takes no body.
    """

    name: str
    summary: str
    errors: Sequence[int]
    examples: Mapping[str, Any]
    path: dict[str, Any]
    query: type[Input]
    body: Any
    takes_key: bool
    reply: Any

    def arguments(self, request: Request, path: dict[str, Any]) -> dict[str, Any]:
        """Returns the validated arguments of the method. `path` has the values that Django took from the URL.

        Raises BadRequest, TooLarge, NotFound or DRF's UnsupportedMediaType.
        """
        meta = request.META
        arguments = {}
        if "HTTP_TRANSFER_ENCODING" in meta:
            raise BadRequest("The server does not read a chunked body. Send it with a Content-Length.")
        if self.takes_key:
            arguments["key"] = validation.read_key(meta.get("HTTP_IDEMPOTENCY_KEY"))
        elif "HTTP_IDEMPOTENCY_KEY" in meta:
            raise BadRequest("Only a request that runs a transaction takes the header Idempotency-Key.")
        if self.query is not Input:
            arguments["query"] = validation.read_query(request.query_params, self.query)
        elif meta.get("QUERY_STRING"):  # `Input` has no fields, so this refuses every parameter
            validation.read_query(request.query_params, Input)
        if self.body and issubclass(self.body, File):
            arguments["body"] = validation.read_file(request, self.body)
        elif self.body:
            arguments["body"] = validation.read_body(request.data, self.body)
        return arguments | {name: validation.read_path(value, self.path[name], name) for name, value in path.items()}


def endpoint(
    name: str, summary: str, *, errors: Sequence[int] = (), examples: Mapping[str, Any] | None = None
) -> Callable[[Method], Method]:
    """Turns a view's method into an endpoint.

    The arguments are for the OpenAPI document. `name` is the operation's id, and `examples` maps titles to request
    bodies. `errors` lists the statuses beyond those that openapi.py adds itself: COMMON_ERRORS, 404 for a path with
    parameters, and 413 and 415 for a body.
    """

    def decorate(method: Method) -> Method:
        hints = get_type_hints(method, include_extras=True)
        spec = Endpoint(
            name=name,
            summary=summary,
            errors=errors,
            examples=examples or {},
            path={part: hints[part] for part in hints if part not in ("request", "query", "body", "key", "return")},
            query=hints.get("query", Input),
            body=hints.get("body"),
            takes_key="key" in hints,
            reply=hints["return"],
        )

        @functools.wraps(method)
        def serve(view: StoreView, request: Request, **path: Any) -> HttpResponse:
            reply = method(view, request, **spec.arguments(request, path))
            if isinstance(reply, File):
                return HttpResponse(reply.data, reply.media_type, headers=reply.headers)
            if isinstance(reply, Created):
                return Response(reply, status=201, headers={"Location": f"{request.path}/{reply.id}"})
            return Response(reply, status=204 if reply is None else 200)

        serve.endpoint = spec  # type: ignore[attr-defined]  # openapi.py reads it
        return serve

    return decorate
