"""Tests how a node handles membership changes before and after they are chosen (nodes/replicas/placement.py)."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

from nodes.constants import SYSTEM_SHARD
from nodes.core.bootstrap import ClusterIdentity
from nodes.core.membership import (
    ClusterMembership,
    Configuration,
    Members,
    NodeDescriptor,
    initial_configuration,
    with_learner,
)
from nodes.messages import MembersAnnouncement
from nodes.replicas.placement import Placement
from nodes.replicas.router import Router
from txstore.protocol import ids

N4 = NodeDescriptor(4, b"i4", "127.0.0.1", 7104)
IDENTITY = ClusterIdentity(b"cluster", {1: b"i1", 2: b"i2", 3: b"i3"}, 1, 3)


def test_a_node_named_in_the_log_stays_admitted_despite_an_older_chosen_membership() -> None:
    """A majority may need that node, so an older report of the members must not lock it out."""
    initial_voters = {SYSTEM_SHARD: (1, 2, 3)}
    announced: list[ClusterMembership] = []
    unchosen = Configuration(30, with_learner(Members((1, 2, 3), membership=ClusterMembership((N4,))), 4))
    log = SimpleNamespace(configuration=unchosen)
    group = SimpleNamespace(log=log, leader=1, served_epoch=0, stopped="")
    driver = SimpleNamespace(
        node=2, now=0, awake_groups=list, router=Router(initial_voters), log=logging.getLogger("test"),
        groups={ids.group_code(SYSTEM_SHARD): group}, network=SimpleNamespace(on_membership=announced.append),
    )  # fmt: skip
    placement = Placement(driver, IDENTITY)  # type: ignore[arg-type]
    placement.tick()
    assert announced[-1].joined == (N4,)
    placement.update_members(SYSTEM_SHARD, Configuration(26, initial_configuration(1, 2, 3).members))
    assert announced[-1].joined == ()
    placement.tick()
    assert announced[-1].joined == (N4,)
    placement.tick()
    assert len(announced) == 3, "an unchanged membership should not be announced again"


def test_a_removed_replica_leaves_despite_unchosen_members_in_its_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its log has a later configuration from a deposed leader. The replica stays only if it knows that is chosen."""
    initial_voters = {SYSTEM_SHARD: (1, 2, 3), "s1": (1, 2, 3)}
    later = Configuration(29, with_learner(Members((1, 2, 3)), 4))
    group = SimpleNamespace(
        log=SimpleNamespace(configuration=later, tombstone=lambda applied: []),
        code=1,
        configuration=initial_configuration(1, 2, 3),
    )
    driver = SimpleNamespace(
        node=2,
        now=0,
        router=Router(initial_voters),
        log=logging.getLogger("test"),
        groups={ids.group_code("s1"): group},
    )
    placement = Placement(driver, IDENTITY)  # type: ignore[arg-type]
    left_at: list[int] = []
    monkeypatch.setattr(placement, "_leave", lambda group, slot: left_at.append(slot))
    removed = MembersAnnouncement(26, Members((1, 3), former=(2,)))
    placement.on_announcement(ids.group_code("s1"), removed)
    assert left_at == [26]
    group.configuration = later
    placement.on_announcement(ids.group_code("s1"), removed)
    assert left_at == [26]
