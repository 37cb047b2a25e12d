"""Runs Raft through lost, duplicated, reordered and late messages, slow disks and crashes, and then heals it.

A failure names its seed, and `Schedule(seed)` replays it.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable

import pytest

from nodes.core.replicated_log import NotLeader, Timing
from tests.nodes.core.raft.cluster import Cluster
from tests.support.tiers import sampled

STEPS = 1500
SEEDS_PER_TEST = 10
FAST = Timing(heartbeat=1, election_min=4, election_max=8, retransmit=2, max_batch_bytes=12, max_inflight_bytes=30)


class Schedule:
    """The seed determines the whole history."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.cluster = Cluster(
            self.random.choice([1, 2, 3, 3, 3, 5, 5]), FAST, seed, preferred=self.random.choice([0, 1])
        )
        self.token = 0
        self.loss_rate = self.random.choice([0.0, 0.05, 0.2])
        self.duplicate_rate = self.random.choice([0.0, 0.1, 0.3])
        self.slow_disk = self.random.choice([0, *self.cluster.members])
        self.reorder_rate = self.random.choice([0.0, 0.3])

    def run(self) -> None:
        actions: list[tuple[int, Callable[[], None]]] = [
            (100, self.deliver), (40, self.drain), (40, self.sync), (3, self.tick),
            (4, self.tick_all), (12, self.propose), (4, self.read_index), (self.random.choice([0, 1, 2]), self.crash),
            (4, self.restart), (self.random.choice([0, 1, 2]), self.cut), (2, self.heal), (1, self.transfer),
            (1, self.lose_peer),
        ]  # fmt: skip
        weights = [weight for weight, _ in actions]
        for _, action in self.random.choices(actions, weights, k=STEPS):
            action()

    def any_up(self) -> int | None:
        up = [name for name, node in self.cluster.nodes.items() if node.is_up]
        return self.random.choice(up) if up else None

    def deliver(self) -> None:
        links = self.cluster.pending()
        if not links:
            return self.drain_all()
        link = self.random.choice(links)
        messages = self.cluster.links[link]
        position = self.random.randrange(len(messages)) if self.random.random() < self.reorder_rate else 0
        if self.random.random() < self.loss_rate:
            del messages[position]
            return None
        self.cluster.deliver(*link, position, keep=self.random.random() < self.duplicate_rate)
        return None

    def drain_all(self) -> None:
        for name, node in self.cluster.nodes.items():
            if node.is_up:
                self.cluster.drain(name)

    def drain(self) -> None:
        if (name := self.any_up()) is not None:
            self.cluster.drain(name)

    def sync(self) -> None:
        name = self.any_up()
        if name is not None and (name != self.slow_disk or self.random.random() < 0.05):
            self.cluster.sync(name, self.random.choice([1, 1, 99]))

    def tick(self) -> None:
        if (name := self.any_up()) is not None:
            self.cluster.tick(name)

    def tick_all(self) -> None:
        for name in self.cluster.members:
            self.cluster.tick(name)

    def pick_node(self) -> int | None:
        """Picks the node that a client asks, which is usually one that believes that it leads."""
        leading = [name for name, node in self.cluster.nodes.items() if node.is_up and node.replica.is_leader]
        return self.random.choice(leading) if leading and self.random.random() < 0.9 else self.any_up()

    def propose(self) -> None:
        if (name := self.pick_node()) is None:
            return
        for _ in range(self.random.randint(1, 4)):
            try:
                self.cluster.propose(name, b"%d" % self.random.randrange(10 ** self.random.choice([1, 5, 15])))
            except NotLeader:
                assert not self.cluster.nodes[name].replica.is_leader or self.transferring(name)

    def transferring(self, name: int) -> bool:
        return self.cluster.nodes[name].replica.role._transfer_to is not None  # type: ignore[attr-defined]

    def read_index(self) -> None:
        if (name := self.pick_node()) is not None:
            self.token += 1
            self.cluster.read_index(name, self.token)

    def crash(self) -> None:
        if (name := self.any_up()) is not None:
            self.cluster.crash(name, survives=self.random.randint(0, 3))

    def restart(self) -> None:
        for name, node in self.cluster.nodes.items():
            if not node.is_up:
                self.cluster.restart(name)
                return

    def cut(self) -> None:
        """Cuts a node's outgoing links, its incoming links, or both."""
        isolated = self.pick_node() or self.cluster.members[0]
        direction = self.random.choice(["both", "outgoing", "incoming"])
        for peer in self.cluster.members:
            self.cluster.cut[isolated, peer] = direction != "incoming"
            self.cluster.cut[peer, isolated] = direction != "outgoing"

    def heal(self) -> None:
        self.cluster.cut.clear()

    def transfer(self) -> None:
        if (name := self.any_up()) is not None:
            self.cluster.nodes[name].replica.transfer(self.random.choice([None, *self.cluster.members]))

    def lose_peer(self) -> None:
        """Breaks a connection. Its messages are lost, and the receiver notices."""
        name = self.any_up()
        peer = self.random.choice(self.cluster.members)
        if name is not None:
            self.cluster.links[peer, name] = deque()
            self.cluster.nodes[name].replica.on_peer_lost(peer)

    def heal_and_converge(self) -> None:
        """Heals all faults, and checks that all nodes agree and accept a new entry."""
        cluster = self.cluster
        self.heal()
        for name, node in cluster.nodes.items():
            if not node.is_up:
                cluster.restart(name)
        cluster.run(60)
        leader = cluster.leader()
        assert leader is not None, "with all nodes up there is a leader"
        cluster.propose(leader.name, b"last")
        cluster.read_index(leader.name, 0)
        cluster.run(3)
        assert (0, True) in leader.reads
        assert cluster.invariants.chosen[-1].data == b"last"
        for node in cluster.nodes.values():
            assert node.delivered == cluster.invariants.chosen
            assert sorted(token for token, _ in node.reads) == sorted(node.requested_reads), (
                "every read is answered once"
            )


@pytest.mark.fuzz
@pytest.mark.parametrize("first", sampled(range(0, 120, SEEDS_PER_TEST), 3))
def test_every_schedule_keeps_the_invariants_and_heals(seed: int, first: int) -> None:
    for each in range(seed + first, seed + first + SEEDS_PER_TEST):
        schedule = Schedule(each)
        try:
            schedule.run()
            schedule.heal_and_converge()
        except AssertionError as error:
            raise AssertionError(f"seed {each}: {error}") from error
