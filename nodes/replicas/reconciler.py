"""Carries out the balancer's group moves in the groups that this node leads (docs/architecture/cluster.md#balancer).

A *group move* asks for a group's split, or names the voters that it should have. The running moves are part of the
cluster's *membership*, which `s0` logs. A leader compares its group's members with that goal, and takes the one step
that follows (`next_step` in nodes/core/membership.py). It keeps no plan, so its successor continues in the same way.

*Invariants*: the voters change only if a majority of the new ones has a store and has caught up. A shard's members do
not change while it splits. An older membership never undoes the work of a newer one, because each change records the
slot of the membership that caused it.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.balancer.orders import is_urgent
from nodes.core.membership import GroupMove, Members, next_step
from nodes.messages import SplitRequest
from nodes.replicas.interfaces import LocalNode, Replica
from nodes.replicas.placement import Placement
from txstore.protocol import ids
from txstore.protocol.placement import GroupMoveKind

STEP_TICKS = 4
SWEEP_TICKS = 40  # groups without a move are visited this often, only to drop the learners of cancelled moves
HAND_OVER_TICKS = 40  # the pause between two tries to hand a group over


class Reconciler:
    """Takes each group that this node leads one step closer to the voters or the split that its move asks for."""

    def __init__(self, driver: LocalNode, placement: Placement) -> None:
        self._driver = driver
        self._placement = placement
        self._handovers: dict[int, tuple[int, int]] = {}  # move id -> (handovers tried, tick of the last)

    def tick(self) -> None:
        driver = self._driver
        if driver.now % STEP_TICKS:
            return
        membership = self._placement.membership
        driver.copy_limit.bytes_per_s = membership.settings.copy_bytes_per_s
        moves = {ids.group_code(move.group): move for move in membership.moves}
        self._handovers = {move.id: self._handovers.get(move.id, (0, -HAND_OVER_TICKS)) for move in membership.moves}
        is_sweep = driver.now % SWEEP_TICKS == 0
        for code in list(driver.groups) if is_sweep else list(moves):
            group = driver.groups.get(code)
            if group is not None and group.served_epoch:
                self._step(group, moves.get(code))

    def _step(self, group: Replica, move: GroupMove | None) -> None:
        """Requests a split, proposes the next members, or hands the leadership over, whichever the group needs next."""
        members = group.configuration.members
        membership_slot = self._placement.membership_slot
        if members.membership_slot > membership_slot:
            return  # an earlier leader knew a newer membership
        if move is not None and move.is_retired != (members.split is not None):
            return  # it was planned before the split, and the children may still need these replicas
        if move is not None and move.is_being_cancelled(members):
            self._confirm_cancel(group, move)
            return
        if move is not None and move.kind != GroupMoveKind.SPLIT:
            group.wake()
            group.rebalancer.on_group_move()
        if move is not None and move.kind == GroupMoveKind.SPLIT and not members.learners:
            group.send(group.node, group.group, SplitRequest(self._is_ordered(group, move)))
            return
        if not self._placement.is_stable(group) or group.splitter.phase:
            return
        goal = members.voters if move is None or move.kind == GroupMoveKind.SPLIT else move.voters
        ready = [group.node, *[node for node in members.others(group.node) if group.log.is_caught_up(node)]]
        step = next_step(members, goal, ready, keeps_learners=group.group == SYSTEM_SHARD)
        if step is not None and group.node in step.voters and not self._must_hand_over_first(members, step, goal):
            self._placement.reconfigure(group, replace(step, membership_slot=membership_slot))
        elif move is not None and step is not None:
            # A leader cannot remove itself, so another voter has to take this step.
            self._hand_over(group, move, [node for node in goal if node in ready and node in members.voters])
        elif move is not None and group.transfer.lacks_room_for(move.target):
            # Only a leader sends copies. The leadership goes round the voters until it reaches one with room.
            rank = members.voters.index(group.node)
            following = (*members.voters[rank + 1 :], *members.voters[:rank])
            self._hand_over(group, move, [node for node in following if node in ready])
        elif move is not None and move.hands_over and members.voters == goal and goal[0] in ready[1:]:
            # The voters are right, and only the leadership has yet to move to the first of them.
            self._hand_over(group, move, [goal[0]])

    def _confirm_cancel(self, group: Replica, move: GroupMove) -> None:
        """Logs the same members again, with the slot of a membership that has the cancel.

        The group's log thus decides whether the cancel or the move's irrevocable step comes first. After this entry, a
        leader with an older membership takes no step, and an earlier request for a split is void (splitter.py).
        """
        members = group.configuration.members
        if members.membership_slot < move.cancel_slot and self._placement.is_stable(group):
            self._placement.reconfigure(group, replace(members, membership_slot=self._placement.membership_slot))

    def _must_hand_over_first(self, members: Members, step: Members, goal: tuple[int, ...]) -> bool:
        """Returns whether this leader should hand over before the `step`, because the step promotes its replacement on
        the same host.

        That host would otherwise have two votes for as long as the handover waits for transactions. This does not apply
        if all voters of the goal are on this host.
        """
        hosts = {node: self._placement.locality_of(node).host for node in step.voters}
        on_this_host = {node for node in hosts if hosts[node] == hosts[self._driver.node]}
        is_promotion = not on_this_host.issubset(members.voters)
        return is_promotion and self._driver.node not in goal and not on_this_host.issuperset(goal)

    def _hand_over(self, group: Replica, move: GroupMove, successors: list[int]) -> None:
        """Hands the leadership to one of the `successors`. It tries them in turn, because one may fail to take over."""
        attempts, tick = self._handovers[move.id]
        if successors and self._driver.now - tick >= HAND_OVER_TICKS:
            self._handovers[move.id] = (attempts + 1, self._driver.now)
            group.hand_over(successors[attempts % len(successors)], self._is_ordered(group, move))

    def _is_ordered(self, group: Replica, move: GroupMove) -> bool:
        return is_urgent(self._placement.membership, move, group.configuration.members.voters)
