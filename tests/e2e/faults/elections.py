"""Reads leaders and elections from the cluster's status.

Each rise of an epoch is an election or an attempt at one. A shard's term rises by one. A coordinator group's ballot
combines such a counter with the node's number.
"""

from __future__ import annotations

import time
from typing import Any

from nodes.core.paxos.ballots import node_of
from nodes.recorders.activity import EventKind
from tests.support.cluster import LocalCluster, NotReady, node_id_of

Status = dict[str, Any]


def leaders(status: Status) -> dict[str, int]:
    """Returns each group's leader, or 0 if it has none."""
    return {group["group"]: node_id_of(group["leader"] or 0) for group in status["groups"]}


def preferred(status: Status) -> dict[str, int]:
    """Returns each group's preferred leader."""
    return {group["group"]: group["members"][0] for group in status["groups"]}


def epochs(status: Status) -> dict[str, int]:
    """Returns a number for each group that rises by one per election."""
    return {
        group["group"]: ballot_round(group["epoch"]) if group["group"][0] == "c" else group["epoch"]
        for group in status["groups"]
    }


def ballot_round(ballot: int) -> int:
    return (ballot - node_of(ballot)) >> 8


def elections_between(before: dict[str, int], after: dict[str, int]) -> dict[str, int]:
    """Counts the elections between two readings, for the groups that had any."""
    return {group: after[group] - epoch for group, epoch in before.items() if after.get(group, epoch) > epoch}


def elected_at(status: Status, group: str, since: float) -> float | None:
    """Returns the first wall-clock time after `since` at which a leader of the group began to serve."""
    began = [
        change["at_ms"] / 1000
        for change in status["changes"]
        if change["kind"] == EventKind.BECAME_LEADER and change["group"] == group and change["at_ms"] / 1000 >= since
    ]
    return min(began, default=None)


def misplaced(status: Status) -> dict[str, int]:
    """Returns the preferred leader of each group that it does not lead."""
    current = leaders(status)
    return {group: node for group, node in preferred(status).items() if current[group] != node}


def rebalance(cluster: LocalCluster, seconds: float, timeout_s: float) -> int:
    """Waits until each group has its preferred leader, and raises NotReady after `timeout_s`.

    Rebalancing slows down after several failures, so after `seconds` it transfers the remaining groups by hand. Returns
    how many it transferred.
    """
    begun = time.monotonic()
    transferred = 0
    while pending := misplaced(cluster.status()):
        if time.monotonic() - begun > timeout_s:
            raise NotReady(f"leaders are not spread again after {timeout_s} s: {pending}")
        if time.monotonic() - begun > seconds:
            with cluster.operator() as client:
                for group, node in pending.items():
                    client.transfer_leader(group, node, timeout=10)
                    transferred += 1
        time.sleep(0.1)
    return transferred
