"""Infers the dependencies between the transactions of a history, and collects its anomalies. `check` does all of it.

A dependency is an edge from a transaction to one that must follow it in every serial order:

    ww   the second replaced a version that the first wrote
    wr   the second read a version that the first wrote
    rw   the second replaced a version that the first read (an anti-dependency)

For example, T1 reads x = [] and appends 1 to y, and T2 reads y = [] and appends 2 to x. Each missed the other's
element, so there is an rw edge in both directions. No serial order explains this cycle, which graph.py names G2-item.

There is an analyzer for each kind of data in history.py. It also reports the anomalies that need no cycle.

In the explanation of an edge, {0} is its source, {1} its target and {2} the key. {3} and {4} are values of that key.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import networkx as nx

from monitoring.selfcheck.checker.anomalies import Anomaly, AnomalyKind, anomaly
from monitoring.selfcheck.checker.graph import (
    PREDICATE_RW,
    PROCESS,
    REALTIME,
    RW,
    WR,
    WW,
    DependencyGraph,
    Edge,
    find_cycles,
)
from monitoring.selfcheck.checker.history import UNKNOWN_VALUE, HistoryTxn, OpKind, Outcome, WriteIndex, text


class ExternalRead(NamedTuple):
    """A read that shows the work of other transactions: `value` is what `txn` read at `key`, without its own writes."""

    txn: HistoryTxn
    key: Hashable
    value: Any


@dataclass
class Inferences:
    """Collects the anomalies and dependencies that one kind of data reveals."""

    anomalies: list[Anomaly] = field(default_factory=list)
    edges: list[Edge] = field(default_factory=list)

    def report(self, name: str, message: str, *transactions: HistoryTxn) -> None:
        self.anomalies.append(anomaly(name, message, *transactions))


class Analyzer(ABC):
    """Extracts the reads of one kind of data, and checks each of them in isolation.

    A read after the transaction's own writes may still reveal the earlier value. A repeated read must give the same
    result. Every value that is read from others must have a writer that may have committed."""

    # The kinds of MicroOp that write and read this kind of data.
    write: OpKind
    read: OpKind

    def __init__(self, history: list[HistoryTxn]) -> None:
        self.inferred = Inferences()
        self.history = history
        self.writers = WriteIndex(history, self.write)
        self.reads = [read for txn in history if txn.outcome == Outcome.HAPPENED for read in self._external_reads(txn)]

    # -- what differs between kinds

    @abstractmethod
    def without_own_writes(self, value: Any, own_writes: list[Any]) -> Any:
        """Returns the value before the reader's `own_writes`, or UNKNOWN_VALUE if they hide it. Raises ValueError if
        those writes are missing or misplaced."""

    @abstractmethod
    def after(self, value: Any, written: Any) -> Any:
        """Returns the value after one more write."""

    @abstractmethod
    def parts(self, value: Any) -> list[Any]:
        """Returns the writes that a value contains."""

    # -- a transaction by itself

    def _external_reads(self, txn: HistoryTxn) -> Iterator[ExternalRead]:
        """Yields the transaction's first read of each key, and checks its later reads against that one and its own
        writes.
        """
        expected: dict[Hashable, Any] = {}
        own_writes: dict[Hashable, list[Any]] = {}
        for operation in txn.operations:
            key = operation.key
            value = operation.value
            if operation.kind == self.write:
                own_writes.setdefault(key, []).append(value)
                if key in expected:
                    expected[key] = self.after(expected[key], value)
            elif operation.kind == self.read and value is not UNKNOWN_VALUE:
                if key in expected and expected[key] != value:
                    self._report_internal(txn, f"{text(value)} of {key}, which must have been {text(expected[key])}")
                elif key not in expected:
                    yield from self._first(txn, key, value, own_writes.get(key, []))
                expected[key] = value

    def _first(self, txn: HistoryTxn, key: Hashable, value: Any, own_writes: list[Any]) -> Iterator[ExternalRead]:
        """Yields a first read as an ExternalRead, unless it is an anomaly or the transaction's own writes hide the
        value.
        """
        try:
            before = self.without_own_writes(value, own_writes)
        except ValueError:
            self._report_internal(txn, f"{text(value)} of {key}, and had written {text(tuple(own_writes))}")
            return
        if before is not UNKNOWN_VALUE and self._is_valid(txn, key, before):
            yield ExternalRead(txn, key, before)

    def _report_internal(self, txn: HistoryTxn, message: str) -> None:
        self.inferred.report(AnomalyKind.INTERNAL, f"{txn} read {message}:", txn)

    # -- the writers of a read

    def _is_valid(self, txn: HistoryTxn, key: Hashable, value: Any) -> bool:
        """Checks that each part of the value appears once and has a writer that may have committed."""
        is_valid = True
        parts = self.parts(value)
        if len(set(parts)) < len(parts):
            self.inferred.report(AnomalyKind.DUPLICATE, f"{txn} read {text(value)} of {key}:", txn)
            is_valid = False
        for part in parts:
            writer = self.writers.of(key, part)
            if writer is None:
                self.inferred.report(AnomalyKind.GARBAGE, f"{txn} read {text(part)} of {key}, which nobody wrote:", txn)
                is_valid = False
            elif writer.outcome == Outcome.DID_NOT_HAPPEN:
                message = f"{txn} read {text(part)} of {key}, and {writer} did not happen:"
                self.inferred.report(AnomalyKind.G1A, message, txn, writer)
                is_valid = False
            self.writers.seen.add((key, part))
        return is_valid

    def is_intermediate(self, read: ExternalRead, part: Any, writer: HistoryTxn) -> bool:
        """Returns whether the read ends with a write, `part`, that was not its writer's last, and reports that as G1b.

        Such a read gives no edges.
        """
        last = self.writers.written(writer, read.key)[-1]
        if writer is read.txn or last == part:
            return False
        message = f"{read.txn} read {text(part)} of {read.key}, and {writer} then wrote {text(last)} to it:"
        self.inferred.report(AnomalyKind.G1B, message, read.txn, writer)
        return True

    # -- lost updates

    def report_lost_updates(self) -> None:
        """Reports transactions that read the same version of a key and all replaced it."""
        versions: dict[tuple[Hashable, Any], list[HistoryTxn]] = {}
        for txn, key, value in self.reads:
            if self.writers.written(txn, key):
                versions.setdefault((key, value), []).append(txn)
        for (key, value), replacing in versions.items():
            if len(replacing) > 1:
                all_of = " and ".join(map(str, replacing))
                self.inferred.report(
                    AnomalyKind.LOST_UPDATE, f"{all_of} read {text(value)} of {key} and wrote it:", *replacing
                )


class ListAnalyzer(Analyzer):
    """Analyzes lists, of which each read shows the order of the appends (Elle, section 4.2).

    All reads must be prefixes of one sequence. Lists only grow, so a committed element that was never read comes after
    everything that was read.
    """

    write = OpKind.APPEND
    read = OpKind.LIST

    def without_own_writes(self, value: Any, own_writes: list[Any]) -> Any:
        index = len(value) - len(own_writes)
        if list(value[max(0, index) :]) != own_writes:
            raise ValueError
        return value[:index]

    def after(self, value: Any, written: Any) -> Any:
        return (*value, written)

    def parts(self, value: Any) -> list[Any]:
        return list(value)

    def run(self) -> Inferences:
        """Returns the anomalies and the edges that the lists reveal."""
        # The longest read of each key gives the order of its elements.
        self.longest: dict[Hashable, ExternalRead] = {}
        for read in self.reads:
            longest = self.longest.setdefault(read.key, read)
            if len(read.value) > len(longest.value):
                self.longest[read.key] = read
        compatible = [read for read in self.reads if self._is_prefix(read)]
        unread = self._unread()
        for read in self.longest.values():
            self.inferred.edges += self._write_edges(read)
        for read in compatible:
            self.inferred.edges += self._read_edges(read, unread)
        self.report_lost_updates()
        return self.inferred

    def _is_prefix(self, read: ExternalRead) -> bool:
        longest = self.longest[read.key]
        if longest.value[: len(read.value)] == read.value:
            return True
        message = (
            f"{read.key} was read as {text(read.value)} by {read.txn} and as {text(longest.value)} by {longest.txn}:"
        )
        self.inferred.report(AnomalyKind.INCOMPATIBLE, message, read.txn, longest.txn)
        return False

    def _unread(self) -> dict[Hashable, list[tuple[Any, HistoryTxn]]]:
        """Returns the committed elements that no transaction read, by key."""
        unread: dict[Hashable, list[tuple[Any, HistoryTxn]]] = {}
        read = {(key, element) for key, longest in self.longest.items() for element in longest.value}
        for key, element, writer in self.writers.happened():
            if (key, element) not in read and (key, element) not in self.writers.seen:
                unread.setdefault(key, []).append((element, writer))
        return unread

    def _write_edges(self, read: ExternalRead) -> Iterator[Edge]:
        """Yields ww edges between the writers of consecutive elements."""
        for first, second in pairwise(read.value):
            before = self.writers.of(read.key, first)
            later = self.writers.of(read.key, second)
            assert before is not None and later is not None, "garbage reads were filtered out"  # noqa: PT018
            yield Edge(WW, before, later, "{0} appended {3} to {2}, and {1} then {4}", (read.key, first, second))

    def _read_edges(self, read: ExternalRead, unread: dict[Hashable, list[tuple[Any, HistoryTxn]]]) -> Iterator[Edge]:
        """Yields the wr edge from the writer of the last element read, and rw edges to the writers of what came next.

        That is the next element of the longest read, or else all the elements that nobody read.
        """
        txn, key, value = read
        if value:
            writer = self.writers.of(key, value[-1])
            assert writer is not None, "garbage reads were filtered out"
            if self.is_intermediate(read, value[-1], writer):
                return
            yield Edge(WR, writer, txn, "{0} appended {3} to {2}, and {1} read it last", (key, value[-1]))
        whole = self.longest[key].value
        following = unread.get(key, [])
        if len(value) < len(whole):
            later = self.writers.of(key, whole[len(value)])
            assert later is not None, "garbage reads were filtered out"
            following = [(whole[len(value)], later)]
        for element, later in following:
            yield Edge(RW, txn, later, "{0} read {3} of {2}, and {1} then appended {4}", (key, value, element))


INITIAL = None  # the value of a register that has never been written


class VersionOrder(NamedTuple):
    """Says that the value `before` of a register was replaced, sooner or later, by the value `later`.

    `needs_realtime` means that this follows from the times of the transactions.
    """

    before: Any
    later: Any
    needs_realtime: bool = False


class RegisterAnalyzer(Analyzer):
    """Analyzes registers, whose value reveals its writer but not its predecessor (Elle, section 4.3).

    Version A certainly precedes B if a transaction read A and wrote B, or if A is the initial version. It also precedes
    B if a transaction that used A ended before one that used B began. A cycle that needs this is a real-time anomaly.
    """

    write = OpKind.WRITE
    read = OpKind.VALUE

    def without_own_writes(self, value: Any, own_writes: list[Any]) -> Any:
        if own_writes and value != own_writes[-1]:
            raise ValueError
        return UNKNOWN_VALUE if own_writes else value

    def after(self, value: Any, written: Any) -> Any:
        return written

    def parts(self, value: Any) -> list[Any]:
        return [] if value is INITIAL else [value]

    def run(self) -> Inferences:
        """Returns the anomalies and the edges that the registers reveal."""
        by_key: dict[Hashable, list[ExternalRead]] = {}
        for read in self.reads:
            by_key.setdefault(read.key, []).append(read)
        final_writes: dict[Hashable, dict[Any, HistoryTxn]] = {}
        for key, value, writer in self.writers.happened():
            if self.writers.written(writer, key)[-1] == value:
                final_writes.setdefault(key, {})[value] = writer
        for key in dict.fromkeys([*by_key, *final_writes]):
            self.inferred.edges += self._key_edges(key, by_key.get(key, []), final_writes.get(key, {}))
        self.report_lost_updates()
        return self.inferred

    def _key_edges(
        self, key: Hashable, reads: list[ExternalRead], final_writes: dict[Any, HistoryTxn]
    ) -> Iterator[Edge]:
        """Yields the edges of one register. `final_writes` maps each value that a committed transaction left to its
        writer.
        """
        readers: dict[Any, list[HistoryTxn]] = {}
        for read in reads:
            readers.setdefault(read.value, []).append(read.txn)
            writer = self.writers.of(key, read.value)
            if writer is not None and not self.is_intermediate(read, read.value, writer):
                yield Edge(WR, writer, read.txn, "{0} wrote {3} to {2}, and {1} read it", (key, read.value))
        for before, later, needs_realtime in self._orders(key, reads, final_writes):
            writer = final_writes[later]
            versions = (key, before, later)
            if before in final_writes:
                message = "{0} wrote {3} to {2} before {1} wrote {4}"
                yield Edge(WW, final_writes[before], writer, message, versions, needs_realtime)
            for reader in readers.get(before, []):
                yield Edge(RW, reader, writer, "{0} read {3} of {2} before {1} wrote {4}", versions, needs_realtime)

    # -- which version came before which

    def _orders(
        self, key: Hashable, reads: list[ExternalRead], final_writes: dict[Any, HistoryTxn]
    ) -> list[VersionOrder]:
        """Returns the pairs of versions whose order is known. It leaves out many pairs that follow from the others.

        A version follows the one that its writer read, or the initial one if its writer read no other. Real time adds
        more pairs.
        """
        value_read = {external.txn: external.value for external in reads}
        orders = [
            VersionOrder(value_read[writer], value)
            for value, writer in final_writes.items()
            if value_read.get(writer) is not None
        ]
        replacing = {order.later for order in orders}
        orders += [VersionOrder(INITIAL, value) for value in final_writes if value not in replacing]
        written, observed = self._by_time(value_read, final_writes)
        accepted = [*orders, *written]
        # A stale read suggests a wrong order of versions, so an order from a read counts only if it contradicts none.
        if _has_cycle(accepted + observed):
            for order in observed:
                accepted += [order] if not _has_cycle([*accepted, order]) else []
        else:
            accepted += observed
        return [order for order in accepted if order.later in final_writes]

    def _by_time(
        self, value_read: dict[HistoryTxn, Any], final_writes: dict[Any, HistoryTxn]
    ) -> tuple[list[VersionOrder], list[VersionOrder]]:
        """Returns the orders that follow from real time: those implied by later writes, and those implied by later
        reads.

        `value_read` has the value that each transaction read from the register.
        """
        value_written = {writer: value for value, writer in final_writes.items()}
        written = []
        observed = []
        for earlier, later in realtime_order(sorted({*value_read, *value_written}, key=lambda txn: txn.number)):
            # This is the register's value when `earlier` ended: what it wrote, or else what it read.
            left_behind = value_written.get(earlier, value_read.get(earlier))
            if left_behind is INITIAL:
                continue
            if later in value_written:
                written.append(VersionOrder(left_behind, value_written[later], True))
            elif value_read[later] not in (INITIAL, left_behind):
                observed.append(VersionOrder(left_behind, value_read[later], True))
        return written, observed


def _has_cycle(orders: list[VersionOrder]) -> bool:
    """Returns whether the orders contradict each other."""
    pairs = ((before, later) for before, later, _ in orders if before not in (INITIAL, later))
    return not nx.is_directed_acyclic_graph(nx.from_edgelist(pairs, nx.DiGraph))


class SetAnalyzer(Analyzer):
    """Analyzes sets, whose rows are inserted once and never deleted.

    A scan that finds a row follows its insert. One that misses it precedes it, which is Adya's predicate
    anti-dependency.
    """

    write = OpKind.INSERT
    read = OpKind.SCAN

    def without_own_writes(self, value: Any, own_writes: list[Any]) -> Any:
        if not value.issuperset(own_writes):
            raise ValueError
        return value.difference(own_writes)

    def after(self, value: Any, written: Any) -> Any:
        return value | {written}

    def parts(self, value: Any) -> list[Any]:
        return sorted(value)

    def run(self) -> Inferences:
        """Returns the anomalies and the edges that the sets reveal."""
        rows: dict[Hashable, list[tuple[Any, HistoryTxn]]] = {}
        for key, row, writer in self.writers.happened():
            rows.setdefault(key, []).append((row, writer))
        for read in self.reads:
            self.inferred.edges += self._read_edges(read, rows.get(read.key, []))
        return self.inferred

    def _read_edges(self, read: ExternalRead, rows: list[tuple[Any, HistoryTxn]]) -> Iterator[Edge]:
        for row, writer in rows:
            if row in read.value:
                yield Edge(WR, writer, read.txn, "{0} inserted {3} into {2}, and {1} found it", (read.key, row))
            else:
                message = "{0} did not find {3} in {2}, which {1} inserted"
                yield Edge(PREDICATE_RW, read.txn, writer, message, (read.key, row))


def realtime_order(history: Iterable[HistoryTxn]) -> Iterator[tuple[HistoryTxn, HistoryTxn]]:
    """Yields the pairs (earlier, later) in the transitive reduction of "ended before the other began".

    So if T1, T2 and T3 ran one after the other, it yields (T1, T2) and (T2, T3), but not (T1, T3). Aborted transactions
    are left out. One with an unknown outcome may commit at any later time, so it precedes nothing.
    """
    candidates = [txn for txn in history if txn.outcome != Outcome.DID_NOT_HAPPEN]
    # An event is (time, is_end, index). At equal times the beginnings sort first, so such transactions are concurrent.
    events = [(txn.begun, False, index) for index, txn in enumerate(candidates)]
    events += [(txn.ended, True, index) for index, txn in enumerate(candidates) if txn.outcome == Outcome.HAPPENED]
    latest: dict[int, None] = {}  # ended transactions that no other ended one has followed
    before: dict[int, list[int]] = {}  # the direct predecessors of each running transaction
    for _, is_end, index in sorted(events):
        if not is_end:
            before[index] = list(latest)
            yield from ((candidates[earlier], candidates[index]) for earlier in latest)
            continue
        for earlier in before.pop(index):
            latest.pop(earlier, None)
        latest[index] = None


def order_edges(history: list[HistoryTxn]) -> Iterator[Edge]:
    """Yields the real-time edges, and the edges between consecutive transactions of each client."""
    for earlier, later in realtime_order(history):
        yield Edge(REALTIME, earlier, later, "{} was answered before {} was asked for", ())
    last_committed: dict[object, HistoryTxn] = {}
    for txn in sorted(history, key=lambda txn: txn.begun):
        before = last_committed.get(txn.process)
        if txn.outcome == Outcome.DID_NOT_HAPPEN:
            continue
        if before is not None and before.ended <= txn.begun:
            yield Edge(PROCESS, before, txn, "the same client requested {} and then {}", ())
        if txn.outcome == Outcome.HAPPENED:
            last_committed[txn.process] = txn


@dataclass(frozen=True)
class HistoryAnalysis:
    """The result of `check`. `outcomes` counts the transactions by outcome, and `edges` counts the dependencies by
    kind.
    """

    anomalies: tuple[Anomaly, ...]
    outcomes: dict[str, int]
    edges: dict[str, int]

    @property
    def holds(self) -> bool:
        return not self.anomalies

    @property
    def names(self) -> list[str]:
        """Returns the distinct names of the anomalies."""
        return sorted({anomaly.name for anomaly in self.anomalies})


def check(history: Iterable[HistoryTxn]) -> HistoryAnalysis:
    """Finds the anomalies that the results reveal. Raises ValueError if a value is written to one key twice."""
    history = list(history)
    inferred = [analyzer(history).run() for analyzer in (ListAnalyzer, RegisterAnalyzer, SetAnalyzer)]
    graph = DependencyGraph([*(edge for inferences in inferred for edge in inferences.edges), *order_edges(history)])
    anomalies = [*(anomaly for inferences in inferred for anomaly in inferences.anomalies), *find_cycles(graph)]
    return HistoryAnalysis(tuple(anomalies), dict(Counter(txn.outcome for txn in history)), graph.counts)
