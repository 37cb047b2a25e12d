"""Runs this node's replica of one group: it applies the log's entries, and decides when the state machine leads.

driver.py owns the replicas, and defines the terms *group*, *epoch*, *slot*, *drain* and *serve*.

A follower collects entries until the next tick, or until a local read needs them, because batches are cheaper. It
applies at most one *spill* (an entry with a large transaction's uncommitted writes) at a time, however far it is
behind, so that heartbeats get through in between.

*Invariants*: the machine leads once the leader's first own entry is applied. When the log changes its epoch or
leader, the machine stops leading before it sees another message. It proposes only in the epoch that it serves.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol, cast

from nodes.constants import SYSTEM_SHARD, Constants
from nodes.core.balancer.load import REQUESTS, LoadMeter
from nodes.core.balancer.messages import NodeReport
from nodes.core.engine import CHILD_BASE_SLOT, NewStore, SchemaChangeUnwritten, Store, StoreBlocked, StoreManager
from nodes.core.entry import Entry
from nodes.core.host import StateMachine
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Configuration, Members, decode_members, newer
from nodes.core.raft.replica import RaftReplica
from nodes.core.replicated_log import TICK_MS, LogEffects, LogPosition, NotLeader, ReplicatedLog
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.entries import is_spill
from nodes.core.txn.participant.state_machine import Shard
from nodes.core.work import CorruptionDetected, Work, WorkCallback
from nodes.gateway.gateway import Gateway
from nodes.messages import (
    CONSISTENCY_MESSAGES,
    SNAPSHOT_MESSAGES,
    TAKE_OVERS,
    AdminRequest,
    MoveLeaderRequest,
    ReannounceRequest,
    SplitRequest,
)
from nodes.recorders.activity import EventKind, RequestCounters
from nodes.recorders.lock_waits import LockWaits
from nodes.recorders.trace import TraceRecorder
from nodes.replicas.balancer import Balancer
from nodes.replicas.consistency_check import ConsistencyChecker
from nodes.replicas.disk_monitor import DiskMonitor
from nodes.replicas.elections import ElectionReporter
from nodes.replicas.handover import HandoverRequests
from nodes.replicas.interfaces import LocalNode
from nodes.replicas.liveness import Liveness
from nodes.replicas.loader import ReplicaLoader
from nodes.replicas.placement import Placement
from nodes.replicas.quiescence import Quiescence
from nodes.replicas.rebalance import LeaderRebalancer
from nodes.replicas.snapshot_transfer import SnapshotTransfer
from nodes.replicas.splitter import Splitter
from txstore.errors import ErrorInfo, ReplicaStopped, StoreDamaged, StoreError

FOLLOWER_BATCH = 64  # a follower that has collected this many entries applies them without waiting for a tick
# Writing the largest row blocks the event loop for up to 0.3 s (measured), so a node's followers apply one large entry
# at a time, with heartbeats in between.
LARGE_ENTRY_BYTES = 4 << 20
PAUSE_TICKS = 3  # the pause after such an entry
PROGRESS_BYTES = 4 << 10  # applying more takes long enough to look whether a tick is overdue (liveness.py)
APPLY_SPLIT_TICKS = 20  # a follower may hear of a split this long before it applies it


class GroupOwner(LocalNode, Protocol):
    """The node as a replica sees it, which is more than the jobs see. `Driver` implements and documents it."""

    boot: int
    followers_apply_at: int
    dirty: dict[Group, None]
    counts: RequestCounters
    trace: TraceRecorder
    disk: DiskMonitor
    quiescence: Quiescence
    liveness: Liveness
    loader: ReplicaLoader
    balancer: Balancer
    gateway: Gateway

    @property
    def groups(self) -> Mapping[int, Group]: ...
    @property
    def placement(self) -> Placement: ...
    def build_machine(self, group: Group) -> None: ...
    def drain(self, group: Group) -> None: ...
    def on_progress(self) -> None: ...


class Group:
    """Connects one replica's log with its state machine. It is the machine's `Host`, and applies the log's effects.

    `code` identifies the group on the wire and in the journal. The driver sets `machine` after construction.
    """

    machine: StateMachine

    def __init__(
        self,
        driver: GroupOwner,
        name: str,
        code: int,
        configuration: Configuration,
        log: ReplicatedLog,
        store: Store,
        stores: StoreManager,
        damage: str = "",
    ) -> None:
        self.driver = driver
        # Every request uses these, and compiled code reaches them faster here than through the protocol.
        self._disk = driver.disk
        self._quiescence = driver.quiescence
        self._trace = driver.trace
        self._dirty = driver.dirty
        self.group = name
        self.code = code
        self.configuration = configuration  # the newest members that are known to be chosen
        self.log = log
        self.store = store
        self.transfer = SnapshotTransfer(self, stores, driver.boot << 40)  # each boot has its own range of ids
        self.splitter = Splitter(self)
        self.consistency = ConsistencyChecker(self)
        self._handovers = HandoverRequests(self)
        self.lock_waits = LockWaits(self, driver.counts.lock_waits, driver.env.monotonic_ms)
        self.load = LoadMeter()
        self.elections_won = 0
        self._elections = ElectionReporter(name, driver.node, driver.log)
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
        disk = self._disk
        return disk.refusal or (disk.outage and disk.blockage(self.configuration.members.voters))

    @property
    def shortage(self) -> ErrorInfo | None:
        return self._disk.shortage(self.configuration.members.voters)

    @property
    def is_disk_full(self) -> bool:
        """Returns whether this node's own disk is low or blocked."""
        return bool(self._disk.write_error)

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

    def has_heard_from(self, node: int, ticks: int) -> bool:
        return self.driver.liveness.has_heard_from(node, ticks)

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
            self._trace.add_event(step, txn, self.group, detail)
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
            self._handovers.on_move_leader(message)
        elif kind is SplitRequest:
            self.splitter.on_request(message.is_ordered)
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
        if peer == self.leader:
            self._elections.on_leader_disconnected(peer)
        self.log.on_peer_lost(peer)
        if peer == self.preferred:
            self.rebalancer.on_unreachable()
        self.check_leadership()

    def tick(self, clock_ms: int) -> None:
        """Advances the timers of the log, the state machine and the background jobs. `clock_ms` is the node's wall
        time.
        """
        earlier_leader = self.leader
        self.log.tick(clock_ms)
        self._elections.after_tick(self.log, earlier_leader)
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
        self._quiescence.wake(self.code)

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

    def hand_over(self, to: int, is_ordered: bool = False) -> None:
        """Transfers the leadership to `to` once the open transactions have ended, if `to` is still caught up then.
        `transfer_leadership` does not wait for them, and an operator's order does not wait for ever.
        """
        self.wake()
        self.machine.prepare_handover(
            lambda: self.transfer_leadership(to) if self.log.is_caught_up(to) else None, is_ordered
        )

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
        self._dirty[self] = None

    def check_leadership(self) -> None:
        """Stops serving if an event in the log has ended the served leadership, and marks the log for a drain.

        The caller must have woken the replica.
        """
        self._dirty[self] = None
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
        self._quiescence.remove(self.code)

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
        size = sum([len(entry.data) for entry in entries])
        self.grown_bytes += size
        if size > PROGRESS_BYTES:
            self.driver.on_progress()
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
            self._elections.on_serving(self.log)
            self.driver.events.record(EventKind.BECAME_LEADER, self.node, self.group)
