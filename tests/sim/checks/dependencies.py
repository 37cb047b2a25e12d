"""Feeds the clients' results on lists, registers and sets to the product's history checker.

The checker uses neither logs nor timestamps, so it is an independent counterpart to history.py.

*Invariant checked*: the checker finds no anomaly (monitoring/selfcheck/checker).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from monitoring.selfcheck.checker import history
from monitoring.selfcheck.checker.dependencies import check as check_history
from monitoring.selfcheck.checker.history import UNKNOWN_VALUE
from tests.sim.checks.reference_model import require
from tests.sim.coverage import count
from tests.sim.workloads.lists import INITIAL, STEP_NAMES
from tests.sim.workloads.operations import Operation
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.requests import Reply

CYCLES = "17 dependencies"
KINDS = {
    "append": history.OpKind.APPEND, "write": history.OpKind.WRITE, "add_to_set": history.OpKind.INSERT,
    "items": history.OpKind.LIST, "value": history.OpKind.VALUE, "read_set": history.OpKind.SCAN,
}  # fmt: skip


def check(operations: list[Operation]) -> None:
    selected = [
        operation for operation in operations if all(step_name in STEP_NAMES for step_name, _ in operation.steps)
    ]
    verdict = check_history(map(transaction, selected))
    require(verdict.holds, CYCLES, "\n".join(map(str, verdict.anomalies)))
    for kind, edges in verdict.edges.items():
        for _ in range(edges):
            count(f"dependency: {kind}")


def transaction(operation: Operation) -> history.HistoryTxn:
    """Converts an operation, which counts as its own client.

    A historical read begins at time 0, because it may be ordered before transactions that were already acknowledged.
    """
    steps = [step for number, _ in enumerate(operation.steps) for step in _operations(operation, number)]
    name = operation.number
    begun_at = 0 if operation.is_historical else operation.begun_at
    return history.HistoryTxn(name, name, steps, outcome_of(operation), begun_at, operation.responded_at)


def outcome_of(operation: Operation) -> str:
    response = operation.response
    if isinstance(response, StoreError) and response.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
        return TxnOutcome.DID_NOT_HAPPEN
    return TxnOutcome.HAPPENED if isinstance(response, Reply) else TxnOutcome.UNKNOWN


def _operations(operation: Operation, number: int) -> Iterator[history.MicroOp]:
    step_name, arguments = operation.steps[number]
    rows: list[list[Any]] | None = None
    if isinstance(operation.response, Reply):
        rows = operation.response.results[number].rows
    if step_name in ("append", "write", "add_to_set"):
        yield history.MicroOp(KINDS[step_name], *arguments)
    elif step_name == "read_set":
        found = UNKNOWN_VALUE if rows is None else frozenset(row[0] for row in rows)
        yield history.MicroOp(history.OpKind.SCAN, arguments[0], found)
    elif step_name == "read_all":
        for row, items, value in rows or ():
            yield history.MicroOp(history.OpKind.LIST, row, _elements(items))
            yield history.MicroOp(history.OpKind.VALUE, row, _register_value(value))
    else:
        read = _elements if step_name == "items" else _register_value
        yield history.MicroOp(KINDS[step_name], arguments[0], UNKNOWN_VALUE if rows is None else read(rows[0][0]))


def _elements(items: str) -> tuple[int, ...]:
    return tuple(map(int, items.split()))


def _register_value(value: int) -> int | None:
    return None if value == INITIAL else value
