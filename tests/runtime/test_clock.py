"""Tests how the oracle's clock behaves when the wall clock jumps."""

from __future__ import annotations

from typing import Any, cast

import pytest

from nodes.replicas.clock import Clock

NOON_MS, HOUR_MS = 1_700_000_000_000, 3_600_000


class Machine:
    """The clocks of a `World`."""

    def __init__(self) -> None:
        self.steady, self.ahead = 5_000, NOON_MS

    def steady_ms(self) -> int:
        return self.steady

    def clock_ms(self) -> int:
        return self.steady + self.ahead


@pytest.fixture
def machine() -> Machine:
    return Machine()


def test_the_clock_follows_the_wall_clock_forward(machine: Machine) -> None:
    set_by: list[int] = []
    clock = Clock(cast(Any, machine), set_by.append)
    machine.steady += 50
    assert clock.read_ms() == machine.clock_ms()
    machine.ahead += HOUR_MS
    assert (clock.read_ms(), set_by) == (machine.clock_ms(), [HOUR_MS])


def test_the_clock_runs_at_half_speed_after_the_wall_clock_is_set_back(machine: Machine) -> None:
    set_by: list[int] = []
    clock = Clock(cast(Any, machine), set_by.append)
    before = clock.read_ms()
    machine.ahead -= HOUR_MS
    for passed_ms in range(1_000, 2 * HOUR_MS, 1_000):
        machine.steady += 1_000
        assert clock.read_ms() == before + passed_ms // 2
    machine.steady += 10_000
    assert clock.read_ms() == machine.clock_ms()
    assert set_by == [-HOUR_MS]
