"""Runs the gateway's side of one attempt to commit a transaction (docs/architecture/transactions.md#two-phase-commit).

    EXECUTING ── all votes ──> DECIDING ── Decided ──> DONE
        └── refused, wounded, out of time ───────────> DONE (several shards: commit is never proposed for the id)

An *attempt* is one try under one transaction id, and its *commit group* is the group that decides it (../messages.py).
An attempt whose only shard is its commit group needs no coordinator, and ends with Finished. An interactive transaction
that wrote nothing (`read_only`) ends when every shard has sent Finished, without its commit group. Unanswered messages
are resent to the current leader under the same id. That is safe, because an id takes effect only once at each shard and
commit group.

*Invariants*: the gateway proposes a commit only with all votes, and never after it has reported an abort. A one-shard
attempt "did not happen" only if its commit group says so or no message was sent. Any other attempt did not happen if
its commit was never proposed and never will be, which always holds for `read_only`. After DONE, it sends no further
Execute or Decide. The catalog shard `s0` is asked last: all schema changes need the same lock there, so one that held
it while waiting on another shard would hold up all others.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from enum import IntEnum, auto
from typing import Any, NamedTuple, Protocol

from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.messages import (
    Decide,
    Decided,
    Execute,
    Finish,
    Finished,
    GiveWay,
    InDoubt,
    InDoubtResponse,
    KeyBinding,
    KeyRecord,
    LeaderRedirect,
    Outcome,
    RefusalCause,
    Refused,
    UpdatePriority,
    Voted,
    Wound,
)
from nodes.sql.fragments import Fragment, ShardRows
from txstore.errors import ErrorInfo
from txstore.protocol import ids


class AttemptState(IntEnum):
    """The state of an attempt, which says what it waits for."""

    EXECUTING = auto()  # It waits for the answers of its shards.
    DECIDING = auto()  # It has all votes, and waits for the commit group.
    DONE = auto()


CATALOG = "s0"
CLIENT_DISCONNECTED = "its client had gone"
OUTCOME_EXPIRED = "its commit group has forgotten what became of it"
RESEND_TICKS = 20
SHARD_TIME_SHARE = 0.85  # a shard gets this share of the time left, so that its refusal reaches the gateway in time


class Sender(Protocol):
    """The gateway provides these services to an attempt. `node` is its own number, and `now` counts ticks."""

    node: int
    now: int

    def to_leader(self, group: str, message: Any) -> int:
        """Sends to the group's leader and returns its node number. Returns 0 without sending if none is known."""

    def leader_of(self, group: str) -> int:
        """Returns the node number of the group's presumed leader, or 0."""

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        """Returns whether a wait must end: at the tick `deadline`, or earlier after a lasting loss of a majority."""

    def send(self, node: int, target: str, message: Any) -> None: ...

    def timestamp(self, callback: Callable[[int], None]) -> None:
        """Calls `callback` with a timestamp that the oracle issues after this call."""

    def trace_event(self, step: TraceEvent, txn: bytes, group: str, detail: Any = None) -> None:
        """Adds a step to the trace of `txn` (nodes/core/trace_events.py)."""


class Committed:
    """Reports that the attempt committed.

    `rows` holds each shard's results in the order of its fragments. If nothing was written, `commit_ts` may be 0, and
    `seen_ts` serves as the session token (see Finished).
    """

    __slots__ = ("commit_ts", "rows", "seen_ts")

    def __init__(self, commit_ts: int, rows: dict[str, list[ShardRows]], seen_ts: int) -> None:
        self.commit_ts = commit_ts
        self.rows = rows
        self.seen_ts = seen_ts


class Aborted:
    """The attempt did not happen and never will. `refusal` gives the reason."""

    __slots__ = ("refusal",)

    def __init__(self, refusal: Refused) -> None:
        self.refusal = refusal


class KeyConflict:
    """The attempt did not happen and never will, because its idempotency key already has the record `key_record`."""

    __slots__ = ("key_record",)

    def __init__(self, key_record: KeyRecord) -> None:
        self.key_record = key_record


class Unknown:
    """The gateway did not learn the outcome, for the reason in `reason`."""

    __slots__ = ("reason",)

    def __init__(self, reason: str) -> None:
        self.reason = reason


class Unreachable:
    """The attempt did not happen: the `unanswered` shards had not answered by the deadline, and no shard can commit
    it."""

    def __init__(self, unanswered: list[str]) -> None:
        self.unanswered = unanswered


class FinalStep(NamedTuple):
    """Describes the final step of an interactive transaction at a shard. `Execute` explains the fields."""

    step: int = 0
    base_step: int = 0
    incarnation: int = 0


Validator = Callable[[dict[str, list[ShardRows]], Callable[[Refused | KeyBinding | None], None]], None]


class _ShardRequest:
    """Tracks the Execute for one shard of an attempt.

    `rows` is None until the shard has answered. `sent_to` is the node that got the last copy (0: none), and `sent_at`
    the tick. `was_sent` says whether the shard may know the transaction, which is always so after earlier steps.
    """

    __slots__ = ("fragments", "last", "rows", "sent_at", "sent_to", "was_sent")

    def __init__(self, fragments: list[Fragment], last: FinalStep) -> None:
        self.fragments = fragments
        self.last = last
        self.rows: list[ShardRows] | None = None
        self.sent_to = 0
        self.sent_at = 0
        self.was_sent = last.step > 0


class Attempt:
    """Sends the fragments in `parts` to their shards, and drives the commit until the tick `deadline`.

    Unless it is withdrawn, it calls `callback` once, with Committed, Aborted, KeyConflict, Unknown or Unreachable.

    `validate(rows, callback)` checks all rows before the commit is proposed. It passes to its callback, at once or
    later, one of three results. A Refused aborts, as when the rows of all shards together do not match `expect_rows`.
    A KeyBinding commits under an idempotency key, which needs a coordinator group even for one shard. None commits.

    An interactive transaction passes its final step for each shard in `last`, and `read_only` if it never wrote. With
    `at_anchor`, it commits in one phase on its only shard, which its id names
    (docs/architecture/transactions.md#two-phase-commit). The caller must then confirm Aborted by a fence. A leader that
    lacks the earlier steps refuses without a log entry, and that does not prove that an earlier copy of the message has
    not committed.

    The caller may set two attributes before `start`. With `orders_errors`, a statement that fails on several shards
    gets the error of the first in `parts`, not the first to arrive. `has_all_votes` means that a step has already
    prepared every shard (session.py).
    """

    def __init__(
        self,
        txn: bytes,
        priority: bytes,
        parts: dict[str, list[Fragment]],
        deadline: int,
        sender: Sender,
        validate: Validator,
        callback: Callable[[Any], None],
        last: Mapping[str, FinalStep] = {},
        read_only: bool = False,
        lock_timeout_ms: int = 0,
        at_anchor: bool = False,
    ) -> None:
        self.txn = txn
        self.priority = priority
        self.commit_group = ids.anchor_of(txn) if at_anchor else ids.commit_group_of(txn)
        self.deadline = deadline
        self.state = AttemptState.EXECUTING
        self.begun_at = sender.now
        self._sender = sender
        self._validate = validate
        self._callback = callback
        self._lock_timeout_ms = lock_timeout_ms
        self._parts = {
            shard: _ShardRequest(fragments, last.get(shard, FinalStep())) for shard, fragments in parts.items()
        }
        if self.commit_group in parts:
            self._finish = Finish.COMMIT
        elif read_only:
            self._finish = Finish.CONFIRM
        else:
            self._finish = Finish.PREPARE
        self.orders_errors = False
        self.is_nonserializable = False  # see Execute
        self.probes = False  # likewise
        self.has_all_votes = False
        self._failures: dict[str, Refused] = {}  # by shard; each counts only once the earlier parts have voted
        self._seen_ts = 0
        self._decide_sent_to = 0
        self._decide_sent_at = 0
        self._binding: KeyBinding | None = None
        assert self._finish != Finish.COMMIT or len(parts) == 1, (
            "a shard is the commit group of one-shard attempts only"
        )
        assert len(last) == len(parts) or not read_only, "a shard can only confirm a transaction that it holds"

    def start(self) -> None:
        for shard in self._pending_shards():
            if self.has_all_votes:
                self.on_voted(Voted(self.txn, shard, [], wrote=True))
            else:
                self._send_execute(shard)

    def _pending_shards(self) -> list[str]:
        """Returns the shards whose answers are needed next. The catalog shard waits for all others."""
        unanswered = [shard for shard, part in self._parts.items() if part.rows is None]
        return [shard for shard in unanswered if shard != CATALOG] or unanswered

    # -- answers from shards

    def on_voted(self, message: Voted) -> None:
        """Counts a vote. After the last one, validates the rows and then asks for the decision."""
        part = self._parts.get(message.shard)
        if (
            self.state != AttemptState.EXECUTING
            or part is None
            or part.rows is not None
            or self._finish != Finish.PREPARE
        ):
            return
        part.rows = message.rows
        self._sender.trace_event(TraceEvent.VOTED, self.txn, message.shard)
        pending = self._pending_shards()
        if not pending:
            self._validate(self._rows(), self._on_validated)
        # All earlier parts have voted, so this failure is the first one (`orders_errors`).
        elif pending[0] in self._failures:
            self._abort(self._failures[pending[0]])
        elif pending == [CATALOG]:
            self._send_execute(CATALOG)

    def on_finished(self, message: Finished) -> None:
        """Handles the answer to COMMIT or CONFIRM. The attempt has committed when all its shards have sent one."""
        part = self._parts.get(message.shard)
        if (
            self.state != AttemptState.EXECUTING
            or part is None
            or part.rows is not None
            or self._finish == Finish.PREPARE
        ):
            return
        part.rows = message.rows
        self._seen_ts = max(self._seen_ts, message.seen_ts)
        if self._finish == Finish.CONFIRM:
            self._sender.trace_event(TraceEvent.CONFIRMED, self.txn, message.shard)
        else:
            self._sender.trace_event(TraceEvent.FINISHED, self.txn, message.shard, message.commit_ts)
        if all(request.rows is not None for request in self._parts.values()):
            self._end(Committed(message.commit_ts, self._rows(), self._seen_ts))

    def on_refused(self, message: Refused) -> None:
        """Ends the attempt, unless the refusal only redirects it to another leader or must wait for an earlier part."""
        part = self._parts.get(message.shard)
        if self.state != AttemptState.EXECUTING or part is None or part.rows is not None:
            return
        self._sender.trace_event(TraceEvent.REFUSED, self.txn, message.shard, (message.cause, message.winner))
        if message.expired:
            self._end(Unknown(OUTCOME_EXPIRED))
            return
        if message.cause == RefusalCause.FAILED and self.orders_errors and message.shard != self._pending_shards()[0]:
            self._failures[message.shard] = message
            return
        if message.cause != RefusalCause.NOT_LEADER:
            self._abort(message)
            return
        sent_to = part.sent_to
        part.sent_to = 0
        if message.leader not in (0, sent_to) and message.leader == self._sender.leader_of(message.shard):
            # Another node leads. In all other cases the next tick resends, so that refusals cause no busy loop.
            self._send_execute(message.shard)

    def on_wound(self, message: Wound) -> None:
        """Aborts for an older transaction that waits for a prepared part, unless this one is already deciding.

        It compares the priorities again, because the shard may not know that this transaction was timestamped. A
        transaction that ran in steps ignores wounds: its prepare needs no further lock, so it is worth waiting for.
        """
        if any(part.last.step for part in self._parts.values()):
            return
        # Shards append the id to each priority, so this does too.
        is_older = message.priority != b"" and self.priority + self.txn < message.priority
        if self.state == AttemptState.EXECUTING and self._finish == Finish.PREPARE and not is_older:
            self._sender.trace_event(TraceEvent.WOUNDED, self.txn, message.shard, message.winner)
            refusal = Refused(
                self.txn,
                message.shard,
                RefusalCause.WOUNDED,
                winner=message.winner,
                table=message.table,
                key=message.key,
            )
            self._abort(refusal)

    def give_way(self) -> None:
        """Breaks a deadlock: asks each shard to refuse the attempt if it still waits for a lock there."""
        for shard in list(self._parts) if self.state == AttemptState.EXECUTING else []:
            self._sender.to_leader(shard, GiveWay(self.txn, step=0))

    def set_priority(self, priority: bytes) -> None:
        """Sets the attempt's priority, and sends it to the shards that have not answered yet (priorities.py)."""
        self.priority = priority
        for shard, part in self._parts.items():
            if self.state == AttemptState.EXECUTING and part.rows is None and part.was_sent:
                self._sender.to_leader(shard, UpdatePriority(self.txn, priority))

    def on_in_doubt(self, message: InDoubt) -> None:
        """Tells a prepared shard whether the attempt still runs. If it does not, the shard asks the commit group."""
        is_active = self.state != AttemptState.DONE and self._sender.now < self.deadline
        self._sender.send(message.node, message.shard, InDoubtResponse(self.txn, message.shard, is_active))

    @property
    def may_be_withdrawn(self) -> bool:
        """Returns whether the attempt only read, so never proposes a commit, and has not reported its end yet."""
        return self._finish == Finish.CONFIRM and self.state != AttemptState.DONE

    def withdraw(self) -> None:
        """Aborts the attempt without calling `callback`, because the caller already knows the outcome."""
        assert self.may_be_withdrawn, "only the commit group can stop a commit that may have been proposed"
        self.state = AttemptState.DONE
        self._send_outcome(False, 0)

    def cancel(self, is_awaited: bool) -> None:
        """Aborts the attempt, unless its commit may already be proposed.

        `is_awaited` says whether its client still waits for the answer. A one-shard attempt then goes on, and the
        canceller has to fence it. Only the shard knows its outcome, so ending it here would report Unknown, and the
        client would try again.
        """
        if self.state != AttemptState.EXECUTING or (is_awaited and self._finish == Finish.COMMIT):
            return
        self._send_outcome(False, 0)
        if self._finish == Finish.COMMIT:  # the shard may have appended the commit
            self._end(Unknown(CLIENT_DISCONNECTED))
        else:
            error = ErrorInfo("aborted", CLIENT_DISCONNECTED, "57014")
            self._end(Aborted(Refused(self.txn, self.commit_group, RefusalCause.ENDED, error=error)))

    # -- the decision

    def _on_validated(self, result: Refused | KeyBinding | None) -> None:
        if self.state != AttemptState.EXECUTING:
            return  # the attempt was wounded or timed out meanwhile
        if isinstance(result, Refused):
            self._abort(result)
            return
        self._binding = result
        self.state = AttemptState.DECIDING
        self._send_decide()

    def on_redirect(self, message: LeaderRedirect) -> None:
        """Makes the next tick send Decide again, because its receiver does not lead the commit group."""
        if self.state == AttemptState.DECIDING:
            self._decide_sent_to = 0

    def on_decided(self, message: Decided) -> None:
        """Passes the commit group's decision on to the shards, and ends the attempt."""
        if self.state != AttemptState.DECIDING:
            return
        if message.expired:
            self._end(Unknown(OUTCOME_EXPIRED))
            return
        self._sender.trace_event(
            TraceEvent.DECIDED, self.txn, self.commit_group, (message.commit, message.commit_ts, message.reason)
        )
        self._send_outcome(message.commit, message.commit_ts)
        if message.commit:
            self._end(Committed(message.commit_ts, self._rows(), message.commit_ts))
        elif message.key_record is not None:
            self._end(KeyConflict(message.key_record))
        else:
            error = ErrorInfo("aborted", message.reason, "40000")
            self._end(Aborted(Refused(self.txn, self.commit_group, RefusalCause.ENDED, error=error)))

    def _rows(self) -> dict[str, list[ShardRows]]:
        return {shard: part.rows or [] for shard, part in self._parts.items()}

    # -- time

    def tick(self) -> None:
        """Ends the attempt at its deadline, and until then resends the messages that are due."""
        if self.state != AttemptState.DONE and self._sender.is_overdue(self.begun_at, self.deadline, self._parts):
            self._on_deadline()
        elif self.state == AttemptState.EXECUTING:
            for shard in self._pending_shards():
                if self._is_due(shard, self._parts[shard].sent_to, self._parts[shard].sent_at):
                    self._send_execute(shard)
        elif self.state == AttemptState.DECIDING and self._is_due(
            self.commit_group, self._decide_sent_to, self._decide_sent_at
        ):
            self._send_decide()

    def _is_due(self, group: str, sent_to: int, sent_at: int) -> bool:
        """Returns whether to resend: at once to a new leader, or after RESEND_TICKS to the same one."""
        leader = self._sender.leader_of(group)
        return leader != 0 and (leader != sent_to or self._sender.now - sent_at >= RESEND_TICKS)

    def _on_deadline(self) -> None:
        """Ends as Unknown if a commit may have been proposed, and otherwise as Unreachable."""
        if self.state == AttemptState.DECIDING or (
            self._finish == Finish.COMMIT and any(part.was_sent for part in self._parts.values())
        ):
            self._end(Unknown("no answer by the deadline"))
            return
        if self._finish != Finish.COMMIT:
            self._send_outcome(False, 0)
        self._end(Unreachable(self._pending_shards()))

    # -- sending and ending

    def _send_execute(self, shard: str) -> None:
        part = self._parts[shard]
        remaining_ms = int((self.deadline - self._sender.now) * TICK_MS * SHARD_TIME_SHARE)
        message = Execute(
            self.txn, self.priority, self._sender.node, self._finish, part.fragments, remaining_ms, *part.last
        )
        message.lock_timeout_ms = self._lock_timeout_ms
        message.is_nonserializable = self.is_nonserializable
        message.probes = self.probes
        part.sent_to = self._sender.to_leader(shard, message)
        part.sent_at = self._sender.now
        part.was_sent = part.was_sent or part.sent_to != 0
        self._sender.trace_event(TraceEvent.SENT, self.txn, shard, part.sent_to)

    def _send_decide(self) -> None:
        message = Decide(self.txn, self._sender.node, list(self._parts), self._binding)
        self._decide_sent_to = self._sender.to_leader(self.commit_group, message)
        self._decide_sent_at = self._sender.now
        self._sender.trace_event(TraceEvent.DECISION_REQUESTED, self.txn, self.commit_group, self._decide_sent_to)

    def _abort(self, refusal: Refused) -> None:
        """Ends as aborted. For several shards this is certain, because the commit will never be proposed."""
        if self._finish != Finish.COMMIT:
            self._send_outcome(False, 0)
        self._end(Aborted(refusal))

    def _send_outcome(self, commit: bool, commit_ts: int) -> None:
        for shard, part in self._parts.items():
            if part.was_sent:
                self._sender.to_leader(shard, Outcome(self.txn, commit, commit_ts, self.commit_group))

    def _end(self, result: Any) -> None:
        assert self.state != AttemptState.DONE, "an attempt ends once"
        self.state = AttemptState.DONE
        self._callback(result)
