"""A coordinator group's state machine decides transactions, and on `c1` also runs the oracle.

The first decision for an id counts, and answers all later requests. `commit_ts` is drawn once all votes are in. The
leader of `c1` issues it itself, and other leaders ask the oracle. A transaction is committed when the home's leader has
applied its DecideTxn. See docs/architecture/6-two-phase-commit.md.

*Invariants*: an id has at most one decision. A commit is resent until every participant has acknowledged it, and then
DoneTxns is logged. `commit_ts` is read only from the applied record. The mark below which decisions are forgotten moves
through the log, and never passes an unacknowledged commit or an id that is being decided.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.core.engine import Decisions
from nodes.core.entry import Entry
from nodes.core.host import GATEWAY, Host
from nodes.core.oracle import Oracle, TimestampReply, TimestampRequest
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn import steps
from nodes.core.txn.client_keys import ClientKeys, refuse_key
from nodes.core.txn.decisions import CoordinatorState
from nodes.core.txn.elapsed import Elapsed
from nodes.core.txn.entries import (
    FENCED,
    CoordinatorEntry,
    DecideTxn,
    DoneTxns,
    FenceKey,
    ForgetDecisions,
    Reserve,
    encode,
)
from nodes.core.txn.messages import Acknowledge, AskFate, AskKey, Decide, Decided, FateKnown, InDoubt, NotHome, Outcome
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, COMMITTED, EXPIRED, UNDECIDED

RESERVATION_MS = 3_000
RESEND_TICKS = 20
DONE_BATCH = 512


class Leadership:
    """Holds the in-memory state of a coordinator group's leader."""

    def __init__(self, state: CoordinatorState, host: Host) -> None:
        self.oracle = Oracle()
        self.oracle.lead(state.reserved)
        self.gateways: dict[bytes, list[int]] = {}  # the gateways that wait for each decision
        self.proposed: set[bytes] = set()
        self.doubters: dict[bytes, dict[str, InDoubt]] = {}  # by id, then by shard
        self.fates: dict[bytes, list[AskFate]] = {}
        self.unacknowledged: dict[bytes, list[str]] = {t: list(d.participants) for t, d in state.undone.items()}
        self.resend_at: dict[bytes, int] = dict.fromkeys(state.undone, host.now)
        self.done: list[bytes] = []
        self.keys = ClientKeys(state, host)
        self.held: list[Callable[[], bool]] = []  # jobs that wait for a reservation; each returns True once served


class Coordinator:
    """Implements `Machine` (nodes/core/host.py). The host's `clock_ms` is the majority's clock."""

    def __init__(self, store: Decisions, host: Host, has_oracle: bool) -> None:
        self.host = host
        self.has_oracle = has_oracle
        self.state = CoordinatorState(store)
        self.leading: Leadership | None = None
        self._elapsed = Elapsed(host)
        self._forget_at = host.now
        self._handlers: dict[type, Callable[[Leadership, Any], None]] = {
            Decide: self._on_decide,
            InDoubt: self._on_in_doubt,
            Acknowledge: self._on_acknowledge,
            AskFate: self._on_ask_fate,
            AskKey: lambda leading, message: leading.keys.on_ask(message),
            TimestampRequest: self._on_timestamp_request,
        }

    # -- the replica

    def apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            decoded = self.state.apply(entry)
            if (decided := self.state.decided) is not None:
                detail = (entry.epoch, entry.slot, decided.commit, decided.commit_ts, decided.reason)
                self.host.note(steps.DECISION, decided.txn, detail)
            if self.leading is not None and decoded is not None:
                self._on_applied(self.leading, decoded)

    def lead(self) -> None:
        self.leading = Leadership(self.state, self.host)
        self._reserve(self.leading)

    def conclude(self) -> None:
        """Does nothing, because no deferred proposal needs to precede a handover."""

    def unlead(self) -> None:
        assert self.leading is not None, "only a leader stops leading"
        self.leading.keys.end()
        self.leading = None  # gateways ask the next leader under the same id

    @property
    def holds_open(self) -> bool:
        return False

    def receive(self, sender: int, message: Any) -> None:
        handler = self._handlers.get(type(message))
        if self.leading is None:
            self._refuse(sender, message)
        elif handler is not None:
            handler(self.leading, message)

    def _refuse(self, sender: int, message: Any) -> None:
        leader = self.host.leader
        if isinstance(message, Decide):
            self.host.send(message.gateway, GATEWAY, NotHome(message.txn, self.host.group, leader))
        elif isinstance(message, AskFate):
            self.host.send(message.gateway, GATEWAY, FateKnown(message.number, message.txn, "", 0, "", leader=leader))
        elif isinstance(message, AskKey):
            refuse_key(self.host, message)
        elif isinstance(message, TimestampRequest | InDoubt | Acknowledge):
            # The sender has no replica of this group, and would keep asking this node without a hint.
            self.host.send(sender, GATEWAY, NotHome(b"", self.host.group, leader))

    def flush(self) -> None:
        self.state.flush()

    def tick(self) -> None:
        self.state.tick(self.host.now)
        self._forget()
        leading = self.leading
        if leading is None:
            return
        self._reserve(leading)
        self._flush_done(leading)
        for txn, due in list(leading.resend_at.items()):
            if due <= self.host.now:
                self._resend_outcome(leading, txn)

    # -- decisions

    def _on_decide(self, leading: Leadership, message: Decide) -> None:
        if message.binding is not None:
            leading.keys.on_decide(message.txn, message.binding.key)
        decision = self.state.decision(message.txn)
        if decision is not None or self.state.is_expired(message.txn):
            self._answer(leading, message.gateway, message.txn, decision)
            leading.keys.on_answered(message.txn)
            return
        waiting = leading.gateways.setdefault(message.txn, [])
        if message.gateway not in waiting:
            waiting.append(message.gateway)
        if message.txn not in leading.proposed:
            leading.proposed.add(message.txn)
            self._stamp(leading, message)

    def _stamp(self, leading: Leadership, message: Decide) -> None:
        """Draws the commit timestamp, now that all votes are in, and proposes the commit."""
        stamp_here = partial(self._stamp_here, leading, message)
        if not self.has_oracle:
            self.host.timestamp(partial(self._propose_commit, leading, message))
        elif not stamp_here():
            self._hold(leading, stamp_here)

    def _stamp_here(self, leading: Leadership, message: Decide) -> bool:
        """Proposes the commit with a timestamp of the local oracle. Returns False if the reservation is used up."""
        ts = leading.oracle.take(1, self.host.clock_ms)
        if ts:
            self._propose_commit(leading, message, ts)
        return ts != 0

    def _propose_commit(self, leading: Leadership, message: Decide, ts: int) -> None:
        if self.leading is leading:
            commit = DecideTxn(message.txn, True, ts, message.participants, "", message.binding)
            self.host.propose(encode(commit))

    def _decide_abort(self, txn: bytes, reason: str) -> None:
        """Proposes an abort. It has no effect after a proposed commit, because the first applied decision counts."""
        self.host.propose(encode(DecideTxn(txn, commit=False, commit_ts=0, participants=[], reason=reason)))

    def _on_applied(self, leading: Leadership, entry: CoordinatorEntry) -> None:
        if isinstance(entry, Reserve):
            leading.oracle.on_reserved(entry.until)
            leading.held = [serve for serve in leading.held if not serve()]
        elif isinstance(entry, FenceKey):
            leading.keys.on_fenced(entry)
        elif isinstance(entry, DoneTxns):
            for txn in entry.txns:  # a duplicate decision may have restarted the resending
                leading.unacknowledged.pop(txn, None)
                leading.resend_at.pop(txn, None)
        elif isinstance(entry, DecideTxn):
            self._on_decided(leading, entry.txn, self.state.decision(entry.txn))

    def _on_decided(self, leading: Leadership, txn: bytes, decision: DecideTxn | None) -> None:
        """Answers everything that waits for `txn`. `decision` is None if the id had expired before its entry."""
        leading.proposed.discard(txn)
        if decision is not None and decision.commit and txn in self.state.undone and txn not in leading.unacknowledged:
            leading.unacknowledged[txn] = list(decision.participants)
            leading.resend_at[txn] = self.host.now + RESEND_TICKS
        for gateway in leading.gateways.pop(txn, ()):
            self._answer(leading, gateway, txn, decision)
        leading.keys.on_answered(txn)
        for doubter in leading.doubters.pop(txn, {}).values():
            self._send_outcome(doubter, decision)
        for question in leading.fates.pop(txn, ()):
            self._report_fate(question)

    def _answer(self, leading: Leadership, gateway: int, txn: bytes, decision: DecideTxn | None) -> None:
        if decision is None:
            answer = Decided(txn, commit=False, commit_ts=0, reason="expired", expired=True)
        else:
            answer = Decided(txn, decision.commit, decision.commit_ts, decision.reason)
            if not decision.commit:
                answer.bound = leading.keys.owner_of_key(txn)
        self.host.send(gateway, GATEWAY, answer)

    # -- participants

    def _on_in_doubt(self, leading: Leadership, message: InDoubt) -> None:
        decision = self.state.decision(message.txn)
        if decision is not None or self.state.is_expired(message.txn):
            self._send_outcome(message, decision)
            return
        doubters = leading.doubters.setdefault(message.txn, {})
        is_new = not doubters
        doubters[message.shard] = message
        if is_new and message.txn not in leading.proposed:
            self._decide_abort(message.txn, "in doubt: its gateway did not decide in time")

    def _send_outcome(self, doubter: InDoubt, decision: DecideTxn | None) -> None:
        """Sends the decision. A forgotten one was an abort, because commits are kept until all shards acknowledge."""
        commit, commit_ts = (decision.commit, decision.commit_ts) if decision is not None else (False, 0)
        outcome = Outcome(doubter.txn, commit, commit_ts, self.host.group)
        self.host.send(doubter.node, doubter.shard, outcome)

    def _resend_outcome(self, leading: Leadership, txn: bytes) -> None:
        decision = self.state.undone[txn]
        leading.resend_at[txn] = self.host.now + RESEND_TICKS
        for shard in leading.unacknowledged[txn]:
            outcome = Outcome(txn, decision.commit, decision.commit_ts, self.host.group)
            self.host.to_leader(shard, outcome)

    def _on_acknowledge(self, leading: Leadership, message: Acknowledge) -> None:
        for txn in message.txns:
            waiting = leading.unacknowledged.get(txn)
            if waiting is None or message.shard not in waiting:
                continue
            waiting.remove(message.shard)
            if not waiting:
                del leading.unacknowledged[txn]
                del leading.resend_at[txn]
                leading.done.append(txn)

    def _flush_done(self, leading: Leadership) -> None:
        for start in range(0, len(leading.done), DONE_BATCH):
            self.host.propose(encode(DoneTxns(leading.done[start : start + DONE_BATCH])))
        leading.done = []

    # -- forgetting

    def _forget(self) -> None:
        """Notes the newest timestamp on every replica (elapsed.py), and moves the mark on the leader."""
        if self.host.now < self._forget_at:
            return
        self._forget_at = self.host.now + max(1, self.host.constants.watermark_every_ms // TICK_MS)
        self._elapsed.note(self.state.seen_ts)
        leading = self.leading
        if leading is None or self.state.newest() <= self.state.marks.forgotten:
            return  # otherwise an idle group would keep writing

        def propose(ts: int) -> None:
            if self.leading is leading:
                self._elapsed.note(ts)
                under_way = (*self.state.undone, *leading.proposed, *leading.doubters, *leading.fates)
                oldest = min(map(ids.time_of, under_way), default=ts)
                until = min(self._elapsed.given_before(self.host.constants.outcomes_kept_ms), oldest - 1)
                if until > self.state.marks.forgotten:
                    self.host.propose(encode(ForgetDecisions(until)))

        self.host.timestamp(propose)

    # -- fate and fence

    def _on_ask_fate(self, leading: Leadership, message: AskFate) -> None:
        def then(confirmed: bool) -> None:
            if not confirmed or self.leading is not leading:
                self._refuse(message.gateway, message)
            elif message.fence and self._is_open(message.txn):
                leading.fates.setdefault(message.txn, []).append(message)
                self._decide_abort(message.txn, FENCED)
            else:
                self._report_fate(message)

        self.host.confirm(then)

    def _is_open(self, txn: bytes) -> bool:
        """Returns whether the transaction can still be decided."""
        return self.state.decision(txn) is None and not self.state.is_expired(txn)

    def _report_fate(self, message: AskFate) -> None:
        decision = self.state.decision(message.txn)
        if decision is None:
            state = EXPIRED if self.state.is_expired(message.txn) else UNDECIDED
            known_since = self.state.marks.forgotten
            answer = FateKnown(message.number, message.txn, state, 0, "", known_since=known_since)
        else:
            state = COMMITTED if decision.commit else ABORTED
            answer = FateKnown(message.number, message.txn, state, decision.commit_ts, decision.reason)
        self.host.send(message.gateway, GATEWAY, answer)

    # -- the oracle

    def _on_timestamp_request(self, leading: Leadership, message: TimestampRequest) -> None:
        if not self.has_oracle:
            return
        serve = partial(self._serve_timestamps, leading, message)

        def then(confirmed: bool) -> None:
            # The round began after the request arrived, so a deposed leader never answers.
            if confirmed and self.leading is leading and not serve():
                self._hold(leading, serve)

        self.host.confirm(then, is_read=False)

    def _serve_timestamps(self, leading: Leadership, message: TimestampRequest) -> bool:
        """Sends the timestamps, or returns False if the reservation is used up."""
        first = leading.oracle.take(message.count, self.host.clock_ms)
        if first:
            self.host.send(message.node, GATEWAY, TimestampReply(message.boot, message.number, first))
        return first != 0

    def _hold(self, leading: Leadership, serve: Callable[[], bool]) -> None:
        leading.held.append(serve)
        self._reserve(leading)

    def _reserve(self, leading: Leadership) -> None:
        if not self.has_oracle:
            return
        until = leading.oracle.reserve(RESERVATION_MS, self.host.clock_ms, room=len(leading.held))
        if until:
            self.host.propose(encode(Reserve(until)))
