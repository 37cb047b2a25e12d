"""Sends a snapshot of a store, in chunks, to a replica that is too far behind for the log (the Raft paper, section 7).

    leader                                              lagging replica
      │ SnapshotChunk(id, slot, size, offset, data)        writes the chunks in order
      │ <───────────────────────────── ChunkAck(id, offset)
      │                                     the last one is answered when the store is installed

A *snapshot* here is a copy of a replica's whole database file. Messages may be lost, duplicated, reordered or delayed,
so chunks and their answers carry the `transfer_id` and an offset. Without progress, the leader goes back to the offset
that was reported last.

A replica that has caught up with the copy's slot meanwhile, or now leads, acknowledges the whole copy. One that has
restarted or switched to another transfer answers NOT_STARTED, which counts as the offset 0. Chunks of an older transfer
are ignored.

*Invariants*: chunks are written in order, and chunks of different transfers are never mixed.
*Left out*: files, threads and finding lagging replicas (nodes/replicas/snapshot_transfer.py). See
docs/architecture/replication.md#compaction.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from nodes.core.replicated_log import TICK_MS

NOT_STARTED = -1  # a special value of ChunkAck.offset
WINDOW = 4  # the maximum number of unacknowledged chunks
RESEND_TICKS = 10  # unacknowledged chunks are sent again after this long without progress
REQUEST_TICKS = 10


class SnapshotChunk(msgspec.Struct, array_like=True, tag=90):
    """Carries part of a store of `size` bytes that has applied at least `slot`. The leader of `epoch` copied it."""

    transfer_id: int
    epoch: int
    slot: int
    size: int
    offset: int
    data: bytes


class ChunkAck(msgspec.Struct, array_like=True, tag=91):
    """Acknowledges all bytes before `offset`. The full size means that the copy is installed or not needed. NOT_STARTED
    means that the replica got a later chunk of a transfer whose first chunk it does not have."""

    transfer_id: int
    offset: int


class SnapshotRequest(msgspec.Struct, array_like=True, tag=92):
    """A replica that has lost its store asks the leader for a copy every REQUEST_TICKS. Its log starts after `slot`, so
    the copy must have applied at least that slot.
    """

    slot: int


Message = SnapshotChunk | ChunkAck | SnapshotRequest


class RateLimit:
    """Limits the rate at which a node sends copies of stores.

    All its copies share `bytes_per_s` (0: no limit). A chunk may overdraw the allowance of its tick, and the following
    ticks pay for that. Unused allowance is not saved up.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._spent = 0

    @property
    def _bytes_per_tick(self) -> int:
        return max(1, self.bytes_per_s * TICK_MS // 1000)

    @property
    def is_reached(self) -> bool:
        return self.bytes_per_s > 0 and self._spent >= self._bytes_per_tick

    def spend(self, size: int) -> None:
        self._spent += size

    def tick(self) -> None:
        self._spent = max(0, self._spent - self._bytes_per_tick) if self.bytes_per_s else 0


class SnapshotSender:
    """Decides when the leader sends which chunk of one copy of `size` bytes. `acknowledged` is an offset in bytes."""

    def __init__(self, transfer_id: int, size: int, chunk_bytes: int) -> None:
        self.transfer_id = transfer_id
        self.size = size
        self.chunk_bytes = chunk_bytes
        self.acknowledged = 0
        self._reported = 0  # the offset that the lagging replica reported last, which decreases if it starts over
        self._sent = 0
        self._stalled_ticks = 0

    @property
    def is_done(self) -> bool:
        return self.acknowledged >= self.size

    def due(self) -> Iterator[int]:
        """Yields the offsets of the chunks to send now.

        A chunk counts as sent only when the caller asks for the next one. So a caller that reaches its rate limit can
        leave the loop, and gets the same offset again next time.
        """
        while self._sent < min(self.size, self.acknowledged + WINDOW * self.chunk_bytes):
            yield self._sent
            self._sent += self.chunk_bytes

    def on_ack(self, message: ChunkAck) -> None:
        if message.transfer_id != self.transfer_id:
            return
        self._reported = max(0, message.offset)
        if message.offset > self.acknowledged:
            self.acknowledged = message.offset
            self._sent = max(self._sent, self.acknowledged)
            self._stalled_ticks = 0

    def tick(self) -> None:
        """Rewinds to the lagging replica's last reported offset after RESEND_TICKS without progress."""
        if self._sent > self.acknowledged:  # otherwise the transfer only waits for the rate limit
            self._stalled_ticks += 1
        if self._stalled_ticks >= RESEND_TICKS:
            self._stalled_ticks = 0
            self._sent = self.acknowledged = self._reported


class SnapshotReceiver:
    """Tracks how much of one transfer the lagging replica has received."""

    def __init__(self, sender: int, first: SnapshotChunk) -> None:
        self.sender = sender
        self.transfer_id = first.transfer_id
        self.epoch = first.epoch
        self.slot = first.slot
        self.size = first.size
        self.received = 0

    def matches(self, sender: int, message: SnapshotChunk) -> bool:
        """Returns whether the chunk belongs to this transfer. The epoch counts too, because a node numbers its
        transfers anew when it returns to a group, but it then leads in another epoch.
        """
        return (self.sender, self.epoch, self.transfer_id) == (sender, message.epoch, message.transfer_id)

    def is_newer_than(self, message: SnapshotChunk) -> bool:
        """Returns whether the chunk belongs to an earlier transfer. An epoch has one leader, whose numbers rise."""
        return (message.epoch, message.transfer_id) < (self.epoch, self.transfer_id)

    def accept(self, message: SnapshotChunk) -> bool:
        """Accepts the chunk if it is the next one. The caller must then write it at its offset."""
        if message.offset != self.received or not message.data or self.is_complete:
            return False
        self.received += len(message.data)
        return True

    @property
    def is_complete(self) -> bool:
        return self.received >= self.size
