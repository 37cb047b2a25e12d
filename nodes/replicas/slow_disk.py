"""Hands over the leaderships of a node whose disk is much slower than those of its peers.

A leader applies an entry only when its own disk has synced it. So one slow disk would delay every commit of its groups
for as long as it lasts, although the other voters are a majority without it.

The leader times one entry of each group at a time. It gives way only if the others have chosen that entry by the next
poll, so nothing moves while all disks are slow or all nodes are busy. A successor with a slow disk could not win.

*Left out*: the node keeps no record of it. If a group returns (rebalance.py), it is handed over again.
"""

from __future__ import annotations

from typing import NamedTuple

from nodes.core.replicated_log import TICK_MS
from nodes.replicas.interfaces import LocalNode, Replica

MIN_STALL_MS = 2_000  # a shorter stall is not worth the open transactions that a handover aborts


class _TimedEntry(NamedTuple):
    """An entry of this leader that its disk had not synced at the tick `since`."""

    epoch: int
    slot: int
    since: int


class SlowDiskDetector:
    """Compares this node's disk with those of its followers. The node calls `poll` four times a second."""

    def __init__(self, driver: LocalNode) -> None:
        self._driver = driver
        # A longer election timeout says that the operator wants longer stalls to be tolerated.
        self._stall_ticks = max(MIN_STALL_MS, driver.constants.election_timeout_ms) // TICK_MS
        self._timed: dict[int, _TimedEntry] = {}  # by the code of the group
        self._last_slots: dict[int, int] = {}  # of the groups that this node led at the previous poll

    def poll(self) -> None:
        """Hands over all groups once one of them has waited too long for this disk alone."""
        driver = self._driver
        led = [group for group in driver.groups.values() if group.log.is_leader and not group.stopped]
        self._timed = {group.code: entry for group in led if (entry := self._entry_to_time(group))}
        self._last_slots = {group.code: group.log.last_slot for group in led}
        if any(driver.now - entry.since >= self._stall_ticks for entry in self._timed.values()):
            driver.log.warning("n%d hands over its groups, because its disk is slower than the others", driver.node)
            self._timed = {}
            for group in led:
                self._hand_over(group)

    def _entry_to_time(self, group: Replica) -> _TimedEntry | None:
        """Returns the timed entry if it is chosen and still not synced here. Else it begins to time the newest one."""
        log = group.log
        durable_slot = log.progress()[group.node]
        entry = self._timed.get(group.code)
        if entry is not None and entry.epoch == log.epoch and durable_slot < entry.slot <= log.chosen_slot:
            return entry
        # An entry from before the previous poll would give the others a head start.
        if log.last_slot > max(durable_slot, self._last_slots.get(group.code, 0)):
            return _TimedEntry(log.epoch, log.last_slot, self._driver.now)
        return None

    def _hand_over(self, group: Replica) -> None:
        """Transfers the leadership if the other voters can elect a successor without this node's slow vote."""
        members = group.configuration.members
        others = [node for node in members.voters if node != group.node and group.log.is_caught_up(node)]
        if len(others) >= members.quorum:
            # The groups take different successors, so that one node does not get all of them.
            group.transfer_leadership(others[group.code % len(others)])
