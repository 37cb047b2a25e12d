"""Tests how the oracle's clock behaves when the wall clock jumps."""

from __future__ import annotations

from typing import Any, cast

import pytest

from nodes.replicas.clock import SlewingClock

NOON_MS = 1_700_000_000_000
HOUR_MS = 3_600_000


class FakeEnvironment:
    """The clocks of an `Environment`."""

    def __init__(self) -> None:
        self.monotonic = 5_000
        self.ahead = NOON_MS

    def monotonic_ms(self) -> int:
        return self.monotonic

    def clock_ms(self) -> int:
        return self.monotonic + self.ahead


@pytest.fixture
def env() -> FakeEnvironment:
    return FakeEnvironment()


def test_the_clock_follows_the_wall_clock_forward(env: FakeEnvironment) -> None:
    jumps: list[int] = []
    clock = SlewingClock(cast(Any, env), jumps.append)
    env.monotonic += 50
    assert clock.read_ms() == env.clock_ms()
    env.ahead += HOUR_MS
    assert (clock.read_ms(), jumps) == (env.clock_ms(), [HOUR_MS])


def test_the_clock_runs_at_half_speed_after_the_wall_clock_is_set_back(env: FakeEnvironment) -> None:
    jumps: list[int] = []
    clock = SlewingClock(cast(Any, env), jumps.append)
    before = clock.read_ms()
    env.ahead -= HOUR_MS
    for passed_ms in range(1_000, 2 * HOUR_MS, 1_000):
        env.monotonic += 1_000
        assert clock.read_ms() == before + passed_ms // 2
    env.monotonic += 10_000
    assert clock.read_ms() == env.clock_ms()
    assert jumps == [-HOUR_MS]
