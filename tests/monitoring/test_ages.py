"""Tests ages while the wall clock jumps."""

from __future__ import annotations

import pytest

from monitoring.health.overall import AgeTracker

HOUR_S = 3_600.0


class Clock:
    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def ages(clock: Clock) -> AgeTracker:
    return AgeTracker(clock)


def test_a_new_value_gets_its_age_from_the_wall_clock(ages: AgeTracker, clock: Clock) -> None:
    assert ages.age_s("worker", "12:00", HOUR_S) == HOUR_S
    clock.now += 5
    assert ages.age_s("worker", "12:00", HOUR_S + 5) == HOUR_S + 5


@pytest.mark.parametrize("set_by_s", [-HOUR_S, HOUR_S])
def test_a_clock_jump_does_not_change_an_age(ages: AgeTracker, clock: Clock, set_by_s: float) -> None:
    ages.age_s("worker", "12:00", 2)
    clock.now += 3
    assert ages.age_s("worker", "12:00", 5 + set_by_s) == 5


def test_a_changed_value_is_not_older_than_the_previous_call(ages: AgeTracker, clock: Clock) -> None:
    ages.age_s("worker", "12:00", 2)
    clock.now += 3
    assert ages.age_s("worker", "12:04", HOUR_S) == 3, "the clock was set between the sign and the look"
    clock.now += 60
    assert ages.age_s("worker", "12:05", 10) == 10


def test_a_value_from_the_future_has_age_zero(ages: AgeTracker) -> None:
    assert ages.age_s("worker", "13:00", -HOUR_S) == 0


def test_ages_are_independent_of_each_other(ages: AgeTracker, clock: Clock) -> None:
    ages.age_s("worker", True, 9)
    clock.now += 1
    assert ages.age_s("beat", True) == 0
    assert ages.uptime_s() == 1
