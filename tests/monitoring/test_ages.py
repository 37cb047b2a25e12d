"""Ages by two clocks, of which the wall clock may be set at any time."""

from __future__ import annotations

import pytest

from monitoring.checks.ages import Ages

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
def ages(clock: Clock) -> Ages:
    return Ages(clock)


def test_what_is_seen_first_is_as_old_as_the_wall_clock_says(ages: Ages, clock: Clock) -> None:
    assert ages.age_s("worker", "12:00", HOUR_S) == HOUR_S
    clock.now += 5
    assert ages.age_s("worker", "12:00", HOUR_S + 5) == HOUR_S + 5


@pytest.mark.parametrize("set_by_s", [-HOUR_S, HOUR_S])
def test_a_clock_that_is_set_ages_nothing(ages: Ages, clock: Clock, set_by_s: float) -> None:
    ages.age_s("worker", "12:00", 2)
    clock.now += 3
    assert ages.age_s("worker", "12:00", 5 + set_by_s) == 5


def test_what_has_changed_is_not_older_than_the_look_before(ages: Ages, clock: Clock) -> None:
    ages.age_s("worker", "12:00", 2)
    clock.now += 3
    assert ages.age_s("worker", "12:04", HOUR_S) == 3, "the clock was set between the sign and the look"
    clock.now += 60
    assert ages.age_s("worker", "12:05", 10) == 10


def test_what_comes_from_the_future_is_new(ages: Ages) -> None:
    assert ages.age_s("worker", "13:00", -HOUR_S) == 0


def test_things_do_not_touch_each_other(ages: Ages, clock: Clock) -> None:
    ages.age_s("worker", True, 9)
    clock.now += 1
    assert ages.age_s("beat", True) == 0
    assert ages.watched_s() == 1
