"""Tracks the records that are not durable yet, and holds back the messages that depend on them.

A *drain* hands the pending records and messages to the caller, which writes the records under a `write_seq`
(nodes/core/replicated_log.py). A message in `sends_after_sync`, such as Promise or Accepted, must not leave before all
earlier records are durable.

*Invariants*: such a message is drained together with a write, or after all earlier writes are durable. A slot counts as
durable only when all records for that slot and for lower ones are durable.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from nodes.core.paxos.messages import Message, Record
from nodes.core.replicated_log import LogEffects

NO_SLOT = 1 << 62  # exceeds every slot


class PaxosOutbox:
    """Collects a replica's effects between two drains. `ballot` is the promise recovered from the journal."""

    __slots__ = (
        "_durable_seq", "_deferred", "_last_seq", "_low_slot", "_pending", "durable_ballot", "records", "sends",
        "sends_after_sync",
    )  # fmt: skip

    def __init__(self, ballot: int) -> None:
        self.records: list[Record] = []
        self.sends: list[tuple[int, Message]] = []
        self.sends_after_sync: list[tuple[int, Message]] = []
        self.durable_ballot = ballot
        self._last_seq = 0  # the last write that was handed to the journal
        self._durable_seq = 0
        self._low_slot = NO_SLOT  # the lowest slot in the records of the next drain
        # Each write that is not durable yet has its (write_seq, lowest slot, promised ballot) here.
        self._pending: deque[tuple[int, int, int]] = deque()
        # Each list of messages waits until the write with its write_seq is durable.
        self._deferred: deque[tuple[int, list[tuple[int, Message]]]] = deque()

    def touch(self, slot: int) -> None:
        """Notes that the next drain has a record with an entry at `slot`."""
        if slot < self._low_slot:
            self._low_slot = slot

    def durable_slot(self) -> int:
        """Returns the slot up to which all held entries are durable. It exceeds the log if none waits for the disk."""
        low_slot = self._low_slot
        for _, low, _ in self._pending:
            if low < low_slot:
                low_slot = low
        return low_slot - 1

    def on_durable(self, write_seq: int) -> None:
        assert write_seq <= self._last_seq, "this write was never handed to the journal"
        while self._pending and self._pending[0][0] <= write_seq:
            self._durable_seq, _, self.durable_ballot = self._pending.popleft()

    def drain_into(self, effects: LogEffects, ballot: int) -> None:
        """Moves the collected effects into `effects`. `ballot` is promised once their records are durable."""
        self._release(effects)
        effects.sends.extend(self.sends)
        self.sends = []
        if self.records:
            self._last_seq += 1
            effects.records = list[Any](self.records)
            effects.write_seq = self._last_seq
            self.records = []
            self._pending.append((self._last_seq, self._low_slot, ballot))
            self._low_slot = NO_SLOT
        if self.sends_after_sync:
            self._drain_sends_after_sync(effects)
        assert self._low_slot == NO_SLOT, "an entry was touched without a record"

    def has_any(self) -> bool:
        return bool(self.records or self.sends or self.sends_after_sync or self._has_releasable())

    def _drain_sends_after_sync(self, effects: LogEffects) -> None:
        if effects.write_seq or self._durable_seq == self._last_seq:
            effects.sends_after_sync.extend(self.sends_after_sync)
        else:  # the messages depend on records of an earlier drain, and this drain has no write that would delay them
            self._deferred.append((self._last_seq, self.sends_after_sync))
        self.sends_after_sync = []

    def _has_releasable(self) -> bool:
        return bool(self._deferred) and self._deferred[0][0] <= self._durable_seq

    def _release(self, effects: LogEffects) -> None:
        """Moves the deferred messages whose records have become durable into `effects`."""
        while self._has_releasable():
            effects.sends.extend(self._deferred.popleft()[1])
