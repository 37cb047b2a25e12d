"""Runs a few Raft replicas in one process, with a network and disks that the test controls.

Nothing happens until the test ticks, drains, syncs or delivers. Every message and record is encoded and decoded.

`Invariants` checks every step of every test (docs/architecture/overview.md#invariants).
The checker watches a `Cluster` from outside, so it knows all delivered entries, all past leaders and all disks.
"""

from __future__ import annotations

import random
from collections import deque
from typing import Any

import msgspec

from nodes.core.entry import Entry
from nodes.core.membership import initial_configuration
from nodes.core.raft.messages import (
    Appended,
    Compacted,
    HardState,
    HeartbeatReply,
    LogSuffix,
    Message,
    Record,
    RequestVote,
    Vote,
)
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import START, LogEffects, LogPosition, Timing


class Disk:
    """Holds a node's durable records, and a simple reference model of the log that they describe."""

    def __init__(self) -> None:
        self.records: list[Any] = []
        self.term = 0
        self.vote = 0
        self.log: list[Entry] = []

    def write(self, records: list[Any]) -> None:
        for record in records:
            self.records.append(record)
            if isinstance(record, HardState):
                assert record.term >= self.term, "a journal's terms never fall"
                assert record.term > self.term or self.vote in (0, record.vote), "a node votes only once in a term"
                self.term = record.term
                self.vote = record.vote
            elif isinstance(record, Compacted):
                del self.log[record.slot if record.emptied else len(self.log) :]
            else:
                assert isinstance(record, LogSuffix)
                self.log = [*self.log[: record.entries[0].slot - 1], *record.entries]
                assert [entry.slot for entry in self.log] == list(range(1, len(self.log) + 1))

    def install_snapshot(self, store: list[Entry]) -> None:
        """Treats the entries of an installed store as durable, in place of any conflicting ones."""
        follows = self.log[: len(store)] == store
        self.log = self.log if follows else [*store, *self.log[len(store) :]]


class Invariants:
    """Checks one history."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.chosen: list[Entry] = []  # These entries were delivered on some node, in slot order.
        self.leaders: dict[int, int] = {}  # term -> node
        self.terms: dict[int, int] = {}  # node -> highest term seen there since it was built
        self.commits: dict[int, int] = {}
        self.has_injected_messages = False  # This is set once the test has injected a handmade message.
        self.max_commit_index = 0  # This is the highest commit index that any node ever had.
        self.read_indexes: dict[int, int] = {}  # token -> known_chosen when it was asked for

    def on_restart(self, node: Node) -> None:
        assert node.replica.epoch >= node.disk.term, "a restart keeps the term"
        self.terms[node.name] = node.disk.term
        self.commits[node.name] = node.stored

    def on_step(self, node: Node) -> None:
        """Checks a node after any event."""
        replica = node.replica
        assert replica.epoch >= self.terms.get(node.name, 0), "terms rise"
        assert replica.chosen_slot >= self.commits.get(node.name, 0), "the commit index rises"
        assert replica.chosen_slot <= replica.last_slot
        self.terms[node.name] = replica.epoch
        self.commits[node.name] = replica.chosen_slot
        self.max_commit_index = max(self.max_commit_index, replica.chosen_slot)
        if replica.is_leader and replica.epoch not in self.leaders:
            self._on_new_leader(node)
        if replica.is_leader:
            assert self.leaders[replica.epoch] == node.name, "a term has one leader"

    def _on_new_leader(self, node: Node) -> None:
        self.leaders[node.replica.epoch] = node.name
        log = node.replica.log
        assert log.last_slot >= len(self.chosen), "a leader has every chosen entry"
        retained = self.chosen[log.first_slot - 1 :]
        assert log.between(log.first_slot, len(self.chosen)) == retained, "a leader has every chosen entry"

    def on_delivered(self, node: Node, entries: list[Entry]) -> None:
        for entry in entries:
            assert entry.slot == len(node.delivered) + 1, "entries come in slot order without gaps"
            assert node.disk.log[entry.slot - 1] == entry, "a delivered entry is durable here"
            if entry.slot <= len(self.chosen):
                assert self.chosen[entry.slot - 1] == entry, "no two replicas deliver different entries at a slot"
            else:
                assert not self.chosen or self.chosen[-1].epoch <= entry.epoch, "no older epoch after a newer one"
                self._check_majority(entry)
                self.chosen.append(entry)
            node.delivered.append(entry)

    def _check_majority(self, entry: Entry) -> None:
        holders = [peer for peer in self.cluster.nodes.values() if entry in peer.disk.log]
        is_on_majority = len(holders) * 2 > len(self.cluster.nodes)
        assert is_on_majority or self.has_injected_messages, "a chosen entry is durable on a majority"

    def on_read_request(self, token: int) -> None:
        self.read_indexes[token] = self.max_commit_index

    def on_read(self, node: Node, token: int, confirmed: bool) -> None:
        read_index = self.read_indexes.pop(token)
        if confirmed:
            assert len(node.delivered) >= read_index, (
                "a confirmed read sees all that was chosen before it was asked for"
            )

    def on_sent(self, node: Node, to: int, message: Any) -> None:
        """Checks that everything that a message promises is on disk before it is sent."""
        disk = node.disk
        match message:
            case Vote(term, True):
                assert disk.term > term or (disk.term, disk.vote) == (term, to), "a vote is durable before it is sent"
            case RequestVote(term):
                assert disk.term > term or (disk.term, disk.vote) == (term, node.name), "the self-vote is durable first"
            case Appended(term, slot) if disk.term == term and node.replica.epoch == term:
                assert len(disk.log) >= slot, "an acknowledged entry is durable"
            case Appended(term) | HeartbeatReply(term):
                assert disk.term >= term, "a term is durable before a node answers in it"


_message_decoder = msgspec.msgpack.Decoder(Message)
_record_decoder = msgspec.msgpack.Decoder(Record)
_encoder = msgspec.msgpack.Encoder()

Link = tuple[int, int]


class Batch:
    """Holds the unsynced records of one drain, and the promises that wait for them."""

    def __init__(self, effects: LogEffects) -> None:
        self.write_seq = effects.write_seq
        self.records = [_record_decoder.decode(_encoder.encode(record)) for record in effects.records]
        self.sends_after_sync = effects.sends_after_sync


class Node:
    """Holds one process's replica, disk, unsynced batches and delivered entries."""

    def __init__(self, name: int, replica: RaftReplica) -> None:
        self.name = name
        self.replica = replica
        self.disk = Disk()
        self.unsynced: deque[Batch] = deque()
        self.delivered: list[Entry] = []
        self.stored = 0  # This many delivered entries are durable in the store.
        self.requested_reads: list[int] = []  # These read tokens were requested since the last start.
        self.reads: list[tuple[int, bool]] = []
        self.is_up = True


class Cluster:
    """The nodes 1..n form one group."""

    def __init__(self, size: int, timing: Timing | None = None, seed: int = 1, preferred: int = 0) -> None:
        self.timing = timing or Timing()
        self.random = random.Random(seed)
        self.members = tuple(range(1, size + 1))
        self.links: dict[Link, deque[bytes]] = {}
        self.cut: dict[Link, bool] = {}
        self.invariants = Invariants(self)
        self.clocks = dict.fromkeys(self.members, 0)
        self.nodes = {name: Node(name, self._build(name, [], name == preferred)) for name in self.members}

    def _build(
        self, name: int, records: list[Any], preferred: bool = False, applied: LogPosition = START
    ) -> RaftReplica:
        rng = random.Random(self.random.getrandbits(32))
        return RaftReplica(name, initial_configuration(*self.members), records, rng, self.timing, preferred, applied)

    # -- single steps
    def tick(self, name: int) -> None:
        self.clocks[name] += 50
        node = self.nodes[name]
        if node.is_up:
            node.replica.tick(self.clocks[name])
            self.invariants.on_step(node)

    def drain(self, name: int) -> LogEffects:
        node = self.nodes[name]
        needs_drain = node.replica.needs_drain()
        effects = node.replica.drain()
        has_effects = effects.records or effects.sends or effects.sends_after_sync or effects.entries or effects.reads
        assert needs_drain or not has_effects, "needs_drain must predict whether drain returns effects"
        assert not node.replica.needs_drain(), "one drain must return all effects"
        assert bool(effects.write_seq) == bool(effects.records)
        self._send(node, effects.sends)
        if effects.write_seq:
            node.unsynced.append(Batch(effects))
        else:
            self._send(node, effects.sends_after_sync)
        self.invariants.on_delivered(node, effects.entries)
        for token, confirmed in effects.reads:
            self.invariants.on_read(node, token, confirmed)
        node.reads += effects.reads
        self.invariants.on_step(node)
        return effects

    def sync(self, name: int, batches: int = 1 << 30) -> bool:
        """Syncs the node's next batches together, and returns whether there were any."""
        node = self.nodes[name]
        done = [node.unsynced.popleft() for _ in range(min(batches, len(node.unsynced)))]
        for batch in done:
            node.disk.write(batch.records)
        for batch in done:
            self._send(node, batch.sends_after_sync)
        if done:
            node.replica.on_durable(done[-1].write_seq)
            self.invariants.on_step(node)
        return bool(done)

    def deliver(self, sender: int, receiver: int, position: int = 0, keep: bool = False) -> Any:
        """Delivers and returns the message at `position` of a link. With `keep`, a duplicate stays queued."""
        link = self.links[sender, receiver]
        frame = link[position]
        if not keep:
            del link[position]
        message = _message_decoder.decode(frame)
        self.inject(sender, receiver, message)
        return message

    def inject(self, sender: int, receiver: int, message: Any) -> None:
        """Delivers a message that need not come from a link."""
        node = self.nodes[receiver]
        if node.is_up:
            node.replica.receive(sender, message)
            self.invariants.on_step(node)

    def _send(self, node: Node, messages: list[tuple[int, Any]]) -> None:
        for to, message in messages:
            self.invariants.on_sent(node, to, message)
            if not self.cut.get((node.name, to)):
                self.links.setdefault((node.name, to), deque()).append(_encoder.encode(message))

    def crash(self, name: int, survives: int = 0) -> None:
        """Loses the unsynced batches, except the first `survives`, which reached the disk unconfirmed."""
        node = self.nodes[name]
        for _ in range(min(survives, len(node.unsynced))):
            node.disk.write(node.unsynced.popleft().records)
        node.unsynced.clear()
        node.is_up = False

    def restart(self, name: int) -> None:
        node = self.nodes[name]
        node.delivered = self.invariants.chosen[: node.stored]
        node.replica = self._build(name, node.disk.records, applied=_position(node.delivered))
        node.requested_reads = []
        node.reads = []
        node.is_up = True
        self.invariants.on_restart(node)

    # -- the store
    def store(self, name: int) -> None:
        """Makes the delivered entries durable in the node's store."""
        self.nodes[name].stored = len(self.nodes[name].delivered)

    def install(self, name: int, slot: int, epoch: int) -> bool:
        """Installs a store up to `slot` from the leader of `epoch`. Returns False if the node does not need it."""
        node = self.nodes[name]
        if slot <= len(node.delivered) or node.replica.is_leader:
            return False
        node.delivered = self.invariants.chosen[:slot]
        node.stored = slot
        node.disk.install_snapshot(node.delivered)
        node.replica.install(_position(node.delivered), epoch)
        self.invariants.on_step(node)
        return True

    # -- requests
    def propose(self, name: int, data: bytes) -> int:
        replica = self.nodes[name].replica
        slot = replica.propose(data, replica.epoch)
        self.invariants.on_step(self.nodes[name])
        return slot

    def read_index(self, name: int, token: int) -> None:
        self.invariants.on_read_request(token)
        self.nodes[name].requested_reads.append(token)
        self.nodes[name].replica.read_index(token)

    # -- sequences of steps
    def pending(self) -> list[Link]:
        """Returns the links that have messages, in a fixed order."""
        return sorted(link for link, messages in self.links.items() if messages)

    def drain_and_sync(self, names: list[int]) -> bool:
        """Drains and syncs these nodes, and returns whether any had work."""
        busy = False
        for name in names:
            node = self.nodes[name]
            if node.is_up and node.replica.needs_drain():
                self.drain(name)
                busy = True
            if node.is_up:
                busy |= self.sync(name)
        return busy

    def settle(self, only: list[int] | None = None) -> list[tuple[int, int, Any]]:
        """Drains, syncs and delivers until the nodes (or `only` these) are idle. Returns the delivered messages."""
        names = only or list(self.members)
        delivered: list[tuple[int, int, Any]] = []
        for _ in range(10_000):
            busy = self.drain_and_sync(names)
            for link in self.pending():
                if link[0] in names and link[1] in names:
                    busy = True
                    delivered.append((*link, self.deliver(*link)))
            if not busy:
                return delivered
        raise AssertionError("the cluster does not become idle")

    def run(self, ticks: int) -> None:
        """Ticks all nodes. Network and disks are instant and reliable, except for cut links."""
        for _ in range(ticks):
            for name in self.members:
                self.tick(name)
            self.settle()

    def leader(self) -> Node | None:
        """Returns the running leader with the highest term, if there is one."""
        leaders = [node for node in self.nodes.values() if node.is_up and node.replica.is_leader]
        return max(leaders, key=lambda node: node.replica.epoch, default=None)


def _position(entries: list[Entry]) -> LogPosition:
    return LogPosition(len(entries), entries[-1].epoch) if entries else START
