"""Runs the gateway's side of one attempt to commit a transaction (docs/architecture/6-two-phase-commit.md).

    EXECUTING ── all votes ──> DECIDING ── Decided ──> over
        └── refused, wounded, out of time ───────────> over (several shards: commit is never proposed for the id)

An attempt whose only shard is its home needs no coordinator, and ends with Finished. An interactive transaction that
wrote nothing (`only_read`) ends when every shard has sent Finished, without its home. Unanswered messages are resent to
the current leader under the same id. That is safe, because an id takes effect only once at each shard and home.

*Invariants*: the gateway proposes a commit only with all votes, and never after it has reported an abort. A one-shard
attempt "did not happen" only if its home says so or no message was sent. Any other attempt did not happen if its commit
was never proposed and never will be, which always holds for `only_read`. After OVER, only outcomes are sent. The
catalog shard is asked last, because all DDL needs one lock there, which must not be held while waiting for rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn import steps
from nodes.core.txn.messages import (
    COMMIT,
    CONFIRM,
    ENDED,
    NOT_LEADER,
    PREPARE,
    WOUNDED,
    Dated,
    Decide,
    Decided,
    Deciding,
    Execute,
    Finished,
    InDoubt,
    KeyBinding,
    KeyRecord,
    NotHome,
    Outcome,
    Refused,
    Voted,
    Wound,
)
from nodes.sql.schema import Fragment, ShardRows
from txstore.errors import ErrorInfo
from txstore.protocol import ids

EXECUTING, DECIDING, OVER = range(3)
CATALOG = "s0"
GONE, FORGOTTEN = "its client had gone", "its home has forgotten what became of it"
SEND_AGAIN_TICKS = 20
SHARD_MARGIN = 0.85  # a shard gets this share of the time left, so that its refusal reaches the gateway in time


class Sender(Protocol):
    """The gateway provides these services to an attempt."""

    node: int
    now: int

    def to_leader(self, group: str, message: Any) -> int:
        """Sends to the group's leader and returns its node number. Returns 0 without sending if none is known."""

    def leader_of(self, group: str) -> int: ...

    def send(self, node: int, target: str, message: Any) -> None: ...

    def note(self, step: str, txn: bytes, group: str, detail: Any = None) -> None:
        """Adds a step to the trace of `txn` (nodes/core/txn/steps.py)."""


class Committed:
    """The attempt committed. `rows` holds each shard's results in the order of its fragments."""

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


class Taken:
    """The attempt did not happen and never will, because its client key already has the record `bound`."""

    __slots__ = ("bound",)

    def __init__(self, bound: KeyRecord) -> None:
        self.bound = bound


class Unknown:
    """The gateway did not learn the outcome, for the reason in `why`."""

    __slots__ = ("why",)

    def __init__(self, why: str) -> None:
        self.why = why


class Unsent:
    """The attempt did not happen: the `silent` shards had not answered by the deadline, and no shard can commit it."""

    def __init__(self, silent: list[str]) -> None:
        self.silent = silent


class Last(NamedTuple):
    """Describes the final step of an interactive transaction at a shard. `Execute` explains the fields."""

    number: int = 0
    keep: int = 0
    term: int = 0


Accept = Callable[[dict[str, list[ShardRows]], Callable[[Refused | KeyBinding | None], None]], None]


class _Part:
    __slots__ = ("fragments", "last", "rows", "sent_at", "sent_to", "was_sent")

    def __init__(self, fragments: list[Fragment], last: Last) -> None:
        self.fragments = fragments
        self.last = last
        self.rows: list[ShardRows] | None = None
        self.sent_to = 0
        self.sent_at = 0
        self.was_sent = last.number > 0


class Attempt:
    """Calls `then` once, with Committed, Aborted, Taken, Unknown or Unsent.

    `accept(rows, then)` checks all rows before the commit is proposed. It passes to its callback, at once or later, a
    Refused (`expect_rows` across shards), a KeyBinding (the home is then a coordinator group even for one shard), or
    None. An interactive transaction passes its final step for each shard in `last`, and `only_read` if it never wrote.
    """

    def __init__(
        self,
        txn: bytes,
        age: bytes,
        parts: dict[str, list[Fragment]],
        deadline: int,
        sender: Sender,
        accept: Accept,
        then: Callable[[Any], None],
        last: Mapping[str, Last] = {},
        only_read: bool = False,
        lock_timeout_ms: int = 0,
    ) -> None:
        self.txn = txn
        self.age = age
        self.home = ids.home_of(txn)
        self.deadline = deadline
        self.state = EXECUTING
        self.begun_at = sender.now
        self._sender = sender
        self._accept = accept
        self._then = then
        self._lock_timeout_ms = lock_timeout_ms
        self._parts = {shard: _Part(fragments, last.get(shard, Last())) for shard, fragments in parts.items()}
        self._finish = COMMIT if self.home in parts else CONFIRM if only_read else PREPARE
        self._seen_ts = 0
        self._decide_sent_to = 0
        self._decide_sent_at = 0
        self._binding: KeyBinding | None = None
        assert self._finish != COMMIT or len(parts) == 1, "a shard is the home of one-shard attempts only"
        assert len(last) == len(parts) or not only_read, "a shard can only confirm a transaction that it holds"

    def start(self) -> None:
        for shard in self._awaited():
            self._send_execute(shard)

    def _awaited(self) -> list[str]:
        """Returns the shards whose answers are needed next."""
        silent = [shard for shard, part in self._parts.items() if part.rows is None]
        return [shard for shard in silent if shard != CATALOG] or silent

    # -- answers from shards

    def on_voted(self, message: Voted) -> None:
        part = self._parts.get(message.shard)
        if self.state != EXECUTING or part is None or part.rows is not None or self._finish != PREPARE:
            return
        part.rows = message.rows
        self._sender.note(steps.VOTED, self.txn, message.shard)
        left = self._awaited()
        if not left:
            self._accept(self._rows(), self._on_accepted)
        elif left == [CATALOG]:
            self._send_execute(CATALOG)

    def on_finished(self, message: Finished) -> None:
        part = self._parts.get(message.shard)
        if self.state != EXECUTING or part is None or part.rows is not None or self._finish == PREPARE:
            return
        part.rows = message.rows
        self._seen_ts = max(self._seen_ts, message.seen_ts)
        if self._finish == CONFIRM:
            self._sender.note(steps.CONFIRMED, self.txn, message.shard)
        else:
            self._sender.note(steps.FINISHED, self.txn, message.shard, message.commit_ts)
        if all(p.rows is not None for p in self._parts.values()):
            self._end(Committed(message.commit_ts, self._rows(), self._seen_ts))

    def on_refused(self, message: Refused) -> None:
        part = self._parts.get(message.shard)
        if self.state != EXECUTING or part is None or part.rows is not None:
            return
        self._sender.note(steps.REFUSED, self.txn, message.shard, (message.cause, message.winner))
        if message.expired:
            self._end(Unknown(FORGOTTEN))
            return
        if message.cause != NOT_LEADER:
            self._abort(message)
            return
        sent_to, part.sent_to = part.sent_to, 0
        if message.leader not in (0, sent_to) and message.leader == self._sender.leader_of(message.shard):
            self._send_execute(message.shard)  # a leader that does not serve yet is asked again at the next tick

    def on_wound(self, message: Wound) -> None:
        """Aborts for an older transaction that waits for a prepared part, unless this one is already deciding. Compares
        the ages again, because the shard may not know that this transaction was dated."""
        is_older = message.age != b"" and self.age + self.txn < message.age
        if self.state == EXECUTING and self._finish == PREPARE and not is_older:
            self._sender.note(steps.WOUNDED, self.txn, message.shard, message.winner)
            refusal = Refused(
                self.txn, message.shard, WOUNDED, winner=message.winner, table=message.table, key=message.key
            )
            self._abort(refusal)

    def date(self, age: bytes) -> None:
        """Sets the attempt's age, and sends it to the shards that have not answered yet (ages.py)."""
        self.age = age
        for shard, part in self._parts.items():
            if self.state == EXECUTING and part.rows is None and part.was_sent:
                self._sender.to_leader(shard, Dated(self.txn, age))

    def on_in_doubt(self, message: InDoubt) -> None:
        known = self.state != OVER and self._sender.now < self.deadline
        self._sender.send(message.node, message.shard, Deciding(self.txn, message.shard, known))

    @property
    def may_be_withdrawn(self) -> bool:
        """Returns whether the attempt only read, so never proposes a commit, and has not reported its end yet."""
        return self._finish == CONFIRM and self.state != OVER

    def withdraw(self) -> None:
        """Aborts the attempt without calling `then`, because the caller already knows the outcome."""
        assert self.may_be_withdrawn, "only the home can stop a commit that may have been proposed"
        self.state = OVER
        self._send_outcome(False, 0)

    def cancel(self, is_awaited: bool) -> None:
        """Aborts the attempt, unless its commit may already be proposed. If its client waits, a one-shard attempt is
        left to the canceller's fence: only the shard knows the outcome, and a client retries after an unknown one."""
        if self.state != EXECUTING or (is_awaited and self._finish == COMMIT):
            return
        self._send_outcome(False, 0)
        if self._finish == COMMIT:  # the shard may have appended the commit
            self._end(Unknown(GONE))
        else:
            self._end(Aborted(Refused(self.txn, self.home, ENDED, error=ErrorInfo("aborted", GONE, "57014"))))

    # -- the decision

    def _on_accepted(self, accepted: Refused | KeyBinding | None) -> None:
        if self.state != EXECUTING:
            return  # the attempt was wounded or timed out meanwhile
        if isinstance(accepted, Refused):
            self._abort(accepted)
            return
        self._binding = accepted
        self.state = DECIDING
        self._send_decide()

    def on_not_home(self, message: NotHome) -> None:
        if self.state == DECIDING:
            self._decide_sent_to = 0

    def on_decided(self, message: Decided) -> None:
        if self.state != DECIDING:
            return
        if message.expired:
            self._end(Unknown(FORGOTTEN))
            return
        self._sender.note(steps.DECIDED, self.txn, self.home, (message.commit, message.commit_ts, message.reason))
        self._send_outcome(message.commit, message.commit_ts)
        if message.commit:
            self._end(Committed(message.commit_ts, self._rows(), message.commit_ts))
        elif message.bound is not None:
            self._end(Taken(message.bound))
        else:
            self._end(Aborted(Refused(self.txn, self.home, ENDED, error=ErrorInfo("aborted", message.reason, "40000"))))

    def _rows(self) -> dict[str, list[ShardRows]]:
        return {shard: part.rows or [] for shard, part in self._parts.items()}

    # -- time

    def tick(self) -> None:
        if self._sender.now >= self.deadline:
            self._out_of_time()
        elif self.state == EXECUTING:
            for shard in self._awaited():
                if self._is_due(shard, self._parts[shard].sent_to, self._parts[shard].sent_at):
                    self._send_execute(shard)
        elif self.state == DECIDING and self._is_due(self.home, self._decide_sent_to, self._decide_sent_at):
            self._send_decide()

    def _is_due(self, group: str, sent_to: int, sent_at: int) -> bool:
        """Returns whether to resend: at once to a new leader, or after SEND_AGAIN_TICKS to the same one."""
        leader = self._sender.leader_of(group)
        return leader != 0 and (leader != sent_to or self._sender.now - sent_at >= SEND_AGAIN_TICKS)

    def _out_of_time(self) -> None:
        if self.state == DECIDING or (self._finish == COMMIT and any(p.was_sent for p in self._parts.values())):
            self._end(Unknown("no answer by the deadline"))
            return
        if self._finish != COMMIT:
            self._send_outcome(False, 0)
        self._end(Unsent(self._awaited()))

    # -- sending and ending

    def _send_execute(self, shard: str) -> None:
        part = self._parts[shard]
        left_ms = int((self.deadline - self._sender.now) * TICK_MS * SHARD_MARGIN)
        message = Execute(self.txn, self.age, self._sender.node, self._finish, part.fragments, left_ms, *part.last)
        message.lock_timeout_ms = self._lock_timeout_ms
        part.sent_to = self._sender.to_leader(shard, message)
        part.sent_at = self._sender.now
        part.was_sent = part.was_sent or part.sent_to != 0
        self._sender.note(steps.SENT, self.txn, shard, part.sent_to)

    def _send_decide(self) -> None:
        message = Decide(self.txn, self._sender.node, list(self._parts), self._binding)
        self._decide_sent_to = self._sender.to_leader(self.home, message)
        self._decide_sent_at = self._sender.now
        self._sender.note(steps.ASKED, self.txn, self.home, self._decide_sent_to)

    def _abort(self, refusal: Refused) -> None:
        """Ends as aborted. For several shards this is certain, because the commit is now never proposed."""
        if self._finish != COMMIT:
            self._send_outcome(False, 0)
        self._end(Aborted(refusal))

    def _send_outcome(self, commit: bool, commit_ts: int) -> None:
        for shard, part in self._parts.items():
            if part.was_sent:
                self._sender.to_leader(shard, Outcome(self.txn, commit, commit_ts, self.home))

    def _end(self, end: Any) -> None:
        assert self.state != OVER, "an attempt ends once"
        self.state = OVER
        self._then(end)
