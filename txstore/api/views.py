"""The REST verbs. A view decides nothing: it reads the request, calls the client, writes the reply."""

from __future__ import annotations

from django.db import DatabaseError, InterfaceError
from django.http import HttpRequest, HttpResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe
from rest_framework.exceptions import PermissionDenied
from rest_framework.request import Request
from rest_framework.response import Response

from monitoring.checks.health import verdict
from monitoring.checks.verdicts import FAIL
from nodes.errors import BadRequest, ErrorInfo, Forbidden
from txstore import store
from txstore.api import errors, examples, traces
from txstore.api.components import ID_OR_KEY
from txstore.api.interactive import begun_to_json, is_interactive, read_begin
from txstore.api.openapi import KEY_HEADER, TRANSACTION_PAGE, described, link, path_parameter
from txstore.api.permissions import ENDING, ends_foreign, refusal
from txstore.api.serializers import (
    fate_to_json,
    read_databases,
    read_id,
    read_key,
    read_nothing,
    read_request,
    reply_to_json,
)
from txstore.api.store_view import StoreView
from txstore.databases.transaction import transact
from txstore.models import READ, WRITE
from txstore.operations import audit

WITHIN = ("run_statements", "savepoint", "commit", "rollback", "fate")
ID = path_parameter("id", ID_OR_KEY)


class Transactions(StoreView):
    """GET lists transactions that the nodes remember. POST runs a one-shot transaction, or begins an interactive one.
    Of a user who may only read, the store runs a one-shot one as one that only reads."""

    needs = {"GET": READ, "POST": READ}
    known = {"GET": traces.PARAMETERS}
    keyed = ("POST",)

    @described(
        "transactions", "Transactions that the nodes remember", (200, "Transactions"), parameters=TRANSACTION_PAGE
    )
    def get(self, request: Request) -> Response:
        wanted = traces.read_wanted(request.query_params)
        page = store.on_behalf_of(request.user).transactions(wanted.filter, wanted.limit, wanted.after)
        return Response(traces.transactions_to_json(request.path, wanted, page))

    @described(
        "transact",
        "Run a transaction in one request, or begin an interactive one",
        (200, "Reply"),
        body="Transaction",
        errors=(409, 422, 504),
        parameters=[KEY_HEADER],
        examples=examples.TRANSACTIONS,
        links={"fate": link("fate", "id", "/id"), "fence": link("fence", "id", "/id")},
        begun=("Begun", {name: link(name, "id", "/id") for name in WITHIN}),
    )
    def post(self, request: Request) -> Response:
        key, data = read_key(request.META), request.data
        if is_interactive(data):
            return self._begin(request, *read_begin(data, key))
        wanted = read_request(data, key)
        databases = read_databases(data, wanted)
        may_write = request.user.has_perm(WRITE)
        if not may_write:
            wanted.read_only = True
        try:
            if databases:
                done = transact(request.user, wanted, databases)
                return Response(reply_to_json(done.reply) | {"results": done.in_order()})
            return Response(reply_to_json(store.on_behalf_of(request.user).submit(wanted)))
        except BadRequest as error:
            if may_write or error.info.sqlstate != "25006":
                raise
            raise Forbidden(refusal(request, WRITE)) from error

    def _begin(self, request: Request, age: str, timeout: float) -> Response:
        if not request.user.has_perm(WRITE):
            raise PermissionDenied(refusal(request, WRITE))
        begun = store.on_behalf_of(request.user).transaction(timeout, age).begin()
        location = f"/api/v1/transactions/{begun.id}"
        return Response(begun_to_json(begun), status=201, headers={"Location": location})


class TransactionFate(StoreView):
    """GET tells what became of a transaction."""

    @described("fate", "What became of a transaction", (200, "Fate"), errors=(404, 504), parameters=[ID])
    def get(self, request: Request, id: str) -> Response:
        return Response(fate_to_json(store.on_behalf_of(request.user).fate(read_id(id))))


class TransactionTrace(StoreView):
    """GET tells the steps of a transaction."""

    @described("trace", "The steps of a transaction", (200, "Trace"), errors=(404, 504), parameters=[ID])
    def get(self, request: Request, id: str) -> Response:
        return Response(traces.trace_to_json(store.on_behalf_of(request.user).trace(read_id(id))))


class TransactionFence(StoreView):
    """POST makes sure that a transaction is committed or will never be."""

    needs = {"POST": ENDING}

    @described(
        "fence",
        "Make sure that a transaction is committed or will never be",
        (200, "Fate"),
        body="Nothing",
        errors=(404, 504),
        parameters=[ID],
    )
    def post(self, request: Request, id: str) -> Response:
        read_nothing(request.data)
        known = read_id(id)
        if ends_foreign(request.user, known):
            return Response(fate_to_json(audit.resolve(known, request.user.get_username(), "REST")))
        return Response(fate_to_json(store.on_behalf_of(request.user).fence(known)))


class ClusterStatus(StoreView):
    """GET tells nodes, groups, leaders, lag and what is in doubt."""

    @described("cluster", "Nodes, groups, leaders, lag and what is in doubt", (200, "Cluster"))
    def get(self, request: Request) -> Response:
        return Response(store.on_behalf_of(request.user).status(wide=True))


@csrf_exempt
def no_such_path(request: HttpRequest) -> HttpResponse:
    """Whatever under /api/ is nothing else."""
    return errors.response(ErrorInfo("not_found", f"There is nothing at {request.path[:200]}."))


@csrf_exempt
@require_safe
def healthz(request: HttpRequest) -> HttpResponse:
    """The process answers."""
    return HttpResponse("ok\n", content_type="text/plain")


@csrf_exempt
@require_safe
def readyz(request: HttpRequest) -> HttpResponse:
    """Can the store serve? The first line has the state of all, the others that of each check; 503 if it cannot. Nobody
    has to say who he is, so names, addresses and errors are left out."""
    try:
        found = verdict()
        serves, state = found.serves, found.state
        checks = {name: each.state for name, each in found.checks.items() if each.is_on or any(each.reasons())}
    except (DatabaseError, InterfaceError):
        serves, state, checks = False, FAIL, {"database": FAIL}
    lines = [f"{state}\t{'ready' if serves else 'not ready'}", *(f"{each}\t{check}" for check, each in checks.items())]
    text = "\n".join(lines) + "\n"
    if serves:
        return HttpResponse(text, content_type="text/plain")
    return HttpResponse(text, status=503, headers={"Retry-After": "1"}, content_type="text/plain")
