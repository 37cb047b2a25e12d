"""A group changes its members one voter at a time, through entries in its own log (Ongaro's dissertation, chapter 4).

A node joins as a learner and becomes a voter once it has caught up. Then the leaving node is removed. The operator's
orders are kept in the roster, which is part of the members of `s0` and reaches every node. Each group's current leader
derives its `next_step` from the roster, so a change survives any number of failovers.

*Invariants*: consecutive sets of voters differ by at most one node, so their majorities overlap. A removed node never
returns to its group, and node numbers are never reused: the old replica's promises were deleted with it, and its late
answers must not count for a new replica.
*Left out*: joint consensus, which changes many voters at once. See docs/architecture/10-members.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

MARK = b"\xc1"  # starts an entry that changes the members; MessagePack never starts with this byte


class NodeFacts(msgspec.Struct, array_like=True, frozen=True):
    """Holds the identity and address of a node that joined after the founding."""

    number: int
    incarnation: bytes
    host: str
    port: int


class Roster(msgspec.Struct, array_like=True, frozen=True):
    """Lists the changes to the cluster's nodes since the founding. `leaving` maps a node to its successor (0: any node
    with room). `gone` holds the numbers of all removed nodes, including founders."""

    joined: tuple[NodeFacts, ...] = ()
    leaving: dict[int, int] = {}
    gone: tuple[int, ...] = ()


class Members(msgspec.Struct, array_like=True, frozen=True):
    """Lists a group's current and former members by node number. The first voter is the preferred leader.

    Only `s0` uses `roster`. `roster_slot` is the slot of `s0` whose roster caused this group's last change. A leader
    that knows only an older roster must not undo that change.
    """

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    former: tuple[int, ...] = ()
    roster: Roster = Roster()
    roster_slot: int = 0

    @property
    def all(self) -> tuple[int, ...]:
        return self.voters + self.learners

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    def others(self, me: int) -> tuple[int, ...]:
        return tuple(node for node in self.all if node != me)


class Configuration(NamedTuple):
    """Holds the members that the entry at `slot` set. Slot 0 stands for the founding."""

    slot: int
    members: Members


def facts_of(roster: Roster, node: int) -> NodeFacts | None:
    return next((facts for facts in roster.joined if facts.number == node), None)


def founded(*voters: int) -> Configuration:
    return Configuration(0, Members(voters))


class Joined(msgspec.Struct, array_like=True, frozen=True, tag=196):
    """Records that this replica started empty when the `members` of `slot` were chosen."""

    slot: int
    members: Members

    @property
    def configuration(self) -> Configuration:
        return Configuration(self.slot, self.members)


class Left(msgspec.Struct, array_like=True, frozen=True, tag=197):
    """Records that this node has no replica of the group since the membership change at `slot`."""

    slot: int


class ChangeRefused(Exception):
    """A membership change is unsafe or comes too early. Nothing was appended."""


encode = msgspec.msgpack.Encoder().encode
_decode_members = msgspec.msgpack.Decoder(Members).decode


def encode_members(members: Members) -> bytes:
    return MARK + encode(members)


def decode_members(data: bytes) -> Members:
    return _decode_members(data[1:])


def newer(one: Configuration, other: Configuration) -> Configuration:
    return other if other.slot > one.slot else one


def check_change(old: Members, new: Members, leader: int) -> None:
    """Raises ChangeRefused unless every old majority overlaps every new one. A leaving leader must hand over first, or
    it could be the only holder of entries that the others need (case R19)."""
    if leader not in new.voters:
        raise ChangeRefused(f"n{leader} leads, and has to hand over before it leaves")
    if len(set(new.all)) != len(new.all) or not new.voters:
        raise ChangeRefused(f"the members need a voter and must be distinct: {new}")
    if len(set(old.voters) ^ set(new.voters)) > 1:
        raise ChangeRefused(f"changing the voters from {old.voters} to {new.voters} is more than one step")
    if back := set(new.all).intersection(old.former):
        raise ChangeRefused(f"a former member does not come back: {sorted(back)}")
    if gone := set(old.all + old.former).difference(new.all + new.former):
        raise ChangeRefused(f"a removed node must be listed as a former member: {sorted(gone)}")


def next_step(
    members: Members,
    leaving: Mapping[int, int],
    most_voters: int,
    choose: Callable[[], int],
    is_near: Callable[[int], bool],
) -> Members | None:
    """Returns the members that a group's leader should propose next, or None if there is nothing to do now.

    The steps remove all `leaving` nodes and fill the group up to `most_voters`, its size at the founding. `choose`
    returns a node that could take a new replica, or 0. `is_near` says whether a learner has caught up. If all voters
    are leaving, a new one is added first, so that the leader can hand over to it.
    """
    going = next((node for node in members.voters if node in leaving), 0)
    staying = [node for node in members.voters if node not in leaving]
    if going and staying and len(members.voters) > most_voters:
        return without(members, going)
    places = most_voters - len(staying)
    successor = _successor(members, leaving, going, choose) if places > 0 else 0
    others = [node for node in members.learners if node != successor]
    unwanted = [node for node in others if node in leaving] or others[max(0, places - 1) :]
    if unwanted:  # a removed learner can never return, so it stays as long as there is a place for it
        return without(members, unwanted[0])
    if not successor:
        return without(members, going) if going and len(members.voters) > 1 else None
    if successor not in members.learners:
        return with_learner(members, successor)
    return promoted(members, successor, going) if is_near(successor) else None


def next_roster_step(
    members: Members, most_voters: int, is_near: Callable[[int], bool], is_free: Callable[[int], bool]
) -> Members | None:
    """Works like `next_step` for `s0`, where every node is a voter or a learner. A node leaves `s0`, and with it the
    cluster, only when it `is_free` of all other groups."""
    leaving = members.roster.leaving
    for node in leaving:
        is_spare = node not in members.voters or len(members.voters) > most_voters
        successor = 0 if is_spare else _successor(members, leaving, node, lambda: 0)
        if successor and is_near(successor):
            return promoted(members, successor, node)
        if not successor and len(members.all) > 1 and is_free(node):
            return _gone(without(members, node), node)
    near = (node for node in members.learners if node not in leaving and is_near(node))
    newcomer = next(near, 0) if len(members.voters) < most_voters else 0
    return promoted(members, newcomer) if newcomer else None


def _successor(members: Members, leaving: Mapping[int, int], going: int, choose: Callable[[], int]) -> int:
    """Returns the node that replaces `going` (or fills a vacancy, if `going` is 0), or 0 if there is none.

    Prefers the operator's choice unless it is ineligible, as a removed learner is, and then an existing learner.
    """
    wanted = leaving.get(going, 0)
    if wanted and wanted not in leaving and wanted not in members.voters + members.former:
        return wanted
    learners = [node for node in members.learners if node not in leaving]
    return learners[0] if learners else choose()


def promoted(members: Members, successor: int, going: int = 0) -> Members:
    """Makes `successor` a voter. It is placed before `going`, to inherit its rank as preferred leader, or last."""
    place = members.voters.index(going) if going else len(members.voters)
    voters = (*members.voters[:place], successor, *members.voters[place:])
    learners = tuple(node for node in members.learners if node != successor)
    return replace(members, voters=voters, learners=learners)


def with_learner(members: Members, node: int) -> Members:
    return replace(members, learners=(*members.learners, node))


def without(members: Members, going: int) -> Members:
    voters = tuple(node for node in members.voters if node != going)
    learners = tuple(node for node in members.learners if node != going)
    return replace(members, voters=voters, learners=learners, former=(*members.former, going))


def _gone(members: Members, node: int) -> Members:
    roster = members.roster
    joined = tuple(facts for facts in roster.joined if facts.number != node)
    leaving = {each: successor * (successor != node) for each, successor in roster.leaving.items() if each != node}
    return replace(members, roster=Roster(joined, leaving, (*roster.gone, node)))
