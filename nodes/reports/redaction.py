"""Keeps the statements and errors of a database from users who may not connect to it (txstore/protocol/visibility.py).

The reason of an abort may quote a statement or a row. Only the gateway's record of a transaction knows its database, so
without that record, a reason is shown only to the transaction's own user and to those who may see all databases.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from txstore.errors import Forbidden
from txstore.protocol import ids
from txstore.protocol.requests import Trace, TraceStep, TxnState, TxnStatus, TxnSummaryPage
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import Workload, owner_of

_QUOTING_DETAILS = ("reason", "error", "lock", "statement")  # of a step


def redacted(report: Any, user: int, visibility: Visibility) -> Any:
    """Returns what the user may see of a report, which may also be a StoreError."""
    if isinstance(report, Trace):
        report = replace(report, steps=[_step(step, visibility) for step in report.steps])
    if visibility.is_unlimited:
        return report
    match report:
        case Workload():
            return visibility.limit(report)
        case TxnStatus():
            return _status(report, user)
        case Trace():
            return _trace(report, user, visibility)
        case TxnSummaryPage():  # each node has left out its records of other databases
            for transaction in report.transactions:
                if transaction.decision is not None:
                    transaction.decision.reason = ""
    return report


def _status(status: TxnStatus, user: int) -> TxnStatus:
    is_own = ids.is_key(status.id) or owner_of(status.id) == user
    return status if is_own or status.state != TxnState.ABORTED else replace(status, reason="")


def _trace(trace: Trace, user: int, visibility: Visibility) -> Trace | Forbidden:
    if trace.transaction is not None:
        if visibility.shows_namespaces(trace.transaction.namespaces):
            return trace
        return Forbidden("the transaction ran in a database that this user may not connect to", transaction=trace.id)
    if owner_of(trace.id) == user:
        return trace
    steps = [_without_quotes(step) for step in trace.steps]
    return replace(trace, status=trace.status and _status(trace.status, user), steps=steps)


def _step(step: TraceStep, visibility: Visibility) -> TraceStep:
    """Applies and removes the `namespaces` of a step that quotes another transaction, as that of a deadlock does."""
    detail = dict(step.detail)
    is_visible = visibility.shows_namespaces(detail.pop("namespaces", ()))
    step = replace(step, detail=detail)
    return step if is_visible else _without_quotes(step)


def _without_quotes(step: TraceStep) -> TraceStep:
    return replace(step, detail={name: "" if name in _QUOTING_DETAILS else text for name, text in step.detail.items()})
