"""Provides a fake cluster and sample data for the pages of the admin."""

from __future__ import annotations

from typing import Any

import pytest

from txstore.protocol import ids
from txstore.protocol.requests import StatementText, Trace, TraceStep, TxnStatus, TxnSummary, TxnSummaryPage
from txstore.protocol.visibility import EVERYTHING, Visibility

TXN = ids.to_text(ids.new_txn_id(7 << 16, 2, 1, 1, "c1", b"abc"))
OTHER = ids.to_text(ids.new_txn_id(7 << 16, 1, 1, 9, "c1", b"abc"))
NOW_MS = 1_700_000_000_000


class FakeCluster:
    """Returns or raises the values in `responses`."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self.responses: dict[str, Any] = {
            "status": status(),
            "transactions": TxnSummaryPage([], "", {1: 1_700_000_000_000_000}),
            "trace": Trace(TXN, TxnStatus(TXN, "undecided", "unknown"), None, [], {1: 1_700_000_000_000_000}),
        }

    def on_behalf_of(self, user: int) -> FakeCluster:
        return self

    def visibility(self, timeout: float) -> Visibility:
        return EVERYTHING

    def status(self, wide: bool = True, timeout: float | None = None) -> Any:
        return self._respond("status", wide)

    def transactions(self, filter: str, limit: int, after: str, search: Any = None) -> Any:
        return self._respond("transactions", (filter, limit, after))

    def metrics(self, timeout: float) -> list[Any]:
        return []

    def trace(self, id: str) -> Any:
        return self._respond("trace", id)

    def _respond(self, method: str, request: Any) -> Any:
        self.calls.append((method, request))
        response = self.responses[method]
        if isinstance(response, Exception):
            raise response
        return response


def status(**changes: Any) -> dict[str, Any]:
    """Returns a wide status of three nodes and two groups at NOW_MS."""
    return {
        "node": 1,
        "clock_ms": NOW_MS,
        "waiting": [],
        "leaving": [],
        "gone": [],
        "nodes": [node(1), node(2), node(3)],
        "groups": [group("c1", 1, 3 << 8 | 1), group("s1", 2, 7)],
        "in_doubt": {"count": 0, "oldest_ms": 0},
        "requests": {"live": 0, "committed": 7, "aborted": 0, "read": 3},
        "per_second": [[1_700_000_000 - 2, 10, 1, 5], [1_700_000_000 - 1, 30, 0, 15]],
        "changes": [],
        **changes,
    }


def node(number: int, up: bool = True, since_ms: int = NOW_MS - 14_000) -> dict[str, Any]:
    address = f"127.0.0.1:{7100 + number}"
    error = "" if up else "did not answer"
    liveness = {"up": up, "ready": up, "error": error, "since_ms": since_ms, "boot": 1}
    return {"node": number, "name": f"n{number}", "address": address, **liveness}


def group(name: str, leader: int | None, epoch: int, **replicas: dict[str, Any]) -> dict[str, Any]:
    """Returns a group with replicas on n1 to n3. `n2={"lag": 5}` changes a replica, and `n2={}` removes it."""
    found = []
    for number in (1, 2, 3):
        changes = replicas.get(f"n{number}", {"lag": 0})
        if changes:
            replica = {"node": number, "role": "follower", "applied_slot": 10, "lag": 0, "stopped": "", **changes}
            found.append(replica)
    kind = "coordinator" if name[0] == "c" else "shard"
    members: dict[str, Any] = {"members": [1, 2, 3], "learners": []}
    return {"group": name, "kind": kind, "leader": leader, "epoch": epoch, **members, "replicas": found}


BEGUN_US = 1_700_000_000_000_000


def transaction(**changes: Any) -> TxnSummary:
    fields: dict[str, Any] = {
        "id": TXN,
        "gateway": 2,
        "state": "committed",
        "begun_us": BEGUN_US,
        "ended_us": BEGUN_US + 4_200,
        "shards": ["s1", "s4"],
        "statements": [StatementText("UPDATE t SET x = $1", ["integer"]), StatementText("SELECT 1")],
        **changes,
    }
    return TxnSummary(**fields)


STEPS = [
    TraceStep(BEGUN_US, 2, "", "begun", {"attempt": 1, "home": "c1"}),
    TraceStep(BEGUN_US + 50, 2, "", "sent", {"to_node": 3, "group": "s1"}),
    TraceStep(BEGUN_US + 90, 3, "s1", "waits for a lock", {"behind": OTHER}),
    TraceStep(BEGUN_US + 200, 3, "s1", "prepared", {"term": 4, "slot": 99}),
    TraceStep(
        BEGUN_US + 300, 1, "c1", "decision applied", {"ballot": "3.n1", "slot": 12, "commit": True, "reason": ""}
    ),
    TraceStep(BEGUN_US + 400, 3, "s1", "ended", {"term": 4, "slot": 100, "commit": True, "commit_ts": 7}),
]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    from monitoring import collect
    from tests.support.statuses import reset_caches

    fake = FakeCluster()
    monkeypatch.setattr(collect, "cluster", lambda: fake)
    reset_caches(monkeypatch)
    return fake
