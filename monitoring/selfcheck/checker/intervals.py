"""Infers the real-time order and the session order of transactions.

Pairs that follow by transitivity are omitted. The edges per transaction are therefore bounded by the concurrency, not
by the history's length.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from monitoring.selfcheck.checker.graph import PROCESS, REALTIME, Edge
from monitoring.selfcheck.checker.history import DID_NOT_HAPPEN, HAPPENED, Transaction


def one_after_the_other(history: Iterable[Transaction]) -> Iterator[tuple[Transaction, Transaction]]:
    """Yields the transitive reduction of "ended before the other began". Aborted transactions are left out. One with an
    unknown outcome may commit at any later time, so it precedes nothing."""
    some = [txn for txn in history if txn.outcome != DID_NOT_HAPPEN]
    events = [(txn.begun, False, place) for place, txn in enumerate(some)]
    events += [(txn.ended, True, place) for place, txn in enumerate(some) if txn.outcome == HAPPENED]
    latest: dict[int, None] = {}  # ended transactions that no other ended one has followed
    before: dict[int, list[int]] = {}
    for _, is_end, place in sorted(events):
        if not is_end:
            before[place] = list(latest)
            yield from ((some[earlier], some[place]) for earlier in latest)
            continue
        for earlier in before.pop(place):
            latest.pop(earlier, None)
        latest[place] = None


def edges(history: list[Transaction]) -> Iterator[Edge]:
    """Yields the real-time edges, and the edges between consecutive transactions of each client."""
    for one, other in one_after_the_other(history):
        yield Edge(REALTIME, one, other, "{} was answered before {} was asked for", ())
    last: dict[object, Transaction] = {}
    for txn in sorted(history, key=lambda txn: txn.begun):
        before = last.get(txn.process)
        if txn.outcome == DID_NOT_HAPPEN:
            continue
        if before is not None and before.ended <= txn.begun:
            yield Edge(PROCESS, before, txn, "the same client requested {} and then {}", ())
        if txn.outcome == HAPPENED:
            last[txn.process] = txn
