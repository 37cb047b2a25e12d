"""The driver carries out the effects of a node's state machines, always in this order:

    make durable → send → apply → answer                                    (docs/architecture/replication.md#driver)

Events only collect effects. A *turn*, which is one callback of the event loop, then carries them out together. It makes
at most one journal submission for all groups, and sends the messages for each peer as one batch. It may leave both to
the next turn, so that the batches grow. The driver is synchronous and has no sockets. The node (nodes/runtime/node.py)
or the simulator supplies network and journal.

A *group* is one replicated log with its state machine: a shard (`s1`, or `s0` for the catalog and the membership) under
Raft, or a coordinator group (`c1`) under Multi-Paxos. `Group` runs this node's replica of one, and `Driver` runs all of
them. An *epoch* is a Raft term or a Paxos ballot, and a *slot* is a position in a log. To *drain* a log is to collect
its pending effects: journal records, messages, chosen entries and confirmed reads. A *promise* is a message that
relies on a record, such as a vote or an acknowledgement. A replica *serves* once it leads and has applied an entry of
its own epoch, and with it all earlier ones.

*Invariants*: a promise is sent only when the records of its drain and all earlier ones are durable. An attempt's id is
sent to the client before any part of the attempt reaches a peer or the journal. A replica that cannot apply an entry
stops, reports why, and is never driven again.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast

import msgspec

from nodes.constants import ORACLE_GROUP, SYSTEM_SHARD, Constants
from nodes.core.balancer.load import REQUESTS, LoadMeter
from nodes.core.balancer.messages import NodeReport
from nodes.core.bootstrap import ClusterIdentity
from nodes.core.disk_space import DiskSpace
from nodes.core.engine import (
    CHILD_BASE_SLOT,
    DecisionStore,
    Engine,
    NewStore,
    SchemaChangeUnwritten,
    Store,
    StoreBlocked,
    StoreManager,
)
from nodes.core.entry import Entry
from nodes.core.host import GATEWAY, StateMachine
from nodes.core.locality import Locality
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Configuration, Members, ReplicaAdded, decode_members, newer
from nodes.core.oracle import TimestampBatcher, TimestampRequest, TimestampResponse
from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.messages import Compacted
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import (
    TICK_MS,
    LogEffects,
    LogFactory,
    LogPosition,
    NotLeader,
    ReplicatedLog,
    Timing,
    timing_for,
)
from nodes.core.snapshot_transfer import RateLimit
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.entries import is_spill
from nodes.core.txn.messages import ClosedTimestampResponse, ReadIndexResponse
from nodes.core.txn.participant.state_machine import Shard
from nodes.core.work import CorruptionDetected, Work, WorkCallback
from nodes.environment import Environment, JournalWriter, Network
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.gateway import Gateway
from nodes.gateway.sessions.manager import SessionManager
from nodes.messages import (
    CONSISTENCY_MESSAGES,
    GATEWAY_CODE,
    LOG_MESSAGES,
    SNAPSHOT_MESSAGES,
    TAKE_OVERS,
    AdminRequest,
    AnnouncementsRequest,
    DiskNotice,
    MembersAnnouncement,
    MoveLeaderRequest,
    MoveLeaderResponse,
    NewestCommit,
    NodeHeartbeat,
    ReannounceRequest,
    SegmentBoundary,
    SplitRequest,
    encode_record,
)
from nodes.recorders.activity import EventKind, EventLog, RequestCounters
from nodes.recorders.lock_waits import LockWaits
from nodes.recorders.trace import TraceRecorder
from nodes.replicas import deleted_shards
from nodes.replicas.balancer import Balancer
from nodes.replicas.clock import SlewingClock
from nodes.replicas.compaction import Compaction
from nodes.replicas.consistency_check import ConsistencyChecker
from nodes.replicas.disk_monitor import DiskMonitor
from nodes.replicas.gossip import Gossip
from nodes.replicas.interfaces import Replica
from nodes.replicas.loader import ReplicaLoader
from nodes.replicas.mover import Mover
from nodes.replicas.placement import Placement
from nodes.replicas.quiescence import Quiescence
from nodes.replicas.rebalance import LeaderRebalancer
from nodes.replicas.recovery_points import RecoveryPoints
from nodes.replicas.reporter import Reporter
from nodes.replicas.router import Router
from nodes.replicas.slow_disk import SlowDiskDetector
from nodes.replicas.snapshot_transfer import SnapshotTransfer
from nodes.replicas.splitter import Splitter
from nodes.sql.schema import Fragment
from nodes.sql.shard_map import ShardMap
from txstore.errors import DiskFull, ErrorInfo, ReplicaStopped, StoreDamaged, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.ids import node_name

FOLLOWER_BATCH = 64  # a follower that has collected this many entries applies them without waiting for a tick
# Writing the largest row blocks the event loop for up to 0.3 s (measured), so a node's followers apply one large entry
# at a time, with heartbeats in between.
LARGE_ENTRY_BYTES = 4 << 20
PAUSE_TICKS = 3  # the pause after such an entry
APPLY_SPLIT_TICKS = 20  # a follower may hear of a split this long before it applies it
HANDOVERS_KEPT = 64  # remembered handover requests
REPEAT_TIMESTAMP_TICKS = 6  # an unanswered request to the oracle is sent again after this long
MAX_ROUNDS = 64  # of local deliveries and drains in one turn
MAX_HOLD_MS = 2  # a turn that ends later than this after it became due does not hold its output back
MAX_EARLY_MESSAGES = 1_000  # these wait for a replica that is about to start


class Group:
    """Connects one replica's log with its state machine. It is the machine's `Host`, and applies the log's effects.

    A follower collects entries until the next tick, or until a local read needs them, because batches are cheaper. It
    applies at most one *spill* (an entry with a large transaction's uncommitted writes) at a time, however far it is
    behind, so that heartbeats get through in between.

    *Invariants*: the machine leads once the leader's first own entry is applied. When the log changes its epoch or
    leader, the machine stops leading before it sees another message. It proposes only in the epoch that it serves.

    `code` identifies the group on the wire and in the journal. The driver sets `machine` after construction.
    """

    machine: StateMachine

    def __init__(
        self,
        driver: Driver,
        name: str,
        code: int,
        configuration: Configuration,
        log: ReplicatedLog,
        store: Store,
        stores: StoreManager,
        damage: str = "",
    ) -> None:
        self.driver = driver
        self.group = name
        self.code = code
        self.configuration = configuration  # the newest members that are known to be chosen
        self.log = log
        self.store = store
        self.transfer = SnapshotTransfer(self, stores, driver.boot << 40)  # each boot has its own range of ids
        self.splitter = Splitter(self)
        self.consistency = ConsistencyChecker(self)
        self.lock_waits = LockWaits(self, driver.counts.lock_waits, driver.env.monotonic_ms)
        self.load = LoadMeter()
        self.elections_won = 0
        self._started_at = driver.now
        self.node = driver.node
        self.served_epoch = 0  # the epoch in which this replica serves as the leader, or 0
        self._ready_epoch = 0  # the epoch that this replica leads, once one of its entries is applied
        self.applied_slot = self.synced_slot = store.applied  # the store is durable up to `synced_slot`
        self.sync_begun_at = 0  # the tick of the last sync of the store
        self.applied_at = 0  # the tick when entries were last applied
        self.grown_bytes = 0  # the size of the entries applied since the last compaction
        self.rebalancer = LeaderRebalancer(driver.constants.rebalance_after_ms // TICK_MS)
        self.stopped = ""  # why the replica has stopped for good, or ""
        self._damage = damage  # why the replica has lost its previous store
        self._transfer_epochs: dict[tuple[int, int], int] = {}  # the epoch in which each handover request was tried
        self._recovered_slot = log.last_slot  # the entries up to here came from the journal
        self._unapplied: list[Entry] = []  # chosen entries that a follower applies by the next tick
        self._is_apply_due = False
        self._read_callbacks: dict[int, Callable[[bool], None]] = {}  # by the token of their read index
        self._next_token = 0

    # -- Host of the machine (nodes/core/host.py documents these methods)

    @property
    def constants(self) -> Constants:
        return self.driver.constants

    @property
    def now(self) -> int:
        return self.driver.now

    @property
    def clock_ms(self) -> int:
        return self.log.majority_clock_ms

    @property
    def refusal(self) -> ErrorInfo | None:
        disk = self.driver.disk
        return disk.refusal or (disk.outage and disk.blockage(self.configuration.members.voters))

    @property
    def shortage(self) -> ErrorInfo | None:
        return self.driver.disk.shortage(self.configuration.members.voters)

    @property
    def is_disk_full(self) -> bool:
        """Returns whether this node's own disk is low or blocked."""
        return bool(self.driver.disk.write_error)

    @property
    def preferred(self) -> int:
        """Returns the node that should lead: the first voter that is not leaving the cluster, or the first of all if
        all are leaving.
        """
        leaving = self.driver.placement.membership.leaving
        voters = self.configuration.members.voters
        if not leaving:
            return voters[0]
        return next((node for node in voters if node not in leaving), voters[0])

    @property
    def leader(self) -> int:
        return self.log.leader or 0

    def propose(self, data: bytes) -> bool:
        try:
            self.log.propose(data, self.served_epoch)
        except NotLeader:
            return False
        self._mark_dirty()
        return True

    def read_index(self, callback: Callable[[bool], None], is_read: bool = True) -> None:
        self._next_token += 1
        self._read_callbacks[self._next_token] = callback
        self.log.read_index(self._next_token, is_read)
        self._mark_dirty()

    def is_confirmed_by(self, node: int, epoch: int) -> bool:
        # This node and `node` must be a majority on their own, as two of three voters are.
        members = self.log.configuration.members
        return 0 < epoch == self.served_epoch and len({self.node, node}.intersection(members.voters)) >= members.quorum

    def timestamp(self, callback: Callable[[int], None]) -> None:
        def on_timestamp(ts: int) -> None:
            try:
                callback(ts)
            except ReplicaStopped as error:
                self.fail(error)

        self.driver.timestamp(on_timestamp)

    def new_txn_id(self, ts: int) -> bytes:
        attempts = self.driver.gateway.attempts
        attempts.observe(ts)
        return attempts.new_txn_id(self.group, 0)

    def send(self, node: int, target: str, message: Any) -> None:
        self.driver.send(node, target, message)

    def to_leader(self, group: str, message: Any) -> None:
        self.driver.to_leader(group, message)

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        self.driver.in_thread(job, callback)

    def work(self, work: Work, user: int, timeout_ms: int, callback: WorkCallback) -> Callable[[], None]:
        store = self.store

        def on_result(result: Any, error: StoreError | None) -> None:
            if self.stopped:
                return
            try:
                callback(result, error)
            except ReplicaStopped as stopped:
                self.fail(stopped)
            if isinstance(error, CorruptionDetected):
                self.fail_if_damaged(store, StoreDamaged(error.damage))
            self.driver.wake()

        return self.driver.env.work(store, work, user, timeout_ms, on_result)

    def trace_event(self, step: TraceEvent, txn: bytes, detail: Any = None) -> None:
        """Notes a step, except while entries are replayed after a restart, which would give it the wrong time."""
        if self.applied_slot >= self._recovered_slot:
            self.driver.trace.add_event(step, txn, self.group, detail)
            self.lock_waits.on_step(self.machine, step, txn, detail)

    # -- driven by the node

    def receive_log(self, sender: int, message: Any) -> None:
        """Passes a Raft or Paxos message to the log."""
        self.wake()
        if type(message) in TAKE_OVERS and self.is_disk_full:
            self.log.decline_transfer(sender)  # a node that refuses writes must not take over
            self._mark_dirty()
            return
        self.log.receive(sender, message)
        self.check_leadership()

    def receive(self, sender: int, message: Any) -> None:
        """Handles every message that is not for the log."""
        self.wake()
        kind = type(message)
        if kind in REQUESTS:
            self.load.count(message)
        if kind in SNAPSHOT_MESSAGES:
            self.transfer.receive(sender, message)
        elif kind in CONSISTENCY_MESSAGES:
            self.consistency.receive(sender, message)
        elif kind is MoveLeaderRequest:
            self.on_move_leader(message)
        elif kind is SplitRequest:
            self.splitter.on_request()
        elif kind is ReannounceRequest:
            self.driver.placement.announce_again(self)
        elif kind is AdminRequest:
            self.driver.balancer.on_admin_request(self, message)
        elif kind is NodeReport:
            self.driver.balancer.on_report(sender, message)
        else:
            self.machine.receive(sender, message)

    def flush(self) -> None:
        """Writes the applied entries to the store, unless it is blocked. Stops the replica if the write fails."""
        try:
            with suppress(StoreBlocked):
                self.machine.flush()
        except ReplicaStopped as error:
            self.fail(error)

    def on_durable(self, write_seq: int) -> None:
        """Tells the log that the journal has synced its records up to `write_seq`."""
        self.wake()
        self.log.on_durable(write_seq)
        self.check_leadership()

    def on_peer_lost(self, peer: int) -> None:
        self.wake()
        self.log.on_peer_lost(peer)
        if peer == self.preferred:
            self.rebalancer.on_unreachable()
        self.check_leadership()

    def tick(self, clock_ms: int) -> None:
        """Advances the timers of the log, the state machine and the background jobs. `clock_ms` is the node's wall
        time.
        """
        self.log.tick(clock_ms)
        self.check_leadership()
        self._serve()
        # A serving leader returns the group to its preferred leader when the rebalancer says so.
        preferred = self.preferred if self.served_epoch else self.node
        if preferred != self.node:
            is_active = self.log.is_active(preferred)
            is_caught_up = self.log.is_caught_up(preferred)
            if self.rebalancer.tick(is_active, is_caught_up):
                self.hand_over(preferred)
        self._is_apply_due = bool(self._unapplied)
        self.machine.tick()
        self.splitter.tick()
        self.transfer.tick()
        self.consistency.tick()
        self.lock_waits.tick(self.machine)

    def idle_until(self) -> int:
        """Returns the tick at which a shard next needs `tick` for anything but its log's timers, or 0 if it does now.

        quiescence.py stops ticking the replica until then. So whatever `tick` does must be considered here.
        """
        if self._unapplied or self.needs_drain() or self.splitter.phase:
            return 0
        if not (self.transfer.is_idle and self.lock_waits.is_idle):
            return 0
        if self.log.is_leader:
            preferred = self.preferred
            keeps_leadership = preferred == self.node or self.rebalancer.is_idle(self.log.is_active(preferred))
            if not (self.served_epoch and keeps_leadership and self.driver.placement.is_announced(self)):
                return 0
        return self.consistency.idle_until(cast(Shard, self.machine).idle_until())

    def wake(self) -> None:
        """Resumes the ticks of a quiescent replica."""
        self.driver.quiescence.wake(self.code)

    def replace(self, store: Store, epoch: int) -> None:
        """Switches to a store copied from the leader of `epoch`, and rebuilds the state machine from it."""
        assert not self.served_epoch, "a serving leader must not replace its store"
        assert store.applied > self.delivered_slot, "the new store must have applied more entries"
        if self.failure:
            self.driver.events.record(EventKind.REPLICA_REBUILT, self.node, self.group)
        self.store = store
        self.applied_slot = self.synced_slot = store.applied
        # the new store already contains these entries
        self._unapplied = []
        self._is_apply_due = False
        self.log.install(LogPosition(store.applied, store.epoch), epoch, store.configuration)
        self.driver.build_machine(self)
        if store.configuration is not None:
            self._adopt_members(store.configuration)
        self._mark_dirty()

    @property
    def lacks_first_store(self) -> bool:
        """Returns whether this replica has no store, and its log still begins where that of a split's child begins.
        Only then can it use the store that a split builds (splitter.py).
        """
        return self.log.needs_snapshot and self.log.first_slot == CHILD_BASE_SLOT + 1

    @property
    def is_new_child(self) -> bool:
        """Returns whether a split has made this replica, and it has had no store yet."""
        return self.lacks_first_store and not self._damage and self.driver.placement.parent_of(self.group) > 0

    @property
    def expects_local_store(self) -> bool:
        """Returns whether this node's replica of the parent is building the store, or is about to apply the split."""
        parent = self.driver.groups.get(self.driver.placement.parent_of(self.group)) if self.is_new_child else None
        return parent is not None and (parent.splitter.is_building or self.now < self._started_at + APPLY_SPLIT_TICKS)

    def begin_with(self, store: NewStore) -> None:
        """Installs the store that a split has built for this child.

        The first voter, which led the parent, stands for election at once, so that the child takes writes without
        waiting for an election timeout.
        """
        self.transfer.install(store, 0)
        if not (self.stop_reason or self.leader) and self.configuration.members.voters[0] == self.node:
            cast(RaftReplica, self.log).campaign()

    def reconfigure(self, members: Members) -> None:
        """Proposes new members. Raises NotLeader or ChangeRefused."""
        self.wake()
        self.log.reconfigure(members, self.served_epoch)
        self._mark_dirty()

    def _adopt_members(self, configuration: Configuration) -> None:
        """Adopts members that are chosen and applied."""
        self.configuration = newer(self.configuration, configuration)
        self.driver.placement.update_members(self.group, self.configuration)
        if configuration.members.split is not None:
            self.splitter.wake()

    def compact(self, slot: int) -> None:
        """Drops the log's entries up to `slot`, which the store must hold durably."""
        self.log.compact(slot)
        self._mark_dirty()

    def transfer_leadership(self, to: int | None = None) -> None:
        """Hands over to `to`. The default is the preferred leader if it is caught up, or else the most up-to-date
        peer."""
        preferred = self.preferred
        if to is None and preferred != self.node and self.log.is_caught_up(preferred):
            to = preferred
        self.wake()
        self.machine.flush_proposals()
        self.log.transfer(to)
        self._mark_dirty()

    def hand_over(self, to: int) -> None:
        """Transfers the leadership to `to` once the open transactions have ended, if `to` is still caught up then.
        `transfer_leadership` does not wait for them.
        """
        self.wake()
        self.machine.prepare_handover(lambda: self.transfer_leadership(to) if self.log.is_caught_up(to) else None)

    def on_move_leader(self, message: MoveLeaderRequest) -> None:
        """Handles a request to make the node `message.to` the leader. The gateway repeats it until the new leader
        answers.

        Each request is tried in only one epoch, so a successor that fails to take over interrupts the group only
        briefly.
        """
        response = MoveLeaderResponse(message.request_id, self.group, self.leader)
        request_key = (message.gateway, message.request_id)
        successor = node_name(message.to)
        if not self.served_epoch:
            self.send(message.gateway, GATEWAY, response)  # it names the leader to ask instead
        elif message.to == self.node:
            # The handover is done, if a quorum confirms that this node still leads.
            self.read_index(lambda confirmed: self._report_leadership(message, confirmed))
        elif self._transfer_epochs.get(request_key) == self.served_epoch:
            if self.log.is_caught_up(message.to):
                self.transfer_leadership(message.to)  # no answer yet, because the successor may still take over
        elif request_key in self._transfer_epochs:
            # The request was tried in an earlier epoch, and this node leads again.
            response.refusal = f"{successor} did not take {self.group} over from n{self.node}"
            self.send(message.gateway, GATEWAY, response)
        elif message.to in self.configuration.members.voters and self.log.is_caught_up(message.to):
            self._transfer_epochs[request_key] = self.served_epoch
            if len(self._transfer_epochs) > HANDOVERS_KEPT:
                del self._transfer_epochs[next(iter(self._transfer_epochs))]
            self.transfer_leadership(message.to)
        else:
            response.refusal = f"{successor} is behind or does not answer n{self.node}, which leads {self.group}"
            self.send(message.gateway, GATEWAY, response)

    def _report_leadership(self, message: MoveLeaderRequest, confirmed: bool) -> None:
        response = MoveLeaderResponse(
            message.request_id, self.group, self.leader, self.served_epoch, is_leader=confirmed
        )
        self.send(message.gateway, GATEWAY, response)

    def needs_drain(self) -> bool:
        """Returns whether `drain` or `apply_effects` has anything to do."""
        return self._is_apply_due or self.log.needs_drain()

    @property
    def delivered_slot(self) -> int:
        """Returns the last slot that the log has delivered, which may not be applied yet."""
        return self._unapplied[-1].slot if self._unapplied else self.applied_slot

    def _mark_dirty(self) -> None:
        """Marks the log as possibly needing a drain. The driver checks only marked groups."""
        self.wake()
        self.driver.dirty[self] = None

    def check_leadership(self) -> None:
        """Stops serving if an event in the log has ended the served leadership, and marks the log for a drain.

        The caller must have woken the replica.
        """
        self.driver.dirty[self] = None
        if self.served_epoch and not (self.log.is_leader and self.log.epoch == self.served_epoch):
            self._stop_serving()

    def _stop_serving(self) -> None:
        self.served_epoch = self._ready_epoch = 0
        self.driver.events.record(EventKind.STEPPED_DOWN, self.node, self.group)
        self.machine.step_down()

    @property
    def stop_reason(self) -> str:
        """Returns why the replica has stopped or is waiting for a store, or "" if it is running."""
        if self.stopped or not self.log.needs_snapshot:
            return self.stopped
        if self.is_new_child:
            return "it is new, and waits for its rows from the split"
        return f"{self._damage or 'its store is lost'}; it waits for a copy of the leader's"

    @property
    def failure(self) -> str:
        """Returns why the replica counts as failed in the status and the metrics, or "".

        That is `stop_reason`, except that a new learner or a split's child has not failed while it waits for its first
        store.
        """
        is_joining = self.group != SYSTEM_SHARD and self.node in self.driver.placement.members(self.group).learners
        return self.stopped if (is_joining or self.is_new_child) and not self._damage else self.stop_reason

    def fail(self, error: ReplicaStopped) -> None:
        """Stops the replica after an error of its store, and restarts it if the store is damaged."""
        if self.stopped:
            return
        self.stop(str(error))
        self.driver.log.critical("replica of %s stopped: %s", self.group, error)
        self.driver.events.record(EventKind.REPLICA_STOPPED, self.node, self.group, str(error))
        if isinstance(error, StoreDamaged):
            self.driver.loader.rebuild(self)

    def fail_if_damaged(self, store: Store, error: BaseException | None) -> None:
        """Fails the replica if a thread or worker has found its current store damaged."""
        if isinstance(error, StoreDamaged) and store is self.store:
            self.fail(error)

    def stop(self, reason: str) -> None:
        """Stops the replica for good. It stops leading, and is never driven again."""
        self.stopped = reason
        if self.served_epoch:
            self._stop_serving()
        self.splitter.close()
        self.driver.router.remove_local(self.group)
        self.driver.quiescence.remove(self.code)

    def apply_effects(self, effects: LogEffects) -> None:
        """Applies the delivered entries, and only then confirms the reads, which may depend on them."""
        if effects.entries or self._is_apply_due:
            self._unapplied += effects.entries
            if self._must_apply():
                self._apply(self._take_unapplied())
            else:
                self._is_apply_due = False  # the next tick sets it again
        for token, confirmed in effects.reads:
            callback = self._read_callbacks.pop(token, None)
            if callback is not None:
                callback(confirmed and self.served_epoch != 0)

    def catch_up(self, chosen: LogPosition) -> None:
        """Applies the entries up to a chosen one now, so that a local read can see them.

        It applies only those that are durable here, and nothing if the replica is more than FOLLOWER_BATCH entries
        behind.
        """
        if isinstance(self.log, RaftReplica) and 0 < chosen.slot - self.applied_slot <= FOLLOWER_BATCH:
            self.log.on_chosen(chosen)
            self.driver.drain(self)
            if self._unapplied and not self.stopped:
                self._is_apply_due = True
                self.driver.drain(self)
            self.driver.wake()

    def _must_apply(self) -> bool:
        """Returns whether to apply the collected entries now, instead of waiting for more.

        A leader applies at once because answers wait for it, and `s0` because every node reads the catalog.
        """
        if self.log.is_leader or self.group == "s0":
            return True
        is_due = self._is_apply_due or len(self._unapplied) >= FOLLOWER_BATCH
        return is_due and self.driver.now >= self.driver.followers_apply_at

    def _take_unapplied(self) -> list[Entry]:
        """Returns the entries to apply now. A serving leader takes all, because its reads depend on them."""
        waiting = self._unapplied
        self._is_apply_due = False
        end = len(waiting)
        if not self.served_epoch:
            # The batch ends with the first spill or large entry. The rest follows in a later turn.
            ends = (
                count
                for count, entry in enumerate(waiting, 1)
                if is_spill(entry.data) or len(entry.data) > LARGE_ENTRY_BYTES
            )
            end = next(ends, end)
            if len(waiting[end - 1].data) > LARGE_ENTRY_BYTES:
                self.driver.followers_apply_at = self.driver.now + PAUSE_TICKS
        self._unapplied = waiting[end:]
        # The rest is applied after the event loop has had its turn.
        if self._unapplied:
            self.driver.env.call_soon(self._apply_more)
        return waiting[:end]

    def _apply_more(self) -> None:
        self._is_apply_due = bool(self._unapplied)
        self._mark_dirty()
        self.driver.wake()

    def _apply(self, entries: list[Entry]) -> None:
        """Applies chosen entries to the state machine, adopts the members that they set, and starts serving if that is
        due.
        """
        try:
            self.machine.apply(entries)
        except SchemaChangeUnwritten:
            # Only a shard raises this. It could check no plan, so it must not lead, and `_serve` keeps it from doing so
            # again until the store is written. Stepping down also ends the work that has waited for these entries.
            if self.log.is_leader:
                cast(RaftReplica, self.log).become_follower(self.log.epoch, None)
                self.check_leadership()
        for entry in entries:
            if entry.data.startswith(CONFIG_CHANGE_PREFIX):
                self._adopt_members(Configuration(entry.slot, decode_members(entry.data)))
        self.applied_slot = entries[-1].slot
        self.applied_at = self.now
        self.grown_bytes += sum([len(entry.data) for entry in entries])
        if self.log.is_leader and any(entry.epoch == self.log.epoch for entry in entries):
            self._ready_epoch = self.log.epoch
        self._serve()

    def _serve(self) -> None:
        """Starts serving once an entry of the epoch that this replica leads is applied."""
        if not self.served_epoch and self.log.is_leader and self._ready_epoch == self.log.epoch:
            try:
                self.machine.flush()  # a store that has lost commits must not lead, and writing to it reveals that
            except StoreBlocked:
                return  # a later tick tries again
            self.served_epoch = self.log.epoch
            self.rebalancer.begin(self.log.was_transferred)
            self.machine.become_leader()
            self.elections_won += 0 if self.log.was_transferred else 1
            self.driver.events.record(EventKind.BECAME_LEADER, self.node, self.group)


def with_child_base(records: list[Any]) -> list[Any]:
    """Returns a replica's journal records, ready for its log.

    The log of a split's child begins after CHILD_BASE_SLOT, which stands for the rows that it inherits
    (nodes/core/engine.py). The journal has only the ReplicaAdded for that, so a Compacted is put in front.
    """
    if any(isinstance(record, ReplicaAdded) and record.slot == CHILD_BASE_SLOT for record in records):
        records = [Compacted(CHILD_BASE_SLOT, 0), *records]
    return records


class _AwaitingSync(NamedTuple):
    """The effects of one turn that wait until the journal has synced the submission with the number `ticket`.

    `sends` has (node, group code, message). `write_seqs` has the groups to notify, each with the number that its log
    gave to the write. `callbacks` come from `Driver.persist` and from the compaction.
    """

    ticket: int
    sends: list[tuple[int, int, Any]]
    write_seqs: list[tuple[Group, int]]
    callbacks: list[Callable[[], None]]


class Driver:
    """Runs all replicas of one node and its gateway, and connects them with the journal and the network.

    The node calls `receive`, `tick`, `on_durable` and `on_peer_lost`. These only collect effects, and schedule a `turn`
    that carries them out.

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
        self.timestamps = TimestampBatcher(node, boot)
        self.trace = TraceRecorder(node, env.clock_us, lambda database: self.catalog.namespace_for(database))
        self.counts: RequestCounters = RequestCounters()
        self.events = EventLog(node, boot, env.monotonic_ms)
        self.clock = SlewingClock(env, self._on_clock_jump)
        self.disk = DiskMonitor(self, self.placement)
        self._slow_disk = SlowDiskDetector(self)
        self.groups: dict[int, Group] = {}  # the local replicas, by group code
        self._create_queues()
        self._load(records)
        self._start_jobs(node_records, boundaries)

    def _create_queues(self) -> None:
        """Creates the queues that collect the work of a turn."""
        self.dirty: dict[Group, None] = {}  # the groups that may need a drain, in order
        self._outgoing: dict[int, list[tuple[int, Any]]] = {}  # (group code, message), by peer
        self._local: deque[tuple[int, Any]] = deque()  # (group code, message) for this node itself
        # The records for the journal, and the three kinds of effects that wait for them (see `_AwaitingSync`).
        self._records: list[bytes] = []
        self._sends_after_sync: list[tuple[int, int, Any]] = []
        self._write_seqs: list[tuple[Group, int]] = []
        self._callbacks: list[Callable[[], None]] = []
        self._awaiting_sync: deque[_AwaitingSync] = deque()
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
        self.sessions = SessionManager(self.gateway)

    def _start_jobs(self, node_records: Callable[[], list[bytes]], boundaries: Sequence[SegmentBoundary]) -> None:
        """Starts the background jobs that need the replicas."""
        self.recovery_points = RecoveryPoints(self, self.gateway.snapshots.hold)
        self.compaction = Compaction(self, node_records, list(boundaries))
        self.reporter = Reporter(self, self.placement, self.disk, self.gateway, self.boot)
        self.gossip = Gossip(self, self.placement)
        self.balancer = Balancer(self, self.placement)
        self.mover = Mover(self, self.placement)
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
        self._send(node, GATEWAY_CODE if target == GATEWAY else ids.group_code(target), message)

    def _send(self, node: int, code: int, message: Any) -> None:
        if node == self.node:
            self._local.append((code, message))
            self.wake()
        elif node in self._outgoing:  # the first message has already scheduled a turn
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

    def explain_timeout(self, group: str) -> str:
        return self.router.explain_timeout(group, self.node, self.network.is_connected)

    def on_leader_hint(self, group: str, refused_by: int, leader: int) -> None:
        self.router.on_leader_hint(group, refused_by, leader)

    def on_retired(self, shard: str) -> None:
        self.placement.on_retired(ids.group_code(shard))

    def clock_ms(self) -> int:
        return self.env.clock_ms()

    def trace_event(self, step: TraceEvent, txn: bytes, group: str, detail: Any = None) -> None:
        self.trace.record_gateway_event(step, txn, group, detail)

    def timestamp(self, callback: Callable[[int], None]) -> None:
        self.timestamps.enqueue(callback)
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
        return system.work(work, user, max(1, deadline - self.now) * TICK_MS, callback)

    # -- events

    def receive(self, peer: int, items: list[tuple[int, Any]]) -> None:
        """Delivers the messages of one frame from a peer. Each item is (group code, message)."""
        for code, message in items:
            self._deliver(peer, code, message)
        self.wake()

    def on_durable(self, ticket: int) -> None:
        """Releases the effects that waited for the journal to sync `ticket`."""
        while self._awaiting_sync and self._awaiting_sync[0].ticket <= ticket:
            synced = self._awaiting_sync.popleft()
            for node, code, message in synced.sends:
                self._send(node, code, message)
            for group, write_seq in synced.write_seqs:
                if not group.stopped:
                    group.on_durable(write_seq)
            for callback in synced.callbacks:
                callback()
        self.wake()

    def on_peer_lost(self, peer: int) -> None:
        self.router.on_peer_lost(peer)
        self.quiescence.on_peer_lost(peer)
        for group in self.groups.values():
            if not group.stopped:
                group.on_peer_lost(peer)
        self.wake()

    def tick(self) -> None:
        """Advances the time by one tick, for the replicas that are awake, the gateway and the background jobs."""
        self.quiescence.before_tick()
        self.now += 1
        self.copy_limit.tick()
        clock_ms = self.clock.read_ms()
        self.counts.roll(self.env.monotonic_ms())
        for group in self.awake_groups():
            if not group.stopped:
                try:
                    group.tick(clock_ms)
                except ReplicaStopped as error:
                    group.fail(error)
        for request in self.timestamps.overdue(self.now, REPEAT_TIMESTAMP_TICKS):
            self._ask_oracle(request)
        self.router.tick()
        self.gossip.tick()
        self.gateway.tick()
        self.sessions.tick(is_leaving=self.node in self.placement.membership.leaving)
        self.placement.tick()
        self.mover.tick()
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
        self._records.append(record)
        if callback is not None:
            self._callbacks.append(callback)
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
            self._records += states
            self._callbacks.append(self.compaction.on_durable)
        self._send_all()
        self._submit()  # comes last, because the journal's thread would compete with the sends for the GIL
        self._is_turn_due = False
        if rounds == MAX_ROUNDS:
            self.wake()  # a long chain of local messages must not monopolize the event loop

    def _should_hold_output(self) -> bool:
        """Returns whether the turn's messages and records should wait for one more pass of the event loop.

        In that pass, the sessions that the turn has woken run, and the frames that have arrived meanwhile are read.
        Their output then shares the frames and the sync, which cost more than the messages in them. On a loop whose
        passes are slow, the wait would cost more than it saves.
        """
        if self._is_output_held or not (self._outgoing or self._records):
            return False
        return self.env.monotonic_ms() - self._turn_due_ms <= MAX_HOLD_MS

    def _deliver_local(self) -> bool:
        """Delivers the messages that this node has sent to itself so far. Returns whether there were any."""
        if not self._local:
            return False
        for _ in range(len(self._local)):
            code, message = self._local.popleft()
            self._deliver(self.node, code, message)
        return True

    def _deliver(self, sender: int, code: int, message: Any) -> None:
        """Passes a message to the gateway, to a job of the node, or to the replica of the group with this `code`."""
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
        if type(message) is MembersAnnouncement:
            self.placement.on_announcement(code, message)
            return
        if type(message) is NodeHeartbeat:
            self.quiescence.on_heartbeat(sender, message)
            return
        if type(message) is DiskNotice:
            self.disk.on_notice(sender, message)
            return
        if type(message) is AnnouncementsRequest:
            self.gossip.on_request(sender, message)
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
        dirty = self.dirty
        self.dirty = {}
        is_busy = False
        for group in dirty:
            if not group.stopped and group.needs_drain():
                is_busy = True
                self.drain(group)
        return is_busy

    def drain(self, group: Group) -> None:
        """Carries out the pending effects of the group's log."""
        self._apply_effects(group, group.log.drain())

    def _apply_effects(self, group: Group, effects: LogEffects) -> None:
        code = group.code
        for record in effects.records:
            self._records.append(encode_record((code, record)))
        if effects.write_seq:
            self._write_seqs.append((group, effects.write_seq))
        for node, message in effects.sends:
            self._send(node, code, message)
        for node, message in effects.sends_after_sync:
            if effects.write_seq:
                self._sends_after_sync.append((node, code, message))
            else:
                self._send(node, code, message)  # the log itself holds back promises that need an earlier write
        try:
            group.apply_effects(effects)
        except ReplicaStopped as error:
            group.fail(error)
        if group.group == "s0" and effects.entries:
            self.catalog.refresh()

    def _submit(self) -> None:
        """Hands the turn's records to the journal as one batch, and sets aside the effects that wait for its sync."""
        if self._records:
            self.journal.append(self._records)
            ticket = self.journal.submit()
            self._awaiting_sync.append(_AwaitingSync(ticket, self._sends_after_sync, self._write_seqs, self._callbacks))
            self._records = []
            self._sends_after_sync = []
            self._write_seqs = []
            self._callbacks = []

    def _send_all(self) -> None:
        outgoing = self._outgoing
        self._outgoing = {}
        for peer, items in outgoing.items():
            self.network.send(peer, items)
        self.network.flush()
