"""No node is upgraded while another could start the previous release, despite losses, crashes and downgrades."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from nodes.core.upgrade import BOUND, RUNS, UPGRADED, Upgrade, Upgrading

NODES = (1, 2, 3)


class Scene:
    """`running` has the nodes that run this version. The others are down, or run the previous release."""

    def __init__(self, seed: int = 0) -> None:
        self.rng, self.now = random.Random(seed), 0
        self.durable = dict.fromkeys(NODES, Upgrading())
        self.running: dict[int, Upgrade] = {}
        self.unsaved: dict[int, list[tuple[Upgrading, Callable[[], None]]]] = {}
        self.queue: list[tuple[int, int, Upgrading]] = []

    def start(self, *nodes: int) -> None:
        for node in nodes:
            self._start(node)

    def _start(self, me: int) -> None:
        self.unsaved[me] = []
        self.running[me] = Upgrade(
            self.durable[me],
            others=lambda: [node for node in NODES if node != me],
            send=lambda node, message: self.queue.append((me, node, message)),
            save=lambda record, then: self.unsaved[me].append((record, then)),
        )

    def run(self, events: int) -> None:
        for _ in range(events):
            self.rng.choice((self._tick, self._sync, self._deliver, self._deliver, self._deliver))()
            if any(self.upgraded()):
                assert min(record.step for record in self.durable.values()) >= BOUND

    def _tick(self) -> None:
        self.now += 1
        for upgrade in self.running.values():
            upgrade.tick(self.now)

    def _sync(self) -> None:
        node = self.rng.choice(NODES)
        if node in self.running and self.unsaved[node]:
            self.durable[node], then = self.unsaved[node].pop(0)
            then()

    def _deliver(self) -> None:
        if self.queue:
            sender, node, message = self.queue.pop(self.rng.randrange(len(self.queue)))
            if node in self.running and self.rng.random() < 0.8:
                self.running[node].receive(sender, message)

    def upgraded(self) -> list[bool]:
        return [upgrade.is_upgraded for upgrade in self.running.values()]


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(100))
def test_the_upgrade_is_safe_despite_crashes_and_finishes_when_all_nodes_run(seed: int, offset: int) -> None:
    scene = Scene(seed + offset)
    for _ in range(30):
        scene.running.pop(scene.rng.choice(NODES), None)
        scene.start(*scene.rng.sample(NODES, scene.rng.randint(0, 2)))
        scene.run(scene.rng.randint(0, 40))
    scene.start(*NODES)
    scene.run(1_000)
    assert scene.upgraded() == [True] * 3


def test_nodes_can_go_back_as_long_as_they_never_all_run_together() -> None:
    scene = Scene()
    scene.start(1, 2)
    scene.run(500)
    del scene.running[1]
    scene.run(500)
    scene.start(3)
    scene.run(500)
    assert [record.step for record in scene.durable.values()] == [RUNS] * 3
    assert [upgrade.records() for upgrade in scene.running.values()] == [[], []]


def test_a_bound_node_learns_from_one_upgraded_node_while_the_third_is_down() -> None:
    scene = Scene()
    scene.durable = {1: Upgrading(UPGRADED), 2: Upgrading(BOUND), 3: Upgrading(BOUND)}
    scene.start(1, 2)
    assert scene.upgraded() == [True, False]
    scene.run(500)
    assert scene.upgraded() == [True, True]
    assert scene.running[2].records() == [Upgrading(UPGRADED)]
