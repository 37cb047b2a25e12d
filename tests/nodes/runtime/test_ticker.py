"""Tests when a node ticks (nodes/runtime/ticker.py), with a fake clock."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.runtime.ticker import Ticker
from txstore.protocol.samples import Histogram

TICK_S = TICK_MS / 1000


class FakeLoop:
    def __init__(self, now: float) -> None:
        self.now = now
        self.timer: tuple[float, Callable[[], None]] | None = None

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        assert self.timer is None, "a timer is already set"
        self.timer = when, callback

    def fire(self, late: float = 0.0) -> float:
        """Fires the timer, `late` seconds late, and returns the time."""
        assert self.timer is not None, "the node stopped ticking"
        (when, callback) = self.timer
        self.timer = None
        self.now = max(self.now, when + late)
        callback()
        return self.now


class Node:
    """Records each tick in `ticks` as (time in ticks, position in the heartbeat period)."""

    def __init__(self, start: float = 1000.0) -> None:
        self.loop: Any = FakeLoop(start)
        self.ticket = 0
        self.is_busy = True
        self.ticks: list[tuple[float, int]] = []
        Ticker(self.loop, self._tick, lambda: self.ticket, Histogram()).start()

    def _tick(self, phase: int) -> None:
        self.ticks.append((round(self.loop.now / TICK_S, 3), phase))
        self.ticket += self.is_busy

    def wakes(self, count: int, late: float = 0.0) -> list[int]:
        """Fires the timer `count` times, and returns the number of ticks in each wake-up."""
        found = []
        for _ in range(count):
            before = len(self.ticks)
            self.loop.fire(late)
            found.append(len(self.ticks) - before)
        return found


@pytest.mark.parametrize("start", [1000.0, 1000.013, 1000.0499, 1000.05, 1000.099, 7.0])
def test_nodes_on_one_machine_tick_and_beat_in_step(start: float) -> None:
    node = Node(start)
    other = Node(2000.0)
    for each in (node, other):
        each.wakes(6)
        assert all(at == round(at) and phase == at % 2 for at, phase in each.ticks), each.ticks


def test_a_busy_node_wakes_for_every_tick() -> None:
    assert Node().wakes(20) == [1] * 20


def test_an_idle_node_wakes_only_for_heartbeats_and_misses_no_tick() -> None:
    node = Node()
    node.is_busy = False
    node.wakes(2)
    assert node.wakes(10) == [2] * 10
    assert [phase for _, phase in node.ticks[-6:]] == [1, 0] * 3
    assert node.ticks[-1][0] % 2 == 0


def test_a_node_that_becomes_busy_wakes_for_every_tick_after_the_next_heartbeat() -> None:
    node = Node()
    node.is_busy = False
    node.wakes(5)
    node.is_busy = True
    assert node.wakes(4) == [2, 1, 1, 1]


@pytest.mark.parametrize("missed", [1, 2, 3, 4, 7, 100, 101])
@pytest.mark.parametrize("is_busy", [False, True])
def test_ticks_missed_in_a_pause_are_dropped_and_heartbeats_stay_aligned(missed: int, is_busy: bool) -> None:
    node = Node()
    node.is_busy = is_busy
    node.wakes(5)
    (ticks,) = node.wakes(1, late=missed * TICK_S)
    assert ticks <= 2
    node.wakes(4)
    phases = [phase for _, phase in node.ticks]
    assert all(one != other for one, other in pairwise(phases)), phases
    assert all(at % 2 == 0 for at, phase in node.ticks[-2:] if phase == 0), node.ticks


def test_an_early_timer_counts_only_if_it_is_nearly_due() -> None:
    node = Node()
    for early in (0.002, 0.02):
        before = len(node.ticks)
        when, callback = node.loop.timer
        node.loop.timer = None
        node.loop.now = when - early
        callback()
        assert len(node.ticks) - before == (early < 0.005)
        node.wakes(1)
        assert node.ticks[-1][0] == round(node.ticks[-1][0])
