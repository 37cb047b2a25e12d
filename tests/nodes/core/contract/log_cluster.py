"""Runs a group of `ReplicatedLog` replicas in one process, with a queue as network and lists as disks and stores.

It carries out effects in the driver's order (sync, send, apply, answer). At every drain it checks agreement, gapless
order, the epoch rule, rising epochs, and that promises follow their records. Messages and records are encoded and
decoded. All randomness comes from the caller's seed.
"""

from __future__ import annotations

import importlib
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from nodes.core.entry import Entry
from nodes.core.membership import (
    CONFIG_CHANGE_PREFIX,
    Configuration,
    ReplicaAdded,
    decode_members,
    initial_configuration,
)
from nodes.core.replicated_log import TICK_MS, LogEffects, LogPosition, ReplicatedLog, Timing

NODES = (1, 2, 3)


class Envelope(msgspec.Struct):
    sender: int
    to: int
    message: Any


class Snapshot(NamedTuple):
    """Holds a store copy in transit, and the epoch in which its sender led."""

    applied: list[Entry]
    position: LogPosition
    epoch: int
    config: Configuration | None


class Member:
    """Holds one node's log (None while it is down), its disk, and the entries and reads that it has delivered."""

    def __init__(self, node: int) -> None:
        self.node = node
        self.core: ReplicatedLog | None = None
        self.journal: list[Any] = []  # durable records
        self.unsynced: list[tuple[int, list[Any], list[tuple[int, Any]]]] = []  # (write_seq, records, promises)
        self.is_disk_stalled = False
        self.applied: list[Entry] = []  # the contents of the store
        self.stored = 0  # the number of applied entries that are durable
        self.reads: list[tuple[int, bool]] = []
        self.drains: list[LogEffects] = []
        self.epoch = 0  # the highest epoch since the last start
        self.durable_epoch = 0  # the last epoch seen while all records were durable; a restart must keep it
        self.clock_ms = 0

    @property
    def newest_epoch(self) -> int:
        """Returns the newest epoch among the applied entries."""
        return max((entry.epoch for entry in self.applied), default=0)

    @property
    def config(self) -> Configuration | None:
        """Returns the members according to the store."""
        changes = [entry for entry in self.applied if entry.data.startswith(CONFIG_CHANGE_PREFIX)]
        return Configuration(changes[-1].slot, decode_members(changes[-1].data)) if changes else None

    @property
    def position(self) -> LogPosition:
        return LogPosition(len(self.applied), self.newest_epoch)

    @property
    def data(self) -> list[bytes]:
        """Returns the data of the applied entries, without no-ops."""
        return [entry.data for entry in self.applied if entry.data]


class LogCluster:
    """`preferred` names the preferred leader, if any. Time passes only by explicit ticks, and messages wait in
    `queue`."""

    def __init__(
        self,
        core: type[ReplicatedLog],
        nodes: tuple[int, ...] = NODES,
        seed: int = 0,
        timing: Timing | None = None,
        preferred: int | None = 1,
        started: bool = True,
        spares: tuple[int, ...] = (),
    ) -> None:
        """`spares` hold no replica before they `join`."""
        self.initial_nodes = nodes
        nodes = nodes + spares
        self.core_class = core
        self.nodes = nodes
        self.rng = random.Random(seed)
        self.timing = timing or Timing()
        self.preferred = preferred
        self.queue: list[Envelope] = []
        self.cut: set[tuple[int, int]] = set()  # directed pairs
        self.effects_hook: Callable[[int, LogEffects], None] | None = None
        self.chosen: dict[int, Entry] = {}  # the entry that was first applied at each slot
        self._requested_at: dict[tuple[int, int], int] = {}  # (node, token) -> slots applied anywhere when it was asked
        self.members = {node: Member(node) for node in nodes}
        messages = importlib.import_module(core.__module__.rpartition(".")[0] + ".messages")
        self._messages = msgspec.msgpack.Decoder(messages.Message)
        self._records = msgspec.msgpack.Decoder(messages.Record)
        for node in self.initial_nodes if started else ():
            self.start(node)

    # -- starting and crashing
    def start(self, node: int) -> None:
        member = self.members[node]
        rng = random.Random(self.rng.getrandbits(64))
        records = [self._records.decode(record) for record in member.journal]
        member.stored = len(member.applied)  # startup syncs the entries that survived
        preferred = node == self.preferred
        config = member.config or initial_configuration(*self.initial_nodes)
        member.core = self.core_class(node, config, records, rng, self.timing, preferred, member.position)
        member.epoch = 0
        member.unsynced = []
        self.pump(node)

    def crash(self, node: int, *, noticed: bool = False, survives: int = 0) -> None:
        """Loses all state that is not durable, except `survives` applied entries in the store. Sent messages may still
        arrive. With `noticed`, the other nodes see their connections break."""
        member = self.members[node]
        member.core = None
        member.unsynced = []
        del member.applied[member.stored + survives :]
        if noticed:
            for other in self.up():
                self[other].on_peer_lost(node)
                self.pump(other)

    def restart(self, node: int) -> None:
        self.crash(node)
        self.start(node)

    def lose_store(self, node: int) -> None:
        """Restarts the node with its journal and an empty store."""
        self.crash(node)
        self.members[node].applied = []
        self.members[node].stored = 0
        self.start(node)

    def join_record(self, leader: int) -> ReplicaAdded | None:
        """Returns the members that this leader would announce, or None if it does not serve or is not settled."""
        config = self.members[leader].config
        core = self[leader]
        is_announced = self.serving(leader) and core.configuration == config and core.is_config_stable
        return ReplicaAdded(*config) if config is not None and is_announced else None

    def join(self, node: int, joined: ReplicaAdded) -> None:
        """Starts an empty replica from an invitation, and from the node's tombstone if it has one."""
        self.members[node].journal.insert(0, msgspec.msgpack.encode(joined))
        self.start(node)

    def leave(self, node: int, announced: LogPosition) -> bool:
        """Replaces the node's replica by its tombstone, unless the announcement is too old for that."""
        tombstone = self[node].tombstone(announced)
        if tombstone is None:
            return False
        self.crash(node)
        member = self.members[node]
        member.journal = list(map(msgspec.msgpack.encode, tombstone))
        member.applied = []
        member.stored = 0
        return True

    def up(self) -> list[int]:
        return [node for node in self.nodes if self.members[node].core is not None]

    def __getitem__(self, node: int) -> ReplicatedLog:
        core = self.members[node].core
        assert core is not None, f"n{node} is down"
        return core

    # -- the network
    def partition(self, *sides: tuple[int, ...]) -> None:
        """Lets only nodes on the same side reach each other. A node on no side is isolated."""
        side_of = {node: index for index, side in enumerate(sides) for node in side}
        self.cut = {
            (a, b) for a in self.nodes for b in self.nodes if a != b and side_of.get(a, -a) != side_of.get(b, -b)
        }

    def heal(self) -> None:
        self.cut = set()

    def deliver(self, index: int = 0) -> None:
        """Delivers one queued message, or drops it if its link is cut or its receiver is down."""
        envelope = self.queue.pop(index)
        if (envelope.sender, envelope.to) in self.cut or self.members[envelope.to].core is None:
            return
        self[envelope.to].receive(envelope.sender, envelope.message)
        self.pump(envelope.to)

    def deliver_all(self, limit: int = 20_000) -> None:
        for _ in range(limit):
            if not self.queue:
                return
            self.deliver()
        raise AssertionError("the messages never end")

    # -- disk
    def stall_disk(self, node: int) -> None:
        self.members[node].is_disk_stalled = True

    def release_disk(self, node: int) -> None:
        self.members[node].is_disk_stalled = False
        self.sync(node)

    def sync(self, node: int, count: int | None = None) -> None:
        """Makes the node's oldest `count` drains durable, or all of them."""
        member = self.members[node]
        for _ in range(len(member.unsynced) if count is None else count):
            write_seq, records, sends_after_sync = member.unsynced.pop(0)
            member.journal.extend(records)
            self[node].on_durable(write_seq)
            self._post(node, sends_after_sync)
        self.pump(node)

    # -- the store
    def store(self, node: int) -> None:
        """Makes all applied entries durable."""
        self.members[node].stored = len(self.members[node].applied)

    def compact(self, node: int, slot: int) -> None:
        assert slot <= self.members[node].stored, "the store must be durable first"
        self[node].compact(slot)
        self.pump(node)

    def drop_journal(self, node: int, *, entries: bool = True) -> None:
        """Replaces the node's journal with its `state_records`."""
        member = self.members[node]
        assert not member.unsynced, "all records must be durable first"
        member.journal = [msgspec.msgpack.encode(record) for record in self[node].state_records(entries)]

    def copy(self, node: int) -> Snapshot:
        member = self.members[node]
        return Snapshot(list(member.applied), member.position, self[node].epoch, member.config)

    def install(self, node: int, snapshot: Snapshot) -> bool:
        """Installs the copy if it is newer, leaves no gap before the log, and the node does not lead."""
        member = self.members[node]
        if member.core is None or member.core.is_leader or snapshot.position.slot <= len(member.applied):
            return False
        if snapshot.position.slot < member.core.first_slot - 1:
            return False
        member.applied = list(snapshot.applied)
        member.stored = snapshot.position.slot
        member.core.install(snapshot.position, snapshot.epoch, snapshot.config)
        self.pump(node)
        return True

    def send_snapshots(self) -> None:
        for node in self.leaders():
            without_store = [peer for peer in self.up() if self[peer].needs_snapshot]
            for peer in (*self[node].lagging_peers(), *without_store):
                if (node, peer) not in self.cut and self.members[peer].core is not None:
                    self.install(peer, self.copy(node))

    # -- time
    def tick(self, node: int) -> None:
        member = self.members[node]
        member.clock_ms += TICK_MS
        self[node].tick(member.clock_ms)
        self.pump(node)

    def run(self, ticks: int = 1) -> None:
        """Ticks every running node, and delivers all messages after each tick."""
        for _ in range(ticks):
            for node in self.up():
                self.tick(node)
            self.deliver_all()
            self.send_snapshots()

    def run_until(self, condition: Callable[[], bool], limit: int = 200) -> int:
        """Runs until the condition holds, and returns the number of ticks. Fails after `limit` ticks."""
        for ticks in range(limit):
            if condition():
                return ticks
            self.run()
        raise AssertionError(f"did not happen within {limit} ticks")

    # -- requests
    def leaders(self) -> list[int]:
        return [node for node in self.up() if self[node].is_leader]

    def serving(self, node: int) -> bool:
        """Returns whether the node leads and has applied an entry of its own epoch."""
        core = self.members[node].core
        applied = self.members[node].applied
        return core is not None and core.is_leader and any(entry.epoch == core.epoch for entry in applied[-200:])

    def all_applied(self, data: list[bytes]) -> bool:
        return all(self.members[node].data == data for node in self.up())

    def elect(self, limit: int = 200) -> int:
        """Runs until a node serves, and returns the serving node with the newest epoch."""
        self.run_until(lambda: any(self.serving(node) for node in self.up()), limit)
        return max((self[node].epoch, node) for node in self.up() if self.serving(node))[1]

    def propose(self, node: int, data: bytes) -> int:
        slot = self[node].propose(data, self[node].epoch)
        self.pump(node)
        return slot

    def propose_many(self, node: int, entries: list[bytes]) -> None:
        """Proposes all entries between the same two drains."""
        for data in entries:
            self[node].propose(data, self[node].epoch)
        self.pump(node)

    def read_index(self, node: int, *tokens: int, is_read: bool = True) -> None:
        """Requests all tokens between the same two drains."""
        for token in tokens:
            self._requested_at[node, token] = len(self.chosen) if is_read else 0
            self[node].read_index(token, is_read)
        self.pump(node)

    # -- the driver's part
    def pump(self, node: int) -> None:
        """Drains the node and carries out the effects, until none are left."""
        member = self.members[node]
        for _ in range(10_000):
            if not self[node].needs_drain():
                break
            effects = self[node].drain()
            assert not self[node].needs_drain(), "one drain must return all effects"
            self._perform(member, effects)
        else:
            raise AssertionError("the drains never end")
        self._check_core(member, self[node])

    def _perform(self, member: Member, effects: LogEffects) -> None:
        assert bool(effects.records) == bool(effects.write_seq), "records and write_seq go together"
        if self.effects_hook:
            self.effects_hook(member.node, effects)
        member.drains.append(effects)
        self._apply(member, effects.entries)
        self._complete_reads(member, effects.reads)
        self._post(member.node, effects.sends)
        if effects.write_seq == 0:
            self._post(member.node, effects.sends_after_sync)
            return
        records = [msgspec.msgpack.encode(record) for record in effects.records]
        member.unsynced.append((effects.write_seq, records, effects.sends_after_sync))
        if not member.is_disk_stalled:
            write_seq, records, sends_after_sync = member.unsynced.pop()
            assert not member.unsynced, "a drain was synced before an older one"
            member.journal.extend(records)
            self[member.node].on_durable(write_seq)
            self._post(member.node, sends_after_sync)

    def _post(self, sender: int, messages: list[tuple[int, Any]]) -> None:
        for to, message in messages:
            assert to != sender, "a node sent a message to itself"
            copy = self._messages.decode(msgspec.msgpack.encode(message))
            assert copy == message, "encoding changed a message"
            self.queue.append(Envelope(sender, to, copy))

    # -- invariants
    def _apply(self, member: Member, entries: list[Entry]) -> None:
        for entry in entries:
            assert entry.slot == len(member.applied) + 1, f"n{member.node} applies {entry.slot} out of order"
            chosen = self.chosen.setdefault(entry.slot, entry)
            assert chosen == entry, f"slot {entry.slot}: {chosen} and {entry}"
            assert entry.epoch >= member.newest_epoch or not entry.data, "an older epoch follows a newer one"
            member.applied.append(entry)

    def _complete_reads(self, member: Member, reads: list[tuple[int, bool]]) -> None:
        for token, confirmed in reads:
            read_index = self._requested_at.pop((member.node, token))
            if confirmed and self.serving(member.node):
                assert len(member.applied) >= read_index, f"n{member.node} confirms a read that is stale"
            member.reads.append((token, confirmed))

    def _check_core(self, member: Member, core: ReplicatedLog) -> None:
        assert core.epoch >= max(member.epoch, member.durable_epoch), f"the epoch of n{member.node} fell"
        member.epoch = core.epoch
        if not member.unsynced:
            member.durable_epoch = core.epoch
        assert core.chosen_slot <= core.last_slot, "the chosen slot is beyond the log"
        assert core.chosen_slot >= len(member.applied), "an entry was applied before it was chosen"
        if core.is_leader:
            assert not core.needs_snapshot, "a leader must have its store"
            assert core.leader == member.node, "a leader names itself"
