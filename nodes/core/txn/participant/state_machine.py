"""A shard's state machine connects its replicated state with the parts that run on its leader.

*Invariants*: a leader serves only after an entry of its own epoch is applied (`become_leader`). It reports a
transaction's outcome only after the entry with that outcome is applied. See docs/architecture/transactions.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from nodes.core.engine import Engine
from nodes.core.entry import Entry
from nodes.core.host import GATEWAY, Host
from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.entries import (
    FENCED,
    AbortTxn,
    AdvanceWatermarks,
    CommitTxn,
    EndTxn,
    PrepareTxn,
    PurgeRows,
    PurgeSpill,
    ShardEntry,
    UnprepareTxn,
    encode,
)
from nodes.core.txn.messages import (
    Acknowledge,
    CancelRead,
    CatalogVersionRequest,
    ClosedTimestampRequest,
    Execute,
    GiveWay,
    InDoubtResponse,
    LeaderRedirect,
    LeaderState,
    Outcome,
    RefusalCause,
    Refused,
    SequenceRequest,
    SequenceResponse,
    SkipQueue,
    SnapshotHeartbeat,
    SnapshotRead,
    TableChanged,
    TxnHeartbeat,
    TxnStatusRequest,
    TxnStatusResponse,
    UpdatePriority,
    WaitGraphRequest,
    WatchTable,
)
from nodes.core.txn.participant.draining import Drain, DrainState
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.recovery import InDoubtResolver
from nodes.core.txn.participant.sequences import SequenceServer
from nodes.core.txn.participant.snapshot_reads import LeaderReads, LocalReader
from nodes.core.txn.participant.state import ShardState
from nodes.core.txn.participant.waits import WaitReporter
from nodes.core.txn.retention import RetentionClock
from nodes.sql.images import Image
from txstore.protocol import ids
from txstore.protocol.requests import TxnState


class ShardLeadership:
    """Holds the in-memory state of a shard's leader, which is discarded when its epoch ends."""

    def __init__(self, state: ShardState, reader: LocalReader, host: Host, deliver: Callable[[int, Any], None]) -> None:
        self.participant = Participant(state, host)
        self.snapshots = LeaderReads(self.participant, reader, host)
        self.sequences = SequenceServer(self.participant, host)
        self.drain = Drain(self.participant, self.sequences, host, deliver)
        self.waits = WaitReporter(self.participant, self.snapshots, host)
        self.resolver = InDoubtResolver(state, host)
        self.acknowledged: dict[str, dict[bytes, None]] = {}  # commits to acknowledge at the next tick, by commit group
        self.fences: dict[bytes, list[TxnStatusRequest]] = {}  # the requests that wait for an AbortTxn, by id

    @property
    def is_idle(self) -> bool:
        """Returns whether no part of the leader waits for a tick."""
        participant = self.participant
        sequences = self.sequences
        if self.drain.is_requested:
            return False
        if participant.active or participant.locks.reservations or participant.spiller.txns:
            return False
        return not (self.snapshots.waiting or self.acknowledged or sequences.reservations or sequences.waiting())


class Shard:
    """Runs one replica of a shard. It implements `StateMachine` (nodes/core/host.py).

    Every replica applies the log to `state`, and serves reads at closed timestamps through `reader`. `leadership` is
    set only while this replica leads, and gets all messages about transactions.
    """

    def __init__(self, engine: Engine, host: Host) -> None:
        self.host = host
        self.state = ShardState(host.group, engine)
        self.reader = LocalReader(self.state, host)
        self.gc = GarbageCollector(self.state, host)
        self.leadership: ShardLeadership | None = None
        self.count_rows: Callable[[Sequence[Image]], None] | None = None  # only a leader calls it, so rows count once
        self._handlers: dict[type, Callable[[ShardLeadership, Any], None]] = {
            Execute: self._on_execute,
            UpdatePriority: self._on_priority,
            SnapshotRead: lambda leadership, message: leadership.snapshots.on_read(message),
            SequenceRequest: self._on_sequence_request,
            Outcome: self._on_outcome,
            WaitGraphRequest: lambda leadership, message: leadership.waits.report(message.round),
            SkipQueue: lambda leadership, message: leadership.participant.on_skip_queue(message),
            GiveWay: lambda leadership, message: leadership.participant.on_give_way(message),
            InDoubtResponse: self._on_in_doubt_response,
            TxnStatusRequest: self._on_status_request,
            CatalogVersionRequest: lambda leadership, message: leadership.snapshots.on_catalog_version_request(message),
            ClosedTimestampRequest: lambda leadership, message: leadership.snapshots.on_closed_timestamp_request(
                message
            ),
        }

    # -- the replica

    def apply(self, entries: list[Entry]) -> None:
        was_live = self.state.split is None
        applied = self.state.apply(entries)
        self._answer_watches()
        leadership = self.leadership
        if leadership is not None:
            for entry, decoded in applied:
                self._trace_entry(entry, decoded)
                self._on_applied(leadership, decoded)
            leadership.participant.spiller.resume()
            leadership.participant.run()
            leadership.sequences.resume()
            if was_live and self.state.split is not None:
                leadership.drain.reopen()  # the shard has just split, so the held messages can be answered
            else:
                leadership.drain.check()

    def become_leader(self) -> None:
        self.leadership = ShardLeadership(self.state, self.reader, self.host, self.receive)
        self.gc.participant = self.leadership.participant
        self.state.on_rows = self.count_rows

    def flush_proposals(self) -> None:
        if self.leadership is not None:
            self.leadership.participant.end_batcher.propose()

    def step_down(self) -> None:
        leadership = self.leadership
        self.leadership = None
        self.state.on_rows = None
        assert leadership is not None, "only a leader stops leading"
        leadership.participant.step_down()
        leadership.snapshots.step_down()
        for message in leadership.sequences.waiting():
            self._refuse(message.gateway, message)
        leadership.drain.reopen()
        self.gc.participant = None

    @property
    def is_expired(self) -> bool:
        """Returns whether the shard has split, and its outcomes and snapshots need not be kept any longer."""
        retention = self.gc.retention
        split = self.state.split
        outcome_horizon = retention.id_horizon(self.host.constants.outcomes_kept_ms)
        return split is not None and min(outcome_horizon, retention.history_horizon()) >= split.ts

    def prepare_handover(self, transfer: Callable[[], None], is_ordered: bool) -> None:
        if self.leadership is not None and not self.leadership.drain.is_requested:
            self.leadership.drain.request_handover(transfer)
        if self.leadership is not None and is_ordered:
            self.leadership.drain.on_order()

    def leader_state(self, ts: int) -> LeaderState | None:
        """Returns what another replica needs in order to read at `ts`, or None unless this one leads and serves reads.
        A shard that is about to split serves none.
        """
        if self.leadership is None or self.leadership.drain.state not in (DrainState.OPEN, DrainState.DRAINING):
            return None
        return self.leadership.snapshots.state_for(ts)

    def receive(self, sender: int, message: Any) -> None:
        # Every replica handles the first five kinds, whether or not it leads.
        if type(message) is SnapshotRead and message.slot:
            self.reader.read_closed(message)
        elif type(message) is CancelRead:
            self.reader.cancel(message.gateway, message.request_id)
        elif type(message) is WatchTable:
            self.state.watches.add(message, self.host.now)
            self._answer_watches()
        elif type(message) is SnapshotHeartbeat:
            self.gc.retention.snapshots.add(message.ts, self.host.now)
        elif type(message) is TxnHeartbeat:
            self.gc.retention.txns.add(message.ts, self.host.now)
        elif self.leadership is None:
            self._refuse(sender, message)
        elif self.leadership.drain.state == DrainState.OPEN or not self.leadership.drain.holds(message):
            handler = self._handlers.get(type(message))
            if handler is not None:
                handler(self.leadership, message)

    def tick(self) -> None:
        if self.leadership is not None:
            self.leadership.participant.spiller.resume()  # the store may have been blocked
            self.leadership.participant.spiller.purger.tick()
            self.leadership.participant.tick()
            self.leadership.snapshots.tick()
            self.leadership.sequences.tick()
            self.leadership.resolver.tick()
            self.leadership.waits.tick()
            self.leadership.drain.tick()
            self.leadership.participant.end_batcher.propose()
            self._flush_acknowledged(self.leadership)
        self.gc.tick()
        self.state.tick(self.host.now)

    def idle_until(self) -> int:
        """Returns the tick until which the shard needs no ticks, unless a message or an entry comes. Returns 0 if it is
        not idle.
        """
        is_idle = self.state.is_idle and (self.leadership is None or self.leadership.is_idle)
        return self.gc.due if is_idle else 0

    def flush(self) -> None:
        self.state.flush()

    def _answer_watches(self) -> None:
        while self.state.watches.due:
            gateway, request_id = self.state.watches.due.pop()
            self.host.send(gateway, GATEWAY, TableChanged(request_id))

    def _refuse(self, sender: int, message: Any) -> None:
        """Answers that this replica does not lead, and names the presumed leader."""
        group = self.host.group
        leader = self.host.leader
        if isinstance(message, Execute):
            self.host.send(message.gateway, GATEWAY, Refused(message.txn, group, RefusalCause.NOT_LEADER, leader))
        elif isinstance(message, SnapshotRead):
            self.reader.refuse(message, RefusalCause.NOT_LEADER)
        elif isinstance(message, SequenceRequest):
            self.host.send(sender, GATEWAY, SequenceResponse(message.request_id, None, is_leader=False, leader=leader))
        elif isinstance(message, TxnStatusRequest):
            redirect = TxnStatusResponse(message.request_id, message.txn, "", 0, "", leader=leader)
            self.host.send(message.gateway, GATEWAY, redirect)
        elif isinstance(message, Outcome | CatalogVersionRequest | ClosedTimestampRequest):
            self.host.send(sender, GATEWAY, LeaderRedirect(b"", group, leader))

    # -- executions

    def _on_execute(self, leadership: ShardLeadership, message: Execute) -> None:
        self._on_priority(leadership, message)
        if not leadership.sequences.delays(message):
            leadership.participant.on_execute(message)

    def _on_sequence_request(self, leadership: ShardLeadership, message: SequenceRequest) -> None:
        """Hands out values of a sequence once this leadership is confirmed.

        A deposed leader may still have reserved values. But its successor has skipped them, so they would be out of
        order.
        """

        def draw(confirmed: bool) -> None:
            if confirmed and self.leadership is leadership:
                leadership.sequences.on_request(message)
            else:
                self._refuse(message.gateway, message)

        if self.host.is_confirmed_by(message.gateway, message.epoch):
            draw(True)
        else:
            self.host.read_index(draw, is_read=False)

    def _on_priority(self, leadership: ShardLeadership, message: UpdatePriority | Execute) -> None:
        """Adopts the priority that the gateway assigned (priorities.py). A resent Execute has it too, in case
        UpdatePriority was lost."""
        participant = leadership.participant
        priority = message.priority + message.txn
        active = participant.active.get(message.txn)
        if active is not None and priority < active.priority:
            participant.raise_priority(active, priority)

    # -- applied entries, on the leader

    def _trace_entry(self, entry: Entry, decoded: ShardEntry) -> None:
        position = (entry.epoch, entry.slot)
        if isinstance(decoded, PrepareTxn):
            self.host.trace_event(TraceEvent.PREPARED, decoded.txn, position)
        elif isinstance(decoded, UnprepareTxn):
            self.host.trace_event(TraceEvent.UNPREPARED, decoded.txn, position)
        elif isinstance(decoded, EndTxn):
            self.host.trace_event(TraceEvent.ENDED, decoded.txn, (*position, decoded.commit, decoded.commit_ts))
        elif isinstance(decoded, CommitTxn):
            self.host.trace_event(TraceEvent.COMMITTED, decoded.txn, (*position, decoded.commit_ts))
        elif isinstance(decoded, AbortTxn):
            self.host.trace_event(TraceEvent.ABORTED, decoded.txn, (*position, decoded.reason))

    def _on_applied(self, leadership: ShardLeadership, entry: ShardEntry) -> None:
        """Tells the parts of the leader that wait for this entry that it is applied."""
        if isinstance(entry, PrepareTxn):
            if entry.txn in self.state.prepared:
                leadership.resolver.on_prepared(entry.txn)
            early_outcome = leadership.participant.on_prepared(entry)
            if early_outcome is not None:
                self._end(leadership, entry.txn, early_outcome, 0)
        elif isinstance(entry, UnprepareTxn):
            leadership.resolver.on_ended(entry.txn)
            leadership.participant.interactive.on_unprepared(entry.txn)
        elif isinstance(entry, EndTxn):
            self._on_end_applied(leadership, entry)
        elif isinstance(entry, CommitTxn):
            leadership.participant.on_committed(entry)
            self._answer_fences(leadership, entry.txn)
        elif isinstance(entry, AbortTxn):
            leadership.participant.on_aborted(entry)
            self._answer_fences(leadership, entry.txn)
        elif isinstance(entry, PurgeSpill | PurgeRows):
            leadership.participant.spiller.purger.on_applied(entry)
        # A transaction can still be prepared after an AbortTxn, which a fence logs at its anchor
        # (docs/architecture/transactions.md#two-phase-commit).
        if isinstance(entry, EndTxn | CommitTxn | AbortTxn | UnprepareTxn) and entry.txn not in self.state.prepared:
            leadership.snapshots.on_ended(entry.txn)

    def _on_end_applied(self, leadership: ShardLeadership, entry: EndTxn) -> None:
        leadership.participant.end_batcher.on_applied(entry.txn)
        leadership.resolver.on_ended(entry.txn)
        leadership.participant.interactive.on_ended(entry.txn)
        if entry.txn not in leadership.participant.active:
            leadership.participant.release(entry.txn)
        elif not entry.commit:  # an UnprepareTxn has made it active again before this abort
            leadership.participant.on_gateway_abort(entry.txn)
        if entry.commit:
            leadership.participant.max_seen_ts = max(leadership.participant.max_seen_ts, entry.commit_ts)
            self._acknowledge(leadership, entry.txn)

    # -- outcomes

    def _on_in_doubt_response(self, leadership: ShardLeadership, message: InDoubtResponse) -> None:
        leadership.resolver.on_in_doubt_response(message)
        leadership.participant.interactive.on_in_doubt_response(message)

    def _on_outcome(self, leadership: ShardLeadership, message: Outcome) -> None:
        """Ends a prepared transaction, acknowledges a repeated commit, or aborts a transaction that is not prepared."""
        txn = message.txn
        if txn in self.state.prepared:
            self._end(leadership, txn, message.commit, message.commit_ts)
            return
        outcome = self.state.outcome(txn)
        if outcome is not None:
            if message.commit and outcome.commit:
                self._acknowledge(leadership, txn)
        elif message.commit:
            if self.state.is_expired(txn):  # the watermark passes only transactions that have ended here
                self._acknowledge(leadership, txn)
        else:
            leadership.participant.on_gateway_abort(txn)
            leadership.participant.run()

    def _end(self, leadership: ShardLeadership, txn: bytes, commit: bool, commit_ts: int) -> None:
        """Queues the EndTxn of a prepared transaction. It is proposed at once if anything waits on this shard."""
        is_awaited = leadership.participant.is_awaited or leadership.snapshots.is_any_waiting
        leadership.participant.end_batcher.add(txn, commit, commit_ts, is_awaited)

    def _acknowledge(self, leadership: ShardLeadership, txn: bytes) -> None:
        """Queues an acknowledgement. No client waits for it, so one message per commit group and tick is enough."""
        leadership.acknowledged.setdefault(ids.commit_group_of(txn), {})[txn] = None

    def _flush_acknowledged(self, leadership: ShardLeadership) -> None:
        for commit_group, txns in leadership.acknowledged.items():
            self.host.to_leader(commit_group, Acknowledge(list(txns), self.host.group))
        leadership.acknowledged = {}

    # -- status and fence, when this shard is the commit group

    def _on_status_request(self, leadership: ShardLeadership, message: TxnStatusRequest) -> None:
        """Reports a transaction's status after a read index. For a fence, first aborts it if it has no outcome."""

        def callback(confirmed: bool) -> None:
            if not confirmed or self.leadership is not leadership:
                self._refuse(message.gateway, message)
            elif message.fence and self.state.outcome(message.txn) is None and not self.state.is_expired(message.txn):
                leadership.fences.setdefault(message.txn, []).append(message)
                self.host.propose(encode(AbortTxn(message.txn, FENCED)))
            else:
                self._report_status(leadership, message)

        self.host.read_index(callback)

    def _answer_fences(self, leadership: ShardLeadership, txn: bytes) -> None:
        for message in leadership.fences.pop(txn, ()):
            self._report_status(leadership, message)

    def _report_status(self, leadership: ShardLeadership, message: TxnStatusRequest) -> None:
        outcome = self.state.outcome(message.txn)
        if outcome is None:
            if message.txn in leadership.participant.active:
                state = TxnState.ACTIVE
            elif self.state.is_expired(message.txn):
                state = TxnState.EXPIRED
            else:
                state = TxnState.UNDECIDED
            response = TxnStatusResponse(
                message.request_id, message.txn, state, 0, "", known_since=self.state.watermarks.outcome_horizon
            )
        else:
            state = TxnState.COMMITTED if outcome.commit else TxnState.ABORTED
            response = TxnStatusResponse(message.request_id, message.txn, state, outcome.commit_ts, outcome.reason)
        self.host.send(message.gateway, GATEWAY, response)


class GarbageCollector:
    """A shard's leader moves the watermarks through the log, and every replica then deletes the data below them.

    `txn_horizon` trails the oracle by the retention of ids, `outcome_horizon` by that of outcomes, and `horizon` by
    that of history. Heartbeats hold all three back, and the first two never pass an id that is in flight here. See
    docs/architecture/storage.md#garbage-collection.

    *Invariants*: records are deleted only below a watermark, and unknown ids below `txn_horizon` are refused. So every
    duplicate of a message meets a record or a refusal. Retention is measured in elapsed ticks (retention.py), so clock
    jumps do not matter.
    *Left out*: coordinator groups, which expire their own decisions (coordinator/state_machine.py).

    Each replica has one instance. `participant` is set while the replica leads.
    """

    def __init__(self, state: ShardState, host: Host) -> None:
        self.participant: Participant | None = None
        self._state = state
        self._host = host
        self.retention = RetentionClock(host)
        self.due = host.now + self._every_ticks()
        self._had_room_at = host.now  # the last tick at which the group was seen to take new rows

    def _every_ticks(self) -> int:
        return max(1, self._host.constants.watermark_every_ms // TICK_MS)

    def tick(self) -> None:
        """Periodically notes the newest timestamp (retention.py). A leader then also tries to move the watermarks."""
        if self._host.now < self.due:
            return
        self.due = self._host.now + self._every_ticks()
        if self._state.split is not None:  # its store must not change, so that all replicas build the same children
            self.retention.record(self._state.split.ts)
            return
        self.retention.record(self._state.largest_ts)
        if self._host.shortage is None:
            self._had_room_at = self._host.now
        participant = self.participant
        if participant is not None and self._has_unexpired_data():
            self._host.timestamp(lambda ts: self._propose(participant, ts))

    def _has_unexpired_data(self) -> bool:
        """Returns whether any data is still above the watermarks. Without this check an idle shard would keep
        writing."""
        watermarks = self._state.watermarks
        newest = self._state.engine.newest_outcome()
        return watermarks.largest_ts > watermarks.horizon or (
            newest != b"" and ids.time_of(newest) > watermarks.outcome_horizon
        )

    def _propose(self, participant: Participant, ts: int) -> None:
        """Proposes new watermarks if they would let any data expire. `ts` is a fresh oracle timestamp."""
        if self.participant is not participant:
            return  # that leadership is over
        participant.max_seen_ts = max(participant.max_seen_ts, ts)
        self.retention.record(ts)
        constants = self._host.constants
        watermarks = self._state.watermarks
        id_horizon = self.retention.id_horizon
        before_in_flight = min(map(ids.time_of, (*self._state.prepared, *participant.active)), default=ts) - 1
        txn_horizon = max(watermarks.txn_horizon, min(id_horizon(constants.txn_age_max_ms), before_in_flight))
        outcome_horizon = max(watermarks.outcome_horizon, min(id_horizon(constants.outcomes_kept_ms), txn_horizon))
        # Deleted rows take room until they leave the history. A brief shortage is no reason to give that up.
        full_ms = (self._host.now - self._had_room_at) * TICK_MS
        is_shortened = self._host.shortage is not None and full_ms >= constants.shortest_history_ms
        horizon = max(watermarks.horizon, self.retention.history_horizon(is_shortened))
        newest = self._state.engine.newest_outcome()
        newest_id_time = ids.time_of(newest) if newest else 0
        if (  # a watermark that has passed all its data is not worth an entry
            watermarks.txn_horizon < min(txn_horizon, newest_id_time)
            or watermarks.outcome_horizon < min(outcome_horizon, newest_id_time)
            or watermarks.horizon < min(horizon, watermarks.largest_ts)
        ):
            self._host.propose(encode(AdvanceWatermarks(txn_horizon, outcome_horizon, horizon)))
