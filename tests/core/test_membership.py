"""A group's steps reach the members that the operator requested, despite any interruption, and lose no replica."""

from __future__ import annotations

import random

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
    next_membership_step,
    next_step,
    promoted,
    with_learner,
    without,
)

HEALED_STEPS = 200


def step(members: Members, leaving: dict[int, int], caught_up: bool = True, chosen: int = 0) -> Members | None:
    return next_step(members, leaving, 3, lambda: chosen, lambda node: caught_up)


def test_a_node_is_replaced_in_three_steps() -> None:
    learning = step(Members((2, 3, 1)), {2: 4})
    assert learning == Members((2, 3, 1), (4,))
    assert step(learning, {2: 4}, caught_up=False) is None
    voting = step(learning, {2: 4})
    assert voting == Members((4, 2, 3, 1))  # n4 comes before n2, so it becomes the preferred leader
    done = step(voting, {2: 4})
    assert done == Members((4, 3, 1), (), (2,))
    assert step(done, {2: 4}) is None


def test_a_removed_node_is_replaced_by_the_leaders_choice_if_there_is_one() -> None:
    assert step(Members((1, 2, 3)), {3: 0}, chosen=5) == Members((1, 2, 3), (5,))
    assert step(Members((1, 2, 3), (5,)), {3: 0}, chosen=6) == Members((1, 2, 5, 3))
    assert step(Members((1, 2, 3)), {3: 0}) == Members((1, 2), (), (3,))
    assert step(Members((3,)), {3: 0}) is None  # removing the last member would lose the group


def test_a_group_that_has_lost_a_replica_gets_one_again_when_there_is_a_node_for_it() -> None:
    shrunk = Members((1, 2), (), (3,))
    assert step(shrunk, {}) is None
    learning = step(shrunk, {}, chosen=4)
    assert learning == Members((1, 2), (4,), (3,))
    assert step(learning, {}, caught_up=False, chosen=5) is None
    assert step(learning, {}, chosen=5) == Members((1, 2, 4), (), (3,))
    assert step(learning, {4: 0}, chosen=5) == Members((1, 2), (), (3, 4))


def test_a_learner_that_fills_a_vacancy_stays_when_another_node_is_replaced() -> None:
    group = Members((1, 2), (4,), (3,))
    for _ in range(9):
        group = step(group, {2: 5}) or group
    assert (group.voters, group.learners, group.former) == ((1, 5, 4), (), (3, 2))


def test_s0_fills_a_vacancy_from_its_learners() -> None:
    shrunk = Members((1, 2), (5, 4), (3,), ClusterMembership(leaving={5: 0}))
    assert next_membership_step(shrunk, 3, lambda node: False, lambda node: False) is None
    grown = next_membership_step(shrunk, 3, lambda node: True, lambda node: False)
    assert grown is not None
    assert (grown.voters, grown.learners) == ((1, 2, 4), (5,))
    assert next_membership_step(grown, 3, lambda node: True, lambda node: False) is None


def test_a_successor_that_is_leaving_or_already_votes_is_skipped() -> None:
    assert step(Members((1, 2, 3)), {3: 4, 4: 0}, chosen=5) == Members((1, 2, 3), (5,))
    assert step(Members((1, 2, 3)), {3: 2}, chosen=5) == Members((1, 2, 3), (5,))
    assert step(Members((1, 2, 3), (), (4,)), {3: 4}, chosen=5) == Members((1, 2, 3), (4,))
    assert step(Members((1, 2, 3), (4,)), {3: 4, 4: 0}) == Members((1, 2, 3), (), (4,))
    assert step(Members((1, 2, 3), (4,)), {}) == Members((1, 2, 3), (), (4,))  # the learner is no longer needed


def test_a_new_voter_is_added_first_if_all_voters_are_leaving() -> None:
    everybody = {1: 0, 2: 0, 3: 0, 4: 0}
    assert step(Members((4, 1, 2, 3)), everybody, chosen=5) == Members((4, 1, 2, 3), (5,))
    assert step(Members((4, 1, 2, 3), (5,)), everybody) == Members((5, 4, 1, 2, 3))
    assert step(Members((5, 4, 1, 2, 3)), everybody) == Members((5, 1, 2, 3), (), (4,))


def test_a_node_leaves_s0_last_and_is_then_gone() -> None:
    descriptor = (NodeDescriptor(4, b"4", "n4", 7104), NodeDescriptor(5, b"5", "n5", 7105))
    members = Members((1, 2, 3), (4, 5), (), ClusterMembership(descriptor, {4: 0}))
    has_replicas: list[bool] = [True]

    def membership_step(each: Members) -> Members | None:
        return next_membership_step(each, 3, lambda node: True, lambda node: not has_replicas[0])

    assert membership_step(members) is None  # other groups still have a replica on it
    has_replicas[0] = False
    left = membership_step(members)
    assert left == Members((1, 2, 3), (5,), (4,), ClusterMembership(descriptor[1:], {}, (4,)))
    assert membership_step(left) is None


def test_a_voter_of_s0_is_replaced_before_it_leaves() -> None:
    members = Members((1, 2, 3), (4,), (), ClusterMembership((NodeDescriptor(4, b"4", "n4", 7104),), {2: 4}))
    voting = next_membership_step(members, 3, lambda node: True, lambda node: False)
    assert voting is not None
    assert voting.voters == (1, 4, 2, 3)
    assert next_membership_step(voting, 3, lambda node: True, lambda node: False) is None
    left = next_membership_step(voting, 3, lambda node: True, lambda node: True)
    assert left is not None
    assert (left.voters, left.membership.removed, left.membership.leaving) == ((1, 4, 3), (2,), {})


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


class GroupModel:
    """Models a group in which any voter may lead, steps get lost, peers fall behind, and new commands arrive."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        count = rng.choice((1, 2, 3, 3, 5))
        self.nodes = list(range(1, rng.randint(count, 8) + 1))
        self.members = Members(tuple(rng.sample(self.nodes, count)))
        self.max_voters = count
        self.leaving: dict[int, int] = {}
        self.caught_up: set[int] = set()
        self.leader = self.members.voters[0]

    def command(self) -> None:
        outgoing = self.rng.choice(self.nodes)
        staying = [node for node in self.nodes if node not in self.leaving and node != outgoing]
        if staying:
            self.leaving[outgoing] = self.rng.choice((0, *staying))

    def choose(self) -> int:
        taken = {*self.members.all, *self.leaving}
        return next((node for node in self.nodes if node not in taken), 0)

    def elect(self) -> None:
        self.leader = self.rng.choice(self.members.voters)

    def transfer_leadership(self) -> None:
        """Hands over as the driver does for a leaving leader."""
        successors = [node for node in self.members.voters if node not in self.leaving and node in self.caught_up]
        if self.leader in self.leaving and successors:
            self.leader = successors[0]

    def step(self, is_lost: bool) -> bool:
        """Runs one turn of the leader. Returns False if it has nothing to do."""
        self.transfer_leadership()
        new = next_step(self.members, self.leaving, self.max_voters, self.choose, lambda node: node in self.caught_up)
        if new is None or self.leader not in new.voters:
            return False
        check_change(self.members, new, self.leader)
        no_candidate = not self.choose() and not any(node not in self.leaving for node in self.members.learners)
        assert len(new.voters) >= min(len(self.members.voters), self.max_voters) or no_candidate, "a replica was lost"
        assert new.voters, "a group needs a member"
        if not is_lost:
            self.members = new
        return True

    def inject_faults(self) -> None:
        for node in self.nodes:
            (self.caught_up.add if self.rng.random() < 0.5 else self.caught_up.discard)(node)
        if self.rng.random() < 0.3:
            self.elect()
        if self.rng.random() < 0.1:
            self.command()
        self.step(is_lost=self.rng.random() < 0.3)


@given(seed=st.integers(0, 1 << 32))
def test_all_leaving_nodes_are_eventually_removed_from_any_state(seed: int) -> None:
    rng = random.Random(seed)
    group = GroupModel(rng)
    for _ in range(rng.randint(0, 60)):
        group.inject_faults()
    group.caught_up = set(group.nodes)
    for _ in range(HEALED_STEPS):
        if not group.step(is_lost=False):
            break
    else:
        raise AssertionError(f"still going on: {group.members}, {group.leaving}")
    left = [node for node in group.members.all if node in group.leaving]
    no_successor = left == list(group.members.voters) and group.choose() == 0
    assert not left or no_successor, (group.members, group.leaving)
    assert not group.members.learners
    assert left or len(group.members.voters) == group.max_voters or group.choose() == 0
