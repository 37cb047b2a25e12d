"""Holds the messages of an application to the rights in its certificate (docs/how-to/access.md).

An application acts as one user. Only its plan shows whether a statement writes or changes the schema. So this module
notes the missing rights in `Statement.lacks`, and the gateway checks them. The application's SQL role may limit it
further.

The *library* is txstore's Python package, which keeps locks, feeds, jobs and the decisions of distributed transactions
in reserved tables. An application reaches those only with the library's own statements
(txstore/protocol/library_sql.py), whose parameters are checked here.

*Invariant*: a kind of message that is not listed here is refused.

*Left out*: applications with the same right share the names of locks and jobs.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from nodes.gateway.authorization.ownership import missing_right
from txstore.errors import Forbidden
from txstore.protocol import library_sql, messages
from txstore.protocol.applications import (
    ATOMIC,
    FEEDS,
    LOCKS,
    MAPREDUCE,
    MONITOR,
    READ,
    SCHEMA,
    WRITE,
    decision_prefix,
    role_of,
    sql_user_right,
)
from txstore.protocol.credentials import Certificate
from txstore.protocol.messages import ExecuteRequest, TxnOp, TxnRequest
from txstore.protocol.requests import Statement

MAX_LOCK_FENCES = 1_000

# This maps each allowed message to the right that it needs, or to "" for none. The gateway limits those without a right
# to the user's own transactions.
_MESSAGES: dict[type, str] = {
    messages.StatusRequest: "",
    messages.TxnLookupRequest: "",
    messages.CancelRequest: "",
    messages.AnnotateRequest: "",
    messages.ShardsRequest: READ,
    messages.TablesRequest: READ,
    messages.DatabasesRequest: READ,
    messages.DefinitionsRequest: READ,
    messages.TransactionsRequest: MONITOR,
    messages.TransactionSearchRequest: MONITOR,
    messages.TraceRequest: MONITOR,
    messages.CommitsRequest: MONITOR,
    messages.MetricsRequest: MONITOR,
    messages.PlacementRequest: MONITOR,
    messages.BeginRequest: "",
    messages.ActivityRequest: MONITOR,
    messages.StatisticsRequest: MONITOR,
    messages.TableSizesRequest: MONITOR,
}
# These library statements may have any parameters, and need one of the listed rights.
_STATEMENTS: dict[str, tuple[str, ...]] = {
    library_sql.LOCK_CREATE: (LOCKS, FEEDS, MAPREDUCE),
    **dict.fromkeys((library_sql.DECISION_CREATE, library_sql.DECISION_FIND, library_sql.DECISION_OLD), (ATOMIC,)),
    library_sql.FEED_CREATE: (FEEDS,),
    **dict.fromkeys((*library_sql.MAP_READS, *library_sql.MAP_WRITES), (MAPREDUCE,)),
}
# The first parameter of these statements is the lock's name. Each maps to its number of parameters (without the
# timestamp that the gateway appends), and to the index of the parameter that names the owner, or 0 if none does.
_LOCK_STATEMENTS: dict[str, tuple[int, int]] = {
    library_sql.LOCK_CLEAR: (2, 0),
    library_sql.LOCK_AHEAD: (4, 0),
    library_sql.LOCK_INSERT: (8, 5),
    library_sql.LOCK_FENCE: (3, 0),
    library_sql.LOCK_RENEW: (5, 3),
    library_sql.LOCK_RELEASE: (4, 3),
    library_sql.LOCK_LIST_ONE: (2, 0),
    library_sql.LOCK_LIST_ALL: (2, 0),
}
# The first parameter of these statements is the name of a subscription.
_FEED_STATEMENTS = (library_sql.FEED_FIND, library_sql.FEED_DELETE, library_sql.FEED_INSERT)
# In a transaction, these could lock the rows of other users and of the store: by a scan, or by lock escalation.
_SCANS = {library_sql.LOCK_LIST_ALL, library_sql.DECISION_OLD}
_SCANS_AND_LOCKS = _SCANS | set(_LOCK_STATEMENTS)


def restrict(message: Any, application: Certificate) -> None:
    """Changes the message in place, so that it acts as the application's user with no more than its rights.

    Raises Forbidden if the application may not send it.
    """
    if message.user in (0, application.user):
        message.user = application.user
    else:
        _check_other_user(message, application)
    if isinstance(message, ExecuteRequest):
        if len(message.request.statements) > 1 or message.request.conditions:
            _refuse(message.request.statements, _SCANS)
        message.request.statements = [_restricted(statement, application) for statement in message.request.statements]
        message.request.conditions = _lock_fences(message.request.conditions, application)
    elif isinstance(message, TxnRequest) and message.op == TxnOp.COMMIT:
        message.statements = _lock_fences(message.statements, application)
    elif isinstance(message, TxnRequest):
        _refuse(message.statements, _SCANS_AND_LOCKS)
        message.statements = [_restricted(statement, application) for statement in message.statements]
    elif isinstance(message, messages.TablesRequest) and message.name == "txstore_decisions":
        _require(application, ATOMIC, READ)
    elif isinstance(message, messages.ChangesRequest):
        _require(application, READ)
        message.role_id = role_of(application.rights)
    elif type(message) not in _MESSAGES:
        raise Forbidden("an application may not ask for this; nothing happened")
    elif right := _MESSAGES[type(message)]:
        _require(application, right)


def _check_other_user(message: Any, application: Certificate) -> None:
    """Raises Forbidden unless the application may send this message in the name of another user.

    There are two such cases, both for `txstore.backend`: an application adds its decision to the transaction of its SQL
    connection, and its times to that transaction's trace.
    """
    # The TxnRequest must run exactly one statement, and have no sequence number, as from `Cluster.attach`.
    is_allowed = isinstance(message, messages.AnnotateRequest) or (
        isinstance(message, TxnRequest)
        and (message.op, message.seq, len(message.statements)) == (TxnOp.RUN, 0, 1)
        and _is_decision_insert(message.statements[0])
    )
    if not is_allowed:
        raise Forbidden("an application may not act on behalf of another user; nothing happened")
    if sql_user_right(message.user) not in application.rights:
        raise Forbidden(
            f"the credential {application.name} may not decide in a transaction of this user of the SQL server; "
            "nothing happened. Issue it with --sql-user and that user's name"
        )


def _refuse(statements: list[Statement], texts: set[str]) -> None:
    """Raises Forbidden if a statement has one of these SQL texts."""
    if any(statement.sql in texts for statement in statements):
        raise Forbidden("an application may not run this library statement in a larger transaction; nothing happened")


def _lock_fences(conditions: list[Statement], application: Certificate) -> list[Statement]:
    """Returns the restricted conditions of a commit. Raises Forbidden unless all of them are checks of named locks.

    They are limited here, because the gateway applies none of its limits on statements to conditions.
    """
    if len(conditions) > MAX_LOCK_FENCES or not all(map(_is_lock_fence, conditions)):
        raise Forbidden(f"an application's conditions may only be up to {MAX_LOCK_FENCES} fences; nothing happened")
    return [_restricted(condition, application) for condition in conditions]


def _is_lock_fence(statement: Statement) -> bool:
    """Returns whether the statement checks that a lease is held. Its parameters are the lock's name, the claim and the
    lease.
    """
    types = [type(param) for param in statement.params] if isinstance(statement.params, list) else []
    return statement.sql == library_sql.LOCK_FENCE and types == [str, str, str]


def _restricted(statement: Statement, application: Certificate) -> Statement:
    """Returns the statement as the application may run it. Raises Forbidden for an option that needs more trust."""
    if "txstore_" in statement.sql and (checked := _library_statement(statement, application)) is not None:
        return checked
    if statement.context.temp_schema or statement.context.refilled:
        raise Forbidden("an application may not use temporary schemas or write materialized views; nothing happened")
    if statement.is_internal or statement.is_restore or statement.context.is_definer:
        raise Forbidden("an application may not mark its own statements as internal or restored; nothing happened")
    if statement.now_us or statement.statement_us or statement.drawn or statement.session or statement.fires_triggers:
        raise Forbidden("an application may not choose the time, values of sequences or its session; nothing happened")
    if statement.cluster_rows is not None:
        raise Forbidden("an application may not choose the rows of statistics views; nothing happened")
    _require(application, READ)
    statement.random_seed = statement.random_seed.without_secrets()  # or it could repeat the UUIDs of a statement
    statement.lacks = tuple([right for right in (WRITE, SCHEMA) if right not in application.rights])
    statement.context = replace(statement.context, session_role_id=role_of(application.rights))
    return statement


def _library_statement(statement: Statement, application: Certificate) -> Statement | None:
    """Returns a trusted copy of a library statement, or None for any other statement. Raises Forbidden without its
    right.

    The copy lacks the options that could change its meaning.
    """
    sql = statement.sql
    params = statement.params
    if not isinstance(params, list):
        return None
    checked = Statement(sql, params, statement.expect_rows, is_internal=True, in_pages=statement.in_pages)
    if sql in _STATEMENTS:
        _require(application, *_STATEMENTS[sql])
    elif sql in _LOCK_STATEMENTS and len(params) == _LOCK_STATEMENTS[sql][0]:
        right = _lock_right(params[0], application)
        # The advisory locks of `txstore.backend` are the lock fence of a decision.
        _require(application, right, ATOMIC if (sql, right) == (library_sql.LOCK_FENCE, LOCKS) else right)
        checked.appends_timestamp = sql != library_sql.LOCK_RELEASE
        # The application cannot name another owner, such as user 0, which may act on any lease.
        if owner_index := _LOCK_STATEMENTS[sql][1]:
            params[owner_index] = application.user
    elif sql in _FEED_STATEMENTS and params and isinstance(params[0], str):
        _require(application, FEEDS)
        # Up to 0.5.0, positions had bare names and no owners. Applications may read those, but not change them.
        if sql != library_sql.FEED_FIND or params[0].startswith(library_sql.FEED_LOCKS):
            _check_subscription(params[0], application)
    elif _is_decision_insert(statement):
        # The first value of each inserted row is the decision's id.
        _check_decisions(params[:: len(library_sql.DECISION_COLUMNS)], application)
    elif len(params) <= library_sql.MAX_PARAMETERS and sql == library_sql.decision_delete(len(params) - 1):
        _check_decisions(params[:1], application)
    else:
        return None
    return checked


def _is_decision_insert(statement: Statement) -> bool:
    count = len(statement.params) if isinstance(statement.params, list) else 0
    rows = count // len(library_sql.DECISION_COLUMNS)
    return 0 < count <= library_sql.MAX_PARAMETERS and statement.sql == library_sql.decision_insert(rows)


def _check_decisions(decision_ids: list[Any], application: Certificate) -> None:
    """Raises Forbidden unless the application may write decisions, and all these ids are its own."""
    _require(application, ATOMIC)
    prefix = decision_prefix(application.user)
    if not all(isinstance(decision_id, str) and decision_id.startswith(prefix) for decision_id in decision_ids):
        raise Forbidden("an application may change only its own decisions; nothing happened")


def _check_subscription(name: str, application: Certificate) -> None:
    if not name.startswith(library_sql.feed_prefix(application.user)):
        raise Forbidden("an application may use only its own subscriptions; nothing happened")


def _lock_right(name: Any, application: Certificate) -> str:
    """Returns the right that the lock with this name needs. Raises Forbidden for the store's own locks, and for those
    of other users' subscriptions.
    """
    if isinstance(name, str):
        if not name.startswith(library_sql.OWN_LOCKS):
            return LOCKS
        if name.startswith(library_sql.FEED_LOCKS):
            _check_subscription(name, application)
            return FEEDS
        if name.startswith(library_sql.MAP_LOCKS):
            return MAPREDUCE
    raise Forbidden(f"the locks whose names begin with {library_sql.OWN_LOCKS!r} are the store's own; nothing happened")


def _require(application: Certificate, *any_of: str) -> None:
    if application.rights.isdisjoint(any_of):
        raise missing_right(any_of[0])
