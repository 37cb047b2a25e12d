"""Builds the OpenAPI document from the types of the endpoints.

drf-spectacular finds the paths, `base.Endpoint` describes their operations, and msgspec gives the JSON Schema of each
type. The docstring of a Struct becomes its description.

A reply type may have `links`, which become OpenAPI links. It maps the id of an operation that may follow to the field
of the reply that goes into that operation's path, as in `{"commit": "/id"}`.
"""

from types import NoneType
from typing import Any, get_args

import msgspec
from drf_spectacular.generators import SchemaGenerator
from drf_spectacular.openapi import AutoSchema

from monitoring.server.api import errors
from monitoring.server.api.base import Endpoint
from monitoring.server.api.choices import ERROR_STATUSES
from monitoring.server.api.examples import PROBLEMS
from monitoring.server.api.fields import Created, File
from txstore import problems
from txstore.once import once

Schema = dict[str, Any]

JSON = "application/json"
REF = "#/components/schemas/{name}"
COMMON_ERRORS = (400, 401, 403, 429, 500, 503)
TEXT = {"type": "string"}
ADDRESS = {"schema": {"type": "string", "format": "uri-reference"}}
RETRY_AFTER = {"Retry-After": {"schema": {"type": "integer", "minimum": 1}, "required": True}}
HEADERS: dict[int, Schema] = {
    201: {"Location": {**ADDRESS, "required": True}},
    401: {"WWW-Authenticate": {"schema": {"type": "string"}, "required": True}},
    429: RETRY_AFTER,
    503: RETRY_AFTER,
    504: {"Location": ADDRESS},
}
KEY_HEADER = {
    "name": "Idempotency-Key",
    "in": "header",
    "schema": {"type": "string", "format": "uuid"},
    "description": "A request happens at most once under one key. A repeat gets the first outcome.",
}

_components: dict[str, Schema] = {}  # the schemas of all Structs that `_schema` has met, by name


def _public(name: str, summary: str, *statuses: int, kind: str = "text/plain") -> Schema:
    """Describes a path that needs no token."""
    content = {kind: {"schema": {"type": "object" if kind == JSON else "string"}}}
    responses = {str(status): {"description": "", "content": content} for status in statuses}
    return {"get": {"operationId": name, "summary": summary, "security": [{}], "responses": responses}}


PUBLIC_PATHS = {
    "/healthz": _public("healthz", "Does the web server run?", 200),
    "/readyz": _public("readyz", "Can the store serve? A line for each check.", 200, 503),
    "/metrics": _public("metrics", "The metrics of the cluster, for Prometheus.", 200),
    "/api/schema/": _public("schema", "This document.", 200, kind=JSON),
    "/api/docs/": _public("docs", "This document as a page.", 200, kind="text/html"),
}


@once
def document() -> Schema:
    """Returns the OpenAPI document, which each process builds once."""
    openapi: Schema = SchemaGenerator().get_schema(request=None, public=True)
    openapi["paths"].update(PUBLIC_PATHS)
    openapi["components"] = {
        "responses": {f"Error{status}": _error(status) for status in ERROR_STATUSES},
        "schemas": dict(sorted(_components.items())),
        "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}},
    }
    return openapi


class EndpointSchema(AutoSchema):
    """Describes each method that has `@endpoint` to drf-spectacular."""

    def get_operation(self, path: str, path_regex: str, path_prefix: str, method: str, registry: Any) -> Schema | None:
        spec = getattr(getattr(self.view, method.lower()), "endpoint", None)
        return spec and _operation(spec) | {"tags": [path.removeprefix("/api/v1").split("/")[1]]}


def _operation(spec: Endpoint) -> Schema:
    """Returns the OpenAPI operation of an endpoint, with the errors that follow from its arguments."""
    replies = dict(_reply(kind, spec.summary) for kind in get_args(spec.reply) or [spec.reply])
    failures = {*COMMON_ERRORS, *spec.errors, *([404] if spec.path else [])}
    operation: Schema = {"operationId": spec.name, "summary": spec.summary, "parameters": _parameters(spec)}
    failures |= {413, 415} if spec.body else set()
    if spec.body and issubclass(spec.body, File):
        operation["requestBody"] = {"content": _files(spec.body), "required": True}
    elif spec.body:
        examples = {title.replace(" ", "-"): {"summary": title, "value": body} for title, body in spec.examples.items()}
        content = {JSON: {"schema": _schema(spec.body), "examples": examples}}
        # `_schema` has just added the body's Struct to `_components`. A body without required fields may be left out.
        is_optional = _components[spec.body.__name__].get("required") == []
        operation["requestBody"] = {"content": content, "required": not is_optional}
    replies |= {str(status): {"$ref": f"#/components/responses/Error{status}"} for status in sorted(failures)}
    return operation | {"security": [{"bearer": []}], "responses": replies}


def _parameters(spec: Endpoint) -> list[Schema]:
    """Returns the endpoint's parameters in the path, the query string and the headers."""
    path = spec.path.items()
    parameters: list[Schema] = [
        {"name": name, "in": "path", "required": True, "schema": _schema(kind)} for name, kind in path
    ]
    # Each field of the query's Struct becomes a parameter, so the Struct itself is taken out of the components.
    _schema(spec.query)
    query = _components.pop(spec.query.__name__)
    for name, schema in query["properties"].items():
        parameters.append({"name": name, "in": "query", "required": name in query["required"], "schema": schema})
    parameters = [parameter | {"description": parameter["schema"].pop("description", "")} for parameter in parameters]
    return [*parameters, KEY_HEADER] if spec.takes_key else parameters


def _reply(kind: type, summary: str) -> tuple[str, Schema]:
    """Returns the status and the OpenAPI response for one type that an endpoint returns."""
    if kind is NoneType:
        return "204", {"description": summary}
    if issubclass(kind, File):
        headers = {name: {"description": message, "schema": TEXT} for name, message in kind.described_headers.items()}
        return "200", {"description": summary, "content": _files(kind), "headers": headers}
    status = 201 if issubclass(kind, Created) else 200
    links = {
        operation: {"operationId": operation, "parameters": {pointer.rpartition("/")[2]: f"$response.body#{pointer}"}}
        for operation, pointer in getattr(kind, "links", {}).items()
    }
    content = {JSON: {"schema": _schema(kind)}}
    return str(status), {"description": summary, "content": content, "headers": HEADERS.get(status, {}), "links": links}


def _files(kind: type[File]) -> Schema:
    """Returns the OpenAPI content of a body or a reply that is a file."""
    return {media_type: {"schema": {**TEXT, "format": "binary"}} for media_type in kind.media_types}


def _error(status: int) -> Schema:
    """Returns the response that all errors with this status share, with an example for each of its codes."""
    codes = [code for code, row in problems.PROBLEM_TYPES.items() if row.status == status]
    properties = {"status": {"const": status}, "code": {"enum": codes}}
    examples = {info.code: {"value": problems.problem(info)} for info in PROBLEMS if info.code in codes}
    content = {"schema": {"allOf": [_schema(errors.Problem), {"properties": properties}]}, "examples": examples}
    titles = "; ".join(f"`{code}`: {problems.PROBLEM_TYPES[code].title}" for code in codes)
    return {"description": titles, "content": {problems.PROBLEM_JSON: content}, "headers": HEADERS.get(status, {})}


def _schema(kind: Any) -> Schema:
    """Returns the JSON Schema of a type, and adds the Structs that it refers to to the document's components."""
    # See `validation.read_body` for `variants`, and `fields.Input` for `rules`.
    if hasattr(kind, "variants"):
        _components[kind.__name__] = {"anyOf": [_schema(variant) for variant in kind.variants]}
        return {"$ref": REF.format(name=kind.__name__)}
    text = msgspec.json.encode(msgspec.json.schema_components([kind], ref_template=REF))
    # The regular expressions of JSON Schema know neither `\Z` nor lone surrogates.
    text = text.replace(rb"\\Z", b"$").replace(rb"\\ud800-\\udfff", b"")
    (schema,), components = msgspec.json.decode(text, type=tuple[tuple[Schema], dict[str, Schema]])
    if hasattr(kind, "rules"):
        components[kind.__name__] |= kind.rules
    for name, component in components.items():
        for field in component.get("properties", {}).values():
            # Such a default only means that the field was left out (see `Input`). False equals 0, but is a real one.
            if field.get("default") in ("", 0, -1) and field["default"] is not False:
                del field["default"]
        if _components.setdefault(name, component) != component:
            raise TypeError(f"Two types of the REST API are called {name}. Rename one of them.")
    return schema
