"""Defines a history: the clients' requests and results, which are the checker's only input.

No value is written to the same key twice, so each read identifies its writers. There are three kinds of data:

- A *list* grows with `append`. Reading the `list` gives a tuple, initially ().
- A *register* is set with `write`. Its `value` is initially None.
- A *set* has the rows that match a predicate. `insert` adds one, and `scan` gives a frozenset.

Keys of different kinds are independent.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple


class Outcome(StrEnum):
    """The outcome of a transaction, as far as its client has learned it.

    The values are those of the store's TxnOutcome, which the checker must not import: it trusts nothing of the store.
    """

    HAPPENED = "happened"  # it committed
    DID_NOT_HAPPEN = "did_not_happen"
    UNKNOWN = "unknown"  # the client never found out


class OpKind(StrEnum):
    """The kind of access that an operation makes to its key."""

    APPEND = "append"
    LIST = "list"  # reads what was appended
    WRITE = "write"
    VALUE = "value"  # reads what was written
    INSERT = "insert"
    SCAN = "scan"  # reads what was inserted


WRITES = (OpKind.APPEND, OpKind.WRITE, OpKind.INSERT)


UNKNOWN_VALUE: Any = object()
"""Stands for the value of a read whose answer never arrived."""


class MicroOp(NamedTuple):
    """Describes one read or write, with the value that was read or written."""

    kind: OpKind
    key: Hashable
    value: Any = UNKNOWN_VALUE

    def __str__(self) -> str:
        if self.kind in WRITES:
            return f"{self.kind} {text(self.value)} to {self.key}"
        return f"{self.kind} of {self.key}: {text(self.value)}"


@dataclass(eq=False, slots=True)
class HistoryTxn:
    """One transaction of a history, as its client saw it. `process` identifies that client.

    `begun` and `ended` are the times of the request and its outcome, on one clock in any unit. Transactions whose times
    touch count as concurrent. `ended` is ignored if the outcome is UNKNOWN.
    """

    number: int
    process: Hashable
    operations: list[MicroOp]
    outcome: Outcome
    begun: int
    ended: int

    def __str__(self) -> str:
        return f"T{self.number}"

    def describe(self) -> str:
        """Describes its client, its operations, and its outcome unless it committed."""
        outcome = "" if self.outcome == Outcome.HAPPENED else f" ({self.outcome.replace('_', ' ')})"
        return f"{self} of {self.process}{outcome}: {'; '.join(map(str, self.operations))}"


class WriteIndex:
    """Finds the writer of each value of one kind. Raises ValueError if a value was written twice.

    The analyzer fills `seen` with each (key, value) that a committed transaction read, so its writer must have
    committed too.
    """

    def __init__(self, history: Iterable[HistoryTxn], kind: OpKind) -> None:
        self._writers: dict[tuple[Hashable, Any], HistoryTxn] = {}
        self._written: dict[tuple[HistoryTxn, Hashable], list[Any]] = {}
        self.seen: set[tuple[Hashable, Any]] = set()
        for txn in history:
            for operation in txn.operations:
                if operation.kind == kind:
                    write = (operation.key, operation.value)
                    if write in self._writers:
                        raise ValueError(f"{text(operation.value)} is written to {operation.key} twice: by {txn} too")
                    self._writers[write] = txn
                    self._written.setdefault((txn, operation.key), []).append(operation.value)

    def of(self, key: Hashable, value: Any) -> HistoryTxn | None:
        """Returns the transaction that wrote this value to the key, whatever its outcome, or None."""
        return self._writers.get((key, value))

    def written(self, txn: HistoryTxn, key: Hashable) -> list[Any]:
        """Returns the values that the transaction wrote to the key, in order."""
        return self._written.get((txn, key), [])

    def happened(self) -> Iterator[tuple[Hashable, Any, HistoryTxn]]:
        """Yields (key, value, writer) for every write that certainly committed, including intermediate ones."""
        for (key, value), txn in self._writers.items():
            if txn.outcome == Outcome.HAPPENED or (txn.outcome == Outcome.UNKNOWN and (key, value) in self.seen):
                yield key, value, txn


def text(value: Any) -> str:
    """Formats a value for people, and shortens long ones in the middle."""
    if value is UNKNOWN_VALUE:
        return "unknown"
    if value is None:
        return "nothing"
    if isinstance(value, frozenset):
        return "{" + _joined(sorted(value), str) + "}"
    if type(value) is tuple:
        return "[" + _joined(list(value), str) + "]"
    return str(value)


def _joined(values: list[Any], form: Callable[[Any], str], limit: int = 24) -> str:
    if len(values) > limit:
        return " ".join([*map(form, values[: limit // 4]), "...", *map(form, values[-3 * limit // 4 :])])
    return " ".join(map(form, values))
