"""Connects one replica's log with its state machine. It is the machine's `Host`, and applies the log's effects.

Nothing waits for a follower to apply entries, so it collects them until the next tick. Batches are cheaper, and
follower reads then flush the store at most once per tick. It applies only one spill of a large transaction in each
turn of the event loop, however far it is behind.

*Invariants*: the machine leads once the leader's first own entry is applied. When the log changes its epoch or leader,
the machine stops leading before it sees another message. It proposes only in the epoch that it serves.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from nodes.constants import Constants
from nodes.core.engine import Store, StoreBlocked, Stores
from nodes.core.entry import Entry
from nodes.core.host import GATEWAY, Machine
from nodes.core.membership import MARK, Configuration, Members, decode_members, newer
from nodes.core.replicated_log import TICK_MS, LogEffects, NotLeader, Point, ReplicatedLog
from nodes.core.txn.entries import is_spill
from nodes.core.work import DamageMet, Then, Work
from nodes.replicas.comparison import Comparison
from nodes.replicas.rebalance import Rebalance
from nodes.replicas.transfer import Transfer
from nodes.reports.activity import LEADS, LEADS_NO_MORE, REPLICA_RENEWED, REPLICA_STOPPED
from nodes.reports.lock_waits import LockWaits
from nodes.runtime.messages import COMPARISON_MESSAGES, TAKE_OVERS, TRANSFER_MESSAGES, CarryOut, HandOver, LedBy
from txstore.errors import ErrorInfo, ReplicaStopped, StoreDamaged, StoreError
from txstore.protocol.ids import node_name

if TYPE_CHECKING:
    from nodes.replicas.driver import Driver


FOLLOWER_BATCH = 64  # entries
# Writing the largest row blocks the event loop for up to 0.3 s (measured), so a node's followers apply one large entry
# at a time, with heartbeats in between.
LARGE_ENTRY_BYTES, PAUSE_TICKS = 4 << 20, 3
TRIED_KEPT = 64  # remembered handover requests


class Group:
    """`code` identifies the group on the wire and in the journal. The driver sets `machine` after construction."""

    machine: Machine

    def __init__(
        self,
        driver: Driver,
        name: str,
        code: int,
        configuration: Configuration,
        log: ReplicatedLog,
        store: Store,
        stores: Stores,
        damage: str = "",
    ) -> None:
        self.driver = driver
        self.group = name
        self.code = code
        self.configuration = configuration  # the newest members that are known to be chosen
        self.log = log
        self.store = store
        self.transfer = Transfer(self, stores, driver.boot << 40)
        self.comparison = Comparison(self)
        self.lock_waits = LockWaits(self, driver.counts.lock_waits, driver.world.steady_ms)
        self.elections_won = 0
        self.node = driver.node
        self.served_epoch = 0
        self._own_epoch = 0  # the epoch that this replica leads, once one of its entries is applied
        self.applied_slot = self.synced_slot = store.applied
        self.sync_begun_at = 0  # the tick of the last sync of the store
        self.applied_at = 0  # the tick when entries were last applied
        self.grown_bytes = 0  # the size of the entries applied since the last compaction
        self.rebalance = Rebalance(driver.constants.rebalance_after_ms // TICK_MS)
        self.stopped = ""
        self._damage = damage  # why the replica has lost its previous store
        self._tried: dict[tuple[int, int], int] = {}  # the epoch in which each handover request was tried
        self._recovered_slot = log.last_slot
        self._waiting: list[Entry] = []  # chosen entries that a follower applies by the next tick
        self._is_apply_due = False
        self._confirms: dict[int, Callable[[bool], None]] = {}
        self._next_token = 0

    # -- Host of the machine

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
        return self.driver.disk.refusal

    @property
    def preferred(self) -> int:
        """Returns the node that should lead: the first voter that is not leaving the cluster."""
        leaving, voters = self.driver.placement.roster.leaving, self.configuration.members.voters
        if not leaving:
            return voters[0]
        return next((node for node in voters if node not in leaving), voters[0])

    @property
    def leader(self) -> int:
        return self.log.leader or 0

    @property
    def is_upgraded(self) -> bool:
        return self.driver.is_upgraded

    def propose(self, data: bytes) -> bool:
        try:
            self.log.propose(data, self.served_epoch)
        except NotLeader:
            return False
        self._touch()
        return True

    def confirm(self, then: Callable[[bool], None], is_read: bool = True) -> None:
        self._next_token += 1
        self._confirms[self._next_token] = then
        self.log.confirm(self._next_token, is_read)
        self._touch()

    def timestamp(self, then: Callable[[int], None]) -> None:
        self.driver.timestamp(then)

    def send(self, node: int, target: str, message: Any) -> None:
        self.driver.send(node, target, message)

    def to_leader(self, group: str, message: Any) -> None:
        self.driver.to_leader(group, message)

    def read(self, job: Callable[[], Any], then: Callable[[Any, BaseException | None], None]) -> None:
        self.driver.read(job, then)

    def work(self, work: Work, user: int, timeout_ms: int, then: Then) -> Callable[[], None]:
        store = self.store

        def answered(result: Any, error: StoreError | None) -> None:
            if self.stopped:
                return
            try:
                then(result, error)
            except ReplicaStopped as stopped:
                self.fail(stopped)
            if isinstance(error, DamageMet):
                self.fail_if_damaged(store, StoreDamaged(error.damage))
            self.driver.wake()

        return self.driver.world.work(store, work, user, timeout_ms, answered)

    def note(self, step: str, txn: bytes, detail: Any = None) -> None:
        """Notes a step, except while entries are replayed after a restart, which would give it the wrong time."""
        if self.applied_slot >= self._recovered_slot:
            self.driver.trace.note(step, txn, self.group, detail)
            self.lock_waits.on_step(self.machine, step, txn, detail)

    # -- driven by the node

    def receive_log(self, sender: int, message: Any) -> None:
        if type(message) in TAKE_OVERS and self.refusal:
            self.log.decline(sender)  # a node that refuses writes must not take over
            self._touch()
            return
        self.log.receive(sender, message)
        self.follow_leadership()

    def receive(self, sender: int, message: Any) -> None:
        """Handles every message that is not for the log."""
        kind = type(message)
        if kind in TRANSFER_MESSAGES:
            self.transfer.receive(sender, message)
        elif kind in COMPARISON_MESSAGES:
            self.comparison.receive(sender, message)
        elif kind is HandOver:
            self.on_hand_over(message)
        elif kind is CarryOut:
            self.driver.placement.on_order(self, message)
        else:
            self.machine.receive(sender, message)

    def flush(self) -> None:
        """Writes the applied entries to the store, unless it is blocked. Stops the replica if the write fails."""
        try:
            with suppress(StoreBlocked):
                self.machine.flush()
        except ReplicaStopped as error:
            self.fail(error)

    def on_durable(self, mark: int) -> None:
        self.log.on_durable(mark)
        self.follow_leadership()

    def on_peer_lost(self, peer: int) -> None:
        self.log.on_peer_lost(peer)
        if peer == self.preferred:
            self.rebalance.on_away()
        self.follow_leadership()

    def tick(self, clock_ms: int) -> None:
        self.log.tick(clock_ms)
        self.follow_leadership()
        self._serve()
        preferred = self.preferred if self.served_epoch else self.node
        if preferred != self.node:
            is_heard = self.log.is_heard(preferred)
            is_near = self.log.is_near(preferred) and not self.transfer.lacks_store(preferred)
            if self.rebalance.tick(is_heard, is_near, self.machine.holds_open):
                self.hand_over(preferred)
        self._is_apply_due = bool(self._waiting)
        self.machine.tick()
        self.transfer.tick()
        self.comparison.tick()
        self.lock_waits.tick(self.machine)

    def replace(self, store: Store, epoch: int) -> None:
        """Switches to a store copied from the leader of `epoch`, and rebuilds the state machine from it."""
        assert not self.served_epoch, "a serving leader must not replace its store"
        assert store.applied > self.delivered_slot, "the new store must have applied more entries"
        if self.log.lacks_store:
            self.driver.changes.note(REPLICA_RENEWED, self.node, self.group)
        self.store = store
        self.applied_slot = self.synced_slot = store.applied
        self._waiting, self._is_apply_due = [], False  # the new store already contains these entries
        self.log.install(Point(store.applied, store.epoch), epoch, store.configuration)
        self.driver.build_machine(self)
        if store.configuration is not None:
            self._note_members(store.configuration)
        self._touch()

    def change(self, members: Members) -> None:
        """Proposes new members. Raises NotLeader or ChangeRefused."""
        self.log.change(members, self.served_epoch)
        self._touch()

    def _note_members(self, configuration: Configuration) -> None:
        """Adopts members that are chosen and applied."""
        self.configuration = newer(self.configuration, configuration)
        self.driver.placement.know(self.group, self.configuration)

    def compact(self, slot: int) -> None:
        self.log.compact(slot)
        self._touch()

    def hand_over(self, to: int | None = None) -> None:
        """Hands over to `to`. The default is the preferred leader if it is near, or else the most up-to-date peer."""
        preferred = self.preferred
        if to is None and preferred != self.node and self.log.is_near(preferred):
            to = preferred
        self.machine.conclude()
        self.log.transfer(to)
        self._touch()

    def on_hand_over(self, message: HandOver) -> None:
        """Handles a handover request, which the gateway repeats until the new leader answers. Each request is tried in
        only one epoch, so a successor that fails to take over interrupts the group only briefly."""
        answer = LedBy(message.number, self.group, self.leader)
        question = (message.gateway, message.number)
        heir = node_name(message.to)
        if not self.served_epoch:
            self.send(message.gateway, GATEWAY, answer)
        elif message.to == self.node:
            self.confirm(lambda confirmed: self._report_leadership(message, confirmed))
        elif self._tried.get(question) == self.served_epoch:
            if self.log.is_near(message.to):
                self.hand_over(message.to)  # there is no answer yet, because the successor may still take over
        elif question in self._tried:
            answer.refusal = f"{heir} did not take {self.group} over from n{self.node}"
            self.send(message.gateway, GATEWAY, answer)
        elif message.to in self.configuration.members.voters and self.log.is_near(message.to):
            self._tried[question] = self.served_epoch
            if len(self._tried) > TRIED_KEPT:
                del self._tried[next(iter(self._tried))]
            self.hand_over(message.to)
        else:
            answer.refusal = f"{heir} is behind or does not answer n{self.node}, which leads {self.group}"
            self.send(message.gateway, GATEWAY, answer)

    def _report_leadership(self, message: HandOver, confirmed: bool) -> None:
        answer = LedBy(message.number, self.group, self.leader, self.served_epoch, leads=confirmed)
        self.send(message.gateway, GATEWAY, answer)

    def needs_drain(self) -> bool:
        """Returns whether `drain` or `carry_out` has anything to do."""
        return self._is_apply_due or self.log.needs_drain()

    @property
    def delivered_slot(self) -> int:
        """Returns the last slot that the log has delivered, which may not be applied yet."""
        return self._waiting[-1].slot if self._waiting else self.applied_slot

    def _touch(self) -> None:
        """Marks the log as possibly needing a drain. The driver checks only marked groups."""
        self.driver.touched[self] = None

    def follow_leadership(self) -> None:
        """Stops serving if an event in the log has ended the served leadership."""
        self._touch()
        if self.served_epoch and not (self.log.leads and self.log.epoch == self.served_epoch):
            self._stop_serving()

    def _stop_serving(self) -> None:
        self.served_epoch = self._own_epoch = 0
        self.driver.changes.note(LEADS_NO_MORE, self.node, self.group)
        self.machine.unlead()

    @property
    def why_stopped(self) -> str:
        """Returns why the replica has stopped or is waiting for a store, or "" if it is running."""
        if self.stopped or not self.log.lacks_store:
            return self.stopped
        return f"{self._damage or 'its store is lost'}; it waits for a copy of the leader's"

    def fail(self, error: ReplicaStopped) -> None:
        """Stops the replica after an error of its store, and restarts it if the store is damaged."""
        if self.stopped:
            return
        self.stop(str(error))
        if isinstance(error, StoreDamaged):
            self.driver.builder.begin_again(self)

    def fail_if_damaged(self, store: Store, error: BaseException | None) -> None:
        """Fails the replica if a thread or helper has found its current store damaged."""
        if isinstance(error, StoreDamaged) and store is self.store:
            self.fail(error)

    def stop(self, why: str) -> None:
        """Stops the replica for good. It stops leading, and is never driven again."""
        self.stopped = why
        if self.served_epoch:
            self._stop_serving()
        driver = self.driver
        driver.router.remove_local(self.group)
        driver.log.critical("replica of %s stopped: %s", self.group, why)
        driver.changes.note(REPLICA_STOPPED, self.node, self.group, why)

    def carry_out(self, effects: LogEffects) -> None:
        """Applies the delivered entries, and only then confirms the reads, which may depend on them."""
        if effects.entries or self._is_apply_due:
            self._waiting += effects.entries
            if self._must_apply():
                self._apply(self._take_waiting())
            else:
                self._is_apply_due = False  # the next tick sets it again
        for token, confirmed in effects.reads:
            then = self._confirms.pop(token, None)
            if then is not None:
                then(confirmed and self.served_epoch != 0)

    def _must_apply(self) -> bool:
        """A leader applies at once because answers wait for it, and `s0` because every node reads the catalog."""
        if self.log.leads or self.group == "s0":
            return True
        is_due = self._is_apply_due or len(self._waiting) >= FOLLOWER_BATCH
        return is_due and self.driver.now >= self.driver.followers_apply_at

    def _take_waiting(self) -> list[Entry]:
        """Returns the entries to apply now. A serving leader takes all, because its reads depend on them."""
        waiting, self._is_apply_due = self._waiting, False
        end = len(waiting)
        if not self.served_epoch:
            ends = (
                at for at, each in enumerate(waiting, 1) if is_spill(each.data) or len(each.data) > LARGE_ENTRY_BYTES
            )
            end = next(ends, end)
            if len(waiting[end - 1].data) > LARGE_ENTRY_BYTES:
                self.driver.followers_apply_at = self.driver.now + PAUSE_TICKS
        self._waiting = waiting[end:]
        if self._waiting:
            self.driver.world.call_soon(self._apply_more)
        return waiting[:end]

    def _apply_more(self) -> None:
        self._is_apply_due = bool(self._waiting)
        self._touch()
        self.driver.wake()

    def _apply(self, entries: list[Entry]) -> None:
        self.machine.apply(entries)
        for entry in entries:
            if entry.data.startswith(MARK):
                self._note_members(Configuration(entry.slot, decode_members(entry.data)))
        self.applied_slot = entries[-1].slot
        self.applied_at = self.now
        self.grown_bytes += sum([len(entry.data) for entry in entries])
        if self.log.leads and any(entry.epoch == self.log.epoch for entry in entries):
            self._own_epoch = self.log.epoch
        self._serve()

    def _serve(self) -> None:
        """Starts serving once an entry of the epoch that this replica leads is applied."""
        if not self.served_epoch and self.log.leads and self._own_epoch == self.log.epoch:
            try:
                self.machine.flush()  # a store that has lost commits must not lead, and writing to it reveals that
            except StoreBlocked:
                return  # a later tick tries again
            self.served_epoch = self.log.epoch
            self.rebalance.begin(self.log.handed_over)
            self.machine.lead()
            self.elections_won += 0 if self.log.handed_over else 1
            self.driver.changes.note(LEADS, self.node, self.group)
