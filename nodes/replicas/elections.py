"""Logs why a group's leader changes (docs/architecture/replication.md#elections).

The replica that wins an election says why it has stood, and a leader that gives up says why it has. The reasons come
from watching the log, so no protocol depends on them.
"""

from __future__ import annotations

from logging import Logger

from nodes.core.replicated_log import ReplicatedLog

BROKEN_TICKS = 4  # after a broken connection, a follower stands for election within this time


class ElectionReporter:
    """Remembers how one replica has lost its last leader. `node` is the number of this node."""

    def __init__(self, group: str, node: int, logger: Logger) -> None:
        self._group = group
        self._node = node
        self._logger = logger
        self._reason = ""
        self._broken_ticks = 0  # counts down after the connection to the leader has broken

    def on_leader_disconnected(self, leader: int) -> None:
        self._reason = f"the connection to its leader n{leader} has broken"
        self._broken_ticks = BROKEN_TICKS

    def after_tick(self, log: ReplicatedLog, earlier_leader: int) -> None:
        """Notes a timeout. `earlier_leader` is the leader that the log knew before its tick, or 0."""
        leader = log.leader
        if earlier_leader == self._node and not leader:
            self._reason = f"n{self._node} has not heard from a majority, or from its successor, in time"
            self._logger.warning("%s: n%d leads no more, because %s", self._group, self._node, self._reason)
        elif self._broken_ticks:
            self._broken_ticks -= 1
        elif earlier_leader and not leader:
            self._reason = f"its leader n{earlier_leader} was silent for too long"
        elif leader and leader != self._node:
            self._reason = ""

    def on_serving(self, log: ReplicatedLog) -> None:
        """Logs that this replica has won an election."""
        reason = "its last leader has handed it over" if log.was_transferred else self._reason or "it had no leader"
        self._logger.info("%s: n%d is elected in epoch %d, because %s", self._group, self._node, log.epoch, reason)
        self._reason = ""
