"""The learner delivers chosen entries in order, and tracks the members that they name (Paxos Made Simple, section 3).

An entry is delivered when it is chosen and durable here, and all earlier ones are delivered (case P14). An entry that
follows one of a newer epoch is delivered as a no-op, so a leader's first entry ends all older epochs
(docs/architecture/replication.md). Otherwise an entry of a deposed leader could surface in a later phase 1, and
take effect after a successor has acted without it. Missing entries are fetched from the leader, one page at a time.
messages.py explains the cases.

*Invariants*: each slot is delivered once, without gaps. The epochs of entries delivered with data never decrease.
"""

from __future__ import annotations

from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Configuration, decode_members, newer
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.replicated_log import LogPosition


class Learner:
    """Hands the acceptor's chosen entries to the state machine.

    `delivered` is the last delivered slot, `epoch` the newest epoch up to it, and `configuration` has the members as of
    that slot.
    """

    __slots__ = ("_acceptor", "_retry_at", "_retransmit", "configuration", "delivered", "epoch")

    def __init__(
        self, acceptor: Acceptor, retransmit_ticks: int, applied: LogPosition, configuration: Configuration
    ) -> None:
        self._acceptor = acceptor
        self._retransmit = retransmit_ticks
        self._retry_at = 0
        self.delivered = applied.slot
        self.epoch = applied.epoch
        self.configuration = configuration

    def deliverable(self) -> int:
        """Returns the last slot that may be delivered now."""
        return min(self._acceptor.chosen, self._acceptor.outbox.durable_slot())

    @property
    def needs_snapshot(self) -> bool:
        return self.delivered < self._acceptor.first_slot - 1

    def has_more(self) -> bool:
        return self.delivered < min(self._acceptor.chosen, self.deliverable()) and not self.needs_snapshot

    def deliver(self) -> list[Entry]:
        """Returns the entries that have become deliverable since the last call."""
        if not self.has_more():
            return []
        last = self.deliverable()
        retained = self._acceptor.entries
        epoch = self.epoch
        entries = []
        for slot in range(self.delivered + 1, last + 1):
            entry = retained[slot]
            if entry.epoch >= epoch:
                epoch = entry.epoch
            elif entry.data:
                entry = Entry(slot, entry.epoch, b"")
            if entry.data.startswith(CONFIG_CHANGE_PREFIX):
                self.configuration = newer(self.configuration, Configuration(slot, decode_members(entry.data)))
            entries.append(entry)
        assert epoch >= self.epoch, "the delivered epoch must not decrease"
        self.delivered = last
        self.epoch = epoch
        return entries

    def install(self, applied: LogPosition, config: Configuration | None) -> None:
        """Continues after the applied slot of an installed store."""
        self.delivered, self.epoch = applied
        if config is not None:
            self.configuration = newer(self.configuration, config)

    def configurations(self, above: list[Entry]) -> list[Configuration]:
        """Returns the members in effect after the last chosen slot, followed by each change that would take effect
        among the entries `above`, which continue the log from there.
        """
        retained = [self._acceptor.entries[slot] for slot in range(self.delivered + 1, self._acceptor.chosen + 1)]
        configurations = [self.configuration]
        epoch = self.epoch
        for entry in (*retained, *above):
            if entry.epoch < epoch:
                continue  # this entry is delivered as a no-op
            epoch = entry.epoch
            if entry.data.startswith(CONFIG_CHANGE_PREFIX) and entry.slot > configurations[-1].slot:
                if entry.slot <= self._acceptor.chosen:  # a chosen change replaces all earlier members
                    configurations.clear()
                configurations.append(Configuration(entry.slot, decode_members(entry.data)))
        return configurations

    def should_fetch(self, chosen: int, now_ticks: int) -> bool:
        """Returns whether entries up to `chosen` are missing and were not requested recently. The caller must then
        request them.
        """
        if self._acceptor.chosen >= chosen or now_ticks < self._retry_at:
            return False
        self._retry_at = now_ticks + self._retransmit
        return True

    def on_chosen(self, entries: list[Entry]) -> None:
        """Learns a page of entries, and allows the next request at once."""
        self._acceptor.learn(entries)
        self._retry_at = 0
