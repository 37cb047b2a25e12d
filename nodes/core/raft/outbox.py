"""Collects a Raft replica's effects until the next drain (docs/architecture/replication.md).

Votes and acknowledgements (`sends_after_sync`) may be sent only when all earlier records are durable, including those
of earlier drains. A drain without records has no write to wait for. So these messages stay here until the last write is
durable, or a drain has a new one.

*Invariants*: `write_seq` rises by one. While a write is outstanding, a drain without records has no `sends_after_sync`.
Within a drain the hard state precedes the entries, because entries of a term need that term on disk.
"""

from __future__ import annotations

from typing import Any

from nodes.core.raft.log import RaftLog
from nodes.core.raft.messages import Compacted, HardState
from nodes.core.replicated_log import LogEffects


class RaftOutbox:
    """Holds the messages, records and read results that the next drain hands out.

    `last_seq` is the number of the last write handed to the journal, and `durable_seq` that of the last durable one.
    """

    __slots__ = (
        "_hard_state_seq", "compacted", "durable_seq", "hard_state", "last_seq", "reads", "sends", "sends_after_sync",
    )  # fmt: skip

    def __init__(self) -> None:
        self.sends: list[tuple[int, Any]] = []
        self.sends_after_sync: list[tuple[int, Any]] = []
        self.reads: list[tuple[int, bool]] = []
        self.hard_state: HardState | None = None  # This record waits for the next drain.
        self.compacted: Compacted | None = None  # This record waits too. It precedes the entries.
        self.last_seq = 0
        self.durable_seq = 0
        self._hard_state_seq = 0  # This write has the latest term and vote.

    @property
    def term_is_durable(self) -> bool:
        """Returns whether the current term and vote are durable."""
        return self.hard_state is None and self._hard_state_seq <= self.durable_seq

    def reply(self, to: int, message: Any) -> None:
        """Sends a message that promises only that this replica has reached its current term."""
        (self.sends if self.term_is_durable else self.sends_after_sync).append((to, message))

    def fail(self, tokens: list[int]) -> None:
        """Reports that these read tokens cannot be confirmed."""
        self.reads += [(token, False) for token in tokens]

    def on_durable(self, write_seq: int) -> None:
        assert write_seq <= self.last_seq, "this write was never handed to the journal"
        self.durable_seq = max(self.durable_seq, write_seq)

    def has_work(self, log: RaftLog) -> bool:
        """Returns whether `collect` would return any effect."""
        if self.sends or self.reads or self.hard_state is not None or log.unrecorded_slot <= log.last_slot:
            return True
        if self.compacted is not None:
            return True
        return bool(self.sends_after_sync) and self.durable_seq == self.last_seq

    def collect(self, log: RaftLog) -> LogEffects:
        """Returns the collected effects, with a new write_seq if there are records. The caller adds the entries."""
        effects = LogEffects(sends=self.sends, reads=self.reads)
        self.sends = []
        self.reads = []
        self._collect_records(effects, log)
        if effects.write_seq or self.durable_seq == self.last_seq:
            effects.sends_after_sync = self.sends_after_sync
            self.sends_after_sync = []
        return effects

    def _collect_records(self, effects: LogEffects, log: RaftLog) -> None:
        write_seq = self.last_seq + 1
        if self.hard_state is not None:
            effects.records.append(self.hard_state)
            self.hard_state = None
            self._hard_state_seq = write_seq
        if self.compacted is not None:  # the entries may start after it
            effects.records.append(self.compacted)
            self.compacted = None
        if log.unrecorded_slot <= log.last_slot:
            effects.records.append(log.take_unrecorded(write_seq))
        if effects.records:
            effects.write_seq = self.last_seq = write_seq
