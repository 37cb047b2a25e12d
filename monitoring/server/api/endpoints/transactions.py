"""Runs a one-shot transaction, begins an interactive one, and lists past ones.

A *one-shot* transaction has all its statements in one request. An *interactive* one stays open for further requests
(interactive.py). This file checks only the form of a request. The nodes check everything that needs the catalog.

The attributes `rules` and `links` of the classes below only add to the OpenAPI document (fields.py, openapi.py).
"""

from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final, Literal, Self

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from rest_framework.exceptions import PermissionDenied

from monitoring.server import store
from monitoring.server.api import choices, examples, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.endpoints.traces import TransactionQuery, Transactions
from monitoring.server.api.fields import Count, Input, Time, Timestamp, TransactionId, doc, matching, timestamp
from monitoring.server.api.permissions import denial_message
from monitoring.server.api.validation import check_text
from monitoring.server.api.watches import transaction_watcher
from monitoring.server.databases.models import NAME_PATTERN
from monitoring.server.databases.transaction import transact
from monitoring.server.models import READ, WRITE
from monitoring.server.roles.admission import Action, is_admitted
from monitoring.server.tracing.databases import in_callers_trace
from txstore.client import Cluster
from txstore.errors import BadRequest, Forbidden
from txstore.protocol import requests
from txstore.protocol.json_values import result_to_json, time_to_json
from txstore.protocol.lock_table import conditions_of
from txstore.protocol.requests import TxnState
from txstore.protocol.workload import TxnSearch

MAX_STATEMENTS = 1_000
ONE_SHOT: Final = "one-shot"
INTERACTIVE: Final = "interactive"
# These pieces of JSON Schema document the rules that span several fields. The methods below enforce them.
WITHOUT_DATABASE = {"properties": {"statements": {"items": {"not": {"required": ["database"]}}}}}
WITH_LISTED_PARAMS = {"dependentSchemas": {"database": {"properties": {"params": {"type": "array"}}}}}
PAST = 'a time with its offset, an age such as "-5s" (ms, s, m or h), or a timestamp from a reply, as a text'

Sql = Annotated[str, Meta(extra_json_schema=fields.NO_NUL)]  # check_text is much faster than a pattern
Params = list[fields.Value] | dict[str, fields.Value]
AsOf = Annotated[str, matching("[!-~]([ -~]*[!-~])?", PAST), fields.SHORT, doc(f"The moment to read: {PAST}.")]


class Statement(Input):
    """One SQL statement. `params` is a list for `$1` and `?`, or an object for `:name`. With `database`, that
    registered PostgreSQL database runs the statement, and `params` must be a list."""

    sql: Sql
    params: Params = []
    expect_rows: Annotated[Count, Meta(le=fields.MAX_BIGINT), doc("Any other row count aborts the request.")] = -1
    database: Annotated[str, matching(NAME_PATTERN.strip("^$"), "the name of a registered database")] = ""

    def checked(self, index: int) -> requests.Statement:
        """Returns the statement for the store. Raises BadRequest for a value that cannot be sent there.

        `index` is the statement's position in its request, which the error reports.
        """
        if not self.sql.strip():
            raise BadRequest('"sql" is empty.', sqlstate="42601", statement=index)
        check_text(self.sql, '"sql"', index)
        if isinstance(self.params, list):
            for position, value in enumerate(self.params, 1):
                _check_value(value, position, index)
        elif self.database:
            raise BadRequest('"params" must be a list (for $1) in a statement with "database".', statement=index)
        else:
            for name, value in self.params.items():
                check_text(name, "The name of a parameter", index)
                _check_value(value, name[:80], index)
        return requests.Statement(self.sql, self.params, self.expect_rows, from_json=True, settings=())


class Statements(Input):
    """Statements that run together, in this order."""

    rules = {"allOf": [WITHOUT_DATABASE]}

    statements: Annotated[list[Statement], Meta(min_length=1, max_length=MAX_STATEMENTS)]
    timeout_ms: fields.TimeoutMs = fields.DEFAULT_TIMEOUT_MS

    def checked(self) -> list[requests.Statement]:
        return [statement.checked(index) for index, statement in enumerate(self.statements)]

    def databases(self) -> list[str]:
        """Returns the database of each statement; "" stands for txstore's own tables."""
        return [statement.database for statement in self.statements]


class OneShot(Statements):
    """All statements happen together, or none of them. `as_of` reads the past, and `max_staleness_ms` lets a nearby
    replica answer with data of at most that age. Both apply only to SELECTs on txstore's own tables."""

    rules = {
        "allOf": [{"properties": {"statements": {"items": WITH_LISTED_PARAMS}}}],
        "dependentSchemas": dict.fromkeys(("as_of", "max_staleness_ms", "fence"), WITHOUT_DATABASE),
    }

    mode: Literal["one-shot"] = ONE_SHOT
    read_only: Annotated[bool | None, doc("true allows only SELECT. A request of SELECTs is read-only anyway.")] = None
    as_of: AsOf = ""
    max_staleness_ms: Annotated[int, Meta(ge=1, le=requests.MAX_STALENESS_MS)] = 0
    session_token: Annotated[Timestamp, doc("The request sees all that the reply with this token saw and did.")] = ""
    fence: fields.LockFence = ""

    def request(self, key: str) -> requests.Request:
        """Returns the request for the store, with this idempotency key or "". Raises BadRequest."""
        token = int(self.session_token or 0)
        if token > fields.MAX_BIGINT:
            raise BadRequest('"session_token" is out of range: this store did not issue it.', sqlstate="22003")
        if (self.as_of or self.max_staleness_ms) and any(self.databases()):
            raise BadRequest('"as_of" and "max_staleness_ms" are for txstore\'s own tables, not for a "database".')
        if self.fence and any(self.databases()):
            raise BadRequest('"fence" is for txstore\'s own tables, not for a "database".')
        return requests.Request(
            self.checked(),
            self.timeout_ms,
            self.read_only,
            key,
            session_token=token,
            as_of=self.as_of,
            max_staleness_ms=self.max_staleness_ms,
        )


class Begin(Input):
    """Begins an interactive transaction, whose statements follow in separate requests."""

    mode: Literal["interactive"]
    age: Annotated[fields.Age, doc("The age from an aborted attempt's error. The retry keeps its priority.")] = ""
    timeout_ms: fields.TimeoutMs = fields.DEFAULT_TIMEOUT_MS


class Transaction:
    """The body of `POST transactions`. Its `mode` chooses the variant."""

    variants = (OneShot, Begin)

    @staticmethod
    def choose(data: Any) -> type[Input]:
        mode = data.get("mode", ONE_SHOT) if isinstance(data, dict) else ONE_SHOT
        if mode not in (ONE_SHOT, INTERACTIVE):
            raise BadRequest(f'"mode" must be "{ONE_SHOT}" or "{INTERACTIVE}".')
        return Begin if mode == INTERACTIVE else OneShot


class Result(Struct):  # txstore/protocol/json_values.py produces it, because nodes render large results themselves
    """The result of one statement. `row_count` counts the rows that it returned or changed."""

    columns: list[str]
    rows: list[list[Annotated[Any, doc(f"{fields.VALUES} A registered database may return any JSON.")]]]
    row_count: Count
    notices: Annotated[list[dict[str, str]], doc("The messages of RAISE, if there are any.")] = []


class Reply(Struct):
    """The transaction committed. If it only read, `id` is empty and `attempts` is 0."""

    links = dict.fromkeys(("fate", "fence"), "/id")

    id: Annotated[str, matching(f"({fields.ID_PATTERN})?")]
    state: choices.Committed
    commit_ts: Timestamp | None
    ts: Timestamp | None
    session_token: Timestamp | None
    attempts: Count
    shards: list[fields.ShardName]
    results: list[Result]
    results_lost: Annotated[bool | UnsetType, doc("It committed, but its results were lost on the way.")] = UNSET
    repeated: Annotated[bool | UnsetType, doc("An earlier request with the same key committed it.")] = UNSET

    @classmethod
    def of(cls, reply: requests.Reply) -> Self:
        return cls(
            id=reply.id,
            state=reply.state,
            commit_ts=timestamp(reply.commit_ts),
            ts=timestamp(reply.ts),
            session_token=timestamp(reply.session_token),
            attempts=reply.attempts,
            shards=reply.shards,
            results=[result_to_json(result) for result in reply.results],
            results_lost=reply.results_lost or UNSET,
            repeated=reply.repeated or UNSET,
        )


class Begun(fields.Created):
    """An interactive transaction has begun. Its `id` names it in the following requests."""

    links = dict.fromkeys(("run_statements", "savepoint", "commit", "rollback", "fate"), "/id")

    id: TransactionId
    state: choices.Active
    expires_at: Annotated[Time, doc("The transaction is rolled back then, unless a request arrives first.")]
    idle_ms: Annotated[Count, doc("The transaction is rolled back when it has been idle for this long.")]
    lives_ms: Annotated[Count, doc("The transaction is rolled back this long after it began.")]


class TransactionsView(StoreView):
    """Lists past transactions, and runs or begins a new one."""

    required_permissions = {"GET": READ, "POST": Action.READ_SOME}

    @endpoint("transactions", "List the transactions that the nodes remember")
    def get(self, request: ApiRequest, query: TransactionQuery) -> Transactions:
        search = TxnSearch(query.statement, query.table, query.key)
        page = store.on_behalf_of(request.user).transactions(query.filter, query.limit, query.after, search=search)
        return Transactions.of_summaries(request.path, query, page)

    @endpoint(
        "transact",
        "Run a transaction in one request, or begin an interactive one",
        errors=(409, 422, 504),
        examples=examples.TRANSACTIONS,
    )
    def post(self, request: ApiRequest, query: fields.DatabaseQuery, body: Transaction, key: str) -> Reply | Begun:
        if isinstance(body, OneShot):
            return _run(request, body, key, query.dbname)
        assert isinstance(body, Begin), "the body is one of the variants"
        if query.dbname != requests.DEFAULT_DATABASE:
            raise BadRequest('Give "dbname" to each request that runs statements in the transaction.', sqlstate="3D000")
        return _begin(request, body, key)


def _run(request: ApiRequest, body: OneShot, key: str, dbname: str) -> Reply:
    """Runs a one-shot transaction. It is read-only if the user may not write.

    `dbname` is a database of the store. The `databases` of the statements are registered PostgreSQL databases instead
    (monitoring/server/databases/).
    """
    store_request = body.request(key)
    databases = body.databases()
    may_write = request.user.has_perm(WRITE)
    if any(databases) and not request.user.has_perm(READ):  # SQL's GRANT does not cover registered databases
        raise Forbidden(denial_message(request, READ))
    # Privileges on single tables allow writes too, but finding them costs a request to the nodes. So unless that
    # answer is cached, the request is first tried as read-only. The nodes are asked below if it turns out to write.
    may_write = may_write or (not any(databases) and is_admitted(request.user, Action.WRITE_SOME, asks=False))
    if not may_write:
        store_request.read_only = True
    try:
        if any(databases):
            with in_callers_trace(request.META):
                branch = transact(request.user, store_request, databases, dbname)
            return msgspec.structs.replace(Reply.of(branch.reply), results=branch.in_order())
        cluster = store.on_behalf_of(request.user, dbname)
        store_request.conditions = conditions_of(body.fence)
        return Reply.of(cluster.submit(store_request) if may_write else _read(cluster, store_request))
    except BadRequest as error:
        if may_write or error.info.sqlstate != "25006":  # a write in a read-only transaction
            raise
        if not any(databases) and is_admitted(request.user, Action.WRITE_SOME):
            # The user object keeps that answer, so the second run may write.
            return _run(request, body, key, dbname)
        raise Forbidden(denial_message(request, WRITE)) from error


def _read(cluster: Cluster, store_request: requests.Request) -> requests.Reply:
    """Submits the request of a user who may not write, at first without its idempotency key.

    The key would make a read take locks. If the request turns out to write, it is sent again with its key, still as
    read-only. It may repeat a request that committed while the user still had the right, and then gets that outcome.
    """
    try:
        return cluster.submit(msgspec.structs.replace(store_request, key=""))
    except BadRequest as error:
        if not store_request.key or error.info.sqlstate != "25006":
            raise
    return cluster.submit(store_request)


def _begin(request: ApiRequest, body: Begin, key: str) -> Begun:
    """Begins an interactive transaction. That needs a right to write, because even its reads take locks."""
    if key:
        raise BadRequest("An interactive transaction takes no Idempotency-Key. Ask for its outcome by its id.")
    if not is_admitted(request.user, Action.WRITE_SOME):
        raise PermissionDenied(denial_message(request, WRITE))
    info = store.on_behalf_of(request.user).transaction(body.timeout_ms / 1000, body.age).begin()
    transaction_watcher.watch(info.id, request.user.pk, request.META["HTTP_AUTHORIZATION"], info.idle_ms)
    expires_at = datetime.now(UTC) + timedelta(milliseconds=min(info.idle_ms, info.lifetime_ms))
    return Begun(info.id, TxnState.ACTIVE, time_to_json(expires_at), idle_ms=info.idle_ms, lives_ms=info.lifetime_ms)


def _check_value(value: Any, which: int | str, statement: int) -> None:
    """Raises BadRequest if a parameter cannot be sent to the store. `which` is its number or its name."""
    if isinstance(value, str):
        check_text(value, f"Parameter {which!r}", statement)
    elif value is not None and not isinstance(value, int | float) and not _is_sendable(value):
        message = f"Parameter {which!r} nests too deep, or holds a text that no column can."
        raise BadRequest(message, sqlstate="22P02", statement=statement)


def _is_sendable(value: Any) -> bool:
    """Returns whether a list or an object holds only SQL values, and can be encoded for the nodes."""
    try:
        return requests.are_values([value]) and bool(msgspec.msgpack.encode(value))
    except OverflowError, RecursionError, UnicodeError:
        return False
