"""A group's steps reach the members that the operator requested, despite any interruption, and lose no replica."""

from __future__ import annotations

import random
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.core.membership import (
    ChangeRefused,
    ClusterMembership,
    Members,
    NodeDescriptor,
    check_change,
    decode_members,
    encode_members,
    next_step,
    promoted,
    remove_from_cluster,
    with_learner,
    without,
)


def steps(members: Members, goal: tuple[int, ...], ready: Collection[int], is_system: bool = False) -> list[Members]:
    step = next_step(members, goal, ready, is_system)
    return [] if step is None else [step, *steps(step, goal, ready, is_system)]


def test_a_node_is_replaced_in_three_steps_and_its_successor_gets_its_rank() -> None:
    expected = [Members((2, 3, 1), (4,)), Members((2, 3, 1, 4)), Members((4, 3, 1), (), (2,))]
    assert steps(Members((2, 3, 1)), (4, 3, 1), {1, 3, 4}) == expected
    assert steps(Members((2, 3, 1)), (4, 3, 1), {1, 2, 3}) == expected[:1]


def test_the_voters_change_only_if_a_majority_of_the_new_ones_is_ready() -> None:
    assert not steps(Members((1, 2, 3)), (1, 2), {1, 3})
    assert not steps(Members((1, 2, 3), (4,)), (1, 2, 4), {1, 4})


def test_the_learner_of_a_cancelled_move_is_dropped() -> None:
    assert steps(Members((1, 2, 3), (4,)), (1, 2, 3), {1}) == [Members((1, 2, 3), (), (4,))]


def test_a_voter_of_s0_stays_as_a_learner_until_it_leaves_the_cluster() -> None:
    members = Members((1, 2, 3), (4, 5), (), ClusterMembership(leaving={2: 4, 5: 2}))
    demoted = steps(members, (1, 4, 3), {1, 3, 4}, is_system=True)[-1]
    assert demoted == Members((1, 4, 3), (5, 2), (), members.membership)
    assert remove_from_cluster(demoted, 2) == Members((1, 4, 3), (5,), (2,), ClusterMembership((), {5: 0}, (2,)))


@pytest.mark.parametrize(
    ("new", "leader", "reason"),
    [
        (Members((1, 3), (), (2,)), 2, "n2 leads, and has to hand over"),
        (Members((1, 2, 3, 3)), 1, "need a voter and must be distinct"),
        (Members((1, 4, 2), (), (3,)), 1, "more than one step"),
        (Members((1, 2)), 1, "must be listed as a former member"),
    ],
)
def test_an_invalid_step_is_refused(new: Members, leader: int, reason: str) -> None:
    with pytest.raises(ChangeRefused, match=reason):
        check_change(Members((1, 2, 3), (), (9,)), new, leader)


def test_members_survive_the_journal() -> None:
    members = Members((1, 2), (4,), (3,), ClusterMembership((NodeDescriptor(4, b"4", "n4", 7104),), {2: 4}, (3,)))
    assert decode_members(encode_members(members)) == members
    assert (members.quorum, members.others(1)) == (2, (2, 4))
    assert promoted(members, 4, 1).all == (4, 1, 2)
    assert without(members, 4).former == (3, 4)
    assert with_learner(members, 3).former == ()


@given(seed=st.integers(0, 1 << 32))
def test_the_steps_reach_any_goal_after_any_interruptions_and_add_before_they_remove(seed: int) -> None:
    rng = random.Random(seed)
    nodes = range(1, 9)
    members = Members(tuple(rng.sample(nodes, rng.randint(1, 5))))
    for _ in range(20):
        goal = tuple(rng.sample(nodes, rng.randint(1, 5)))
        for step in steps(members, goal, rng.sample(nodes, 6))[: rng.randint(0, 4)]:
            check_change(members, step, step.voters[0])
            assert len(step.voters) >= min(len(members.voters), len(goal)), "a replica was lost"
            members = step
        last = [members, *steps(members, goal, nodes)][-1]
        assert (last.voters, last.learners) == (goal, ())
