"""Guesses which node leads each group.

A node with a replica asks its own log. For other groups it believes the leader that has announced the newest epoch
(placement.py), or else tries the first voter. A node that does not lead refuses the message, and names the leader that
it knows. That *hint* overrides the guess, but only briefly, because it may lead to a node that never answers. A wrong
guess costs a refusal, but never affects correctness, because only a real leader can serve the message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from txstore.protocol.ids import node_name

HINT_TICKS = 10  # how long a hint lasts


class Router:
    """Tells a node where to send a message for a group's leader. `members` maps each group's name to its voters."""

    def __init__(self, members: Mapping[str, tuple[int, ...]]) -> None:
        self.members = dict(members)
        self._local: dict[str, Callable[[], int]] = {}
        self._announced: dict[str, tuple[int, int]] = {}  # (epoch, leader)
        self._hints: dict[str, tuple[int, int]] = {}  # (leader, remaining ticks)

    def on_members(self, group: str, voters: tuple[int, ...]) -> None:
        self.members[group] = voters

    def on_leader(self, group: str, epoch: int, leader: int) -> None:
        """Learns from an announcement who leads in `epoch`."""
        if epoch > self._announced.get(group, (0, 0))[0]:
            self._announced[group] = epoch, leader
            self._hints.pop(group, None)

    def leader_after(self, group: str, epoch: int) -> int:
        """Returns the announced leader if its epoch is later than this one, or else 0."""
        announced_epoch, leader = self._announced.get(group, (0, 0))
        return leader if announced_epoch > epoch else 0

    def on_deleted(self, group: str, node: int) -> None:
        """Routes the messages for a deleted shard to `node`, the local node, which answers them itself
        (deleted_shards.py).
        """
        self.members.pop(group, None)
        self.add_local(group, lambda: node)

    def tick(self) -> None:
        self._hints = {group: (leader, ticks - 1) for group, (leader, ticks) in self._hints.items() if ticks > 1}

    def add_local(self, group: str, leader: Callable[[], int]) -> None:
        """Makes `leader()` the answer for this group, in place of any guess. It returns a node's number, or 0."""
        self._local[group] = leader

    def remove_local(self, group: str) -> None:
        """Stops asking a local replica that has stopped."""
        self._local.pop(group, None)

    def leader_of(self, group: str) -> int:
        """Returns the presumed leader's node number, or 0 if none is known."""
        local = self._local.get(group)
        if local is not None:
            return local()
        if group in self._hints:
            return self._hints[group][0]
        # The first voter is the preferred leader.
        return self.leader_after(group, 0) or self.members.get(group, (0,))[0]

    def explain_timeout(self, group: str, node: int, is_connected: Callable[[int], bool]) -> str:
        """Explains why `node` got no answer from the group's leader."""
        if leader := self.leader_of(group):
            return f"{group} did not answer ({node_name(leader)} seems to lead it)"
        voters = self.members.get(group, ())
        unreachable = [voter for voter in voters if voter != node and not is_connected(voter)]
        missing = f", of which {node_name(node)} does not reach {_names(unreachable)}" if unreachable else ""
        return f"{group} has no leader that {node_name(node)} knows of; it is on {_names(voters)}{missing}"

    def on_leader_hint(self, group: str, refused_by: int, leader: int) -> None:
        """Updates the guess after `refused_by` has answered that it does not lead. `leader` is its hint, or 0."""
        nodes = self.members.get(group)
        # A refusal from any node but the presumed leader is late, and changes nothing.
        if nodes is None or group in self._local or self.leader_of(group) != refused_by:
            return
        # Without a useful hint, the guess moves on to the next voter.
        following = nodes[(nodes.index(refused_by) + 1) % len(nodes)] if refused_by in nodes else nodes[0]
        self._hints[group] = (following if leader in (0, refused_by) else leader), HINT_TICKS

    def on_peer_lost(self, peer: int) -> None:
        """Moves on from the peer in every group that it was presumed to lead."""
        for group in self.members:
            self.on_leader_hint(group, peer, 0)


def _names(nodes: Iterable[int]) -> str:
    return ", ".join(map(node_name, sorted(nodes)))
