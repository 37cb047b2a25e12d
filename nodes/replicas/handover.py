"""Answers an operator's request to make another node the leader of a group.

The gateway repeats such a request until the new leader answers.

*Invariant*: each request is tried in only one epoch, so a successor that fails to take over interrupts the group only
briefly.
"""

from __future__ import annotations

from nodes.core.host import GATEWAY
from nodes.messages import MoveLeaderRequest, MoveLeaderResponse
from nodes.replicas.interfaces import Replica
from txstore.protocol.ids import node_name

HANDOVERS_KEPT = 64  # remembered handover requests


class HandoverRequests:
    """Handles the MoveLeaderRequests that reach one replica."""

    def __init__(self, group: Replica) -> None:
        self._group = group
        self._transfer_epochs: dict[tuple[int, int], int] = {}  # the epoch in which each request was tried

    def on_move_leader(self, message: MoveLeaderRequest) -> None:
        """Hands the group over to the node `message.to`, or answers with the leader or with a refusal."""
        group = self._group
        response = MoveLeaderResponse(message.request_id, group.group, group.leader)
        request_key = (message.gateway, message.request_id)
        successor = node_name(message.to)
        if not group.served_epoch:
            group.send(message.gateway, GATEWAY, response)  # it names the leader to ask instead
        elif message.to == group.node:
            # The handover is done, if a quorum confirms that this node still leads.
            group.read_index(lambda confirmed: self._report_leadership(message, confirmed))
        elif self._transfer_epochs.get(request_key) == group.served_epoch:
            if group.log.is_caught_up(message.to):
                group.transfer_leadership(message.to)  # no answer yet, because the successor may still take over
        elif request_key in self._transfer_epochs:
            # The request was tried in an earlier epoch, and this node leads again.
            response.refusal = f"{successor} did not take {group.group} over from n{group.node}"
            group.send(message.gateway, GATEWAY, response)
        elif message.to in group.configuration.members.voters and group.log.is_caught_up(message.to):
            self._transfer_epochs[request_key] = group.served_epoch
            if len(self._transfer_epochs) > HANDOVERS_KEPT:
                del self._transfer_epochs[next(iter(self._transfer_epochs))]
            group.transfer_leadership(message.to)
        else:
            response.refusal = f"{successor} is behind or does not answer n{group.node}, which leads {group.group}"
            group.send(message.gateway, GATEWAY, response)

    def _report_leadership(self, message: MoveLeaderRequest, confirmed: bool) -> None:
        group = self._group
        response = MoveLeaderResponse(
            message.request_id, group.group, group.leader, group.served_epoch, is_leader=confirmed
        )
        group.send(message.gateway, GATEWAY, response)
