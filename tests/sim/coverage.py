"""Counts how often each important branch is reached, because the simulator proves nothing about the others.

During a run, probes wrap methods of the code under test. The simulated disk and stores count their own events.
`CATEGORIES` lists all counters. One that stays at 0 over a few hundred seeds is a failure.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from nodes.core.engine import IncomingSnapshot
from nodes.core.paxos import leader as paxos_leader
from nodes.core.paxos.acceptor import Acceptor
from nodes.core.paxos.candidate import PrepareRound
from nodes.core.paxos.learner import Learner
from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft import replica as raft
from nodes.core.raft.log import RaftLog
from nodes.core.raft.replica import RaftReplica
from nodes.core.snapshot_transfer import RESEND_TICKS, SnapshotChunk, SnapshotReceiver, SnapshotSender
from nodes.core.spilled_locks import SpilledLocks
from nodes.core.txn.coordinator.idempotency import IdempotencyKeys
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.gateway.attempt import Attempt, AttemptState
from nodes.core.txn.messages import Execute, Finish, RefusalCause
from nodes.core.txn.participant.draining import Drain
from nodes.core.txn.participant.end_batching import EndTxnBatcher
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.purging import Purger
from nodes.core.txn.participant.recovery import FIRST_REQUEST_TICKS, InDoubtResolver
from nodes.core.txn.participant.row_locks import RowLocker
from nodes.core.txn.participant.snapshot_reads import LeaderReads, LocalReader
from nodes.core.txn.participant.spilling import Spiller
from nodes.core.txn.participant.state import Flush, ShardState
from nodes.core.txn.participant.state_machine import Shard
from nodes.gateway.dispatch.follower_reads import ClosedTimestamps, FollowerRead
from nodes.gateway.dispatch.local_reads import LocalReads
from nodes.gateway.dispatch.reads import LeaderRead
from nodes.gateway.execution.shard_reads import TablePages
from nodes.gateway.execution.statements import StatementProcessor
from nodes.gateway.gateway import Gateway
from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.one_shot import OneShotRequest
from nodes.messages import GatewayStatusResponse, LogReset, decode_record
from nodes.replicas import deleted_shards
from nodes.replicas.compaction import Compaction
from nodes.replicas.disk_monitor import DiskMonitor
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.replicas.loader import ReplicaLoader
from nodes.replicas.placement import Placement
from nodes.replicas.rebalance import LeaderRebalancer
from nodes.replicas.snapshot_transfer import SnapshotTransfer
from nodes.replicas.splitter import Splitter
from txstore.errors import SnapshotTooOld
from txstore.protocol.requests import TxnState

LOGS = (
    "leadership ended",
    "leader without a majority stepped down",
    "candidate or leader preempted by a higher ballot",
    "conflicting suffix cut",
    "gap filled with a no-op",
    "value of an older ballot proposed again",
    "phase 1 in pages",
    "entry of an older epoch applied as a no-op",
    "leadership transfer abandoned",
    "leadership transferred",
    "replica begun by a new member",
    "learner made a voter",
    "replica removed",
    "replica begun again without its store",
    "members found in phase 1 asked too",
    "group given back to its preferred leader",
    "log compacted",
    "log rewritten",
    "snapshot installed",
    "snapshot installed over a corrupt store",
    "snapshot of many chunks received",
    "chunk out of order",
    "chunk sent again",
    "partial snapshot replaced",
    "entries replayed into an engine",
)
TRANSACTIONS = (
    "wound at the shard",
    "wound through the gateway",
    "commit although wounded",
    "decision asked for again",
    "decision was there already",
    "outcome batched with another entry",
    "evaluation without flushing the write buffer",
    "write buffer flushed before an evaluation",
    "in doubt, gateway deciding",
    "in doubt, asked by a new leader at once",
    "in doubt, commit group asked",
    "in doubt, decided as abort",
    "late message refused",
    "outcome sent although expired",
    "attempt retried",
    "statement replanned",
    "single-shard commit fenced",
    "key fenced",
    "key had another outcome",
    "value waits for a reservation",
    "oracle asked again",
    "snapshot waited for those in flight",
    "snapshot too old",
    "interactive transaction committed",
    "interactive transaction committed in one phase",
    "interactive transaction that only read committed",
    "interactive transaction lost",
    "row that SKIP LOCKED left out",
    "row locks that waited for a prepared transaction",
    "row that NOWAIT did not wait for",
    "interactive transaction abandoned",
    "interactive transaction that nobody knows any more",
    "interactive transaction fenced while it was open",
    "fence of a read-only transaction: committed",
    "fence of a read-only transaction: aborted",
    "commit of a read-only transaction withdrawn",
    "asked again to confirm a read-only transaction",
    "status reported as open",
    "status reported by a gateway as committed",
    "status reported by a gateway as aborted",
    "node of an interactive transaction not reached",
    "rollback to a savepoint",
    "statement failed in an interactive transaction",
    "asked again in an interactive transaction",
    "spills committed",
    "spills undone for a savepoint",
    "spills undone after an abort",
    "spills undone by a new leader",
    "transaction ended while it spilled",
    "snapshot read beside spills",
    "latest rows read without the oracle",
    "fresh read at a local replica",
    "historical read",
    "historical read at replicas",
    "historical read in the future refused",
    "follower read",
    "follower read of a shard that is led elsewhere",
    "follower read refused: the leaders are asked",
    "closed timestamp held back by a commit",
    "no replica here has applied what is closed",
    "nothing is closed late enough",
    "stale read with a token",
)
DISK = (
    "unsynced write lost",
    "unsynced write kept",
    "unsynced write torn",
    "torn tail cut",
    "flip in a torn tail",
    "bit flip detected at the start",
    "missing segment detected at the start",
    "new directory entry at risk",
    "directory entry lost",
    "removed directory entry at risk",
    "removed segment back",
    "write failed",
    "write failed for lack of space",
    "store not written for lack of space",
    "start refused by a full disk",
    "low on disk: writes refused",
    "sync failed",
    "data lost by a failed sync",
    "slow sync",
    "death during a start",
    "engine back to a commit since its last sync",
    "engine lost while the node lives",
    "work done by a worker",
    "work that a worker did after its cancellation",
    "engine reverted while the node lives",
    "store damaged",
    "corruption detected",
    "damage found at the start",
    "replica stopped by a lost engine",
    "process ended by a lost engine",
)
CHECKS = (  # the checks count these situations themselves
    "locks held until the entry is applied",
    "conflict names winner and table",
    "written beside a prefix that is locked",
    "locks spilled",
    "rows purged for a writer",
    "older waited behind younger",
    "cycle of waits",
    "older one met an interactive transaction at a lock",
    "snapshot repeated at its leader",
    "snapshot repeated after a change of leaders",
    "snapshot repeated after a restart",
    "snapshot read at a replica",
    "snapshot read in an installed store",
    "snapshot read in a copy",
    "snapshot too old to be repeated",
    "2 transactions at once",
    "3 transactions at once",
    "concurrent, serialized in another order",
    "concurrent, lost a conflict",
    "concurrent, SQL error",
    "dependency: ww",
    "dependency: wr",
    "dependency: rw",
    "dependency: rw (predicate)",
    "dependency: real time",
)
SHOP = (
    "gathered at a snapshot in several rounds",
    "rows read that changes concern",
    "later page of a write",
    "constraint checked at the commit",
    "constraint checked by the prepare",
    "tentative prepare met a lock",
    "tentative prepare taken back",
    "tentative prepare found by a new leader",
    "sequence advanced for several statements",
    "page of an index filled",
    "page of a table copied",
    "staged entries dropped",
    "violation confirmed: UNIQUE",
    "violation confirmed: foreign key",
    "violation confirmed: deferred foreign key",
)
GROWTH = (
    "store of a child built",
    "store of a grandchild built",
    "store of a new child received",
    "split caught up with rows",
    "split copied beside spills",
    "stores of a split not built",
    "transaction held by a drain",
    "read held by a drain",
    "pause of a drain in vain",
    "transactions aborted by a drain",
    "transaction refused by a retired shard",
    "read refused by a retired shard",
    "snapshot read at a retired shard",
    "backfill continued on the children",
    "retired shard deleted",
    "message for a deleted shard",
    "replica of a retired shard moved",
    "former member added again",
)
CATEGORIES = LOGS + TRANSACTIONS + DISK + CHECKS + SHOP + GROWTH

counted: Counter[str] = Counter()
"""The counts of the current or the last run."""


def count(category: str) -> None:
    """Counts an event of the simulated environment, or a situation that a check has seen."""
    assert category in CATEGORIES, "the category is missing from CATEGORIES"
    counted[category] += 1


MANY_CHUNKS = 5
CLOSED_BELOW = "closed timestamp held back by a commit"
BEHIND = "no replica here has applied what is closed"

Probe = Callable[..., Iterator[str]]
_wrapped: dict[tuple[type, str], Any] = {}


def _register(owner: type, method: str, outer: Any) -> None:
    assert (owner, method) not in _wrapped, "the method already has a probe"
    _wrapped[owner, method] = outer


@contextmanager
def counting() -> Iterator[Counter[str]]:
    """Resets the counts and installs the probes for the duration of the block."""
    inner = {(owner, method): owner.__dict__[method] for owner, method in _wrapped}
    counted.clear()
    for (owner, method), outer in _wrapped.items():
        setattr(owner, method, outer)
    try:
        yield counted
    finally:
        for (owner, method), original in inner.items():
            setattr(owner, method, original)


def _before(owner: Any, method: str) -> Callable[[Probe], Probe]:
    """Registers `probe(self, *arguments)`, which runs before the method and yields the call's categories."""

    def wrap(probe: Probe) -> Probe:
        inner = getattr(owner, method)

        @functools.wraps(inner)
        def outer(self: Any, *arguments: Any, **kwargs: Any) -> Any:
            counted.update(probe(self, *arguments, **kwargs))
            return inner(self, *arguments, **kwargs)

        _register(owner, method, outer)
        return probe

    return wrap


def _after(owner: type, method: str) -> Callable[[Probe], Probe]:
    """Registers `probe(self, result, *arguments)`, which runs after the method and yields the call's categories."""

    def wrap(probe: Probe) -> Probe:
        inner = getattr(owner, method)

        @functools.wraps(inner)
        def outer(self: Any, *arguments: Any, **kwargs: Any) -> Any:
            result = inner(self, *arguments, **kwargs)
            counted.update(probe(self, result, *arguments, **kwargs))
            return result

        _register(owner, method, outer)
        return probe

    return wrap


def _if(holds: Any, category: str) -> Iterator[str]:
    if holds:
        yield category


# -- logs and groups

_before(Shard, "step_down")(lambda self: iter(["leadership ended"]))
_before(Coordinator, "step_down")(lambda self: iter(["leadership ended"]))
_after(paxos_leader.Leader, "tick")(lambda self, result, now: _if(not result, "leader without a majority stepped down"))
_before(RaftLog, "truncate")(lambda self, slot: _if(slot <= self.last_slot, "conflicting suffix cut"))
_after(Acceptor, "page")(lambda self, result, from_slot: _if(result[1], "phase 1 in pages"))
_after(LeaderRebalancer, "tick")(lambda self, result, *rest: _if(result, "group given back to its preferred leader"))
_before(LeaderRebalancer, "begin")(lambda self, was_transferred: _if(was_transferred, "leadership transferred"))
_before(Driver, "join")(lambda self, code, records: iter(["replica begun by a new member"]))
_before(ReplicaLoader, "rebuild")(lambda self, group: iter(["replica begun again without its store"]))
_before(Placement, "_leave")(lambda self, group, slot: iter(["replica removed"]))


@_before(Placement, "reconfigure")
def _changes(self: Placement, group: Group, members: Any) -> Iterator[str]:
    yield from _if(len(members.voters) > len(group.configuration.members.voters), "learner made a voter")
    yield from _if(set(members.all) & set(group.configuration.members.former), "former member added again")
    yield from _if(members.split, "replica of a retired shard moved")


@_before(PrepareRound, "prepares")
def _prepares(self: PrepareRound, members: Any) -> Iterator[str]:
    contacted = self._next_slot
    yield from _if(
        len(contacted) > 1 and not contacted.keys() >= set(members.voters), "members found in phase 1 asked too"
    )


_before(Group, "compact")(lambda self, slot: iter(["log compacted"]))


@_before(SnapshotTransfer, "_swap_store")
def _installs_snapshot(self: SnapshotTransfer, store: Any, epoch: int) -> Iterator[str]:
    if self.group.is_new_child:
        shards = self.group.driver.shards
        yield "store of a new child received" if epoch else "store of a child built"
        yield from _if(not epoch and shards.parent_of(self.group.code) > shards.initial, "store of a grandchild built")
        return
    yield "snapshot installed"
    yield from _if(self.group.log.needs_snapshot, "snapshot installed over a corrupt store")


_before(SnapshotReceiver, "accept")(lambda self, chunk: _if(chunk.offset > self.received, "chunk out of order"))
_before(SnapshotSender, "tick")(lambda self: _if(self._stalled_ticks + 1 >= RESEND_TICKS, "chunk sent again"))


@_before(SnapshotTransfer, "_start")
def _store_begins(self: SnapshotTransfer, sender: int, chunk: SnapshotChunk) -> Iterator[str]:
    before = self._receiver
    yield from _if(before is not None and 0 < before.received < before.size, "partial snapshot replaced")


@_before(SnapshotTransfer, "_seal")
def _store_is_complete(
    self: SnapshotTransfer, receiving: SnapshotReceiver, incoming: IncomingSnapshot
) -> Iterator[str]:
    yield from _if(
        receiving.size > MANY_CHUNKS * self.group.driver.constants.chunk_bytes, "snapshot of many chunks received"
    )


@_before(raft.Leader, "tick")
def _raft_leader_ticks(self: raft.Leader) -> Iterator[str]:
    active = 1 + sum(self._is_active(progress) for progress in self.peers.values())
    yield from _if(active < self.replica.members.quorum, "leader without a majority stepped down")


@_before(RaftReplica, "become_candidate")
def _campaigns(self: RaftReplica, transfer: bool) -> Iterator[str]:
    yield from _if(transfer and isinstance(self.role, raft.Leader), "leadership transfer abandoned")


@_before(PaxosReplica, "_on_nack")
def _preempted(self: PaxosReplica, sender: int, message: Any) -> Iterator[str]:
    ballot = getattr(self._role, "ballot", None)
    yield from _if(ballot == message.ballot < message.promised, "candidate or leader preempted by a higher ballot")


@_after(PrepareRound, "recovered")
def _recovered(self: PrepareRound, result: Any, own: Any, chosen: int) -> Iterator[str]:
    for entry in result[1]:
        yield "value of an older ballot proposed again" if entry.data else "gap filled with a no-op"


@_after(Learner, "deliver")
def _delivered(self: Learner, result: list[Any]) -> Iterator[str]:
    for entry in result:
        held = self._acceptor.entries.get(entry.slot)
        yield from _if(held is not None and held.data and not entry.data, "entry of an older epoch applied as a no-op")


@_before(Group, "_apply")
def _applied(self: Group, entries: list[Any]) -> Iterator[str]:
    yield from _if(entries[0].slot <= self._recovered_slot, "entries replayed into an engine")


@_after(Compaction, "records")
def _compacted(self: Compaction, result: list[bytes]) -> Iterator[str]:
    for record in result:
        yield from _if(isinstance(decode_record(record)[1], LogReset), "log rewritten")


_before(Group, "stop")(lambda self, reason: iter(["replica stopped by a lost engine"]))
_before(DiskMonitor, "update")(
    lambda self, space, error="": _if((space.problem or error) and not self.write_error, "low on disk: writes refused")
)

# -- transactions

_after(ShardState, "is_too_old")(lambda self, result, txn: _if(result, "late message refused"))
_before(ShardState, "evaluate")(
    lambda self, fragments, *rest: _if(
        self.applied > self.engine.applied,
        "write buffer flushed before an evaluation"
        if self._write_buffer.overlaps(fragments)
        else "evaluation without flushing the write buffer",
    )
)
_before(StatementProcessor, "catch_up")(lambda self, version, deadline: iter(["statement replanned"]))
_before(EndTxnBatcher, "propose")(
    lambda self, *entries: _if(entries and self._waiting, "outcome batched with another entry")
)
_before(Coordinator, "_defer")(lambda self, leading, serve: iter(["value waits for a reservation"]))
_before(IdempotencyKeys, "on_fenced")(lambda self, entry: iter(["key fenced"]))


_after(RowLocker, "wait_for_prepared")(
    lambda self, result, *arguments: _if(result, "row locks that waited for a prepared transaction")
)


@_after(RowLocker, "_unlocked_rows")
def _skips_locked(self: RowLocker, result: Any, active: Any, fragment: Any, rows: Any, changed: Any) -> Iterator[str]:
    wanted = len(rows) if fragment.rows.limit < 0 else fragment.rows.limit
    yield from _if(result != rows[:wanted], "row that SKIP LOCKED left out")


@_before(Participant, "_end")
def _ended(self: Participant, active: Any, cause: int, winner: bytes) -> Iterator[str]:
    yield from _if(cause == RefusalCause.WOUNDED, "wound at the shard")


@_before(Attempt, "on_wound")
def _wounded(self: Attempt, message: Any) -> Iterator[str]:
    yield from _if(self.state == AttemptState.EXECUTING, "wound through the gateway")
    yield from _if(self.state == AttemptState.DECIDING, "commit although wounded")


@_before(Attempt, "_send_decide")
def _decides(self: Attempt) -> Iterator[str]:
    yield from _if(self._decide_sent_at, "decision asked for again")


_before(Attempt, "withdraw")(lambda self: iter(["commit of a read-only transaction withdrawn"]))


@_before(Attempt, "_send_execute")
def _executes(self: Attempt, shard: str) -> Iterator[str]:
    yield from _if(
        self._finish == Finish.CONFIRM and self._parts[shard].sent_at, "asked again to confirm a read-only transaction"
    )


@_before(InDoubtResolver, "_request_outcome")
def _resolves(self: InDoubtResolver, txn: bytes, doubt: Any) -> Iterator[str]:
    is_inherited = self.host.now - doubt.since < FIRST_REQUEST_TICKS
    yield from _if(is_inherited and not doubt.is_escalated, "in doubt, asked by a new leader at once")
    yield from _if(doubt.is_escalated, "in doubt, commit group asked")


@_before(Attempt, "on_in_doubt")
def _in_doubt(self: Attempt, message: Any) -> Iterator[str]:
    yield "in doubt, gateway deciding"


@_before(Coordinator, "_on_decide")
def _decision_requested(self: Coordinator, leading: Any, message: Any) -> Iterator[str]:
    yield from _if(self.state.decision(message.txn) is not None, "decision was there already")


@_before(Coordinator, "_decide_abort")
def _aborts(self: Coordinator, txn: bytes, reason: str) -> Iterator[str]:
    yield from _if(reason.startswith("in doubt"), "in doubt, decided as abort")


@_before(Coordinator, "_send_outcome")
def _sends_outcome(self: Coordinator, participant: Any, decision: Any) -> Iterator[str]:
    yield from _if(decision is None, "outcome sent although expired")


@_before(Coordinator, "_on_timestamp_request")
def _oracle(self: Coordinator, leading: Any, message: Any) -> Iterator[str]:
    seen = self.__dict__.setdefault("_seen_requests", set())
    request = (message.node, message.boot, message.request_id)
    yield from _if(request in seen, "oracle asked again")
    seen.add(request)


_before(InteractiveTxn, "end_fenced")(lambda self: iter(["interactive transaction fenced while it was open"]))


@_after(Gateway, "_state_of")
def _reports_status(self: Gateway, result: GatewayStatusResponse, txn: bytes) -> Iterator[str]:
    yield from _if(result.state == TxnState.ACTIVE, "status reported as open")
    yield from _if(result.state == TxnState.ABORTED, "status reported by a gateway as aborted")
    yield from _if(result.state == TxnState.COMMITTED, "status reported by a gateway as committed")


@_before(OneShotRequest, "_attempt")
def _retries(self: OneShotRequest, run: Any, single: Any) -> Iterator[str]:
    yield from _if(self.id, "attempt retried")


@_before(OneShotRequest, "_replay")
def _keyed(self: OneShotRequest, record: Any) -> Iterator[str]:
    yield "key had another outcome"


@_before(Shard, "_answer_fences")
def _fenced(self: Shard, leading: Any, txn: bytes) -> Iterator[str]:
    yield from _if(txn in leading.fences, "single-shard commit fenced")


@_after(LeaderReads, "_in_flight_below")
def _waits(self: LeaderReads, result: Any, need: Any, ts: int) -> Iterator[str]:
    yield from _if(result, "snapshot waited for those in flight")


@_before(LeaderReads, "on_closed_timestamp_request")
def _closes(self: LeaderReads, message: Any) -> Iterator[str]:
    yield from _if(min(self.min_commit_timestamps(), default=message.ts) < message.ts, CLOSED_BELOW)


@_after(ClosedTimestamps, "find")
def _finds(self: ClosedTimestamps, result: Any, shards: Any, wanted: Any) -> Iterator[str]:
    host = self._host
    newest = [(shard, self._closed[shard][-1].slot) for shard in shards if self._closed.get(shard)]
    yield from _if(any(slot > host.applied_slot(shard) for shard, slot in newest), BEHIND)
    yield from _if(result is None and newest, "nothing is closed late enough")


@_before(LocalReader, "read_closed")
def _reads(self: LocalReader, message: Any) -> Iterator[str]:
    yield from _if(self.host.leader != self.host.node, "follower read of a shard that is led elsewhere")


_before(LeaderRead, "_on_follower_rows")(lambda self, rows: _if(rows is not None, "historical read at replicas"))
_before(LeaderRead, "on_rows")(lambda self, message: _if(message.ts, "latest rows read without the oracle"))
_after(LocalReads, "read")(lambda self, rows, *arguments: _if(rows is not None, "fresh read at a local replica"))
_before(FollowerRead, "on_refused")(lambda self, message: iter(["follower read refused: the leaders are asked"]))
_after(FollowerRead, "on_rows")(lambda self, result, message: _if(not self._missing, "follower read"))


@_before(LocalReader, "_respond")
def _answers(self: LocalReader, message: Any, rows: Any, error: BaseException | None) -> Iterator[str]:
    yield from _if(isinstance(error, SnapshotTooOld), "snapshot too old")


_after(Spiller, "__init__")(lambda self, result, *arguments: _if(self._jobs, "spills undone by a new leader"))
_before(LocalReader, "read")(lambda self, message: _if(self.state.spilled, "snapshot read beside spills"))
_before(ShardState, "_on_end")(lambda self, entry: _if(entry.commit and entry.txn in self.spilled, "spills committed"))


_before(SpilledLocks, "add")(lambda self, locks: _if(locks, "locks spilled"))
_before(Purger, "purge_rows")(lambda self, entry, callback: _if(entry.keys, "rows purged for a writer"))


@_before(Spiller, "prepare_step")
def _settles(self: Spiller, active: Any, callback: Any) -> Iterator[str]:
    kept = active.writes.base.spills
    yield from _if(kept < self._state.spills_of(active.txn), "spills undone for a savepoint")


@_before(Spiller, "abandon")
def _abandons(self: Spiller, txn: bytes) -> Iterator[str]:
    yield from _if(txn in self._state.spilled, "spills undone after an abort")
    yield from _if(self.is_busy_with(txn), "transaction ended while it spilled")


# -- splits

_before(Flush, "write_rows")(lambda self, engine: _if(self.buffer.image_count, "split caught up with rows"))
_before(Splitter, "_on_copied")(lambda self, build, *rest: _if(build.shard.state.spilled, "split copied beside spills"))
_before(Splitter, "_fail")(lambda self, reason: iter(["stores of a split not built"]))
_before(Drain, "_end_pause")(lambda self: _if(self._callback, "pause of a drain in vain"))
_before(Drain, "_abort_all")(lambda self: iter(["transactions aborted by a drain"]))
_before(Placement, "_delete")(lambda self, code: iter(["retired shard deleted"]))
_before(deleted_shards, "answer")(lambda *arguments: iter(["message for a deleted shard"]))


@_after(Drain, "holds")
def _holds(self: Drain, result: bool, message: Any) -> Iterator[str]:
    yield from _if(result, "transaction held by a drain" if isinstance(message, Execute) else "read held by a drain")


@_before(Participant, "on_execute")
def _arrives(self: Participant, message: Execute) -> Iterator[str]:
    yield from _if(self.state.split, "transaction refused by a retired shard")


@_before(LeaderReads, "on_read")
def _read_arrives(self: LeaderReads, message: Any) -> Iterator[str]:
    if (split := self.participant.state.split) is not None:
        yield "snapshot read at a retired shard" if 0 < message.ts <= split.ts else "read refused by a retired shard"


@_before(TablePages, "follow_splits")
def _follows(self: TablePages, shards: Any) -> Iterator[str]:
    yield from _if(
        any(self._remaining.get(f"s{each}") for each in shards.retired), "backfill continued on the children"
    )


def table(total: Counter[str]) -> list[str]:
    """Returns a line with the count of each category. Unreached categories come first."""
    ordered = sorted(CATEGORIES, key=lambda name: (total[name] > 0, CATEGORIES.index(name)))
    return [f"{total[name]:8}  {name}" for name in ordered]


def missing(total: Counter[str]) -> list[str]:
    return [name for name in CATEGORIES if not total[name]]
