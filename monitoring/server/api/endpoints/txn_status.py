"""Reports whether a transaction committed, and ends or fences one whose outcome is still open.

A *fence* aborts a transaction unless it has committed, so its outcome is final afterwards.
"""

from typing import Annotated, Self

from msgspec import Meta, Struct

from monitoring.server import store
from monitoring.server.api import choices, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Timestamp, doc, matching, timestamp
from monitoring.server.api.permissions import (
    ABORT_PERMISSIONS,
    denial_message,
    ends_as_operator,
    has_any,
)
from monitoring.server.models import READ, WRITE, Via
from monitoring.server.operations import audit
from monitoring.server.roles.admission import Action
from txstore.errors import Forbidden, NotFound
from txstore.protocol import ids, requests
from txstore.protocol.workload import is_transaction

KEY_PATTERN = "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}"
IdOrKey = Annotated[
    str,
    matching(f"({fields.ID_PATTERN}|{KEY_PATTERN})"),
    Meta(title="transaction", description="A transaction id of this cluster, or the Idempotency-Key of a request."),
]


# The id of a transaction begins with "t", and that of a read with "r".
RunningId = Annotated[
    str,
    matching(f"[rt]{fields.ID_PATTERN[1:]}"),
    Meta(title="transaction", description="The id of a transaction, or of a read in the list of running work."),
]


class Ended(Struct):
    """Says whether the request has ended the transaction or the read."""

    id: RunningId
    ended: Annotated[bool, doc("False if the transaction had already committed, or the read was over.")]


@fields.schema_name("Fate")
class TxnStatusReply(Struct):
    """The outcome of a transaction, or of the request with an idempotency key."""

    id: IdOrKey
    state: choices.TxnState
    outcome: choices.Outcome
    commit_ts: Timestamp | None
    reason: str | None
    transaction: Annotated[str | None, doc("The id that was committed under a key.")]
    known_since: fields.KnownSince | None

    @classmethod
    def of(cls, status: requests.TxnStatus) -> Self:
        known_since = fields.time_of(status.known_since) if status.known_since else None
        return fields.copy_fields(status, cls, commit_ts=timestamp(status.commit_ts), known_since=known_since)


class TxnStatusView(StoreView):
    """Shows the status of a transaction, or ends one in progress."""

    # Any one of these is enough for DELETE. The method itself demands more for ending a transaction.
    required_permissions = {"GET": Action.READ_SOME, "DELETE": (READ, *ABORT_PERMISSIONS, Action.READ_SOME)}

    @endpoint("end", "End a transaction or a read in progress", errors=(504,))
    def delete(self, request: ApiRequest, id: RunningId) -> Ended:
        # Ending a transaction fences it, which writes to a replicated log. So a mere reader may end only reads.
        if is_transaction(id) and not has_any(request.user, ABORT_PERMISSIONS):
            raise Forbidden(denial_message(request, WRITE))
        if ends_as_operator(request.user, id):
            return Ended(id, audit.cancel(id, request.user.get_username(), Via.REST))
        return Ended(id, store.on_behalf_of(request.user).cancel(id))

    @endpoint("fate", "Show whether a transaction committed", errors=(504,))
    def get(self, request: ApiRequest, id: IdOrKey) -> TxnStatusReply:
        return TxnStatusReply.of(store.on_behalf_of(request.user).txn_status(read_id(id)))


class FenceView(StoreView):
    """Makes a transaction's outcome final, by aborting it unless it has committed."""

    required_permissions = {"POST": ABORT_PERMISSIONS}

    @endpoint("fence", "Make sure that a transaction is committed or will never be", errors=(504,))
    def post(self, request: ApiRequest, id: IdOrKey, body: fields.Nothing) -> TxnStatusReply:
        id = read_id(id)
        if ends_as_operator(request.user, id):
            return TxnStatusReply.of(audit.resolve(id, request.user.get_username(), Via.REST))
        return TxnStatusReply.of(store.on_behalf_of(request.user).fence(id))


def read_id(text: str) -> str:
    """Returns a transaction id or a key in lower case. Raises NotFound if no transaction can have it."""
    try:
        parse = ids.key_of if ids.is_key(text) else ids.from_text
        parse(text)
    except ValueError as error:
        raise NotFound(f"There is no transaction {text[:80]!r}: {error}.") from error
    return text.lower()
