"""The driver carries out the effects of a node's state machines, always in this order:

    make durable → send → apply → answer                                    (docs/architecture/7-node.md)

Each turn of the event loop makes one journal submission for all groups, and one frame for each peer. The driver is
synchronous and has no sockets. The node (nodes/runtime/node.py) or the simulator supplies network and journal.

*Invariants*: a promise is sent only when the records of its drain and all earlier ones are durable. An attempt's id is
sent to the client before any part of the attempt reaches a peer or the journal. A replica that cannot apply an entry
stops, reports why, and is never driven again.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

from nodes.constants import Constants
from nodes.core.engine import Decisions, Engine, Store, Stores
from nodes.core.founding import Founding
from nodes.core.host import GATEWAY
from nodes.core.membership import Joined
from nodes.core.oracle import TimestampDesk, TimestampReply
from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import TICK_MS, LogEffects, NewReplica, Point, Timing
from nodes.core.txn.coordinator import Coordinator
from nodes.core.txn.shard import Shard
from nodes.core.work import Then, Work
from nodes.gateway.catalog import Catalog
from nodes.gateway.gateway import Gateway
from nodes.replicas.building import Builder
from nodes.replicas.clock import Clock
from nodes.replicas.compaction import Compaction
from nodes.replicas.disk_watch import DiskWatch
from nodes.replicas.group import Group
from nodes.replicas.placement import SYSTEM, Placement
from nodes.replicas.router import Router, place
from nodes.reports.activity import CLOCK_SET, Changes, Counts
from nodes.reports.trace import Trace
from nodes.runtime.messages import GATEWAY_CODE, LOG_MESSAGES, Boundary, MembersAre, encode_record
from nodes.runtime.world import JournalWriter, Network, World
from txstore.errors import ReplicaStopped, Unavailable
from txstore.protocol import ids

ORACLE_GROUP = "c1"
REPEAT_TIMESTAMP_TICKS = 6
MAX_ROUNDS = 64


class _Held(NamedTuple):
    """These effects wait until the journal has synced `ticket`."""

    ticket: int
    promises: list[tuple[int, int, Any]]
    marks: list[tuple[Group, int]]
    thens: list[Callable[[], None]]


class Driver:
    """`records` holds the journal's records by group code, and `own_records()` returns the node's own ones."""

    def __init__(
        self,
        node: int,
        founding: Founding,
        boot: int,
        records: dict[int, list[Any]],
        stores: Stores,
        world: World,
        journal: JournalWriter,
        network: Network,
        log: logging.Logger,
        timing: Timing | None = None,
        constants: Constants | None = None,
        own_records: Callable[[], list[bytes]] = list,
        boundaries: Sequence[Boundary] = (),
    ) -> None:
        self.node, self.boot = node, boot
        self.cluster_id = founding.cluster_id
        self.shards, self.replicas = founding.shards, founding.replicas
        self.constants = constants or Constants()
        self.rng = world.rng
        self.now = self.followers_apply_at = 0  # ticks; followers pause after a large entry
        self.world, self.journal, self.network, self.log = world, journal, network, log
        founded = place(len(founding.incarnations), founding.shards, founding.replicas)
        self.coordinators = sum(name[0] == "c" for name in founded)
        self.router = Router(founded)
        self.placement = Placement(self, founded, founding.incarnations)
        self.stores = stores
        self.builder, self._timing = Builder(self), timing or Timing()
        self.desk = TimestampDesk(node, boot)
        self.trace = Trace(node, world.clock_us)
        self.counts: Counts = Counts()
        self.changes = Changes(node, boot, world.steady_ms)
        self.clock = Clock(world, self._on_clock_set)
        self.disk = DiskWatch(self)
        self.groups: dict[int, Group] = {}
        self.touched: dict[Group, None] = {}  # the groups that may need a drain, in order
        self._outgoing: dict[int, list[tuple[int, Any]]] = {}
        self._local: deque[tuple[int, Any]] = deque()
        self._records: list[bytes] = []
        self._promises: list[tuple[int, int, Any]] = []
        self._marks: list[tuple[Group, int]] = []
        self._thens: list[Callable[[], None]] = []
        self._held: deque[_Held] = deque()
        self._is_turn_due = False
        self.catalog = Catalog()
        for name in self.placement.held(records):
            self.builder.build(name, records.get(ids.group_code(name), []))
        self.gateway = Gateway(self, self.catalog)
        self.compaction = Compaction(self, own_records, list(boundaries))

    @property
    def is_ready(self) -> bool:
        """Returns whether the node can serve requests. A joining node has no catalog until it has a replica of `s0`."""
        system = self.groups.get(ids.group_code(SYSTEM))
        is_founder = self.node in self.placement.founded[SYSTEM]
        return system is not None and (is_founder or system.applied_slot > 0) and not system.log.lacks_store

    @property
    def is_upgraded(self) -> bool:
        return self.network.is_upgraded

    def add_replica(self, name: str, store: Store, records: list[Any], damage: str) -> None:
        """Starts a replica from its store and its journal records. `damage` says why it has lost its last store."""
        core: NewReplica = PaxosReplica if name[0] == "c" else RaftReplica
        known = self.placement.configuration_of(name, store, records)
        eager = known.members.voters[0] == self.node
        log = core(self.node, known, records, self.rng, self._timing, eager, Point(store.applied, store.epoch))
        for _ in range(self.now % self._timing.heartbeat):
            log.tick(self.clock.shown_ms)  # all replicas of a node send their heartbeats in the same tick
        group = Group(self, name, ids.group_code(name), known, log=log, store=store, stores=self.stores, damage=damage)
        self.placement.know(name, known)
        self.build_machine(group)
        self.groups[group.code] = group
        self.touched[group] = None
        self.router.add_local(name, lambda: log.leader or 0)

    def join(self, code: int, joined: Joined) -> None:
        """Starts an empty replica of a group that has added this node. `joined` is already in the journal."""
        name = ids.group_name(code)
        self.stores.drop(name, None)
        self.builder.build(name, [joined])
        self.log.info("%s: this node has started a replica", name)

    def remove_replica(self, code: int) -> None:
        self.router.remove_local(self.groups.pop(code).group)

    def build_machine(self, group: Group) -> None:
        """Builds the group's state machine from its store."""
        if group.group[0] == "c":
            group.machine = Coordinator(cast(Decisions, group.store), group, group.group == ORACLE_GROUP)
            return
        engine = cast(Engine, group.store)
        group.machine = Shard(engine, group)
        if group.group == SYSTEM and not group.log.lacks_store:  # without a store, the old catalog stays in use
            self.catalog.read_from(engine)

    # -- services for the gateway (`Surroundings`) and the groups

    def send(self, node: int, target: str, message: Any) -> None:
        self._send(node, GATEWAY_CODE if target == GATEWAY else ids.group_code(target), message)

    def _send(self, node: int, code: int, message: Any) -> None:
        if node == self.node:
            self._local.append((code, message))
            self.wake()
        elif node in self._outgoing:
            self._outgoing[node].append((code, message))
        else:
            self._outgoing[node] = [(code, message)]
            self.wake()

    def to_leader(self, group: str, message: Any) -> int:
        leader = self.router.leader_of(group)
        if leader:
            self._send(leader, ids.group_code(group), message)
        return leader

    def leader_of(self, group: str) -> int:
        return self.router.leader_of(group)

    def members_of(self, group: str) -> tuple[int, ...]:
        return self.router.members.get(group, ())

    def is_connected(self, node: int) -> bool:
        return node == self.node or self.network.is_connected(node)

    def applied_slot(self, group: str) -> int:
        here = self.groups.get(ids.group_code(group))
        return -1 if here is None or here.why_stopped else here.applied_slot

    def silence_of(self, group: str) -> str:
        return self.router.silence_of(group, self.node, self.network.is_connected)

    def on_hint(self, group: str, refused_by: int, leader: int) -> None:
        self.router.on_hint(group, refused_by, leader)

    def clock_ms(self) -> int:
        return self.world.clock_ms()

    def note(self, step: str, txn: bytes, group: str, detail: Any = None) -> None:
        self.trace.note_at_gateway(step, txn, group, detail)

    def timestamp(self, then: Callable[[int], None]) -> None:
        self.desk.ask(then)
        self.wake()

    def read(self, job: Callable[[], Any], then: Callable[[Any, BaseException | None], None]) -> None:
        def answered(result: Any, error: BaseException | None) -> None:
            then(result, error)
            self.wake()

        self.world.in_thread(job, answered)

    def work(self, work: Work, user: int, deadline: int, then: Then) -> Callable[[], None]:
        system = self.groups.get(ids.group_code(SYSTEM))
        if system is None or system.why_stopped:
            why = "it has no replica" if system is None else system.why_stopped  # as when it joins or leaves
            words = f"n{self.node} cannot work on this now ({SYSTEM}: {why}); nothing happened"
            self.world.call_soon(lambda: then(None, Unavailable(words)))
            return lambda: None
        return system.work(work, user, max(1, deadline - self.now) * TICK_MS, then)

    # -- events

    def receive(self, peer: int, items: list[tuple[int, Any]]) -> None:
        for code, message in items:
            self._deliver(peer, code, message)
        self.wake()

    def on_durable(self, ticket: int) -> None:
        """Releases the effects that waited for the journal to sync `ticket`."""
        while self._held and self._held[0].ticket <= ticket:
            held = self._held.popleft()
            for node, code, message in held.promises:
                self._send(node, code, message)
            for group, mark in held.marks:
                if not group.stopped:
                    group.on_durable(mark)
            for then in held.thens:
                then()
        self.wake()

    def on_peer_lost(self, peer: int) -> None:
        self.router.on_peer_lost(peer)
        for group in self.groups.values():
            if not group.stopped:
                group.on_peer_lost(peer)
        self.wake()

    def tick(self) -> None:
        self.now += 1
        clock_ms = self.clock.read_ms()
        self.counts.roll(self.world.steady_ms())
        for group in self.groups.values():
            if not group.stopped:
                try:
                    group.tick(clock_ms)
                except ReplicaStopped as error:
                    group.fail(error)
        for request in self.desk.repeat(self.now, REPEAT_TIMESTAMP_TICKS):
            self.to_leader(ORACLE_GROUP, request)
        self.gateway.tick()
        self.placement.tick()
        self.compaction.tick()
        self.builder.tick()
        self.wake()

    def _on_clock_set(self, by_ms: int) -> None:
        self.log.warning("the clock of n%d was set by %+.1f s", self.node, by_ms / 1_000)
        self.changes.note(CLOCK_SET, self.node, words=f"by {by_ms / 1_000:+,.1f} s")

    def keep(self, record: bytes, then: Callable[[], None] | None = None) -> None:
        """Journals a record in the next turn, and calls `then` once it is durable."""
        self._records.append(record)
        if then is not None:
            self._thens.append(then)
        self.wake()

    def hand_over(self) -> None:
        """Hands over all leaderships, for example before a planned shutdown."""
        for group in self.groups.values():
            group.hand_over()
        self.wake()

    # -- a turn

    def wake(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            self.world.call_soon(self.turn)

    def turn(self) -> None:
        """Delivers local messages and drains the logs until nothing is left. Then sends frames and submits records."""
        self._is_turn_due = True  # this turn also handles the work that arises during it
        rounds = 0
        while rounds < MAX_ROUNDS and (self._deliver_local() or self._flush_desk() or self._drain_groups()):
            rounds += 1
        self.network.flush()  # a client gets its attempt's id before any of the attempt is written or sent
        if rounds < MAX_ROUNDS and (states := self.compaction.records()):
            self._records += states
            self._thens.append(self.compaction.on_durable)
        self._send_all()
        self._submit()  # comes last, because the journal's thread would compete with this one
        self._is_turn_due = False
        if rounds == MAX_ROUNDS:
            self.wake()  # a long chain of local messages must not monopolize the event loop

    def _deliver_local(self) -> bool:
        if not self._local:
            return False
        while self._local:
            code, message = self._local.popleft()
            self._deliver(self.node, code, message)
        return True

    def _deliver(self, sender: int, code: int, message: Any) -> None:
        if code == GATEWAY_CODE:
            if type(message) is TimestampReply:
                self.desk.on_reply(message)
            else:
                self.gateway.receive(sender, message)
            return
        if type(message) is MembersAre:
            self.placement.on_members_are(code, message)
            return
        group = self.groups.get(code)
        if group is None or group.stopped:
            return
        if type(message) in LOG_MESSAGES:
            group.receive_log(sender, message)
            return
        try:
            group.receive(sender, message)
        except ReplicaStopped as error:
            group.fail(error)

    def _flush_desk(self) -> bool:
        if not self.desk.is_gathering:
            return False
        request = self.desk.flush(self.now)
        assert request is not None, "a desk with callers must produce a request"
        self.to_leader(ORACLE_GROUP, request)
        return True

    def _drain_groups(self) -> bool:
        """Drains each touched group once. If the effects give its log more to do, the group is touched again."""
        touched, self.touched = self.touched, {}
        is_busy = False
        for group in touched:
            if not group.stopped and group.needs_drain():
                is_busy = True
                self._carry_out(group, group.log.drain())
        return is_busy

    def _carry_out(self, group: Group, effects: LogEffects) -> None:
        code = group.code
        for record in effects.records:
            self._records.append(encode_record((code, record)))
        if effects.mark:
            self._marks.append((group, effects.mark))
        for node, message in effects.sends:
            self._send(node, code, message)
        for node, message in effects.promises:
            if effects.mark:
                self._promises.append((node, code, message))
            else:
                self._send(node, code, message)  # the log itself holds back promises that need an earlier mark
        try:
            group.carry_out(effects)
        except ReplicaStopped as error:
            group.fail(error)
        if group.group == "s0" and effects.entries:
            self.catalog.refresh()

    def _submit(self) -> None:
        if self._records:
            self.journal.append(self._records)
            ticket = self.journal.submit()
            self._held.append(_Held(ticket, self._promises, self._marks, self._thens))
            self._records, self._promises, self._marks, self._thens = [], [], [], []

    def _send_all(self) -> None:
        outgoing, self._outgoing = self._outgoing, {}
        for peer, items in outgoing.items():
            self.network.send(peer, items)
        self.network.flush()
