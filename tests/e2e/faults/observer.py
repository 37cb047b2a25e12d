"""Collects the clients' reports, the leaders and the in-doubt transactions during a kill test."""

from __future__ import annotations

import queue
import threading
import time
from collections import Counter
from typing import Any

from tests.e2e.faults.shared_state import SharedState
from tests.support.audit import COMMITTED, Transfer
from tests.support.cluster import LocalCluster, node_id_of
from txstore.errors import StoreError, TxnOutcome

STATUS_EVERY_S = 0.2
IN_DOUBT_MAX_MS = 5000


class Collector(threading.Thread):
    """Drains the queue of reports into lists that grow until `new_round` resets them."""

    def __init__(self, shared: SharedState) -> None:
        super().__init__(name="collector", daemon=True)
        self.shared = shared
        self.violations: list[str] = []
        self.handled = 0
        self.counts: Counter[str] = Counter()
        self.probe_counts: Counter[tuple[int, str]] = Counter()
        self.new_round()

    def new_round(self) -> None:
        self.transfers: list[Transfer] = []
        self.writes: list[tuple[int, float, float]] = []  # (shard, begun, acknowledged)

    def run(self) -> None:
        while not self.shared.ended:
            try:
                kind, payload = self.shared.reports.get(timeout=0.1)
            except queue.Empty:
                continue
            getattr(self, f"_on_{kind}")(payload)
            self.counts[kind] += 1
            self.handled += 1

    def catch_up(self, timeout: float = 10) -> None:
        """Waits until all reports have arrived, or raises AssertionError."""
        deadline = time.monotonic() + timeout
        while self.handled < self.shared.report_count.value:
            assert time.monotonic() < deadline, "a client process ended before it sent all reports"
            time.sleep(0.01)

    def _on_transfer(self, transfer: Transfer) -> None:
        self.transfers.append(transfer)
        if transfer.outcome == COMMITTED:
            self.writes += [(shard, transfer.begun, transfer.ended) for shard in transfer.shards]

    def _on_probe(self, payload: tuple[int, float, float, str]) -> None:
        shard, begun, ended, outcome = payload
        self.probe_counts[shard, outcome] += 1
        if outcome == TxnOutcome.HAPPENED:
            self.writes.append((shard, begun, ended))

    def _on_violation(self, message: str) -> None:
        self.violations.append(message)

    def _on_read(self, node: int) -> None:
        self.counts[f"read n{node}"] += 1

    def _on_resume_read(self, answered: bool) -> None:
        self.counts["resume_read answered"] += answered

    def counter_bounds(self, shard: int) -> tuple[int, int]:
        """Returns the lowest and highest counter value that fit the probe's results."""
        committed = self.probe_counts[shard, TxnOutcome.HAPPENED]
        return committed, committed + self.probe_counts[shard, TxnOutcome.UNKNOWN]

    def transfer_recovery_s(self, since: float) -> float | None:
        """Returns the seconds until a transfer that began after `since` was first acknowledged, or None."""
        ends = [
            transfer.ended
            for transfer in list(self.transfers)
            if transfer.begun >= since and transfer.outcome == COMMITTED
        ]
        return min(ends) - since if ends else None

    def shards_recovery_s(self, since: float, shards: int) -> float | None:
        """Returns the seconds until every shard acknowledged a write that began after `since`, or None."""
        first: dict[int, float] = {}
        for shard, begun, ended in list(self.writes):
            if begun >= since:
                first[shard] = min(ended, first.get(shard, ended))
        return max(first.values()) - since if len(first) == shards else None


class Observer(threading.Thread):
    """Polls the status: leaders, and the age of what is in doubt."""

    def __init__(self, cluster: LocalCluster, shared: SharedState) -> None:
        super().__init__(name="observer", daemon=True)
        self.cluster = cluster
        self.shared = shared
        self.leaders: dict[str, int] = {}
        self.ages: list[tuple[float, int, int]] = []  # (when, how many, milliseconds of the oldest)

    def run(self) -> None:
        with self.cluster.client(timeout=10.0) as client:
            while not self.shared.ended:
                try:
                    status = client.status(wide=True, timeout=2)
                    self._record(status)
                except StoreError, OSError:
                    pass
                time.sleep(STATUS_EVERY_S)

    def _record(self, status: dict[str, Any]) -> None:
        in_doubt = status["in_doubt"]
        self.leaders.update({group["group"]: node_id_of(group["leader"] or 0) for group in status["groups"]})
        self.ages.append((time.monotonic(), int(in_doubt["count"]), int(in_doubt["oldest_ms"] or 0)))

    def leader(self, group: str) -> int:
        return self.leaders.get(group, 0)

    def in_doubt(self, since: float, majority_at: float) -> tuple[int, list[str]]:
        """Returns the highest in-doubt age in milliseconds since `since`, and the violations.

        Transactions from a time without a majority get IN_DOUBT_MAX_MS after `majority_at` to be resolved.
        """
        ages = [(at, oldest) for at, count, oldest in self.ages if at >= since and count]
        checked_from = majority_at + IN_DOUBT_MAX_MS / 1000
        late = [oldest for at, oldest in ages if oldest > IN_DOUBT_MAX_MS and at > checked_from]
        message = [f"in doubt for {max(late)} ms with a majority there"] if late else []
        return max((oldest for _, oldest in ages), default=0), message
