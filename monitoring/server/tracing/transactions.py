"""Fetches the steps that the nodes recorded for traced transactions, and exports them as spans in the background.

nodes/core/trace_events.py explains the steps. A step without a `group` is the gateway's. Each node keeps its recent
steps in a ring buffer, which it must scan for every lookup, so lookups have quotas. Each step is timed by the clock of
its own node, and any step may be missing, because a node may have died.

*Invariants*: `add` never waits for the nodes, and the queue is bounded. One user cannot take all lookups, because a
user has two quota keys (requests.py), which together allow fewer than PER_SECOND.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from opentelemetry.trace import Span, StatusCode, Tracer, set_span_in_context

from monitoring.server.tracing import logger
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.ids import node_name
from txstore.protocol.requests import TraceStep, TxnState

# Of the texts in a step's details, only these are exported, because the others may quote values.
SAFE_TEXTS = ("answer", "asks", "ballot", "behind", "cause", "group", "home", "winner")


def is_open(steps: list[TraceStep]) -> bool:
    """Returns whether the gateway has begun the transaction, and has not answered it yet."""
    return bool(_filter(steps, "begun")) and not _filter(steps, "answered")


def is_complete(steps: list[TraceStep]) -> bool:
    """Returns whether the gateway has answered, and every shard that voted has reported its outcome."""
    # A shard's own step has its `group`. The gateway's steps name the shard in their details.
    voted = {step.group or step.detail["group"] for step in _filter(steps, "prepared", "voted", "finished")}
    # A shard that has taken its vote back ("unprepared") may abort without a log entry ("turned down").
    ends = ("ended", "committed", "turned down") if _filter(steps, "unprepared") else ("ended", "committed")
    ended = {step.group for step in _filter(steps, *ends)}
    return bool(_filter(steps, "answered")) and voted <= ended


def export(tracer: Tracer, id: str, steps: list[TraceStep], parent: Span) -> None:
    """Exports the gateway's span below `parent`, and below it those of the shards and of the decision."""
    steps = sorted(steps, key=lambda step: step.at_us)
    answer = next((step.detail["answer"] for step in _filter(steps, "answered")), "unknown")
    extra = {"txstore.transaction.id": id, "txstore.state": answer, "txstore.complete": is_complete(steps)}
    gateway_steps = [step for step in steps if not step.group]
    gateway = _span(
        tracer, "transaction", gateway_steps or steps, parent, extra=extra, has_failed=answer != TxnState.COMMITTED
    )
    applied = _filter(steps, "decision applied")[:1]  # the followers apply it later, but nothing waits for them
    if decision := _filter(steps, "decision asked", "decided") + applied:
        _span(tracer, f"decision {decision[-1].group or decision[-1].detail['group']}", decision, gateway)
    # The names of shards begin with "s".
    for shard in sorted({step.group for step in steps if step.group.startswith("s")}):
        _export_shard(tracer, shard, [step for step in steps if step.group == shard], applied, gateway)


def _export_shard(tracer: Tracer, shard: str, steps: list[TraceStep], decision: list[TraceStep], gateway: Span) -> None:
    """Exports a shard's work with its lock waits, and then its commit or abort, which begins with the `decision`."""
    ending = _filter(steps, "in doubt", "ended")
    if work := [step for step in steps if step not in ending]:
        phase = "prepare" if _filter(work, "prepared") else "execute"
        span = _span(
            tracer, f"{phase} {shard}", work, gateway, has_failed=bool(_filter(work, "turned down", "aborted"))
        )
        for step, following in pairwise(work):
            if step.step == "waits for a lock":
                _span(tracer, f"lock wait {shard}", [step, following], span)
    if ending:
        phase = {True: "commit", False: "abort", None: "in doubt"}[ending[-1].detail.get("commit")]
        _span(tracer, f"{phase} {shard}", decision + ending, gateway)


def _span(
    tracer: Tracer, name: str, steps: list[TraceStep], parent: Span, extra: Any = (), has_failed: bool = False
) -> Span:
    """Exports a span that covers the steps and has them as events. It belongs to the node of the last one."""
    times = [step.at_us * 1000 for step in steps]
    attributes = dict(extra) | {"txstore.node": node_name(steps[-1].node)}
    span = tracer.start_span(name, set_span_in_context(parent), attributes=attributes, start_time=min(times))
    for step, at_ns in zip(steps, times, strict=True):
        detail = {
            key: value for key, value in step.detail.items() if isinstance(value, int) or (value and key in SAFE_TEXTS)
        }
        span.add_event(step.step, detail, at_ns)
    if has_failed:
        span.set_status(StatusCode.ERROR)
    span.end(max(times))
    return span


def _filter(steps: list[TraceStep], *names: str) -> list[TraceStep]:
    """Returns the steps that have one of these names."""
    return [step for step in steps if step.step in names]


# In one second, at most PER_SECOND transactions are queued, and PER_QUOTA of them with the same quota key.
PER_SECOND = 30
PER_QUOTA = 10
MAX_WAITING = 200
# The seconds after a request at which its steps are looked up. The shards commit after the caller has its answer.
LOOKUPS_AFTER_S = (0.1, 1.0, 5.0)
PAUSE_S = 0.1
TIMEOUT_S = 4.0


@dataclass
class _PendingTrace:
    """A queued transaction, with the steps that its `lookups` have found so far. `added_at` is a monotonic time."""

    id: str
    parent: Span
    may_be_open: bool
    added_at: float
    lookups: int = 0
    steps: list[TraceStep] = field(default_factory=list)


class StepFetcher:
    """Looks up the steps of queued transactions at the nodes, in a thread of its own, and exports them as spans."""

    def __init__(
        self, cluster: Callable[[], Cluster], tracer: Tracer, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._cluster = cluster
        self._tracer = tracer
        self._now = now
        self._lock = threading.Lock()
        self._waiting: deque[_PendingTrace] = deque()
        self._exported: deque[str] = deque(maxlen=1_000)  # a caller may repeat a commit or a rollback
        self._second = 0
        self._used = Counter[Hashable]()

    def start(self) -> None:
        threading.Thread(target=self._run, name="tracing", daemon=True).start()

    def add(self, id: str, parent: Span, quota_key: Hashable, may_be_open: bool = False) -> bool:
        """Queues a transaction whose spans belong below `parent`. Returns False if a limit is reached.

        If it `may_be_open`, as an interactive transaction may, and the lookup shows that it is, nothing is exported.
        The later request that ends it queues it again.
        """
        with self._lock:
            if (second := int(self._now())) != self._second:
                self._second = second
                self._used = Counter()
            is_used_up = self._used[quota_key] >= PER_QUOTA or self._used.total() >= PER_SECOND
            if is_used_up or len(self._waiting) >= MAX_WAITING:
                return False
            self._used[quota_key] += 1
            self._waiting.append(_PendingTrace(id, parent, may_be_open, self._now()))
        return True

    def fetch_due(self) -> None:
        """Looks up the transactions that are due, and exports those that are complete or out of lookups."""
        for _ in range(len(self._waiting)):
            pending = self._waiting.popleft()
            if self._now() < pending.added_at + LOOKUPS_AFTER_S[pending.lookups] or not self._look_up(pending):
                self._waiting.append(pending)

    def _run(self) -> None:
        while True:
            time.sleep(PAUSE_S)
            try:
                self.fetch_due()
            except Exception:
                logger.exception("the steps of a transaction could not be exported")

    def _look_up(self, pending: _PendingTrace) -> bool:
        """Returns True when the transaction needs no further lookup."""
        pending.lookups += 1
        with suppress(StoreError):  # A ring may drop early steps between two lookups, so the results add up.
            steps = self._cluster().trace(pending.id, timeout=TIMEOUT_S).steps
            pending.steps += [step for step in steps if step.node and step not in pending.steps]
        if pending.id in self._exported or (pending.may_be_open and is_open(pending.steps)):
            return True
        if not is_complete(pending.steps) and pending.lookups < len(LOOKUPS_AFTER_S):
            return False
        if pending.steps:
            self._exported.append(pending.id)
            export(self._tracer, pending.id, pending.steps, pending.parent)
        return True
