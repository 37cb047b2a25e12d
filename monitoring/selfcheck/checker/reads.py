"""Separates what a transaction read from others from its own writes, and finds impossible reads.

A read after the transaction's own writes may still reveal the earlier value. A repeated read must give the same result.
Every value that is read from others must have a writer that may have committed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from monitoring.selfcheck.checker.anomalies import DUPLICATE, G1A, G1B, GARBAGE, INTERNAL, LOST_UPDATE, Anomaly, anomaly
from monitoring.selfcheck.checker.graph import Edge
from monitoring.selfcheck.checker.history import DID_NOT_HAPPEN, HAPPENED, NOT_TOLD, Transaction, Writers, text


class Read(NamedTuple):
    """`value` is what `txn` read at `key`, without its own writes."""

    txn: Transaction
    key: Hashable
    value: Any


@dataclass
class Found:
    """Collects the anomalies and dependencies that one kind of data reveals."""

    anomalies: list[Anomaly] = field(default_factory=list)
    edges: list[Edge] = field(default_factory=list)

    def report(self, name: str, words: str, *transactions: Transaction) -> None:
        self.anomalies.append(anomaly(name, words, *transactions))


class Reads(ABC):
    """Extracts the reads of one kind of data, and checks each of them in isolation."""

    write: str
    read: str

    def __init__(self, history: list[Transaction]) -> None:
        self.found = Found()
        self.history = history
        self.writers = Writers(history, self.write)
        self.reads = [read for txn in history if txn.outcome == HAPPENED for read in self._of(txn)]

    # -- what differs between kinds

    @abstractmethod
    def before_own(self, value: Any, own: list[Any]) -> Any:
        """Returns the value before the reader's `own` writes, or NOT_TOLD if they hide it. Raises ValueError if those
        writes are missing or misplaced."""

    @abstractmethod
    def after(self, value: Any, written: Any) -> Any:
        """Returns the value after one more write."""

    @abstractmethod
    def parts(self, value: Any) -> list[Any]:
        """Returns the writes that a value contains."""

    # -- a transaction by itself

    def _of(self, txn: Transaction) -> Iterator[Read]:
        known: dict[Hashable, Any] = {}
        own: dict[Hashable, list[Any]] = {}
        for operation in txn.operations:
            key, value = operation.key, operation.value
            if operation.kind == self.write:
                own.setdefault(key, []).append(value)
                if key in known:
                    known[key] = self.after(known[key], value)
            elif operation.kind == self.read and value is not NOT_TOLD:
                if key in known and known[key] != value:
                    self._report_internal(txn, f"{text(value)} of {key}, which must have been {text(known[key])}")
                elif key not in known:
                    yield from self._first(txn, key, value, own.get(key, []))
                known[key] = value

    def _first(self, txn: Transaction, key: Hashable, value: Any, own: list[Any]) -> Iterator[Read]:
        try:
            before = self.before_own(value, own)
        except ValueError:
            self._report_internal(txn, f"{text(value)} of {key}, and had written {text(tuple(own))}")
            return
        if before is not NOT_TOLD and self._is_sound(txn, key, before):
            yield Read(txn, key, before)

    def _report_internal(self, txn: Transaction, words: str) -> None:
        self.found.report(INTERNAL, f"{txn} read {words}:", txn)

    # -- the writers of a read

    def _is_sound(self, txn: Transaction, key: Hashable, value: Any) -> bool:
        """Checks that each part of the value appears once and has a writer that may have committed."""
        sound = True
        parts = self.parts(value)
        if len(set(parts)) < len(parts):
            self.found.report(DUPLICATE, f"{txn} read {text(value)} of {key}:", txn)
            sound = False
        for part in parts:
            writer = self.writers.of(key, part)
            if writer is None:
                self.found.report(GARBAGE, f"{txn} read {text(part)} of {key}, which nobody wrote:", txn)
                sound = False
            elif writer.outcome == DID_NOT_HAPPEN:
                words = f"{txn} read {text(part)} of {key}, and {writer} did not happen:"
                self.found.report(G1A, words, txn, writer)
                sound = False
            self.writers.seen.add((key, part))
        return sound

    def is_intermediate(self, read: Read, part: Any, writer: Transaction) -> bool:
        """Reports G1b if the read ends with a write that was not its writer's last. Such a read gives no edges."""
        last = self.writers.written(writer, read.key)[-1]
        if writer is read.txn or last == part:
            return False
        words = f"{read.txn} read {text(part)} of {read.key}, and {writer} then wrote {text(last)} to it:"
        self.found.report(G1B, words, read.txn, writer)
        return True

    # -- lost updates

    def report_lost_updates(self) -> None:
        """Reports transactions that read the same version of a key and all replaced it."""
        versions: dict[tuple[Hashable, Any], list[Transaction]] = {}
        for txn, key, value in self.reads:
            if self.writers.written(txn, key):
                versions.setdefault((key, value), []).append(txn)
        for (key, value), replacing in versions.items():
            if len(replacing) > 1:
                all_of = " and ".join(map(str, replacing))
                self.found.report(LOST_UPDATE, f"{all_of} read {text(value)} of {key} and wrote it:", *replacing)
