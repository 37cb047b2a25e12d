"""Copies a group's store to replicas that cannot catch up from the log (nodes/core/snapshot_transfer.py has the
protocol).

For each replica that lags or asks, the leader copies its store in a thread and sends it in chunks. It does so even
before its own first entry is chosen: if one of three voters is gone, that entry needs the lagging replica's vote. The
lagging replica writes the chunks, syncs them in a thread, and then swaps its store and state machine within one turn.

*Invariants*: a store is replaced only by one that has applied more, and never on a leader. The log learns of the new
store once it is durable. A copy is deleted when its peer has it or no longer counts as lagging, or when this node stops
leading.
"""

from __future__ import annotations

from typing import Any

from nodes.core.engine import IncomingSnapshot, NewStore, Store, StoreBlocked, StoreManager, StoreSnapshot
from nodes.core.snapshot_transfer import (
    NOT_STARTED,
    REQUEST_TICKS,
    ChunkAck,
    SnapshotChunk,
    SnapshotReceiver,
    SnapshotRequest,
    SnapshotSender,
)
from nodes.replicas.interfaces import Replica
from txstore.errors import ReplicaStopped

REQUEST_TTL_TICKS = 4 * REQUEST_TICKS  # a peer that has not asked for a store for this long no longer needs one
COOLDOWN_TICKS = 40  # the pause between two copies for a peer, in which the log learns that the peer has caught up


class _Outgoing:
    """Tracks a copy that is being sent to one peer. It was begun in the leader's `epoch`, at the applied `slot`."""

    def __init__(self, sender: SnapshotSender, copy: StoreSnapshot, epoch: int, slot: int) -> None:
        self.sender = sender
        self.copy = copy
        self.epoch = epoch
        self.slot = slot


class SnapshotTransfer:
    """Sends copies of one replica's store while it leads, and receives a copy when it lags.

    Transfers are numbered after `first_id`, which makes the numbers unique across restarts.
    """

    def __init__(self, group: Replica, stores: StoreManager, first_id: int) -> None:
        self.group = group
        self.stores = stores
        self.installed = 0  # counts the installed copies
        self._last_id = first_id
        self._copying: set[int] = set()  # the peers for which a thread is copying the store
        self._outgoing: dict[int, _Outgoing] = {}
        self._cooldown_until: dict[int, int] = {}
        self._slots: dict[int, int] = {}  # the applied slot of each peer's last copy
        self._requests: dict[int, tuple[int, int]] = {}  # peer without a store -> (slot it needs, tick it asked)
        self._receiver: SnapshotReceiver | None = None
        self._incoming: IncomingSnapshot | None = None
        self._is_sealing = False  # a thread is making the complete incoming copy durable

    # -- the leader's side

    def tick(self) -> None:
        """Asks the leader for a store if this replica lacks one. On a leader, it starts, continues and drops the
        copies.
        """
        group = self.group
        needs_copy = group.log.needs_snapshot and not group.expects_local_store
        if needs_copy and group.leader and group.now % REQUEST_TICKS == 0:
            group.send(group.leader, group.group, SnapshotRequest(group.log.first_slot - 1))
        lagging_peers = self._lagging_peers()
        if not lagging_peers and not self._outgoing:
            return
        for peer in [
            peer for peer, outgoing in self._outgoing.items() if not self._is_wanted(peer, outgoing, lagging_peers)
        ]:
            self._outgoing.pop(peer).copy.close()
        for peer in lagging_peers:
            if not self._is_busy_with(peer):
                self._begin(peer)
        for peer, outgoing in self._outgoing.items():
            outgoing.sender.tick()
            self._send_due(peer, outgoing)

    @property
    def is_idle(self) -> bool:
        return not self._outgoing and not self._lagging_peers()

    @property
    def lacks_room(self) -> bool:
        """Returns whether this node has no room for a copy of its store. A running copy has taken its room already."""
        return not (self._copying or self._outgoing or self.group.store.has_room_for_copy())

    def lacks_room_for(self, peer: int) -> bool:
        """Returns whether `peer` waits for a copy for which this leader has no room."""
        return peer in self._lagging_peers() and self.lacks_room

    def oldest_slot(self) -> int | None:
        """Returns the lowest slot among the copies that peers are getting or have just got, or None without any. The
        peers need the log's entries after it, so compaction.py keeps them.
        """
        slots = [slot for peer, slot in self._slots.items() if self._is_busy_with(peer)]
        return min(slots, default=None)

    def progress(self) -> dict[int, tuple[int, int]]:
        """Maps each peer that is getting a copy to the bytes that have arrived, and the size of the copy."""
        return {peer: (outgoing.sender.acknowledged, outgoing.sender.size) for peer, outgoing in self._outgoing.items()}

    def needs_snapshot(self, peer: int) -> bool:
        """Returns whether `peer` has asked for a store recently."""
        return peer in self._requests and self.group.now - self._requests[peer][1] < REQUEST_TTL_TICKS

    def _lagging_peers(self) -> list[int]:
        """Returns the peers that need a copy from this leader: those behind the start of its log, and those that have
        asked.
        """
        if not self.group.log.is_leader:
            return []
        return list(dict.fromkeys([*self.group.log.lagging_peers(), *filter(self.needs_snapshot, self._requests)]))

    def _is_busy_with(self, peer: int) -> bool:
        """Returns whether a copy for the peer is being made or sent, or the last one ended less than COOLDOWN_TICKS
        ago.
        """
        is_cooling_down = self._cooldown_until.get(peer, 0) > self.group.now
        return self.group.log.is_leader and (peer in self._copying or peer in self._outgoing or is_cooling_down)

    def _is_wanted(self, peer: int, outgoing: _Outgoing, lagging_peers: list[int]) -> bool:
        return peer in lagging_peers and self._is_led_in(outgoing.epoch)

    def _is_led_in(self, epoch: int) -> bool:
        return self.group.log.is_leader and self.group.log.epoch == epoch

    def _begin(self, peer: int) -> None:
        """Copies the store in a thread, and then starts sending it if the peer still needs it."""
        group = self.group
        store = self.group.store
        if self.lacks_room:
            group.driver.log.error("the disk has no room for a copy of %s, which n%d needs", group.group, peer)
            self._slots.pop(peer, None)  # an earlier copy must not hold back the compaction during the pause
            self._cooldown_until[peer] = group.now + COOLDOWN_TICKS
            return
        if self.needs_snapshot(peer) and store.applied < self._requests[peer][0]:
            group.flush()
            if group.stopped or store.applied < self._requests[peer][0]:
                return  # this store would leave a gap before the peer's log
        epoch = group.log.epoch
        slot = store.applied
        self._copying.add(peer)
        self._slots[peer] = slot

        def copied(copy: StoreSnapshot | None, error: BaseException | None) -> None:
            self._copying.discard(peer)
            if copy is None:
                group.driver.log.error("the store of %s could not be copied for n%d: %s", group.group, peer, error)
                self._cooldown_until[peer] = group.now + COOLDOWN_TICKS
                group.fail_if_damaged(store, error)
            elif not self._is_led_in(epoch) or peer not in self._lagging_peers():
                copy.close()
            else:
                self._last_id += 1
                sender = SnapshotSender(self._last_id, copy.size, group.driver.constants.chunk_bytes)
                outgoing = self._outgoing[peer] = _Outgoing(sender, copy, epoch, slot)
                group.driver.log.info("%s: sending n%d a store of %d bytes", group.group, peer, copy.size)
                self._send_due(peer, outgoing)

        group.in_thread(store.copy, copied)

    def _send_due(self, peer: int, outgoing: _Outgoing) -> None:
        """Sends the chunks that are due, within the node's rate limit.

        The limit does not delay a voter's copy, because the group's commits may be waiting for it.
        """
        sender = outgoing.sender
        limit = self.group.driver.copy_limit
        for offset in sender.due():
            if peer not in self.group.configuration.members.voters:
                if limit.is_reached:
                    return
                limit.spend(min(sender.chunk_bytes, sender.size - offset))
            data = outgoing.copy.read(offset, sender.chunk_bytes)
            chunk = SnapshotChunk(sender.transfer_id, outgoing.epoch, outgoing.slot, sender.size, offset, data)
            self.group.send(peer, self.group.group, chunk)

    def _on_ack(self, peer: int, message: ChunkAck) -> None:
        outgoing = self._outgoing.get(peer)
        if outgoing is None:
            return
        outgoing.sender.on_ack(message)
        if outgoing.sender.is_done:
            self._outgoing.pop(peer).copy.close()
            self._cooldown_until[peer] = self.group.now + COOLDOWN_TICKS
            self._requests.pop(peer, None)
        else:
            self._send_due(peer, outgoing)

    def close(self) -> None:
        """Discards all copies in transit, because the replica is shutting down."""
        for outgoing in self._outgoing.values():
            outgoing.copy.close()
        self._outgoing.clear()
        if self._incoming is not None and not self._is_sealing:
            self._incoming.discard()

    # -- the lagging replica's side

    def receive(self, sender: int, message: Any) -> None:
        if isinstance(message, ChunkAck):
            self._on_ack(sender, message)
        elif isinstance(message, SnapshotRequest):
            self._requests[sender] = (message.slot, self.group.now)
        elif self._is_useful(message.slot):
            try:
                self._on_chunk(sender, message)
            except OSError as error:  # out of disk space or descriptors; the sender starts over after a timeout
                self._drop_incoming(error)
        else:
            # Acknowledging the whole size ends a transfer that this replica does not need.
            self._acknowledge(sender, message.transfer_id, message.size)

    def _is_useful(self, slot: int) -> bool:
        """Returns whether this replica should install a store that has applied `slot`.

        It must not lead, the store must be ahead of its own, and no gap may remain between the store and the start of
        its log.
        """
        group = self.group
        return not group.log.is_leader and slot > group.delivered_slot and slot >= group.log.first_slot - 1

    def _on_chunk(self, sender: int, message: SnapshotChunk) -> None:
        """Writes and acknowledges a chunk. The first chunk of a newer transfer replaces the running one."""
        receiver = self._receiver
        if receiver is None or not receiver.matches(sender, message):
            if self._is_sealing or (receiver is not None and receiver.is_newer_than(message)):
                return
            if message.offset:  # this replica lacks the beginning, so the sender must start over
                self._acknowledge(sender, message.transfer_id, NOT_STARTED)
                return
            receiver = self._start(sender, message)
        assert self._incoming is not None, "a running transfer must have an incoming file"
        if receiver.accept(message):
            self._incoming.write(message.offset, message.data)
        if not receiver.is_complete:
            self._acknowledge(sender, message.transfer_id, receiver.received)
        elif not self._is_sealing:
            self._seal(receiver, self._incoming)

    def _drop_incoming(self, error: OSError) -> None:
        self.group.driver.log.error("a copy of %s could not be saved: %s", self.group.group, error)
        if self._incoming is not None:
            self._incoming.discard()
        self._receiver = self._incoming = None

    def _start(self, sender: int, message: SnapshotChunk) -> SnapshotReceiver:
        if self._incoming is not None:
            self._incoming.discard()
        self._incoming = self.stores.incoming(self.group.group)
        self._receiver = SnapshotReceiver(sender, message)
        return self._receiver

    def _seal(self, receiver: SnapshotReceiver, incoming: IncomingSnapshot) -> None:
        """Makes the complete copy durable in a thread, installs it if it is still useful, and acknowledges its end."""
        self._is_sealing = True

        def sealed(_: Any, error: BaseException | None) -> None:
            self._is_sealing = False
            self._receiver = self._incoming = None
            group = self.group
            if error is not None:
                group.driver.log.error("a copy of %s could not be saved: %s", group.group, error)
            if error is not None or group.stopped or not self._is_useful(receiver.slot):
                incoming.discard()
            else:
                self.install(incoming, receiver.epoch)
            self._acknowledge(receiver.sender, receiver.transfer_id, receiver.size)

        self.group.in_thread(incoming.seal, sealed)

    def install(self, incoming: NewStore, epoch: int) -> None:
        """Replaces the replica's store by one from the leader of `epoch`, or from a split (with `epoch` 0)."""
        try:
            self._swap_store(incoming.install(), epoch)
        except ReplicaStopped as error:  # the copy was damaged on its way to the disk, and is already the group's store
            self.group.fail(error)
        except (StoreBlocked, OSError) as error:  # the leader will send another copy
            self.group.driver.log.error("a copy of %s could not be installed: %s", self.group.group, error)
            incoming.discard()

    def _swap_store(self, store: Store, epoch: int) -> None:
        group = self.group
        old = self.group.store
        group.replace(store, epoch)
        self.installed += 1
        group.driver.log.info("%s: took over a store at slot %d", group.group, store.applied)
        group.in_thread(lambda: self.stores.retire(group.group, old), lambda _, error: None)

    def _acknowledge(self, sender: int, transfer_id: int, offset: int) -> None:
        self.group.send(sender, self.group.group, ChunkAck(transfer_id, offset))
