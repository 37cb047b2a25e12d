"""Tests the simulator's adapter to the history checker on sound histories and hand-made anomalies.

The checker itself is tested in tests/monitoring/selfcheck.
"""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from tests.sim.checks import dependencies
from tests.sim.checks.locks import cycle_in
from tests.sim.checks.reference_model import Violation
from tests.sim.workloads.operations import Operation
from txstore.errors import Conflict, OutcomeUnknown
from txstore.protocol.requests import Reply, Result

_numbers = count()


def operation(steps: list[Any], begun_at: int, responded_at: int, *read: Any) -> Operation:
    """Returns a committed operation. `read` has the rows of each reading step, in order."""
    op = Operation(next(_numbers), steps, 1)
    op.begun_at = begun_at
    op.responded_at = responded_at
    response = iter(read)
    results = [
        Result() if step_name in ("append", "write", "add_to_set") else Result([], next(response))
        for step_name, _ in steps
    ]
    op.response = Reply("", "committed", 1, 1, [], results)
    return op


def append(row: int, element: int) -> tuple[str, list[int]]:
    return "append", [row, element]


def write(row: int, value: int) -> tuple[str, list[int]]:
    return "write", [row, value]


def items(row: int) -> tuple[str, list[int]]:
    return "items", [row]


def value(row: int) -> tuple[str, list[int]]:
    return "value", [row]


def add_to_set(group: int, row: int) -> tuple[str, list[int]]:
    return "add_to_set", [group, row]


def read_set(group: int) -> tuple[str, list[int]]:
    return "read_set", [group]


def refused(steps: list[Any]) -> Operation:
    op = operation(steps, 0, 9)
    op.response = Conflict("it did not happen")
    return op


def unknown(steps: list[Any]) -> Operation:
    op = operation(steps, 0, 9)
    op.response = OutcomeUnknown("perhaps")
    return op


SERIALIZABLE = {
    "one after the other": [
        operation([append(1, 1)], 0, 1),
        operation([append(1, 2), items(1)], 2, 3, [[" 1 2"]]),
        operation([items(1)], 4, 5, [[" 1 2"]]),
    ],
    "at the same time a read may come first": [
        operation([append(1, 1)], 0, 9),
        operation([items(1)], 1, 8, [[""]]),
    ],
    "a write with an unknown outcome is read": [unknown([append(1, 1)]), operation([items(1)], 20, 30, [[" 1"]])],
    "a write with an unknown outcome commits late": [
        unknown([write(1, 7)]),
        operation([value(1)], 20, 30, [[0]]),
        operation([value(1)], 40, 50, [[7]]),
    ],
    "two registers, read and written by turns": [
        operation([value(1), write(2, 1)], 0, 9, [[0]]),
        operation([value(2), write(1, 2)], 0, 9, [[1]]),
    ],
    "two groups, looked at and entered by turns": [
        operation([read_set(1), add_to_set(2, 1)], 0, 9, []),
        operation([read_set(2), add_to_set(1, 2)], 0, 9, [[1]]),
    ],
    "an aborted write is not read": [refused([append(1, 1)]), operation([items(1)], 0, 9, [[""]])],
}
ANOMALIES = {
    "stale read of a list": [operation([append(1, 1)], 0, 1), operation([items(1)], 2, 3, [[""]])],
    "stale read of a register": [
        operation([write(1, 1)], 0, 1),
        operation([write(1, 2)], 2, 3),
        operation([value(1)], 4, 5, [[1]]),
    ],
    "write skew of registers": [
        operation([value(1), write(2, 1)], 0, 9, [[0]]),
        operation([value(2), write(1, 2)], 0, 9, [[0]]),
    ],
    "write skew of lists": [
        operation([items(1), append(2, 1)], 0, 9, [[""]]),
        operation([items(2), append(1, 2)], 0, 9, [[""]]),
        operation([items(1), items(2)], 0, 9, [[" 2"]], [[" 1"]]),
    ],
    "write skew of groups": [
        operation([read_set(1), add_to_set(2, 1)], 0, 9, []),
        operation([read_set(2), add_to_set(1, 2)], 0, 9, []),
    ],
    "stale look at a group": [operation([add_to_set(1, 1)], 0, 1), operation([read_set(1)], 2, 3, [])],
    "stale look at all rows": [
        operation([append(1, 1), write(1, 2)], 0, 1),
        operation([("read_all", [])], 2, 3, [[1, " 1", 0]]),
    ],
    "two readers that saw two orders": [
        operation([append(1, 1)], 0, 9),
        operation([append(2, 2)], 0, 9),
        operation([items(1), items(2)], 0, 9, [[" 1"]], [[""]]),
        operation([items(1), items(2)], 0, 9, [[""]], [[" 2"]]),
        operation([items(1), items(2)], 0, 9, [[" 1"]], [[" 2"]]),
    ],
    "lost update": [
        operation([value(1), write(1, 1)], 0, 9, [[0]]),
        operation([value(1), write(1, 2)], 0, 9, [[0]]),
    ],
    "lists that differ": [
        operation([append(1, 1)], 0, 9),
        operation([append(1, 2)], 0, 9),
        operation([items(1)], 0, 9, [[" 1 2"]]),
        operation([items(1)], 0, 9, [[" 2"]]),
    ],
    "aborted read": [refused([append(1, 1)]), operation([items(1)], 0, 9, [[" 1"]])],
    "read of half a request": [
        operation([append(1, 1), append(1, 2)], 0, 9),
        operation([items(1)], 0, 9, [[" 1"]]),
    ],
    "read of half a request of a register": [
        operation([write(1, 1), write(1, 2)], 0, 9),
        operation([value(1)], 0, 9, [[1]]),
    ],
    "duplicate element": [operation([append(1, 1)], 0, 9), operation([items(1)], 0, 9, [[" 1 1"]])],
    "own write not read": [operation([append(1, 1), items(1)], 0, 9, [[""]])],
    "read of an unwritten value": [operation([value(1)], 0, 9, [[5]])],
}


@pytest.mark.parametrize("name", SERIALIZABLE)
def test_a_sound_history_has_no_cycle(name: str) -> None:
    dependencies.check(SERIALIZABLE[name])


@pytest.mark.parametrize("name", ANOMALIES)
def test_an_anomaly_is_found(name: str) -> None:
    with pytest.raises(Violation) as found:
        dependencies.check(ANOMALIES[name])
    assert found.value.invariant == dependencies.CYCLES


def test_a_cycle_is_returned_in_order() -> None:
    cycle = cycle_in([("a", "b"), ("b", "c"), ("c", "a"), ("x", "a"), ("c", "y")])
    assert cycle[cycle.index("a") :] + cycle[: cycle.index("a")] == ["a", "b", "c"]
    assert cycle_in([("a", "b"), ("b", "c"), ("a", "c")]) == []
