"""Splits a shard, and builds the stores of its children on this node (docs/architecture/cluster.md#splits).

    the leader:      copy ── catch up ── drain ── draw a timestamp ── log the split ── catch up ── install
    any other voter:                                                  apply the split ── copy ──── install

The leader *copies* the rows into a file for each child, and *catches up* by repeating the shard's later writes in both.
To *drain* the shard is to pause new transactions until the open ones have ended.

The split happens when its log entry is chosen. All else is in memory or in temporary files, and begins again after a
failure.

*Invariants*: a child's store is installed only if it has exactly the parent's state at the split, and the child's log
still begins there. The shard admits no new transaction from the proposal until its entry is applied or the leadership
ends.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from nodes.core.engine import ChildStore, Engine, StoreBlocked
from nodes.core.membership import ChangeRefused, Split
from nodes.core.replicated_log import TICK_MS, NotLeader
from nodes.core.txn.participant.draining import Drain, DrainState
from nodes.core.txn.participant.state import Flush
from nodes.core.txn.participant.state_machine import Shard
from nodes.replicas.interfaces import Replica
from nodes.storage.sqlite.split import CopySlots
from txstore.errors import ReplicaStopped, StoreError
from txstore.protocol import ids

REQUEST_TICKS = 10_000 // TICK_MS  # a SplitRequest lapses after this long, unless reconciler.py repeats it
RETRY_TICKS = 100
COPY_TIMEOUT_MS = 3_600_000
CATCH_UP_IMAGES = 500  # catching up writes about this many rows in one turn of the event loop
MAX_BACKLOG_BYTES = 128 << 20  # a build fails if it is behind by more log entries than this
_FAILURES = (OSError, ReplicaStopped, StoreBlocked)


class _Build:
    """Holds one try to build the stores of both children from the parent `shard`.

    `engines` has the stores whose rows are copied. `backlog` has the parent's writes since the build began, which the
    children may still lack. Once both stores are complete and durable, the build `is_sealed`.
    """

    def __init__(self, shard: Shard, stores: list[ChildStore]) -> None:
        self.shard = shard
        self.stores = stores
        self.engines: list[Engine] = []
        self.backlog: deque[Flush] = deque()
        self.backlog_bytes = 0
        self.is_busy = False  # a worker or a thread has the files
        self.is_sealed = False

    def on_flush(self, flush: Flush) -> None:
        self.backlog.append(flush)
        self.backlog_bytes += flush.size

    def catch_up(self) -> None:
        """Writes the next few of the parent's changes to both stores."""
        images = 0
        batch = list[Flush]()
        while self.backlog and images < CATCH_UP_IMAGES:
            batch.append(self.backlog.popleft())
            images += 1 + batch[-1].buffer.image_count
            self.backlog_bytes -= batch[-1].size
        for engine in self.engines if batch else []:
            engine.begin()
            for flush in batch:
                if flush.slots[-1] > engine.applied:  # otherwise the copy has it
                    flush.write_rows(engine)
            engine.commit()

    def seal(self) -> None:
        for store in self.stores:
            store.seal()

    def discard(self) -> None:
        for store in self.stores:
            store.discard()


class Splitter:
    """Takes one replica through the steps of a split. Each replica has one, which does nothing unless it is a user
    shard.
    """

    def __init__(self, group: Replica) -> None:
        self._group = group
        self._requested_until = self._retry_at = 0
        self._requested_slot = 0  # the `membership_slot` of the shard's members at the last request
        self._is_ordered = False
        self._failure = ""
        self._build: _Build | None = None
        self._drain: Drain | None = None
        self._drain_at = 0  # the tick at which `_drain` was requested
        self._pauses = 0  # numbers the drains, so that `_propose` ignores a timestamp drawn for an earlier one
        self._is_step_due = False

    @property
    def phase(self) -> str:
        """Says what the split is doing on this node, or returns ""."""
        if self._build is None:
            return (self._failure or "starting") if self._is_wanted() else ""
        if len(self._build.engines) < len(self._build.stores):
            return "copying rows"
        if self._group.configuration.members.split is not None:
            return "starting the new shards"
        return "catching up" if self._drain is None else "waiting for open transactions"

    @property
    def waits_since(self) -> int | None:
        """Returns the tick since which the split waits for open transactions, or None if it does not."""
        return None if self._drain is None or self._drain.state == DrainState.CLOSED else self._drain_at

    @property
    def is_building(self) -> bool:
        """Returns whether the children here can expect their stores, and need not ask their leaders."""
        return not self._failure and not self._group.stop_reason and self._is_wanted()

    def on_request(self, is_ordered: bool) -> None:
        """Starts or continues a split on the leader of a live shard, unless the shard has only one hash slot."""
        group = self._group
        if group.served_epoch and group.group in group.driver.shards.names:
            can_split = len(group.driver.shards.slots_of(group.code)) > 1
            self._requested_until = group.now + REQUEST_TICKS if can_split else 0
            self._requested_slot = group.configuration.members.membership_slot
            self._is_ordered = is_ordered
            group.wake()

    def tick(self) -> None:
        """Takes the next step. It gives up a build that is not wanted, or whose parent has replaced its store."""
        group = self._group
        build = self._build
        if not self._is_wanted() or (build is not None and build.shard is not group.machine):
            self.close()
        elif group.now >= self._retry_at and not group.stop_reason:
            try:
                self._advance(build or self._begin())
            except _FAILURES as error:
                self._fail(error)

    def close(self) -> None:
        """Gives up the files and the drain. A split that is proposed goes on."""
        build = self._build
        drain = self._drain
        self._build = self._drain = None
        if drain is not None and drain.state != DrainState.CLOSED:
            drain.reopen()
        if build is not None:
            build.shard.state.on_flush = None
            if not build.is_busy:
                self._discard(build)

    def _discard(self, build: _Build) -> None:
        self._group.in_thread(build.discard, lambda _, error: None)

    def _fail(self, reason: object) -> None:
        self._group.driver.log.error("%s: the stores of its split could not be built: %s", self._group.group, reason)
        self._failure = f"about to try again, because {reason}"
        self._retry_at = self._group.now + RETRY_TICKS
        self.close()

    def _is_wanted(self) -> bool:
        """Returns whether stores must be built: before the split on a leader that was asked, and after it for local
        children.
        """
        group = self._group
        if group.configuration.members.split is None:
            return group.now < self._requested_until and group.served_epoch > 0 and not self._is_request_void
        return any(group.driver.placement.is_joining(child) or self._lacks_store(child) for child in self._children())

    @property
    def _is_request_void(self) -> bool:
        """Returns whether the shard has followed a newer membership since the request, which may have cancelled it."""
        return self._group.configuration.members.membership_slot != self._requested_slot

    def _children(self) -> list[int]:
        return list(self._group.driver.shards.children_of(self._group.code))

    def _lacks_store(self, code: int) -> bool:
        child = self._group.driver.groups.get(code)
        return child is not None and not child.stopped and child.lacks_first_store

    def wake(self) -> None:
        """Takes the next step in the next turn of the event loop, and not at the next tick."""
        if not self._is_step_due:
            self._is_step_due = True
            self._group.driver.env.call_soon(self._step)

    def _step(self) -> None:
        self._is_step_due = False
        if not self._group.stopped:
            self.tick()
            self._group.driver.wake()

    # -- building the stores

    def _begin(self) -> _Build:
        group = self._group
        driver = self._group.driver
        stores = [
            driver.stores.child(group.group, ids.group_name(child), driver.shards.slots_of(child))
            for child in self._children()
        ]
        build = self._build = _Build(cast(Shard, group.machine), stores)
        build.shard.state.on_flush = build.on_flush
        return build

    def _advance(self, build: _Build) -> None:
        """Takes the build's next step: it copies each store, catches up, and finally installs the sealed stores."""
        if build.backlog_bytes > MAX_BACKLOG_BYTES:
            self._fail("the shard was written faster than it was copied")
        elif build.is_busy:
            return
        elif build.is_sealed:
            self._install(build)
        elif len(build.engines) < len(build.stores):
            store = build.stores[len(build.engines)]
            build.is_busy = True
            work = CopySlots(store.path, store.slots.start, store.slots.stop)
            self._group.work(work, 0, COPY_TIMEOUT_MS, partial(self._on_copied, build, store))
        else:
            self._catch_up(build)

    def _on_copied(self, build: _Build, store: ChildStore, content: Any, error: StoreError | None) -> None:
        if self._resumes(build, error):
            try:
                build.engines.append(store.open(content))
            except _FAILURES as failure:
                self._fail(failure)

    def _resumes(self, build: _Build, error: BaseException | None) -> bool:
        """Handles the end of a worker's or a thread's job, and returns whether its build goes on. A build that was
        given up meanwhile is discarded only now, because the job had its files.
        """
        build.is_busy = False
        if build is not self._build:
            self._discard(build)
        elif error is not None:
            self._fail(error)
        self.wake()
        return build is self._build

    def _catch_up(self, build: _Build) -> None:
        """Writes a part of the backlog. Once that is empty, it drains the shard, or seals the stores if the split is
        applied.
        """
        state = build.shard.state
        if state.split is not None:
            self._group.flush()
            if self._group.stopped:
                return
        build.catch_up()
        if build.backlog:
            self.wake()
        elif state.split is None:
            self._request_drain(build.shard)
        elif any(engine.applied != state.applied for engine in build.engines):
            self._fail("the shard's file is behind its log")
        else:
            build.is_busy = True
            self._group.in_thread(build.seal, partial(self._on_sealed, build))

    def _on_sealed(self, build: _Build, _: Any, error: BaseException | None) -> None:
        build.is_sealed = self._resumes(build, error)

    def _install(self, build: _Build) -> None:
        """Gives the stores to the children's replicas, once all of those have started."""
        driver = self._group.driver
        if any(driver.placement.is_joining(child) for child in self._children()):
            return
        for index, code in enumerate(self._children()):
            if self._lacks_store(code):
                driver.groups[code].begin_with(build.stores[index])
        self.close()

    # -- logging the split

    def _request_drain(self, shard: Shard) -> None:
        if shard.leadership is not None and not shard.leadership.drain.is_requested:
            self._drain = drain = shard.leadership.drain
            self._drain_at = self._group.now
            drain.request(partial(self._on_drained, drain))
        if shard.leadership is not None and self._is_ordered:
            shard.leadership.drain.on_order()

    def _on_drained(self, drain: Drain) -> None:
        self._pauses += 1
        self._group.timestamp(partial(self._propose, drain, self._pauses))

    def _propose(self, drain: Drain, pause: int, ts: int) -> None:
        """Proposes the split at `ts`, unless the drain with the number `pause` has ended or the members are changing.

        The timestamp was drawn while the shard was drained, so it is above all commits of the shard. This node becomes
        the children's first voter, and so their preferred leader, because the other voters begin to build their stores
        only after the split.
        """
        group = self._group
        members = self._group.configuration.members
        if drain.state != DrainState.DRAINED or pause != self._pauses or group.log.configuration != group.configuration:
            return
        if self._is_request_void:
            return
        voters = (group.node, *[node for node in members.voters if node != group.node])
        try:
            group.reconfigure(replace(members, split=Split(ts, voters)))
        except ChangeRefused, NotLeader:
            return  # the next pause tries again
        drain.keep_closed()
