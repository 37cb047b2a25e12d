"""Tests how a node handles membership changes before and after they are chosen (nodes/replicas/placement.py)."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

from nodes.core.membership import Configuration, Members, NodeFacts, Roster, founded, with_learner
from nodes.replicas.placement import SYSTEM, Placement
from nodes.replicas.router import Router
from nodes.runtime.messages import MembersAre
from txstore.protocol import ids

N4 = NodeFacts(4, b"i4", "127.0.0.1", 7104)


def test_a_node_named_in_the_log_stays_admitted_despite_an_older_chosen_roster() -> None:
    """A majority may need that node, so an older report of the members must not lock it out."""
    founding = {SYSTEM: (1, 2, 3)}
    rosters: list[Roster] = []
    named = Configuration(30, with_learner(Members((1, 2, 3), roster=Roster((N4,))), 4))
    log = SimpleNamespace(configuration=named)
    group = SimpleNamespace(log=log, served_epoch=0, stopped="")
    driver = SimpleNamespace(
        node=2, now=0, router=Router(founding), log=logging.getLogger("test"),
        groups={ids.group_code(SYSTEM): group}, network=SimpleNamespace(on_roster=rosters.append),
    )  # fmt: skip
    placement = Placement(driver, founding, founding[SYSTEM])  # type: ignore[arg-type]
    placement.tick()
    assert rosters[-1].joined == (N4,)
    placement.know(SYSTEM, Configuration(26, founded(1, 2, 3).members))
    assert rosters[-1].joined == ()
    placement.tick()
    assert rosters[-1].joined == (N4,)
    placement.tick()
    assert len(rosters) == 3, "an unchanged roster should not be announced again"


def test_a_node_is_not_free_until_every_group_has_reported_with_the_current_roster() -> None:
    """A leader with an older roster might still add the node, and its group would then lose a member."""
    founding = {SYSTEM: (1, 2, 3), "s1": (1, 2, 3)}
    leaving = Members((1, 2, 3), roster=Roster(leaving={3: 0}), roster_slot=20)
    system = SimpleNamespace(log=SimpleNamespace(configuration=Configuration(20, leaving)), served_epoch=0, stopped="")
    other = SimpleNamespace(log=SimpleNamespace(configuration=founded(1, 2, 3)), served_epoch=0, stopped="")
    driver = SimpleNamespace(
        node=1, now=0, router=Router(founding), log=logging.getLogger("test"),
        groups={ids.group_code(SYSTEM): system, ids.group_code("s1"): other},
        network=SimpleNamespace(on_roster=lambda roster: None),
    )  # fmt: skip
    placement = Placement(driver, founding, founding[SYSTEM])  # type: ignore[arg-type]
    placement.know(SYSTEM, Configuration(20, leaving))
    assert placement.roster_slot == 20
    assert not placement._is_free(3)
    without = Members((1, 2), former=(3,))
    for slot, members, roster_slot, is_free in (
        (7, Members((1, 2, 3)), 20, False),
        (8, without, 19, False),
        (9, without, 20, True),
    ):
        placement.on_members_are(ids.group_code("s1"), MembersAre(slot, members, roster_slot))
        assert placement._is_free(3) is is_free


def test_a_removed_replica_leaves_despite_unchosen_members_in_its_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its log has a later configuration from a deposed leader. The replica stays only if it knows that is chosen."""
    founding = {SYSTEM: (1, 2, 3), "s1": (1, 2, 3)}
    later = Configuration(29, with_learner(Members((1, 2, 3)), 4))
    group = SimpleNamespace(log=SimpleNamespace(configuration=later), configuration=founded(1, 2, 3))
    driver = SimpleNamespace(
        node=2, now=0, router=Router(founding), log=logging.getLogger("test"), groups={ids.group_code("s1"): group}
    )
    placement = Placement(driver, founding, founding[SYSTEM])  # type: ignore[arg-type]
    left_at: list[int] = []
    monkeypatch.setattr(placement, "_leave", lambda group, slot: left_at.append(slot))
    removed = MembersAre(26, Members((1, 3), former=(2,)))
    placement.on_members_are(ids.group_code("s1"), removed)
    assert left_at == [26]
    group.configuration = later
    placement.on_members_are(ids.group_code("s1"), removed)
    assert left_at == [26]
