"""A coordinator group's state machine decides transactions, and on `c1` also runs the oracle.

The first decision for an id counts, and answers all later requests. `commit_ts` is drawn once all votes are in. The
leader of `c1` issues it itself, and other leaders ask the oracle. A transaction is committed when the commit group's
leader has applied its DecideTxn. See docs/architecture/transactions.md#two-phase-commit.

*Invariants*: an id has at most one decision. A commit is resent until every participant has acknowledged it, and then
DoneTxns is logged. `commit_ts` is read only from the applied record. The watermark below which decisions are forgotten
moves through the log, and never passes an unacknowledged commit or an id that is being decided.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.core.engine import DecisionStore
from nodes.core.entry import Entry
from nodes.core.host import GATEWAY, Host
from nodes.core.oracle import Oracle, TimestampRequest, TimestampResponse
from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.coordinator.idempotency import IdempotencyKeys, refuse_key
from nodes.core.txn.coordinator.state import CoordinatorState
from nodes.core.txn.deadlocks import DeadlockDetector
from nodes.core.txn.entries import (
    FENCED,
    CoordinatorEntry,
    DecideTxn,
    DoneTxns,
    ExpireDecisions,
    FenceKey,
    ReserveTimestamps,
    encode,
)
from nodes.core.txn.messages import (
    Acknowledge,
    ClosedTimestampRequest,
    ClosedTimestampResponse,
    Decide,
    Decided,
    InDoubt,
    KeyStatusRequest,
    LeaderRedirect,
    Outcome,
    ReadIndexRequest,
    TxnHeartbeat,
    TxnStatusRequest,
    TxnStatusResponse,
    WaitGraph,
)
from nodes.core.txn.retention import RetentionClock
from txstore.protocol import ids
from txstore.protocol.requests import TxnState

RESERVATION_MS = 3_000  # the oracle reserves timestamps this far ahead of the clock
RESEND_TICKS = 20  # a commit is sent again after this long to the shards that have not acknowledged it
# A DoneTxns costs as much as a decision, and only saves the next leader from resending outcomes. So it is not hurried.
DONE_EVERY_TICKS = 10
DONE_BATCH = 512  # limits the ids in one DoneTxns entry
# This many quorum rounds run at once. With only one, a request would wait for two rounds even under a light load.
MAX_ORACLE_ROUNDS = 2


class CoordinatorLeadership:
    """Holds the in-memory state of a coordinator group's leader."""

    def __init__(self, state: CoordinatorState, host: Host) -> None:
        self.oracle = Oracle()
        self.oracle.become_leader(state.reserved)
        self.gateways: dict[bytes, list[int]] = {}  # the gateways that wait for each decision
        self.proposed: set[bytes] = set()  # the ids whose commit waits for its timestamp or its entry
        self.in_doubt: dict[bytes, dict[str, InDoubt]] = {}  # by id, then by shard
        self.status_requests: dict[bytes, list[TxnStatusRequest]] = {}  # the fences that wait for each decision
        # Maps each commit to the shards that have yet to acknowledge it.
        self.unacknowledged: dict[bytes, list[str]] = {
            txn: list(decision.participants) for txn, decision in state.unacknowledged.items()
        }
        self.resend_at: dict[bytes, int] = dict.fromkeys(state.unacknowledged, host.now)
        self.done: list[bytes] = []  # the fully acknowledged commits, for the next DoneTxns
        self.keys = IdempotencyKeys(state, host)
        # With the epoch in the high bits of each round's number, an answer to an earlier leader cannot count.
        self.deadlocks = DeadlockDetector(host, first_round=state.epoch << 24)
        self.unconfirmed: list[tuple[int, TimestampResponse]] = []  # these wait for the next quorum round
        self.rounds = 0  # the number of the oracle's quorum rounds that are running
        self.deferred: list[Callable[[], bool]] = []  # jobs that wait for a reservation; each returns True once served


class Coordinator:
    """Runs one replica of a coordinator group. It implements `StateMachine` (nodes/core/host.py).

    Every replica applies the log to `state`. `leadership` is set only while this one leads. `has_oracle` is true for
    `c1`. The host's `clock_ms` is the wall time that a majority of the voters has reached.
    """

    def __init__(self, store: DecisionStore, host: Host, has_oracle: bool) -> None:
        self.host = host
        self.has_oracle = has_oracle
        self.state = CoordinatorState(store)
        self.leadership: CoordinatorLeadership | None = None
        self._retention = RetentionClock(host)
        self._gc_at = host.now
        self._handlers: dict[type, Callable[[CoordinatorLeadership, Any], None]] = {
            Decide: self._on_decide,
            InDoubt: self._on_in_doubt,
            Acknowledge: self._on_acknowledge,
            TxnStatusRequest: self._on_status_request,
            KeyStatusRequest: lambda leadership, message: leadership.keys.on_request(message),
            TimestampRequest: self._on_timestamp_request,
            ClosedTimestampRequest: self._on_closed_timestamp_request,
            WaitGraph: lambda leadership, message: leadership.deadlocks.on_report(message),
        }

    # -- the replica

    def apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            decoded = self.state.apply(entry)
            if (decided := self.state.decided) is not None:
                detail = (entry.epoch, entry.slot, decided.commit, decided.commit_ts, decided.reason)
                self.host.trace_event(TraceEvent.DECISION, decided.txn, detail)
            if self.leadership is not None and decoded is not None:
                self._on_applied(self.leadership, decoded)

    def become_leader(self) -> None:
        self.leadership = CoordinatorLeadership(self.state, self.host)
        self._reserve(self.leadership)

    def flush_proposals(self) -> None:
        """Does nothing, because no deferred proposal needs to precede a handover."""

    def step_down(self) -> None:
        assert self.leadership is not None, "only a leader stops leading"
        self.leadership.keys.end()
        self.leadership = None  # gateways ask the next leader under the same id

    def prepare_handover(self, transfer: Callable[[], None], is_ordered: bool) -> None:
        transfer()

    def receive(self, sender: int, message: Any) -> None:
        handler = self._handlers.get(type(message))
        if type(message) is TxnHeartbeat:
            self._retention.txns.add(message.ts, self.host.now)
        elif self.leadership is None:
            self._refuse(sender, message)
        elif handler is not None:
            handler(self.leadership, message)

    def _refuse(self, sender: int, message: Any) -> None:
        """Answers that this replica does not lead, and names the presumed leader."""
        leader = self.host.leader
        if isinstance(message, Decide):
            self.host.send(message.gateway, GATEWAY, LeaderRedirect(message.txn, self.host.group, leader))
        elif isinstance(message, TxnStatusRequest):
            redirect = TxnStatusResponse(message.request_id, message.txn, "", 0, "", leader=leader)
            self.host.send(message.gateway, GATEWAY, redirect)
        elif isinstance(message, KeyStatusRequest):
            refuse_key(self.host, message)
        elif isinstance(message, TimestampRequest | InDoubt | Acknowledge):
            # A sender without a replica of this group does not see its elections, and would keep asking this node.
            self.host.send(sender, GATEWAY, LeaderRedirect(b"", self.host.group, leader))

    def flush(self) -> None:
        self.state.flush()

    def tick(self) -> None:
        self.state.tick(self.host.now)
        self._advance_watermark()
        leadership = self.leadership
        if leadership is None:
            return
        self._reserve(leadership)
        if self.host.now % DONE_EVERY_TICKS == 0:
            self._flush_done(leadership)
        leadership.deadlocks.tick()
        for txn, due in list(leadership.resend_at.items()):
            if due <= self.host.now:
                self._resend_outcome(leadership, txn)

    # -- decisions

    def _on_decide(self, leadership: CoordinatorLeadership, message: Decide) -> None:
        """Answers from an existing decision, or else proposes the commit once and lets the gateway wait for it."""
        if message.binding is not None:
            leadership.keys.on_decide(message.txn, message.binding.key)
        decision = self.state.decision(message.txn)
        if decision is not None or self.state.is_expired(message.txn):
            self._respond(leadership, message.gateway, message.txn, decision)
            leadership.keys.on_answered(message.txn)
            return
        waiting = leadership.gateways.setdefault(message.txn, [])
        if message.gateway not in waiting:
            waiting.append(message.gateway)
        if message.txn not in leadership.proposed:
            leadership.proposed.add(message.txn)
            self._assign_timestamp(leadership, message)

    def _assign_timestamp(self, leadership: CoordinatorLeadership, message: Decide) -> None:
        """Draws the commit timestamp, now that all votes are in, and proposes the commit."""
        assign_locally = partial(self._assign_locally, leadership, message)
        if not self.has_oracle:
            self.host.timestamp(partial(self._propose_commit, leadership, message))
        elif not assign_locally():
            self._defer(leadership, assign_locally)

    def _assign_locally(self, leadership: CoordinatorLeadership, message: Decide) -> bool:
        """Proposes the commit with a timestamp of the local oracle. Returns False if the reservation is used up.

        This needs no quorum round: if a later leader already issues timestamps, the entry never takes effect.
        """
        ts = leadership.oracle.allocate(1, self.host.clock_ms)
        if ts:
            self._propose_commit(leadership, message, ts)
        return ts != 0

    def _propose_commit(self, leadership: CoordinatorLeadership, message: Decide, ts: int) -> None:
        if self.leadership is leadership:
            commit = DecideTxn(message.txn, True, ts, message.participants, "", message.binding)
            self.host.propose(encode(commit))

    def _decide_abort(self, txn: bytes, reason: str) -> None:
        """Proposes an abort. It has no effect after a proposed commit, because the first applied decision counts."""
        self.host.propose(encode(DecideTxn(txn, commit=False, commit_ts=0, participants=[], reason=reason)))

    def _on_applied(self, leadership: CoordinatorLeadership, entry: CoordinatorEntry) -> None:
        if isinstance(entry, ReserveTimestamps):
            leadership.oracle.on_reserved(entry.until)
            leadership.deferred = [serve for serve in leadership.deferred if not serve()]
        elif isinstance(entry, FenceKey):
            leadership.keys.on_fenced(entry)
        elif isinstance(entry, DoneTxns):
            for txn in entry.txns:  # a duplicate decision may have restarted the resending
                leadership.unacknowledged.pop(txn, None)
                leadership.resend_at.pop(txn, None)
        elif isinstance(entry, DecideTxn):
            self._on_decided(leadership, entry.txn, self.state.decision(entry.txn))

    def _on_decided(self, leadership: CoordinatorLeadership, txn: bytes, decision: DecideTxn | None) -> None:
        """Answers everything that waits for `txn`. `decision` is None if the id had expired before its entry."""
        leadership.proposed.discard(txn)
        if (
            decision is not None
            and decision.commit
            and txn in self.state.unacknowledged
            and txn not in leadership.unacknowledged
        ):
            leadership.unacknowledged[txn] = list(decision.participants)
            leadership.resend_at[txn] = self.host.now + RESEND_TICKS
        for gateway in leadership.gateways.pop(txn, ()):
            self._respond(leadership, gateway, txn, decision)
        leadership.keys.on_answered(txn)
        for participant in leadership.in_doubt.pop(txn, {}).values():
            self._send_outcome(participant, decision)
        for request in leadership.status_requests.pop(txn, ()):
            self._report_status(request)

    def _respond(self, leadership: CoordinatorLeadership, gateway: int, txn: bytes, decision: DecideTxn | None) -> None:
        if decision is None:
            response = Decided(txn, commit=False, commit_ts=0, reason="expired", expired=True)
        else:
            response = Decided(txn, decision.commit, decision.commit_ts, decision.reason)
            if not decision.commit:
                response.key_record = leadership.keys.owner_of_key(txn)
        self.host.send(gateway, GATEWAY, response)

    # -- participants

    def _on_in_doubt(self, leadership: CoordinatorLeadership, message: InDoubt) -> None:
        """Sends the outcome to a shard in doubt. Aborts an undecided transaction unless its commit is under way."""
        decision = self.state.decision(message.txn)
        if decision is not None or self.state.is_expired(message.txn):
            self._send_outcome(message, decision)
            return
        in_doubt = leadership.in_doubt.setdefault(message.txn, {})
        is_new = not in_doubt
        in_doubt[message.shard] = message
        if is_new and message.txn not in leadership.proposed:
            self._decide_abort(message.txn, "in doubt: its gateway did not decide in time")

    def _send_outcome(self, participant: InDoubt, decision: DecideTxn | None) -> None:
        """Sends the decision. A forgotten one was an abort, because commits are kept until all shards acknowledge."""
        commit, commit_ts = (decision.commit, decision.commit_ts) if decision is not None else (False, 0)
        outcome = Outcome(participant.txn, commit, commit_ts, self.host.group)
        self.host.send(participant.node, participant.shard, outcome)

    def _resend_outcome(self, leadership: CoordinatorLeadership, txn: bytes) -> None:
        decision = self.state.unacknowledged[txn]
        leadership.resend_at[txn] = self.host.now + RESEND_TICKS
        for shard in leadership.unacknowledged[txn]:
            outcome = Outcome(txn, decision.commit, decision.commit_ts, self.host.group)
            self.host.to_leader(shard, outcome)

    def _on_acknowledge(self, leadership: CoordinatorLeadership, message: Acknowledge) -> None:
        for txn in message.txns:
            waiting = leadership.unacknowledged.get(txn)
            if waiting is None or message.shard not in waiting:
                continue
            waiting.remove(message.shard)
            if not waiting:
                del leadership.unacknowledged[txn]
                del leadership.resend_at[txn]
                leadership.done.append(txn)

    def _flush_done(self, leadership: CoordinatorLeadership) -> None:
        for start in range(0, len(leadership.done), DONE_BATCH):
            self.host.propose(encode(DoneTxns(leadership.done[start : start + DONE_BATCH])))
        leadership.done = []

    # -- garbage collection

    def _advance_watermark(self) -> None:
        """Notes the newest timestamp on every replica (retention.py), and moves the watermark on the leader."""
        if self.host.now < self._gc_at:
            return
        self._gc_at = self.host.now + max(1, self.host.constants.watermark_every_ms // TICK_MS)
        self._retention.record(self.state.seen_ts)
        leadership = self.leadership
        if leadership is None or self.state.newest() <= self.state.watermarks.outcome_horizon:
            return  # with nothing left to expire, an idle group must not keep writing

        def propose(ts: int) -> None:
            if self.leadership is leadership:
                self._retention.record(ts)
                in_flight = (
                    *self.state.unacknowledged,
                    *leadership.proposed,
                    *leadership.in_doubt,
                    *leadership.status_requests,
                )
                # The watermark stays below every id that is still being decided or acknowledged.
                oldest = min(map(ids.time_of, in_flight), default=ts)
                until = min(self._retention.id_horizon(self.host.constants.outcomes_kept_ms), oldest - 1)
                if until > self.state.watermarks.outcome_horizon:
                    self.host.propose(encode(ExpireDecisions(until)))

        self.host.timestamp(propose)

    # -- status and fence

    def _on_status_request(self, leadership: CoordinatorLeadership, message: TxnStatusRequest) -> None:
        """Reports a transaction's status after a read index. For a fence, first aborts it if it is undecided."""

        def callback(confirmed: bool) -> None:
            if not confirmed or self.leadership is not leadership:
                self._refuse(message.gateway, message)
            elif message.fence and self._is_open(message.txn):
                leadership.status_requests.setdefault(message.txn, []).append(message)
                self._decide_abort(message.txn, FENCED)
            else:
                self._report_status(message)

        self.host.read_index(callback)

    def _is_open(self, txn: bytes) -> bool:
        """Returns whether the transaction can still be decided."""
        return self.state.decision(txn) is None and not self.state.is_expired(txn)

    def _report_status(self, message: TxnStatusRequest) -> None:
        decision = self.state.decision(message.txn)
        if decision is None:
            state = TxnState.EXPIRED if self.state.is_expired(message.txn) else TxnState.UNDECIDED
            known_since = self.state.watermarks.outcome_horizon
            response = TxnStatusResponse(message.request_id, message.txn, state, 0, "", known_since=known_since)
        else:
            state = TxnState.COMMITTED if decision.commit else TxnState.ABORTED
            response = TxnStatusResponse(message.request_id, message.txn, state, decision.commit_ts, decision.reason)
        self.host.send(message.gateway, GATEWAY, response)

    def _on_closed_timestamp_request(self, leadership: CoordinatorLeadership, message: ClosedTimestampRequest) -> None:
        """Answers with a slot up to which the log has all commits at or below `message.ts`.

        The gateway asks only after all shards have closed that timestamp, which means that they have applied these
        commits. So their decisions were chosen before this read index.
        """

        def callback(confirmed: bool) -> None:
            if confirmed:
                response = ClosedTimestampResponse(self.host.group, message.ts, self.state.applied)
                self.host.send(message.gateway, GATEWAY, response)

        self.host.read_index(callback)

    # -- the oracle

    def _on_timestamp_request(self, leadership: CoordinatorLeadership, message: TimestampRequest) -> None:
        if self.has_oracle and not self._serve_timestamps(leadership, message):
            self._defer(leadership, partial(self._serve_timestamps, leadership, message))

    def _serve_timestamps(self, leadership: CoordinatorLeadership, message: TimestampRequest) -> bool:
        """Draws the timestamps, or returns False if the reservation is used up. It sends them at once if the request
        confirms this leadership, or else after a quorum round.

        The witnesses need not wait for that round. A later leader draws only larger timestamps, so whatever commits
        below these has its timestamp already.
        """
        first = leadership.oracle.allocate(message.count, self.host.clock_ms)
        if not first:
            return False
        for node, shards in message.witnesses.items():
            self.host.send(node, GATEWAY, ReadIndexRequest(first + message.count - 1, shards, message.node))
        response = TimestampResponse(message.boot, message.request_id, first)
        if self.host.is_confirmed_by(message.node, message.epoch):
            self.host.send(message.node, GATEWAY, response)
        else:
            leadership.unconfirmed.append((message.node, response))
            self._confirm(leadership)
        return True

    def _confirm(self, leadership: CoordinatorLeadership) -> None:
        """Begins one quorum round for all waiting responses, unless MAX_ORACLE_ROUNDS are running."""
        if not leadership.unconfirmed or leadership.rounds >= MAX_ORACLE_ROUNDS:
            return
        responses = leadership.unconfirmed
        leadership.unconfirmed = []
        leadership.rounds += 1

        def callback(confirmed: bool) -> None:
            leadership.rounds -= 1
            # An unconfirmed leader must not answer, because its successor may have issued larger timestamps.
            if confirmed and self.leadership is leadership:
                for node, response in responses:
                    self.host.send(node, GATEWAY, response)
                self._confirm(leadership)

        self.host.read_index(callback, is_read=False)

    def _defer(self, leadership: CoordinatorLeadership, serve: Callable[[], bool]) -> None:
        """Keeps `serve` until the next reservation is applied, and proposes one if necessary."""
        leadership.deferred.append(serve)
        self._reserve(leadership)

    def _reserve(self, leadership: CoordinatorLeadership) -> None:
        """Proposes a new reservation of timestamps if the oracle's current one is running out."""
        if not self.has_oracle:
            return
        until = leadership.oracle.reserve(RESERVATION_MS, self.host.clock_ms, extra=len(leadership.deferred))
        if until:
            self.host.propose(encode(ReserveTimestamps(until)))
