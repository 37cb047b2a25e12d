"""Tracks the attempts of one gateway: generates their ids, prioritizes them, delivers their messages and remembers
outcomes.

An *attempt* is one try to commit a transaction, under an id of its own. Its commit protocol is in
nodes/core/txn/gateway/attempt.py. An id contains a timestamp of the oracle. The *priority* of a transaction, which
decides who wins a lock, is a different thing (nodes/core/txn/priorities.py).

*Invariant*: the timestamp of a new id is recent, because the groups forget the outcomes of old ids.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.constants import ORACLE_GROUP
from nodes.core.oracle import at_ms
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.gateway.attempt import Aborted, Attempt, Committed, Unknown, Unreachable
from nodes.core.txn.gateway.session import TxnSession
from nodes.core.txn.messages import Decided, Finished, LeaderRedirect, RefusalCause, Refused, Voted, Wound
from nodes.core.txn.priorities import TIMESTAMP_AFTER_TICKS, has_timestamp, timestamp_priority
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.failures.errors import GatewayCause, cause_of, error_of
from nodes.gateway.host import GatewayHost, seems_available
from nodes.gateway.tasks import Deadlines, Future
from nodes.sql.schema import TableDef
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import TxnState

PREFETCH_TICKS = 10  # while requests keep coming, a timestamp is fetched this often
TIMESTAMP_TTL_TICKS = 20  # a timestamp serves for new ids for this long
MAX_OUTCOMES = 1_000
# Maps each kind of message to the method of `Attempt` that handles it.
HANDLERS: dict[type, str] = {
    Voted: "on_voted", Finished: "on_finished", Refused: "on_refused",
    Decided: "on_decided", LeaderRedirect: "on_redirect", Wound: "on_wound",
}  # fmt: skip


class AttemptRegistry:
    """Holds a gateway's running attempts by their ids, and the timestamp from which it makes new ids.

    `newest_ts` is the newest timestamp that this gateway has seen.
    """

    def __init__(self, host: GatewayHost, catalog: Catalog, deadlines: Deadlines) -> None:
        self.running: dict[bytes, Attempt] = {}
        self.sessions: dict[bytes, TxnSession] = {}  # attempts that run their steps before the commit (multi_step.py)
        self.outcomes: dict[bytes, tuple[TxnState, str]] = {}  # state and reason, oldest first
        self.newest_ts = 0
        self._host = host
        self._catalog = catalog
        self._deadlines = deadlines
        self._fetched_at = -TIMESTAMP_TTL_TICKS  # the tick of the newest request that the oracle has answered
        self._requested_at = 0  # the tick of the newest request
        self._renewed: dict[bytes, int] = {}  # `newest_ts` at the last heartbeat for each long transaction
        self._is_prioritizing = False
        self._counter = 0

    # -- timestamps

    def observe(self, ts: int) -> None:
        """Notes a timestamp that the oracle is known to have reached."""
        self.newest_ts = max(self.newest_ts, ts)

    def fetch_timestamp(self, deadline: int) -> Future[None]:
        """Advances `newest_ts` to a timestamp that the oracle issues after this call."""
        future = self._deadlines.until(deadline, "timestamp", ORACLE_GROUP)
        self._request_timestamp(future.resolve)
        return future

    def session_token(self, outcome: Committed) -> int:
        """Returns a timestamp that covers all that a committed transaction has read or written.

        One that has logged nothing may have read snapshots, of which the shards' votes say nothing.
        """
        return outcome.seen_ts if outcome.commit_ts else max(outcome.seen_ts, self.newest_ts)

    def has_recent_timestamp(self) -> bool:
        """Returns whether an id may be generated without `fetch_timestamp`.

        It also fetches the next timestamp in the background, so that a steady stream of requests never waits for one.
        """
        now = self._host.now
        half_max_age = self._host.constants.txn_age_max_ms // (2 * TICK_MS)
        if now - self._fetched_at >= min(TIMESTAMP_TTL_TICKS, half_max_age):
            return False
        if now - self._requested_at >= PREFETCH_TICKS:
            self._request_timestamp(lambda: None)
        return True

    def _request_timestamp(self, callback: Callable[[], None]) -> None:
        """Asks the oracle, and calls `callback` when `newest_ts` has its answer. There is no deadline."""
        self._requested_at = requested_at = self._host.now

        def on_timestamp(ts: int) -> None:
            self.observe(ts)
            self._fetched_at = max(self._fetched_at, requested_at)
            callback()

        self._host.timestamp(on_timestamp)

    # -- starting and ending attempts

    def choose_coordinator(self) -> str:
        """Returns the commit group for a transaction that may need several shards.

        It prefers a coordinator group that this node leads, which saves a round trip. A node that leads none takes the
        available groups in turn. It stays with each for a whole tick, so that the messages of that tick go to one
        leader, and share frames.
        See docs/architecture/transactions.md#two-phase-commit.
        """
        host = self._host
        groups = ids.coordinator_groups(self._host.coordinators)
        for group in groups:
            if host.leader_of(group) == host.node:
                return group
        available = [group for group in groups if seems_available(host, group)] or [ORACLE_GROUP]
        return available[(host.node + host.now) % len(available)]

    def new_txn_id(self, commit_group: str, user: int, anchor: int = 0) -> bytes:
        """Returns a new id. Its timestamp is `newest_ts`, which the caller must keep recent.

        `anchor` is the number of a shard that may commit the transaction in one phase, or 0
        (docs/architecture/transactions.md#two-phase-commit).
        """
        self._counter += 1
        host = self._host
        return ids.new_txn_id(
            self.newest_ts, host.node, host.boot, self._counter, commit_group, host.cluster_id, user, anchor
        )

    def begin(self, attempt: Attempt) -> None:
        """Starts the attempt, and lets its messages find it. When it ends, the caller removes it from `running`."""
        self.running[attempt.txn] = attempt
        attempt.start()

    def renew(self, txns: list[bytes]) -> int:
        """Records that a heartbeat is being sent for these long transactions, except for those that are already too
        old.

        The heartbeat keeps the groups from forgetting their period, so they may still commit (`refuse_outdated`).
        Returns the timestamp in the oldest renewed id, which the heartbeat carries, or 0 if there is none.
        """
        self._renewed = {txn: self.newest_ts for txn in txns if self.refuse_outdated(txn) is None}
        if not self._renewed:
            return 0
        self._request_timestamp(lambda: None)  # for the next heartbeat, because the steps themselves need none
        return ids.time_of(min(self._renewed))

    def refuse_outdated(self, txn: bytes) -> Refused | None:
        """Returns a refusal if the transaction is too old to commit, and None otherwise.

        It is too old if neither its id nor its last heartbeat lies within `txn_age_max_ms`. That can happen between two
        heartbeats, if the oracle's time has leapt or this node was cut off. Its commit group may have forgotten the
        outcomes of that period, and could then not say that the attempt never committed.
        """
        horizon = self.newest_ts - at_ms(self._host.constants.txn_age_max_ms)
        if ids.time_of(txn) >= horizon or self._renewed.get(txn, 0) >= horizon:
            return None
        return Refused(txn, ids.commit_group_of(txn), RefusalCause.TXN_TOO_OLD)

    def failure(
        self, outcome: Aborted | Unknown | Unreachable, may_read: Callable[[TableDef], bool]
    ) -> tuple[StoreError, str]:
        """Returns the error for the client, and the cause of the abort ("" if the attempt may have committed)."""
        if isinstance(outcome, Aborted):
            return error_of(outcome.refusal, self._catalog.table_of, may_read), cause_of(outcome.refusal)
        if isinstance(outcome, Unknown):
            return OutcomeUnknown(f"{outcome.reason}: ask for the transaction status, or fence it"), ""
        message = "the rows of all shards had come, but were not merged by the deadline"
        if outcome.unanswered:
            message = "not all shards had answered by the deadline: "
            message += "; ".join(map(self._host.explain_timeout, outcome.unanswered))
        return Unavailable(f"{message}; it did not happen"), GatewayCause.UNANSWERED

    def remember_outcome(self, txn: bytes, state: TxnState, reason: str) -> None:
        """Remembers a final outcome for status requests, because it may be in no group's log: an abort, or a commit
        that changed nothing.
        """
        self.outcomes[txn] = (state, reason)
        if len(self.outcomes) > MAX_OUTCOMES:
            del self.outcomes[next(iter(self.outcomes))]

    # -- messages and time

    def receive(self, sender: int, message: Any) -> None:
        """Learns timestamps, leaders and splits from one of the messages in HANDLERS, and passes it to its attempt if
        that still runs.
        """
        kind = type(message)
        if kind is Finished or kind is Decided:
            self.observe(message.commit_ts)
        elif kind is Refused:
            if message.cause == RefusalCause.NOT_LEADER:
                self._host.on_leader_hint(message.shard, sender, message.leader)
            self.observe(message.seen_ts)
            if message.cause == RefusalCause.RETIRED:
                self._host.on_retired(message.shard)
        elif kind is LeaderRedirect:
            self._host.on_leader_hint(message.group, sender, message.leader)
        attempt = self.running.get(message.txn)
        if attempt is not None:
            getattr(attempt, HANDLERS[kind])(message)

    def tick(self) -> None:
        """Ticks the attempts and the sessions.

        Fetches a priority for the attempts that have run for a while with a provisional one.
        """
        for attempt in list(self.running.values()):
            attempt.tick()
        for session in list(self.sessions.values()):
            session.tick()
        begun_by = self._host.now - TIMESTAMP_AFTER_TICKS
        due = [
            running
            for running in self.running.values()
            if not has_timestamp(running.priority) and running.begun_at <= begun_by
        ]
        if due and not self._is_prioritizing:
            self._is_prioritizing = True
            self._request_timestamp(partial(self._assign_priority, due))

    def _assign_priority(self, due: list[Attempt]) -> None:
        """Replaces the provisional priorities of the `due` attempts that still run, all from one timestamp."""
        self._is_prioritizing = False
        for attempt in due:
            if attempt.txn in self.running:
                attempt.set_priority(timestamp_priority(self.newest_ts, attempt.txn))
