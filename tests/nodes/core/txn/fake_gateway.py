"""Runs one attempt on a fake gateway, which records what the attempt sends."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from nodes.core.txn.gateway.attempt import Attempt, AttemptState
from nodes.core.txn.messages import Refused, Voted
from nodes.sql.fragments import ShardRows
from tests.nodes.core.txn.fakes import GATEWAY_NODE, new_id, update

TXN = new_id(2)
ONE_SHARD_TXN = new_id(2, "s1")
OLD = new_id(1)
ROWS = [ShardRows([], 1)]
DEADLINE = 100


class FakeGateway:
    """Runs one attempt on s1 and s2, or on s1 alone, and records its messages."""

    def __init__(
        self, txn: bytes = TXN, refusal: Refused | None = None, leaders: tuple[int, int, int] = (1, 2, 3)
    ) -> None:
        self.node = GATEWAY_NODE
        self.now = 0
        self.leaders = dict(zip(("s1", "s2", "c2"), leaders, strict=True))
        self.sent: list[tuple[str, int, Any]] = []
        self.results: list[Any] = []
        self.traced: list[tuple[str, str, Any]] = []
        shards = ["s1"] if txn == ONE_SHARD_TXN else ["s1", "s2"]
        parts = {shard: [update(1, 1)] for shard in shards}
        self.attempt = Attempt(
            txn, txn[:20], parts, DEADLINE, self, lambda rows, callback: callback(refusal), self.results.append
        )
        self.attempt.start()

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        return self.now >= deadline

    def to_leader(self, group: str, message: Any) -> int:
        leader = self.leaders[group]
        if leader:
            self.sent.append((group, leader, message))
        return leader

    def leader_of(self, group: str) -> int:
        return self.leaders[group]

    def send(self, node: int, target: str, message: Any) -> None:
        self.sent.append((target, node, message))

    def trace_event(self, step: str, txn: bytes, group: str, detail: Any = None) -> None:
        self.traced.append((step, group, detail))

    def take_sent(self, kind: type) -> list[tuple[str, int, Any]]:
        """Removes and returns the sent messages of this type."""
        found = [item for item in self.sent if isinstance(item[2], kind)]
        self.sent = [item for item in self.sent if not isinstance(item[2], kind)]
        return found

    def vote(self, *shards: str) -> None:
        for shard in shards:
            self.attempt.on_voted(Voted(TXN, shard, ROWS, True))

    def advance(self, count: int) -> None:
        for _ in range(count):
            self.now += 1
            if self.attempt.state != AttemptState.DONE:
                self.attempt.tick()

    @property
    def end(self) -> Any:
        assert len(self.results) == 1, "an attempt ends once"
        return self.results[0]
