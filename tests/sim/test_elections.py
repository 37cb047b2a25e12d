"""Each election is logged with its reason (nodes/replicas/elections.py)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from unittest.mock import patch

import pytest

from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import LockstepCluster, lockstep


def kill_leader(cluster: LockstepCluster) -> None:
    cluster.crash(2)
    for driver in cluster.drivers():
        driver.on_peer_lost(2)


def pause_leader(cluster: LockstepCluster) -> None:
    cluster.pause(2, 10 * SECOND)


def pause_followers(cluster: LockstepCluster) -> None:
    cluster.pause(1, 10 * SECOND)
    cluster.pause(3, 10 * SECOND)


def hand_over(cluster: LockstepCluster) -> None:
    cluster.drivers()[1].transfer_leadership()


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (kill_leader, "the connection to its leader n2 has broken"),
        (pause_leader, "its leader n2 was silent for too long"),
        (pause_followers, "n2 has not heard from a majority, or from its successor, in time"),
        (hand_over, "its last leader has handed it over"),
    ],
)
def test_a_change_of_leader_is_logged_with_its_reason(fault: Callable[[LockstepCluster], None], reason: str) -> None:
    lines = list[str]()

    def record(message: str, *arguments: object) -> None:
        lines.append(message % arguments)

    with lockstep() as cluster, patch.multiple(logging.getLogger("tests.sim"), info=record, warning=record):
        fault(cluster)
        cluster.run(4 * SECOND)
    assert sorted([(line[:2], line.partition(", because ")[2]) for line in lines]) == [("c2", reason), ("s1", reason)]
