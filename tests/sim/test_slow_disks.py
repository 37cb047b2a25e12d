"""A leader gives way if its disk alone is slow (docs/architecture/replication.md#full-and-slow-disks)."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from nodes.core.disk_space import DiskSpace
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.splitting import TABLE, ids_on

UPDATE = "UPDATE t SET n = n + 1 WHERE id = $1"


def slow_down(cluster: LockstepCluster, monkeypatch: pytest.MonkeyPatch, sync_s: dict[int, int]) -> None:
    for number, node in cluster.nodes.items():
        node.scripted_space = DiskSpace()  # only then does a simulated node check its disk as a real one does
        if number in sync_s:
            journal: Any = node.journal
            finish_late = partial(journal._process.set_timer, sync_s[number] * SECOND, journal._finish_write)
            monkeypatch.setattr(journal, "_finish_write", finish_late)


def leaders(cluster: LockstepCluster) -> dict[str, int]:
    return {group: cluster.leader_of(group).node for group in cluster.initial_groups()}


def test_a_node_with_a_slow_disk_hands_over_all_its_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    with lockstep(*TABLE) as cluster:
        assert [group for group, node in leaders(cluster).items() if node == 2] == ["c2", "s1"]
        slow_down(cluster, monkeypatch, {2: 3})
        Client(cluster, 1).rounds(UPDATE, ids_on(1)[0])
        assert 2 not in leaders(cluster).values()


def test_no_group_moves_while_the_other_disks_are_slow_too(monkeypatch: pytest.MonkeyPatch) -> None:
    with lockstep(*TABLE) as cluster:
        before = leaders(cluster)
        slow_down(cluster, monkeypatch, {1: 1, 2: 3, 3: 1})
        Client(cluster, 1).rounds(UPDATE, ids_on(1)[0])
        assert leaders(cluster) == before
