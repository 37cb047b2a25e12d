"""Keeps a node's recent request counts and events for the status, in bounded memory.

A node records its own events (leadership, a stopped replica, low disk space, a clock step) and its connections to other
nodes. `merged_events` combines the reports of several nodes about the same event.

Times are recorded on the monotonic clock, so that they stay in order when the wall clock is set. Reports convert them
with `offset_ms`, the wall clock's current offset from the monotonic one.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from enum import IntEnum, StrEnum
from typing import Any

from txstore.errors import IS_STATEMENT_TIMEOUT, ErrorInfo
from txstore.protocol.samples import Histogram

SECONDS_KEPT = 180
EVENTS_KEPT = 100
SAME_EVENT_MS = 10_000  # equal events that different nodes saw within this time count as one
BULK_ROWS = 1_000  # a transaction that writes this many rows is bulk work
TIMED_OUT = "timed_out"  # the outcome after `statement_timeout`, whose errors have the codes of other causes


class Tally(IntEnum):
    """The category of a counted request. The values index a list of counts, which the status has in this order."""

    COMMITTED = 0
    ABORTED = 1
    READ = 2


class RequestKind(StrEnum):
    """The kind of a request. The values are labels of metrics."""

    READ = "read"  # a one-shot request that reads a snapshot
    WRITE = "write"  # any other one-shot request
    INTERACTIVE = "interactive"


class EventKind(StrEnum):
    """The kind of an event, as the status shows it."""

    STARTED = "started"
    BECAME_LEADER = "leads"
    STEPPED_DOWN = "leads no more"
    REPLICA_STOPPED = "replica stopped"
    REPLICA_REBUILT = "replica renewed"
    PEER_CONNECTED = "reached"
    PEER_LOST = "lost"
    DISK_LOW = "disk low"
    DISK_OK = "disk ok"
    CLOCK_SET = "clock set"


def outcome_of(error: ErrorInfo) -> str:
    """Returns the outcome under which the metrics count a request that has failed."""
    return TIMED_OUT if IS_STATEMENT_TIMEOUT in error.detail else error.code


class RequestCounters:
    """Counts this gateway's commits, aborts and reads, in total and for each recent second.

    `totals` is indexed by `Tally`, and lacks the current second until `roll` closes it. `outcomes`, `durations` and
    `lock_waits` serve the metrics.
    """

    def __init__(self) -> None:
        self.totals = [0, 0, 0]
        self._current = [0, 0, 0]
        self._second = 0
        self._seconds: deque[list[int]] = deque(maxlen=SECONDS_KEPT)
        self.causes: Counter[str] = Counter()  # aborts by cause
        self.outcomes = {kind: {"committed": 0, "unavailable": 0} for kind in RequestKind}
        self.durations = {kind: Histogram() for kind in RequestKind}
        self.lock_waits = Histogram()

    def finished(self, kind: RequestKind, outcome: str, seconds: float, is_bulk: bool = False) -> None:
        """Counts a request for the metrics. `outcome` is "committed" or comes from `outcome_of`.

        `seconds` is how long its client has waited for the store. That is left out for *bulk work*, such as a
        migration, a dump or a load, which takes long on a healthy cluster too.
        """
        outcomes = self.outcomes[kind]
        outcomes[outcome] = outcomes.get(outcome, 0) + 1
        if outcome == "committed" and not is_bulk and seconds >= 0:  # The clock may have been set back.
            self.durations[kind].observe(seconds)

    def add(self, kind: Tally) -> None:
        """Counts a request in the current second."""
        self._current[kind] += 1

    def abort(self, cause: str) -> None:
        """Counts an abort. nodes/gateway/failures/errors.py lists the causes."""
        self.add(Tally.ABORTED)
        self.causes[cause] += 1

    def roll(self, monotonic_ms: int) -> None:
        """Closes the current second if it is over. Call it several times a second."""
        second = monotonic_ms // 1_000
        if second == self._second:
            return
        if self._second:
            self._seconds.append([self._second, *self._current])
        for kind, count in enumerate(self._current):
            self.totals[kind] += count
        self._current = [0, 0, 0]
        self._second = second

    def series(self, offset_ms: int) -> list[list[int]]:
        """Returns [wall-clock second, committed, aborted, read] for each complete second, oldest first."""
        return [[second + offset_ms // 1_000, *counts] for second, *counts in self._seconds]


class EventLog:
    """Keeps the latest events that this node saw, beginning with its own start. An event's `node` is its subject."""

    def __init__(self, node: int, boot: int, monotonic_ms: Callable[[], int]) -> None:
        self._monotonic_ms = monotonic_ms
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_KEPT)
        self.record(EventKind.STARTED, node, message=f"boot {boot}")

    def record(self, kind: EventKind, node: int, group: str = "", message: str = "") -> None:
        event = {"at_ms": self._monotonic_ms(), "kind": kind, "node": node, "group": group, "words": message}
        self._events.append(event)

    def report(self, offset_ms: int) -> list[dict[str, Any]]:
        """Returns the events, oldest first, with their times on the wall clock."""
        return [{**event, "at_ms": event["at_ms"] + offset_ms} for event in self._events]


def merged_series(series: Iterable[list[list[int]]]) -> list[list[int]]:
    """Sums the nodes' results of `RequestCounters.series`, up to the last second that every node has completed. A later
    second would lack some nodes, and look like a drop in throughput.
    """
    nonempty = [node_series for node_series in series if node_series]
    if not nonempty:
        return []
    last_second = min(node_series[-1][0] for node_series in nonempty)
    sums: dict[int, list[int]] = {}
    for second, *counts in (entry for node_series in nonempty for entry in node_series if entry[0] <= last_second):
        totals = sums.setdefault(second, [0, 0, 0])
        sums[second] = [total + count for total, count in zip(totals, counts, strict=True)]
    return [[second, *sums[second]] for second in sorted(sums)][-SECONDS_KEPT:]


def merged_events(events: dict[int, list[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Merges the events of several nodes, which are given by node number, and returns the newest first.

    Equal events that different nodes saw within SAME_EVENT_MS become one, whose `seen_by` lists those nodes. So if n3
    fails, "n3 lost" appears once, seen by [1, 2].
    """
    in_order = sorted(
        ({**event, "seen_by": [node]} for node, node_events in events.items() for event in node_events),
        key=lambda event: (event["at_ms"], event["seen_by"]),
    )
    merged: list[dict[str, Any]] = []
    last_by_key: dict[tuple[Any, ...], dict[str, Any]] = {}
    for event in in_order:
        key = (event["kind"], event["node"], event["group"], event["words"])
        earlier = last_by_key.get(key)
        is_close = earlier is not None and event["at_ms"] - earlier["at_ms"] <= SAME_EVENT_MS
        # If one node reports an event twice, it has happened twice.
        if earlier is not None and is_close and event["seen_by"][0] not in earlier["seen_by"]:
            earlier["seen_by"].append(event["seen_by"][0])
        else:
            last_by_key[key] = event
            merged.append(event)
    return merged[::-1][:EVENTS_KEPT]
