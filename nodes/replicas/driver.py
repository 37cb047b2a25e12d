"""The driver carries out the effects of a node's state machines, always in this order:

    make durable → send → apply → answer                                    (docs/architecture/replication.md#driver)

Events only collect effects. A *turn*, which is one callback of the event loop, then carries them out together. It makes
at most one journal submission for all groups, and sends the messages for each peer as one batch. It may leave both to
the next turn, so that the batches grow. The driver is synchronous and has no sockets. The node (nodes/runtime/node.py)
or the simulator supplies network and journal.

A *group* is one replicated log with its state machine: a shard (`s1`, or `s0` for the catalog and the membership) under
Raft, or a coordinator group (`c1`) under Multi-Paxos. `Group` (group.py) runs this node's replica of one, and `Driver`
runs all of them. An *epoch* is a Raft term or a Paxos ballot, and a *slot* is a position in a log. To *drain* a log is
to collect its pending effects: journal records, messages, chosen entries and confirmed reads. A *promise* is a message
that relies on a record, such as a vote or an acknowledgement. A replica *serves* once it leads and has applied an entry
of its own epoch, and with it all earlier ones.

*Invariants*: a promise is sent only when the records of its drain and all earlier ones are durable (outbox.py). An
attempt's id is sent to the client before any part of the attempt reaches a peer or the journal. A replica that cannot
apply an entry stops, reports why, and is never driven again.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Container, Sequence
from typing import Any, cast

import msgspec

from nodes.constants import ORACLE_GROUP, SYSTEM_SHARD, Constants
from nodes.core.bootstrap import ClusterIdentity
from nodes.core.disk_space import DiskSpace
from nodes.core.engine import DecisionStore, Engine, Store, StoreManager
from nodes.core.host import GATEWAY
from nodes.core.locality import Locality
from nodes.core.oracle import TimestampBatcher, TimestampRequest, TimestampResponse, Witnesses
from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import TICK_MS, LogFactory, LogPosition, Timing, timing_for
from nodes.core.snapshot_transfer import RateLimit
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.messages import ClosedTimestampResponse, ReadIndexResponse
from nodes.core.txn.participant.state_machine import Shard
from nodes.core.work import Work, WorkCallback
from nodes.environment import Environment, JournalWriter, Network
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.gateway import Gateway
from nodes.gateway.sessions.manager import SessionManager
from nodes.messages import (
    GATEWAY_CODE,
    LOG_MESSAGES,
    AnnouncementsRequest,
    BusyNotice,
    DiskNotice,
    MembersAnnouncement,
    NewestCommit,
    NodeHeartbeat,
    SegmentBoundary,
)
from nodes.recorders.activity import EventKind, EventLog, RequestCounters
from nodes.recorders.trace import TraceRecorder
from nodes.replicas import deleted_shards
from nodes.replicas.balancer import Balancer
from nodes.replicas.clock import SlewingClock
from nodes.replicas.compaction import Compaction
from nodes.replicas.disk_monitor import DiskMonitor
from nodes.replicas.gossip import Gossip
from nodes.replicas.group import Group
from nodes.replicas.interfaces import Replica
from nodes.replicas.liveness import Liveness
from nodes.replicas.loader import ReplicaLoader, with_child_base
from nodes.replicas.outages import OutageDetector
from nodes.replicas.outbox import Outbox
from nodes.replicas.placement import Placement
from nodes.replicas.quiescence import Quiescence
from nodes.replicas.reconciler import Reconciler
from nodes.replicas.recovery_points import RecoveryPoints
from nodes.replicas.reporter import Reporter
from nodes.replicas.router import Router
from nodes.replicas.slow_disk import SlowDiskDetector
from nodes.sql.fragments import Fragment
from nodes.sql.shard_map import ShardMap
from txstore.errors import DiskFull, ErrorInfo, ReplicaStopped, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.ids import node_name

REPEAT_TIMESTAMP_TICKS = 6  # an unanswered request to the oracle is sent again after this long
MAX_ROUNDS = 64  # of local deliveries and drains in one turn
MAX_HOLD_MS = 2  # a turn that ends later than this after it became due does not hold its output back
PROGRESS_MESSAGES = 16  # the clock is read once for this many messages, to see whether a tick is overdue
MAX_EARLY_MESSAGES = 1_000  # these wait for a replica that is about to start
_JOB_MESSAGES = frozenset({MembersAnnouncement, NodeHeartbeat, BusyNotice, DiskNotice, AnnouncementsRequest})


class Driver:
    """Runs all replicas of one node and its gateway, and connects them with the journal and the network.

    The node calls `receive`, `tick`, `on_peer_lost` and `outbox.on_durable`. These only collect effects, and schedule a
    `turn` that carries them out.

    `boot` counts the node's starts. `records` holds the journal's records by group code, and `boundaries` its segment
    boundaries (compaction.py). `node_records()` returns the records of the node itself.
    """

    def __init__(
        self,
        node: int,
        cluster_identity: ClusterIdentity,
        boot: int,
        records: dict[int, list[Any]],
        stores: StoreManager,
        env: Environment,
        journal: JournalWriter,
        network: Network,
        log: logging.Logger,
        timing: Timing | None = None,
        constants: Constants | None = None,
        node_records: Callable[[], list[bytes]] = list,
        boundaries: Sequence[SegmentBoundary] = (),
        locality: Locality | None = None,
    ) -> None:
        self.node = node
        self.boot = boot
        self.locality = locality or Locality(node_name(node))
        self.cluster_id = cluster_identity.cluster_id
        self.signing_secret = cluster_identity.signing_secret
        self.shards = ShardMap(cluster_identity.shards)
        self.replicas = cluster_identity.replicas
        self.constants = constants or Constants()
        self.rng = env.rng
        # Both are ticks. After a large entry, the node's followers apply nothing before `followers_apply_at`.
        self.now = self.followers_apply_at = 0
        self.env = env
        self.journal = journal
        self.stores = stores
        self.network = network
        self.log = log
        self.placement = Placement(self, cluster_identity)
        initial_members = {name: members.voters for name, members in self.placement.all_members().items()}
        self.coordinators = sum(name[0] == "c" for name in initial_members)
        self.router = Router(initial_members)
        self.loader = ReplicaLoader(self)
        self._timing = timing or timing_for(self.constants.election_timeout_ms)
        self.quiescence = Quiescence(self, self._timing)
        self.liveness = Liveness(self, self.quiescence)
        self.timestamps = TimestampBatcher(node, boot)
        self.trace = TraceRecorder(node, env.clock_us, lambda database: self.catalog.namespace_for(database))
        self.counts: RequestCounters = RequestCounters()
        self.events = EventLog(node, boot, env.monotonic_ms)
        self.clock = SlewingClock(env, self._on_clock_jump)
        self.disk = DiskMonitor(self, self.placement)
        self._slow_disk = SlowDiskDetector(self)
        self._outages = OutageDetector(self)
        self.groups: dict[int, Group] = {}  # the local replicas, by group code
        self._create_queues()
        self._load(records)
        self._start_jobs(node_records, boundaries)

    def _create_queues(self) -> None:
        """Creates the queues that collect the work of a turn."""
        self.dirty: dict[Group, None] = {}  # the groups that may need a drain, in order; they add themselves
        self.outbox = Outbox(self.node, self.journal, self.network, self.wake)
        self._task_users: dict[object, int] = {}  # the user of each of the gateway's tasks for the workers
        self._delivered = 0  # counts the messages
        self._is_turn_due = False
        self._turn_due_ms = 0  # the monotonic time at which the turn became due
        self._is_output_held = False  # the last turn has left its messages and records to the next
        # (sender, group code, message) for replicas that are about to start.
        self._early: deque[tuple[int, int, Any]] = deque(maxlen=MAX_EARLY_MESSAGES)

    def _load(self, records: dict[int, list[Any]]) -> None:
        """Starts the replicas and the gateway."""
        self.catalog = Catalog()
        for name in self.placement.local_groups(records):
            self.loader.build(name, records.get(ids.group_code(name), []))
        self.gateway = Gateway(self, self.catalog)
        self.sessions = SessionManager(self.gateway, self.on_progress)

    def _start_jobs(self, node_records: Callable[[], list[bytes]], boundaries: Sequence[SegmentBoundary]) -> None:
        """Starts the background jobs that need the replicas."""
        self.recovery_points = RecoveryPoints(self, self.gateway.snapshots.hold)
        self.compaction = Compaction(self, node_records, list(boundaries))
        self.reporter = Reporter(self, self.placement, self.disk, self.gateway, self.boot)
        self.gossip = Gossip(self, self.placement)
        self.balancer = Balancer(self, self.placement)
        self.reconciler = Reconciler(self, self.placement)
        self.copy_limit = RateLimit()

    @property
    def is_ready(self) -> bool:
        """Returns whether the node can serve requests. A joining node has no catalog until it has a replica of `s0`."""
        system = self.groups.get(ids.group_code(SYSTEM_SHARD))
        is_initial_node = self.node in self.placement.initial_configs[SYSTEM_SHARD].members.all
        return system is not None and (is_initial_node or system.applied_slot > 0) and not system.log.needs_snapshot

    def add_replica(self, name: str, store: Store, records: list[Any], damage: str) -> None:
        """Starts a replica from its store and its journal records. `damage` says why it has lost its last store."""
        core: LogFactory = PaxosReplica if name[0] == "c" else RaftReplica
        config = self.placement.configuration_of(name, store, records)
        records = with_child_base(records)
        is_preferred = config.members.voters[0] == self.node
        log = core(
            self.node, config, records, self.rng, self._timing, is_preferred, LogPosition(store.applied, store.epoch)
        )
        for _ in range(self.now % self._timing.heartbeat):
            log.tick(self.clock.last_ms)  # all replicas of a node send their heartbeats in the same tick
        group = Group(self, name, ids.group_code(name), config, log=log, store=store, stores=self.stores, damage=damage)
        self.placement.update_members(name, config)
        self.build_machine(group)
        self.quiescence.add(group)
        self.quiescence.wake(self.placement.parent_of(name))  # the parent of a split may have to build this store
        self.groups[group.code] = group
        self.dirty[group] = None
        self.router.add_local(name, lambda: log.leader or self.router.leader_after(name, log.epoch))

    def join(self, code: int, records: list[Any]) -> None:
        """Starts an empty replica of a group that has added this node. The `records` are already in the journal."""
        name = ids.group_name(code)
        self.stores.drop(name, None)
        self.loader.build(name, records)
        self.log.info("%s: this node has started a replica", name)
        # A message for another replica that has not started returns to the queue.
        for _ in range(len(self._early)):
            self._deliver(*self._early.popleft())

    def awake_groups(self) -> list[Replica]:
        """Returns the replicas that are neither stopped nor quiescent."""
        return list(self.quiescence.awake.values())

    def remove_replica(self, code: int) -> None:
        self.quiescence.remove(code)
        self.router.remove_local(self.groups.pop(code).group)

    def build_machine(self, group: Group) -> None:
        """Builds the group's state machine from its store."""
        if group.group[0] == "c":
            group.machine = Coordinator(cast(DecisionStore, group.store), group, group.group == ORACLE_GROUP)
            return
        engine = cast(Engine, group.store)
        shard = Shard(engine, group)
        # The gateway does not exist yet while the node loads its replicas.
        shard.count_rows = lambda images: self.gateway.statistics.tables.record_images(images)
        group.machine = shard
        # While `s0` has no store, the old catalog stays in use.
        if group.group == SYSTEM_SHARD and not group.log.needs_snapshot:
            self.catalog.read_from(engine)

    # -- services for the gateway and the groups (`GatewayHost` in nodes/gateway/host.py documents them)

    def send(self, node: int, target: str, message: Any) -> None:
        self.outbox.send(node, GATEWAY_CODE if target == GATEWAY else ids.group_code(target), message)

    def to_leader(self, group: str, message: Any) -> int:
        leader = self.router.leader_of(group)
        if leader:
            self.outbox.send(leader, ids.group_code(group), message)
        return leader

    def leader_of(self, group: str) -> int:
        return self.router.leader_of(group)

    def nodes(self) -> tuple[int, ...]:
        return self.placement.nodes()

    def members_of(self, group: str) -> tuple[int, ...]:
        return self.router.members.get(group, ())

    def is_connected(self, node: int) -> bool:
        return node == self.node or self.network.is_connected(node)

    def applied_slot(self, group: str) -> int:
        replica = self.groups.get(ids.group_code(group))
        return -1 if replica is None or replica.stop_reason else replica.applied_slot

    def epoch_of(self, group: str) -> int:
        replica = self.groups.get(ids.group_code(group))
        return 0 if replica is None or replica.stopped else replica.log.epoch

    def replica_states(self, shards: list[str], ts: int) -> ReadIndexResponse:
        response = ReadIndexResponse(ts, {}, {})
        for shard in shards:
            replica = self.groups.get(ids.group_code(shard))
            if replica is None or replica.stop_reason:
                continue
            response.epochs[shard] = replica.log.epoch
            if replica.served_epoch and (state := cast(Shard, replica.machine).leader_state(ts)) is not None:
                state.leader_epoch = replica.served_epoch
                state.voters = replica.log.configuration.members.voters
                response.leaders[shard] = state
        return response

    def read_replica(self, shard: str, chosen: LogPosition, fragments: list[Fragment], ts: int) -> msgspec.Raw | None:
        if self.applied_slot(shard) < 0:
            return None
        replica = self.groups[ids.group_code(shard)]
        replica.catch_up(chosen)
        if replica.stopped or replica.applied_slot < chosen.slot:
            return None
        reader = cast(Shard, replica.machine).reader
        try:
            rows = reader.try_inline(fragments, ts)
            return rows if reader.is_file_current() else None
        except ReplicaStopped as error:
            replica.fail(error)
            return None

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        return self.now >= deadline or self._outages.ends_wait(begun_at, shards)

    def explain_timeout(self, group: str) -> str:
        return self.router.explain_timeout(group, self.node, self.network.is_connected)

    def on_leader_hint(self, group: str, refused_by: int, leader: int) -> None:
        self.router.on_leader_hint(group, refused_by, leader)
        if not leader:
            self._outages.on_leader_missing(group)

    def on_retired(self, shard: str) -> None:
        self.placement.on_retired(ids.group_code(shard))

    def clock_ms(self) -> int:
        return self.env.clock_ms()

    def trace_event(self, step: TraceEvent, txn: bytes, group: str, detail: Any = None) -> None:
        self.trace.record_gateway_event(step, txn, group, detail)

    def timestamp(self, callback: Callable[[int], None], witnesses: Witnesses | None = None) -> None:
        self.timestamps.enqueue(callback, witnesses)
        self.wake()

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        def on_result(result: Any, error: BaseException | None) -> None:
            callback(result, error)
            self.wake()

        self.env.in_thread(job, on_result)

    def work(self, work: Work, user: int, deadline: int, callback: WorkCallback) -> Callable[[], None]:
        system = self.groups.get(ids.group_code(SYSTEM_SHARD))
        if system is None or system.stop_reason:
            reason = "it has no replica" if system is None else system.stop_reason  # as when it joins or leaves
            message = f"n{self.node} cannot work on this now ({SYSTEM_SHARD}: {reason}); nothing happened"
            self.env.call_soon(lambda: callback(None, Unavailable(message)))
            return lambda: None
        task = object()

        def on_end(result: Any, error: StoreError | None) -> None:
            self._task_users.pop(task, None)
            callback(result, error)

        def cancel() -> None:
            self._task_users.pop(task, None)
            stop()

        self._task_users[task] = user
        stop = system.work(work, user, max(1, deadline - self.now) * TICK_MS, on_end)
        return cancel

    def count_tasks(self, user: int) -> int:
        return list(self._task_users.values()).count(user)

    # -- events

    def receive(self, peer: int, items: list[tuple[int, Any]]) -> None:
        """Delivers the messages of one frame from a peer. Each item is (group code, message)."""
        self.liveness.heard_at[peer] = self.now
        for code, message in items:
            self._deliver(peer, code, message)
        self.wake()

    def on_progress(self) -> None:
        """Shows the other nodes and the SQL servers that this node is alive, if its work has held up a tick."""
        if self.liveness.on_progress():
            self.sessions.send_states()

    def on_peer_lost(self, peer: int) -> None:
        self.liveness.on_peer_lost(peer)
        self.router.on_peer_lost(peer)
        self.quiescence.on_peer_lost(peer)
        for group in self.groups.values():
            if not group.stopped:
                group.on_peer_lost(peer)
        self.wake()

    def tick(self) -> None:
        """Advances the time by one tick, for the replicas that are awake, the gateway and the background jobs."""
        self.liveness.tick()
        self.quiescence.before_tick()
        self.now += 1
        self.copy_limit.tick()
        clock_ms = self.clock.read_ms()
        self.counts.roll(self.env.monotonic_ms())
        for group in self.awake_groups():
            self.on_progress()
            if not group.stopped:
                try:
                    group.tick(clock_ms)
                except ReplicaStopped as error:
                    group.fail(error)
        for request in self.timestamps.overdue(self.now, REPEAT_TIMESTAMP_TICKS):
            self._ask_oracle(request)
        self.router.tick()
        self._outages.tick()
        self.gossip.tick()
        self.gateway.tick()
        self.sessions.tick(is_leaving=self.node in self.placement.membership.leaving)
        self.placement.tick()
        self.reconciler.tick()
        self.reporter.tick()
        self.balancer.tick()
        self.recovery_points.tick()
        self.compaction.tick()
        self.loader.tick()
        self.wake()

    def check_disk(self, space: DiskSpace, journal_error: str) -> None:
        """Acts on the state of the node's disk. The node calls it several times a second."""
        self.disk.update(space, journal_error)
        self.disk.maintain()
        if not self.disk.write_error:  # a full disk stalls the journal too, and DiskMonitor picks successors with room
            self._slow_disk.poll()
        if self.is_ready:
            self.catalog.refresh()  # the store of `s0` may have written a schema change that had to wait for room
        if self.disk.refusal is not None:
            message = f"n{self.node} cannot follow a schema change: {self.disk.write_error}; nothing happened"
            self.catalog.fail_waiters(DiskFull(message, detail={"hint": "Connect again, to another node."}).info)

    @property
    def history_kept_ms(self) -> int:
        """Returns how long every shard keeps its history at least, which is shorter while one of them lacks room."""
        return self.constants.shortest_history_ms if self.disk.has_shortage else self.constants.history_kept_ms

    @property
    def disk_outage(self) -> ErrorInfo | None:
        return self.disk.outage

    def _on_clock_jump(self, jump_ms: int) -> None:
        self.log.warning("the clock of n%d was set by %+.1f s", self.node, jump_ms / 1_000)
        self.events.record(EventKind.CLOCK_SET, self.node, message=f"by {jump_ms / 1_000:+,.1f} s")

    def persist(self, record: bytes, callback: Callable[[], None] | None = None) -> None:
        """Journals a record in the next turn, and calls `callback` once it is durable."""
        self.outbox.add_records([record], callback)
        self.wake()

    def transfer_leadership(self) -> None:
        """Hands over all leaderships, for example before a planned shutdown."""
        for group in self.groups.values():
            group.transfer_leadership()
        self.wake()

    # -- a turn

    def wake(self) -> None:
        """Schedules a turn, unless one is already due."""
        if not self._is_turn_due:
            self._is_turn_due = True
            self._turn_due_ms = self.env.monotonic_ms()
            self.env.call_soon(self.turn)

    def turn(self) -> None:
        """Delivers local messages and drains the logs until nothing is left. Then sends frames and submits records."""
        self._is_turn_due = True  # this turn also handles the work that arises during it
        rounds = 0
        while rounds < MAX_ROUNDS and (self._deliver_local() or self._flush_timestamps() or self._drain_groups()):
            rounds += 1
        if rounds == MAX_ROUNDS:  # a long chain of local reads must not hold back the logs and the oracle
            self._flush_timestamps()
            self._drain_groups()
        self.network.flush()  # a client gets its attempt's id before any of the attempt is written or sent
        self._is_output_held = self._should_hold_output()
        if self._is_output_held:
            self.env.call_soon(self.turn)
            return
        # Compaction may rewrite the state of the logs only when all of them are drained.
        if rounds < MAX_ROUNDS and (states := self.compaction.records()):
            self.outbox.add_records(states, self.compaction.on_durable)
        self.outbox.flush()
        self._is_turn_due = False
        if rounds == MAX_ROUNDS:
            self.wake()  # a long chain of local messages must not monopolize the event loop

    def _should_hold_output(self) -> bool:
        """Returns whether the turn's messages and records should wait for one more pass of the event loop.

        In that pass, the sessions that the turn has woken run, and the frames that have arrived meanwhile are read.
        Their output then shares the frames and the sync, which cost more than the messages in them. On a loop whose
        passes are slow, the wait would cost more than it saves.
        """
        if self._is_output_held or self.outbox.is_empty:
            return False
        return self.env.monotonic_ms() - self._turn_due_ms <= MAX_HOLD_MS

    def _deliver_local(self) -> bool:
        """Delivers the messages that this node has sent to itself so far. Returns whether there were any."""
        local = self.outbox.local
        if not local:
            return False
        for _ in range(len(local)):
            code, message = local.popleft()
            self._deliver(self.node, code, message)
        return True

    def _deliver(self, sender: int, code: int, message: Any) -> None:
        """Passes a message to the gateway, to a job of the node, or to the replica of the group with this `code`."""
        self._delivered += 1
        if self._delivered % PROGRESS_MESSAGES == 0:
            self.on_progress()
        if code == GATEWAY_CODE:
            if type(message) is ClosedTimestampResponse:
                self.recovery_points.on_closed(message)
            if type(message) is TimestampResponse:
                self.timestamps.on_response(message)
            elif type(message) is NewestCommit:
                self.recovery_points.on_newest_commit(message)
            else:
                self.gateway.receive(sender, message)
            return
        if type(message) in _JOB_MESSAGES:
            self._deliver_to_job(sender, code, message)
            return
        group = self.groups.get(code)
        # The shard has split, and was deleted afterwards.
        if group is None and (split_ts := self.placement.membership.deleted.get(code)):
            deleted_shards.answer(self, ids.group_name(code), split_ts, sender, message)
            return
        if group is None or group.stopped:
            if type(message) not in LOG_MESSAGES:
                self.gossip.redirect(sender, ids.group_name(code))
                # The replica is about to start and may become the leader, as after a split. So keep the message.
                if self.placement.is_joining(code):
                    self._early.append((sender, code, message))
            return
        if type(message) in LOG_MESSAGES:
            group.receive_log(sender, message)
            return
        try:
            group.receive(sender, message)
        except ReplicaStopped as error:
            group.fail(error)

    def _deliver_to_job(self, sender: int, code: int, message: Any) -> None:
        if type(message) is MembersAnnouncement:
            self.placement.on_announcement(code, message)
        elif type(message) is NodeHeartbeat:
            self.quiescence.on_heartbeat(sender, message)
        elif type(message) is BusyNotice:
            self.liveness.on_notice(sender, message)
        elif type(message) is DiskNotice:
            self.disk.on_notice(sender, message)
        else:
            self.gossip.on_request(sender, message)

    def _flush_timestamps(self) -> bool:
        """Asks the oracle once for all callers that wait for a timestamp. Returns whether there were any."""
        if not self.timestamps.has_queued:
            return False
        request = self.timestamps.flush(self.now)
        assert request is not None, "a batcher with callers must produce a request"
        self._ask_oracle(request)
        return True

    def _ask_oracle(self, request: TimestampRequest) -> None:
        request.epoch = self.epoch_of(ORACLE_GROUP)
        self.to_leader(ORACLE_GROUP, request)

    def _drain_groups(self) -> bool:
        """Drains each dirty group once, and returns whether any had effects.

        If the effects give a group's log more to do, the group becomes dirty again.
        """
        dirty = list(self.dirty)
        self.dirty.clear()
        is_busy = False
        for group in dirty:
            if not group.stopped and group.needs_drain():
                is_busy = True
                self.drain(group)
        return is_busy

    def drain(self, group: Group) -> None:
        """Carries out the pending effects of the group's log."""
        effects = group.log.drain()
        self.outbox.add_effects(group, effects)
        try:
            group.apply_effects(effects)
        except ReplicaStopped as error:
            group.fail(error)
        if group.group == "s0" and effects.entries:
            self.catalog.refresh()
