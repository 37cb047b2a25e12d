"""Parses hand-written histories for the checker. Each transaction is one line:

    "a x 1, l x [1 2]"     appends 1 to the list x, then reads it
    "w x 1, r y -, r x 1"  writes the register x, reads y as it was at first, reads x
    "i g 1, s g {1 2}"     inserts the row 1 into the set g, then scans it

`txn` gives it a time, an outcome and a client. Without times, all transactions are concurrent.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import permutations
from typing import Any, NamedTuple

from monitoring.selfcheck.checker.history import UNKNOWN_VALUE, HistoryTxn, MicroOp, OpKind, Outcome

KINDS = {
    "a": OpKind.APPEND,
    "l": OpKind.LIST,
    "w": OpKind.WRITE,
    "r": OpKind.VALUE,
    "i": OpKind.INSERT,
    "s": OpKind.SCAN,
}


class Line(NamedTuple):
    text: str
    begun: int
    ended: int
    outcome: str
    process: str


def txn(text: str, begun: int = 0, ended: int = 9, outcome: str = Outcome.HAPPENED, process: str = "") -> Line:
    return Line(text, begun, ended, outcome, process)


def failed(text: str) -> Line:
    return txn(text, outcome=Outcome.DID_NOT_HAPPEN)


def unknown(text: str, begun: int = 0) -> Line:
    return txn(text, begun, begun + 1, Outcome.UNKNOWN)


def history(*lines: Line | str) -> list[HistoryTxn]:
    """Numbers the transactions from 0. Each gets its own client unless it names one."""
    listed = [txn(line) if isinstance(line, str) else line for line in lines]
    return [
        HistoryTxn(number, line.process or f"p{number}", _operations(line.text), line.outcome, line.begun, line.ended)
        for number, line in enumerate(listed)
    ]


def _operations(text: str) -> list[MicroOp]:
    operations = []
    for part in text.split(","):
        letter, key, value = part.split(maxsplit=2)
        operations.append(MicroOp(KINDS[letter], key, _value(value)))
    return operations


def _value(text: str) -> Any:
    if text == "?":
        return UNKNOWN_VALUE
    if text == "-":
        return None
    if text[0] in "[{":
        numbers = tuple(map(int, text[1:-1].split()))
        return numbers if text[0] == "[" else frozenset(numbers)
    return int(text)


# -- a brute-force reference that tries every order


def has_a_serial_order(transactions: Sequence[HistoryTxn]) -> bool:
    """Returns whether some order of the committed transactions, plus any of the unknown ones, explains all reads and
    respects sessions and real time. It is only feasible for a handful of transactions."""
    committed = [each for each in transactions if each.outcome == Outcome.HAPPENED]
    uncertain = [each for each in transactions if each.outcome == Outcome.UNKNOWN]
    for chosen in range(1 << len(uncertain)):
        some = committed + [each for index, each in enumerate(uncertain) if chosen >> index & 1]
        if any(_explains(order) for order in permutations(some)):
            return True
    return False


def _explains(order: Sequence[HistoryTxn]) -> bool:
    store: dict[tuple[str, Any], Any] = {}
    for index, each in enumerate(order):
        if any(_precedes(later, each) for later in order[index + 1 :]):
            return False
        if not _run(store, each):
            return False
    return True


def _precedes(one: HistoryTxn, other: HistoryTxn) -> bool:
    """Returns whether `one` precedes `other` in real time or in its client's session."""
    if one.outcome != Outcome.HAPPENED:
        return False
    return one.ended < other.begun or (one.process == other.process and one.ended <= other.begun)


def _run(store: dict[tuple[str, Any], Any], each: HistoryTxn) -> bool:
    """Applies the transaction to the store. Returns False if one of its reads does not match."""
    initial_values = {OpKind.LIST: (), OpKind.VALUE: None, OpKind.SCAN: frozenset()}
    for kind, key, value in each.operations:
        if kind == OpKind.APPEND:
            store[OpKind.LIST, key] = (*store.get((OpKind.LIST, key), ()), value)
        elif kind == OpKind.WRITE:
            store[OpKind.VALUE, key] = value
        elif kind == OpKind.INSERT:
            store[OpKind.SCAN, key] = store.get((OpKind.SCAN, key), frozenset()) | {value}
        elif (
            each.outcome == Outcome.HAPPENED
            and value is not UNKNOWN_VALUE
            and store.get((kind, key), initial_values[kind]) != value
        ):
            return False
    return True
