"""While the event loop lags, busy callers wait in proportion to their CPU use. Other callers never wait."""

from __future__ import annotations

import pytest

from nodes.fairness import repaid
from txstore.server.web.pace import ALLOWANCE, CHEAP_S, LATE_S, LEAST, Pace

TICK_S = 0.02


class Scene:
    """A server that runs at most one request per caller and tick. `costs` gives each caller's CPU seconds a request."""

    def __init__(self, **costs: float) -> None:
        self.now = 100.0
        self.pace = Pace(lambda: self.now)
        self.costs = costs
        self.used = dict.fromkeys(costs, 0.0)
        self.refused = dict.fromkeys(costs, 0)

    def run(self, seconds: float) -> None:
        """Runs ticks. The event loop lags by the CPU time that each tick used."""
        for _ in range(round(seconds / TICK_S)):
            computed = 0.0
            for caller, cost in self.costs.items():
                if self.pace.may_begin(caller):
                    self.pace.used(caller, cost)
                    self.used[caller] += cost
                    computed += cost
                else:
                    self.refused[caller] += 1
            self.now += max(TICK_S, computed)
            self.pace.notice(computed)


def test_a_single_caller_is_never_slowed() -> None:
    scene = Scene(anna=0.1)
    scene.run(20)
    assert scene.refused == {"anna": 0}


def test_nobody_is_slowed_while_the_loop_keeps_up() -> None:
    scene = Scene(anna=0.004, ben=0.004)
    scene.run(20)
    assert sum(scene.refused.values()) == 0


def test_busy_callers_share_the_available_time_equally() -> None:
    scene = Scene(anna=0.02, ben=0.02, carla=0.04, dora=0.0005)
    scene.run(60)
    assert scene.refused["dora"] == 0
    assert scene.refused["anna"] > 0
    busy = [scene.used[caller] for caller in ("anna", "ben", "carla")]
    assert max(busy) < 1.3 * min(busy)


def test_a_caller_who_used_much_time_waits_for_a_while() -> None:
    scene = Scene(anna=0.0, ben=0.0)
    for caller in scene.costs:
        scene.pace.used(caller, 3.0)
    scene.pace.notice(2 * LATE_S)
    assert not scene.pace.may_begin("anna")
    scene.now += 5.0
    scene.pace.notice(0.0)
    assert scene.pace.may_begin("anna")


@pytest.mark.parametrize("callers", [2, 40])
def test_a_crowd_of_costly_callers_gets_no_more_time_than_a_few(callers: int) -> None:
    scene = Scene(**{f"user {number}": 2 * CHEAP_S for number in range(callers)}, dora=ALLOWANCE * TICK_S / 2)
    scene.pace.notice(2 * LATE_S)
    scene.run(30)
    before, began = sum(scene.used.values()) - scene.used["dora"], scene.now
    scene.run(60)
    assert LEAST < (sum(scene.used.values()) - scene.used["dora"] - before) / (scene.now - began) < 0.4
    assert scene.refused["dora"] == 0


def test_a_user_of_the_admin_does_not_wait_for_a_crowd() -> None:
    scene = Scene(**{f"user {number}": 2 * CHEAP_S for number in range(40)})
    scene.run(10)
    for caller in ("admin", "other"):
        scene.pace.used(caller, 0.3, is_admin=caller == "admin")
    scene.run(2)
    assert (scene.pace.may_begin("admin"), scene.pace.may_begin("other")) == (True, False)


@pytest.mark.parametrize(
    ("debts", "seconds", "left"),
    [({}, 1.0, {}), ({"a": 0.5, "b": 0.4}, 1.0, {}), ({"a": 0.2, "b": 9.0, "c": 9.0}, 1.0, {"b": 8.6, "c": 8.6})],
)
def test_a_small_debtor_leaves_the_rest_to_others(
    debts: dict[str, float], seconds: float, left: dict[str, float]
) -> None:
    assert repaid(debts, seconds) == pytest.approx(left)
