"""Collects a Raft replica's effects until the next drain (docs/architecture/3-replicated-logs.md).

A *promise* may be sent only when all earlier records are durable, including those of earlier drains. A drain without
records has no mark to wait for. So promises stay here until the last mark is durable, or a drain has a new mark.

*Invariants*: marks rise by one. While a mark is outstanding, a drain without a mark carries no promises. Within a drain
the hard state precedes the entries, because entries of a term need that term on disk.
"""

from __future__ import annotations

from typing import Any

from nodes.core.raft.log import RaftLog
from nodes.core.raft.messages import Compacted, HardState
from nodes.core.replicated_log import LogEffects


class Outbox:
    __slots__ = (
        "sends",
        "promises",
        "reads",
        "hard_state",
        "compacted",
        "last_mark",
        "durable_mark",
        "_hard_state_mark",
    )

    def __init__(self) -> None:
        self.sends: list[tuple[int, Any]] = []
        self.promises: list[tuple[int, Any]] = []
        self.reads: list[tuple[int, bool]] = []
        self.hard_state: HardState | None = None  # This record waits for the next drain.
        self.compacted: Compacted | None = None  # This one too. It precedes the entries, which may start after it.
        self.last_mark = 0
        self.durable_mark = 0
        self._hard_state_mark = 0

    @property
    def term_is_durable(self) -> bool:
        """Returns whether the current term and vote are durable."""
        return self.hard_state is None and self._hard_state_mark <= self.durable_mark

    def reply(self, to: int, message: Any) -> None:
        """Sends a message that promises only that this replica has reached its current term."""
        (self.sends if self.term_is_durable else self.promises).append((to, message))

    def fail(self, tokens: list[int]) -> None:
        self.reads += [(token, False) for token in tokens]

    def on_durable(self, mark: int) -> None:
        assert mark <= self.last_mark, "this mark was never handed to the journal"
        self.durable_mark = max(self.durable_mark, mark)

    def has_work(self, log: RaftLog) -> bool:
        """Returns whether `collect` would return any effect."""
        if self.sends or self.reads or self.hard_state is not None or log.unrecorded_slot <= log.last_slot:
            return True
        if self.compacted is not None:
            return True
        return bool(self.promises) and self.durable_mark == self.last_mark

    def collect(self, log: RaftLog) -> LogEffects:
        """Returns the collected effects, with a new mark if there are records. The caller adds the entries."""
        effects = LogEffects(sends=self.sends, reads=self.reads)
        self.sends, self.reads = [], []
        self._collect_records(effects, log)
        if effects.mark or self.durable_mark == self.last_mark:
            effects.promises, self.promises = self.promises, []
        return effects

    def _collect_records(self, effects: LogEffects, log: RaftLog) -> None:
        mark = self.last_mark + 1
        if self.hard_state is not None:
            effects.records.append(self.hard_state)
            self.hard_state, self._hard_state_mark = None, mark
        if self.compacted is not None:
            effects.records.append(self.compacted)
            self.compacted = None
        if log.unrecorded_slot <= log.last_slot:
            effects.records.append(log.take_unrecorded(mark))
        if effects.records:
            effects.mark = self.last_mark = mark
