"""Tracks what a Raft leader knows about one follower's log, and which entries await an acknowledgement.

While the leader does not know where the logs agree, it *probes* one slot at a time. Then it *replicates*: it pipelines
messages, and `next_slot` runs ahead of `match_slot` as far as the limit on bytes in flight allows.

*Invariants*: `match_slot` never decreases and is below `next_slot`. The bytes in flight are those sent above it since
the last probe. A follower that needs a *snapshot*, a copy of the leader's store, is probed without entries.
See the Raft paper, sections 5.3 and 7.
"""

from __future__ import annotations

from collections import deque

from nodes.core.replicated_log import NO_STORE


class Progress:
    """Holds what the leader knows about one follower. All times are in the leader's ticks.

    The follower durably has the leader's entries up to `match_slot`. `next_slot` is the first one to send next.
    """

    __slots__ = ("match_slot", "next_slot", "needs_snapshot", "probing", "probe_sent", "inflight_bytes", "_inflight",
                 "sent_at", "last_contact", "round", "deliverable_slot")  # fmt: skip

    def __init__(self, next_slot: int, now: int) -> None:
        self.match_slot = 0
        self.next_slot = next_slot
        self.needs_snapshot = False  # The follower's log ends before the leader's begins.
        self.deliverable_slot = NO_STORE  # The follower reports this when it answers a heartbeat.
        self.probing = True
        self.probe_sent = False  # A probe is outstanding. Its answer or a timeout triggers the next one.
        self.inflight_bytes = 0
        self._inflight: deque[tuple[int, int]] = deque()  # (last slot, bytes) of each message not yet acknowledged
        self.sent_at = now  # Each Append and each acknowledgement restarts the retransmission timer.
        self.last_contact = now
        self.round = 0  # This is the last read round that the follower answered (nodes/core/read_index.py).

    @property
    def is_behind(self) -> bool:
        """Returns whether a message is still unacknowledged."""
        return self.probe_sent if self.probing else self.match_slot + 1 < self.next_slot

    def free_window(self, max_bytes: int) -> int:
        """Returns how many bytes of a window of `max_bytes` are free."""
        return max_bytes - self.inflight_bytes

    def sent(self, last_slot: int, size: int, now: int) -> None:
        """Records that a message with entries up to `last_slot` was sent."""
        self.sent_at = now
        if self.probing:
            self.probe_sent = True
            return
        assert last_slot >= self.next_slot, "the pipeline never sends a slot twice"
        self.next_slot = last_slot + 1
        self.inflight_bytes += size
        self._inflight.append((last_slot, size))

    def acknowledged(self, slot: int, now: int) -> bool:
        """Records that the follower has all entries up to `slot`. Returns whether `match_slot` advanced."""
        if self.probing:
            self._replicate(slot)
        self.needs_snapshot = False
        self.sent_at = now
        while self._inflight and self._inflight[0][0] <= slot:
            self.inflight_bytes -= self._inflight.popleft()[1]
        if slot <= self.match_slot:
            return False
        self.match_slot = slot
        self.next_slot = max(self.next_slot, slot + 1)
        return True

    def is_stale_rejection(self, prev_slot: int) -> bool:
        """Returns whether the refusal answers a message that is no longer outstanding."""
        if self.probing:
            return not self.probe_sent or prev_slot != self.next_slot - 1
        return not self.match_slot < prev_slot < self.next_slot

    def probe(self, next_slot: int) -> None:
        """Treats all messages in flight as lost, and starts probing at `next_slot`."""
        self.probing = True
        self.probe_sent = False
        self.next_slot = max(self.match_slot + 1, next_slot)
        self.inflight_bytes = 0
        self._inflight.clear()

    def wait_for_snapshot(self) -> None:
        """Marks the follower as needing a snapshot. Periodic probes find out when it has one."""
        self.needs_snapshot = self.probe_sent = True

    def _replicate(self, slot: int) -> None:
        self.probing = False
        self.probe_sent = False
        self.next_slot = max(self.match_slot, slot) + 1
