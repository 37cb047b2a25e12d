"""An operator's commands change `s0`. A repeated command is not an error, and an impossible one is refused."""

from __future__ import annotations

import pytest

from nodes.core.membership import (
    ClusterMembership,
    Members,
    MembershipAction,
    MembershipCommand,
    NodeDescriptor,
    apply_command,
)
from txstore.errors import BadRequest, NotFound, StoreError

N4 = NodeDescriptor(4, b"4", "127.0.0.1", 7104)
INITIAL = Members((1, 2, 3))
JOINED = Members((1, 2, 3), (4,), (), ClusterMembership((N4,)))


def applied(members: Members, command: MembershipCommand, replicas: int = 3) -> Members | None:
    joined = [descriptor.node for descriptor in members.membership.joined]
    nodes = [node for node in (1, 2, 3, *joined) if node not in members.membership.removed]
    return apply_command(members, command, nodes, replicas)


def membership(members: Members, command: MembershipCommand) -> ClusterMembership:
    wanted = applied(members, command)
    assert wanted is not None
    assert applied(wanted, command) is None, "repeating the command changes nothing"
    return wanted.membership


def test_a_node_is_added_as_a_learner_of_s0() -> None:
    assert applied(INITIAL, MembershipCommand(MembershipAction.ADD, 4, descriptor=N4)) == JOINED
    assert applied(JOINED, MembershipCommand(MembershipAction.ADD, 4, descriptor=N4)) is None
    # A node that has joined no longer sends its descriptor.
    assert applied(JOINED, MembershipCommand(MembershipAction.ADD, 4)) is None


def test_a_node_that_leaves_and_its_successor_are_recorded() -> None:
    assert membership(JOINED, MembershipCommand(MembershipAction.REPLACE, 2, 4)).leaving == {2: 4}
    assert membership(JOINED, MembershipCommand(MembershipAction.REMOVE, 2)).leaving == {2: 0}
    assert membership(INITIAL, MembershipCommand(MembershipAction.REMOVE, 2, allow_fewer=True)).leaving == {2: 0}


def test_another_successor_may_be_named_as_long_as_the_node_is_there() -> None:
    leaving = Members((1, 2, 3), (4,), (), ClusterMembership((N4,), {2: 0}))
    assert membership(leaving, MembershipCommand(MembershipAction.REPLACE, 2, 4)).leaving == {2: 4}


def test_commands_to_remove_a_node_that_is_gone_change_nothing() -> None:
    removed = Members((1, 4, 3), (), (2,), ClusterMembership((N4,), {}, (2,)))
    for command in (
        MembershipCommand(MembershipAction.REMOVE, 2),
        MembershipCommand(MembershipAction.REPLACE, 2, 4),
        MembershipCommand(MembershipAction.REPLACE, 2, 9),
    ):
        assert applied(removed, command) is None


@pytest.mark.parametrize(
    ("members", "command", "error", "reason"),
    [
        (INITIAL, MembershipCommand(MembershipAction.ADD, 4), NotFound, "n4 has not asked to join"),
        (INITIAL, MembershipCommand(MembershipAction.ADD, 2, descriptor=N4), BadRequest, "there is a node n2"),
        (
            JOINED,
            MembershipCommand(MembershipAction.ADD, 4, descriptor=NodeDescriptor(4, b"wiped", "n4", 7104)),
            BadRequest,
            "there is a node n4",
        ),
        (
            Members((1, 3), (), (2,), ClusterMembership((), {}, (2,))),
            MembershipCommand(MembershipAction.ADD, 2),
            BadRequest,
            "a number is given once",
        ),
        (INITIAL, MembershipCommand(MembershipAction.REMOVE, 7), NotFound, "there is no node n7"),
        (
            INITIAL,
            MembershipCommand(MembershipAction.REMOVE, 2),
            BadRequest,
            "without n2 there are 2 nodes for 3 replicas",
        ),
        (Members((1,)), MembershipCommand(MembershipAction.REMOVE, 9), NotFound, "there is no node n9"),
        (
            INITIAL,
            MembershipCommand(MembershipAction.REPLACE, 2, 1),
            BadRequest,
            "without n2 there are 2 nodes for 3 replicas",
        ),
        (
            INITIAL,
            MembershipCommand(MembershipAction.REPLACE, 2, 4),
            NotFound,
            "n4 cannot take the place of n2: add it first",
        ),
        (JOINED, MembershipCommand(MembershipAction.REPLACE, 2, 2), NotFound, "n2 cannot take the place of n2"),
        (
            Members((1, 2, 3), (4,), (), ClusterMembership((N4,), {4: 0})),
            MembershipCommand(MembershipAction.REPLACE, 2, 4),
            NotFound,
            "add it first",
        ),
        (INITIAL, MembershipCommand("promote", 2), BadRequest, "'promote' is not a valid action"),
    ],
)
def test_an_impossible_command_is_refused_and_changes_nothing(
    members: Members, command: MembershipCommand, error: type[StoreError], reason: str
) -> None:
    with pytest.raises(error, match=reason):
        applied(members, command)


def test_the_last_node_does_not_leave_even_with_fewer_replicas() -> None:
    with pytest.raises(BadRequest, match="there are 0 nodes"):
        apply_command(Members((1,)), MembershipCommand(MembershipAction.REMOVE, 1, allow_fewer=True), [1], 1)
