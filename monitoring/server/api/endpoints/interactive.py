"""Statements, savepoints, commit and rollback of an interactive transaction.

The transaction lives on a node, so any web server can take any of these requests. They carry no sequence number by
which the node could recognize a repeat. So the web server does not send one again after a lost answer, but reports the
loss to the caller.

The `links` of a reply name the operations that may follow it, for the OpenAPI document (openapi.py).
"""

from typing import Annotated

from msgspec import Meta, Struct

from monitoring.server import store
from monitoring.server.api import choices, examples, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.transactions import Reply, Result, Statements
from monitoring.server.api.endpoints.txn_status import read_id
from monitoring.server.api.fields import Input, TransactionId, matching
from monitoring.server.api.permissions import ABORT_PERMISSIONS, TABLE_PERMISSIONS, ends_as_operator
from monitoring.server.api.watches import transaction_watcher, watches
from monitoring.server.models import Via
from monitoring.server.operations import audit
from txstore.errors import BadRequest
from txstore.protocol import ids
from txstore.protocol.json_values import result_to_json
from txstore.protocol.requests import TxnState
from txstore.protocol.workload import owner_of

NAME = matching("[A-Za-z_][A-Za-z0-9_]{0,62}", "1 to 63 letters, digits and underscores, and not start with a digit")
SavepointName = Annotated[str, NAME, Meta(title="savepoint")]


class Savepoint(Input):
    """Names a new savepoint. It replaces an earlier one of the same name."""

    name: SavepointName


class Commit(fields.Timeout):
    """The options of a commit."""

    fence: fields.LockFence = ""


class Open(Struct):
    """The transaction is still open."""

    links = dict.fromkeys(("run_statements", "commit", "rollback"), "/id")

    id: TransactionId
    state: choices.Active


@fields.schema_name("Ran")
class StatementsReply(Open):
    """The statements have run, with one result each, and the transaction is still open."""

    results: list[Result]


class RolledBack(Struct):
    """The transaction has been rolled back."""

    links = {"fate": "/id"}

    id: TransactionId
    state: choices.Aborted


def _watch(request: ApiRequest, id: str) -> None:
    """Ties the caller's transaction to the token of this call."""
    if not ids.is_key(read_id(id)) and owner_of(id) == request.user.pk:
        transaction_watcher.watch(id, request.user.pk, request.META["HTTP_AUTHORIZATION"])


class StatementsView(StoreView):
    """Runs statements in an open transaction."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("run_statements", "Run statements in an open transaction", errors=(409,), examples=examples.STATEMENTS)
    def post(
        self, request: ApiRequest, id: TransactionId, query: fields.DatabaseQuery, body: Statements
    ) -> StatementsReply:
        statements = body.checked()
        if any(body.databases()):
            raise BadRequest('A "database" takes part in a one-shot transaction, not in an interactive one.')
        _watch(request, id)
        results = store.on_behalf_of(request.user, query.dbname).attach(id, body.timeout_ms / 1000).submit(statements)
        return StatementsReply(id, TxnState.ACTIVE, [result_to_json(result) for result in results])


class CommitView(StoreView):
    """Commits an open transaction."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("commit", "Commit an open transaction", errors=(409, 504))
    def post(self, request: ApiRequest, id: TransactionId, body: Commit) -> Reply:
        reply = store.on_behalf_of(request.user).attach(id, body.timeout_ms / 1000, body.fence).commit()
        watches.pop(id, None)
        return Reply.of(reply)


class RollbackView(StoreView):
    """Rolls an open transaction back. An operator may do so for another user."""

    required_permissions = {"POST": ABORT_PERMISSIONS}

    @endpoint("rollback", "Roll an open transaction back", errors=(409,))
    def post(self, request: ApiRequest, id: TransactionId, body: fields.Nothing) -> RolledBack:
        if ends_as_operator(request.user, read_id(id)):
            audit.roll_back(id, request.user.get_username(), Via.REST)
        else:
            store.on_behalf_of(request.user).attach(id).rollback()
        watches.pop(id, None)
        return RolledBack(id, TxnState.ABORTED)


class SavepointsView(StoreView):
    """Makes a savepoint in an open transaction."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("savepoint", "Make a savepoint in an open transaction", errors=(409,), examples=examples.SAVEPOINTS)
    def post(self, request: ApiRequest, id: TransactionId, body: Savepoint) -> Open:
        _watch(request, id)
        store.on_behalf_of(request.user).attach(id).savepoint(body.name)
        return Open(id, TxnState.ACTIVE)


class RollbackToView(StoreView):
    """Rolls an open transaction back to one of its savepoints."""

    required_permissions = TABLE_PERMISSIONS

    @endpoint("rollback_to_savepoint", "Undo everything after a savepoint", errors=(409,))
    def post(self, request: ApiRequest, id: TransactionId, name: SavepointName, body: fields.Nothing) -> Open:
        _watch(request, id)
        store.on_behalf_of(request.user).attach(id).rollback_to(name)
        return Open(id, TxnState.ACTIVE)
