"""Runs the gateway's side of an interactive transaction, step by step.

    OPEN ── run ──> RUNNING ── all shards respond ──> OPEN
     │                 └── refused, lost, out of time ──> DONE: rolled back on all shards
     └── commit: an Attempt (attempt.py) goes on from `shards`, with PREPARE, COMMIT or CONFIRM as the last step

A step sends one message to each shard that its statements touch, and resends it until it is answered. Each message
names the last step that the shard must keep, so a step that failed on any shard leaves no changes on the others.
If a step `prepares` all shards and no other one follows, the Attempt only has to ask for the decision.

A shard's leader keeps the transaction's locks and writes only in memory, and numbers that state with an *incarnation*.

*Invariants*: a shard's first answer fixes its incarnation, and only the leader of that incarnation can run later steps.
No step ends while the priority is provisional (priorities.py). After DONE, the session sends no step. It never sends a
commit, which is left to its Attempt.
See docs/architecture/transactions.md#interactive-transactions.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto
from itertools import islice
from typing import NamedTuple

from nodes.core.replicated_log import TICK_MS
from nodes.core.trace_events import TraceEvent
from nodes.core.txn.gateway.attempt import RESEND_TICKS, SHARD_TIME_SHARE, Sender
from nodes.core.txn.messages import (
    Deadlock,
    Execute,
    Finish,
    GiveWay,
    InDoubt,
    InDoubtResponse,
    Outcome,
    RefusalCause,
    Refused,
    RestartStep,
    StepResponse,
    UpdatePriority,
    WaitEdge,
    is_concurrent_update,
)
from nodes.core.txn.priorities import has_timestamp, timestamp_priority
from nodes.sql.fragments import Fragment, ShardRows
from txstore.errors import ErrorInfo
from txstore.protocol import ids

LISTED_SAVEPOINTS = 16  # a step lists only the newest ones, and its shard keeps all older ones


class SessionState(IntEnum):
    """The state of an interactive transaction at its gateway."""

    OPEN = auto()  # It is between two steps.
    RUNNING = auto()  # It waits for the shards to answer a step.
    DONE = auto()


Rows = dict[str, list[ShardRows]]
StepCallback = Callable[[Rows, StepResponse | None], None]


class Savepoint(NamedTuple):
    """Holds the `steps` that each shard must keep, and the number of the last `statement` before the savepoint."""

    steps: dict[str, int]
    statement: int


class ShardSteps:
    """Tracks a transaction's steps at one shard.

    `step` is the last one sent, with its `fragments` and its `response` (None until that arrives). `base_step` is the
    step that the next one builds on. The shard's first answer sets `incarnation`, and `holder`, the node that holds the
    transaction. `sent_to` is the node that got the last copy of the step (0: none), and `sent_at` the tick.
    `statement` is the last one that may hold locks there, and `new_run_step` the last step that `is_new_run`.
    """

    __slots__ = (
        "response", "fragments", "holder", "base_step", "step", "sent_at", "sent_to", "incarnation", "statement",
        "new_run_step",
    )  # fmt: skip

    def __init__(self) -> None:
        self.step = self.base_step = self.incarnation = self.holder = 0
        self.fragments: list[Fragment] = []
        self.response: StepResponse | None = None
        self.sent_to = self.sent_at = 0
        self.statement = 0
        self.new_run_step = 0


class TxnSession:
    """Sends the steps of one interactive transaction to its shards, and keeps its savepoints.

    It calls `on_lost(refusal)` once if the transaction aborts by itself. It then did not happen and never will.
    """

    def __init__(
        self, txn: bytes, priority: bytes, commit_group: str, sender: Sender, on_lost: Callable[[Refused], None]
    ) -> None:
        self.txn = txn
        self.priority = priority
        self._outdated_shards: list[str] = []  # they know only the provisional priority
        self.state = SessionState.OPEN
        self.lock_timeout_ms = 0  # applies to the next steps; see Execute
        self.is_interactive = False  # see Execute
        self.probes = False  # applies to the next steps; see Execute
        self.is_nonserializable = False  # likewise
        self.statement = 0  # the number of the current statement
        self._strict_statement = 0  # the last one that has read under SERIALIZABLE
        self._undone_statement = 0  # see Execute
        self.statement_shards: dict[str, None] = {}  # the shards that the current statement has asked
        self.blocked_at = ""  # the shard at which a step was waiting when it last gave way in a deadlock
        self._restart = RestartStep.NONE
        self._prepares = False
        self._is_giving_way = False  # the running step must fail wherever it waits, to break a deadlock
        self.may_have_written = False  # covers all shards, and stays set if the write is undone
        self.needs_decision = False  # its commit is logged even if it has written nothing
        self._needs_two_phases = False  # a shard may have prepared or spilled, even if that was undone
        self.shards: dict[str, ShardSteps] = {}
        self.savepoints: dict[str, Savepoint] = {}  # by name, oldest first
        self._commit_group = commit_group
        self._sender = sender
        self._on_lost = on_lost
        self._step_begun_at = 0
        self._deadline = 0
        self._step_shards: list[str] = []
        self._callback: StepCallback | None = None
        if not has_timestamp(priority):  # it must count as old even if it only reads for a long time
            sender.timestamp(self._on_timestamp)

    # -- priority

    def _on_timestamp(self, ts: int) -> None:
        """A shard that has not answered gets the priority at once, because the step may stand in a queue. The others
        learn it from their next step, or else at the next tick.
        """
        self.priority = timestamp_priority(ts, self.priority)
        for shard, state in self.shards.items():
            if state.response is None:
                self._sender.to_leader(shard, UpdatePriority(self.txn, self.priority))
            else:
                self._outdated_shards.append(shard)
        self._on_answered()

    # -- steps

    def begin_statement(self) -> None:
        self.statement += 1
        self.statement_shards = {}

    def begin_run(self) -> None:
        """Notes that the statement starts anew, with all its steps undone. The locks that these have taken on keys
        last only until its end, unless it takes them again.
        """
        for shard in self.statement_shards if self.is_nonserializable else ():
            self.shards[shard].new_run_step = self.shards[shard].step + 1

    def shards_with_short_locks(self) -> list[str]:
        shards = []
        for shard in self.statement_shards:
            progress = self.shards[shard]
            response = progress.response
            if progress.new_run_step > progress.step or (response is not None and response.has_short_locks):
                shards.append(shard)
        return shards

    def run(
        self,
        parts: dict[str, list[Fragment]],
        deadline: int,
        callback: StepCallback,
        restart: RestartStep = RestartStep.NONE,
        prepares: bool = False,
    ) -> None:
        """Runs a step that sends the fragments in `parts` to their shards. The transaction aborts if a shard has not
        answered by the tick `deadline`.

        Calls `callback(rows by shard, None)` if all shards succeed, or `callback({}, reply)` with a failed answer. The
        step's changes are discarded unless the caller then calls `keep`. Execute explains `restart` and `prepares`.
        """
        assert self.state == SessionState.OPEN, "the session must be open, with no step running"
        self.state = SessionState.RUNNING
        self._step_begun_at = self._sender.now
        self._deadline = deadline
        self._step_shards = list(parts)
        self._callback = callback
        self._restart = restart
        self._prepares = prepares
        self._needs_two_phases |= prepares
        self._is_giving_way = False
        for shard, fragments in parts.items():
            # LOCK TABLE counts as SERIALIZABLE at every level, but reads nothing.
            if (
                not self.is_nonserializable
                and self._strict_statement < self.statement
                and any(part.sql for part in fragments)
            ):
                self._strict_statement = self.statement
            self.statement_shards[shard] = None
            self.may_have_written = self.may_have_written or any(fragment.writes for fragment in fragments)
            progress = self.shards.setdefault(shard, ShardSteps())
            progress.step += 1
            progress.statement = self._undone_statement - 1 if restart == RestartStep.ROLL_BACK else self.statement
            progress.fragments = fragments
            progress.response = None
            self._send(shard, progress)

    def keep(self) -> None:
        """Keeps the changes of the last step."""
        for shard in self._step_shards:
            self.shards[shard].base_step = self.shards[shard].step

    def savepoint(self, name: str) -> None:
        """Creates a savepoint, which replaces an older one of the same name."""
        self.savepoints.pop(name, None)
        steps = {shard: progress.base_step for shard, progress in self.shards.items()}
        self.savepoints[name] = Savepoint(steps, self.statement)

    def rollback_to(self, name: str) -> None:
        """Rolls back to a savepoint, and drops all newer ones."""
        while next(reversed(self.savepoints)) != name:
            self.savepoints.popitem()
        for shard, progress in self.shards.items():
            progress.base_step = self.savepoints[name].steps.get(shard, 0)

    def begin_release(self, name: str) -> list[str]:
        """Returns the shards that must get a ROLL_BACK step, to release the locks that were taken since a savepoint.

        SERIALIZABLE keeps its locks, because its client has seen what the undone statements have read.
        """
        self._undone_statement = max(self.savepoints[name].statement, self._strict_statement) + 1
        self.begin_statement()
        return [shard for shard, progress in self.shards.items() if progress.statement >= self._undone_statement]

    def on_step_response(self, sender: int, message: StepResponse) -> None:
        """Records a shard's answer, unless it is a duplicate or belongs to another step or incarnation."""
        progress = self.shards.get(message.shard)
        if (
            self.state == SessionState.DONE
            or progress is None
            or message.step != progress.step
            or progress.response is not None
        ):
            return
        if progress.incarnation not in (0, message.incarnation):
            return
        progress.incarnation = message.incarnation
        progress.holder = sender
        progress.response = message
        self._needs_two_phases |= message.may_spill
        self._sender.trace_event(TraceEvent.STEP_DONE, self.txn, message.shard, message.step)
        self._on_answered()

    def _on_answered(self) -> None:
        if self.state != SessionState.RUNNING or not has_timestamp(self.priority):
            return
        responses = [self.shards[shard].response for shard in self._step_shards]
        if all(response is not None for response in responses):
            self._end_step([response for response in responses if response is not None])

    def _end_step(self, responses: list[StepResponse]) -> None:
        self.state = SessionState.OPEN
        callback = self._callback
        self._callback = None
        assert callback is not None, "a running step must have a callback"
        # An answer without an incarnation stands for a shard that has split, and has nothing of this transaction.
        for retired in [response.shard for response in responses if not response.incarnation]:
            del self.shards[retired], self.statement_shards[retired]
        # A `version` of 0 or more reports a stale plan.
        failed = [response for response in responses if response.error is not None or response.version >= 0]
        # A concurrent update is reported first. It may have caused the other errors, such as a duplicate in an index.
        failed.sort(key=lambda response: not is_concurrent_update(response.error))
        if failed:
            callback({}, failed[0])
        else:
            callback({response.shard: response.rows for response in responses}, None)

    def on_refused(self, sender: int, message: Refused) -> None:
        """Aborts the transaction, unless the step can go to another leader or be planned again after a split."""
        progress = self.shards.get(message.shard)
        if self.state == SessionState.DONE or progress is None:
            return
        self._sender.trace_event(TraceEvent.REFUSED, self.txn, message.shard, (message.cause, message.winner))
        if message.cause == RefusalCause.RETIRED and not progress.incarnation:
            # The transaction has nothing on that shard, so only the step fails, like one with a stale plan.
            progress.response = StepResponse(self.txn, message.shard, progress.step, 0, [], version=0)
            self._on_answered()
        elif message.cause != RefusalCause.NOT_LEADER:
            self._abort(message)
        elif progress.incarnation and sender not in (progress.holder, progress.sent_to):
            return  # the refusal comes from an earlier leader
        elif progress.incarnation and (sender == progress.holder or message.leader not in (0, progress.holder)):
            # The node that held the transaction does not lead any more, or another node is named as the leader.
            reason = f"its state at {message.shard} is gone because the leader changed"
            self._abort(
                Refused(self.txn, message.shard, RefusalCause.ENDED, error=ErrorInfo("aborted", reason, "40001"))
            )
        else:
            progress.sent_to = 0  # the next tick sends the step again

    def abort_if_split(self, retired: tuple[int, ...]) -> None:
        """Aborts if the transaction has used one of the `retired` shards, which are given as group codes.

        A shard splits only when it has no transactions. So it must have lost this one's writes and locks, as in a
        change of leader, and its children would answer without them. Does nothing while a step runs.
        """
        if not retired:
            return
        for shard in self.shards:
            if self.state == SessionState.OPEN and ids.group_code(shard) in retired:
                reason = f"its state at {shard} was lost, and that shard has split"
                self._abort(Refused(self.txn, shard, RefusalCause.ENDED, error=ErrorInfo("aborted", reason, "40001")))

    def on_deadlock(self, message: Deadlock) -> None:
        """Applies the detector's remedy to this transaction: makes the running step fail with RESTART, or aborts."""
        edge = message.cycle[0]
        if self.state == SessionState.DONE or (
            edge.statement and (edge.statement != self.statement or self.state != SessionState.RUNNING)
        ):
            return  # that wait is over
        if self._restart == RestartStep.RELEASE:
            return  # the statement has given way already
        if message.restarts:
            self._is_giving_way = True
            self.blocked_at = edge.source
            for shard in self.statement_shards:
                self._give_way(shard)
        else:
            self.abort_in_deadlock(edge)

    def abort_in_deadlock(self, own: WaitEdge) -> None:
        """Aborts the transaction as the victim of a deadlock. `own` is the edge on which it waits."""
        self._abort(
            Refused(self.txn, own.source, RefusalCause.DEADLOCK, winner=own.blocker, table=own.table, key=own.key)
        )

    def _give_way(self, shard: str) -> None:
        self._sender.to_leader(shard, GiveWay(self.txn, self.shards[shard].step))

    def on_in_doubt(self, message: InDoubt) -> None:
        """Tells a shard whether the transaction is still open there."""
        is_active = self.state != SessionState.DONE and message.shard in self.shards
        self._sender.send(message.node, message.shard, InDoubtResponse(self.txn, message.shard, is_active))

    # -- time

    def tick(self) -> None:
        """Aborts at the deadline of the running step, and until then repeats its unanswered messages."""
        while self._outdated_shards and self.state != SessionState.DONE:
            self._sender.to_leader(self._outdated_shards.pop(), UpdatePriority(self.txn, self.priority))
        if self.state != SessionState.RUNNING:
            return
        if self._sender.is_overdue(self._step_begun_at, self._deadline, self._step_shards):
            silent = [shard for shard in self._step_shards if self.shards[shard].response is None]
            unanswered = ", ".join(silent) or "the oracle"
            error = ErrorInfo("aborted", f"{unanswered} did not answer by the deadline of a statement", "57014")
            self._abort(Refused(self.txn, "", RefusalCause.ENDED, error=error))
            return
        for shard in self._step_shards:
            progress = self.shards[shard]
            leader = self._sender.leader_of(shard)
            is_due = leader != progress.sent_to or self._sender.now - progress.sent_at >= RESEND_TICKS
            if progress.response is None and leader and is_due:
                self._send(shard, progress)
            if progress.response is None and self._is_giving_way:
                self._give_way(shard)

    def _send(self, shard: str, progress: ShardSteps) -> None:
        remaining_ms = int((self._deadline - self._sender.now) * TICK_MS * SHARD_TIME_SHARE)
        gateway = self._sender.node
        newest = [saved.steps.get(shard, 0) for saved in islice(reversed(self.savepoints.values()), LISTED_SAVEPOINTS)]
        saved_steps = tuple(sorted(set(newest) - {0}))
        message = Execute(
            self.txn,
            self.priority,
            gateway,
            Finish.KEEP_OPEN,
            progress.fragments,
            remaining_ms,
            progress.step,
            progress.base_step,
            progress.incarnation,
            saved_steps,
            self.lock_timeout_ms,
            self.statement,
            self._restart,
            self.is_interactive,
            self._prepares,
            self.probes,
            self.is_nonserializable,
            progress.step == progress.new_run_step,
            self._undone_statement,
            newest[-1] if len(self.savepoints) > LISTED_SAVEPOINTS else 0,
        )
        progress.sent_to = self._sender.to_leader(shard, message)
        progress.sent_at = self._sender.now
        self._sender.trace_event(TraceEvent.SENT, self.txn, shard, progress.sent_to)

    # -- ending

    @property
    def has_all_votes(self) -> bool:
        """Returns whether the last step at every shard has prepared it."""
        return all(progress.response is not None and progress.response.is_prepared for progress in self.shards.values())

    @property
    def may_commit_at_anchor(self) -> bool:
        """Returns whether one phase is enough, because the transaction wrote and used only its *anchor*, the shard that
        its id names (docs/architecture/transactions.md#two-phase-commit). After a prepare, the coordinator may have
        decided to abort.
        """
        return list(self.shards) == [ids.anchor_of(self.txn)] and self.may_have_written and not self._needs_two_phases

    def roll_back(self) -> None:
        """Aborts on all shards. This is final, because no commit was or will be proposed for the id."""
        if self.state != SessionState.DONE:
            self.state = SessionState.DONE
            for shard in self.shards:
                self._sender.to_leader(shard, Outcome(self.txn, False, 0, self._commit_group))

    def end(self) -> dict[str, ShardSteps]:
        """Ends the session, and returns the state that an Attempt needs to commit it."""
        assert self.state == SessionState.OPEN, "the session must be open, with no step running"
        self.state = SessionState.DONE
        return self.shards

    def _abort(self, refusal: Refused) -> None:
        self.roll_back()
        self._on_lost(refusal)
