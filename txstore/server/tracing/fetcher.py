"""Fetches the steps of traced transactions from the nodes, in a background thread.

The nodes record these steps anyway. Each lookup makes every node scan its ring of events, so lookups are rationed.

*Invariants*: `add` never waits for the nodes, the queue is bounded, and one user cannot take all lookups.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field

from opentelemetry.trace import Span, Tracer

from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.requests import Step
from txstore.server.tracing import logger, spans

PER_SECOND, PER_ALLOWANCE = 30, 10
MAX_WAITING = 200
LOOKUPS_AFTER_S = (0.1, 1.0, 5.0)  # the shards commit after the caller has its answer
PAUSE_S, TIMEOUT_S = 0.1, 4.0


@dataclass
class _Wanted:
    id: str
    parent: Span
    may_be_open: bool
    added_at: float
    lookups: int = 0
    steps: list[Step] = field(default_factory=list)


class StepFetcher:
    def __init__(
        self, cluster: Callable[[], Cluster], tracer: Tracer, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._cluster, self._tracer, self._now = cluster, tracer, now
        self._lock = threading.Lock()
        self._waiting: deque[_Wanted] = deque()
        self._exported: deque[str] = deque(maxlen=1_000)  # a caller may repeat a commit or a rollback
        self._second, self._used = 0, Counter[Hashable]()

    def start(self) -> None:
        threading.Thread(target=self._run, name="tracing", daemon=True).start()

    def add(self, id: str, parent: Span, allowance: Hashable, may_be_open: bool = False) -> bool:
        """Queues a transaction whose spans belong below `parent`. Returns False if a limit is reached. If it
        `may_be_open` and has not ended, it is left to the later request that ends it."""
        with self._lock:
            if (second := int(self._now())) != self._second:
                self._second, self._used = second, Counter()
            is_used_up = self._used[allowance] >= PER_ALLOWANCE or self._used.total() >= PER_SECOND
            if is_used_up or len(self._waiting) >= MAX_WAITING:
                return False
            self._used[allowance] += 1
            self._waiting.append(_Wanted(id, parent, may_be_open, self._now()))
        return True

    def fetch_due(self) -> None:
        """Looks up the transactions that are due, and exports those that are complete or out of lookups."""
        for _ in range(len(self._waiting)):
            wanted = self._waiting.popleft()
            if self._now() < wanted.added_at + LOOKUPS_AFTER_S[wanted.lookups] or not self._look_up(wanted):
                self._waiting.append(wanted)

    def _run(self) -> None:
        while True:
            time.sleep(PAUSE_S)
            try:
                self.fetch_due()
            except Exception:
                logger.exception("the steps of a transaction could not be exported")

    def _look_up(self, wanted: _Wanted) -> bool:
        """Returns True when the transaction needs no further lookup."""
        wanted.lookups += 1
        with suppress(StoreError):  # A ring may drop early steps between two lookups, so the results add up.
            found = self._cluster().trace(wanted.id, timeout=TIMEOUT_S).steps
            wanted.steps += [step for step in found if step.node and step not in wanted.steps]
        if wanted.id in self._exported or (wanted.may_be_open and spans.is_open(wanted.steps)):
            return True
        if not spans.is_complete(wanted.steps) and wanted.lookups < len(LOOKUPS_AFTER_S):
            return False
        if wanted.steps:
            self._exported.append(wanted.id)
            spans.export(self._tracer, wanted.id, wanted.steps, wanted.parent)
        return True
