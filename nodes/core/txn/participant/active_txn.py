"""Holds the state of a transaction on a shard's leader (docs/architecture/transactions.md#one-shard).

A prepared transaction moves to the shard's replicated state. *In flight* means TIMESTAMPING, APPENDED or prepared: such
a transaction may get its commit timestamp at any moment, so snapshot reads wait for it. execution.py drives these
states, and defines the terms *evaluation*, *image* and *wound*.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto

from nodes.core.locks import Mode, Resource
from nodes.core.replicated_log import TICK_MS, Timing
from nodes.core.txn.messages import Execute, Refused, StepResponse
from nodes.core.txn.participant.write_set import WriteSet
from nodes.sql.fragments import ShardRows
from nodes.sql.images import Image
from nodes.sql.schema import Change


class ActiveState(IntEnum):
    """The state of a transaction that a shard's leader is executing."""

    LOCKING = auto()  # It waits for locks.
    EVALUATING = auto()  # A worker process evaluates it. It blocks only transactions that need its locks.
    TIMESTAMPING = auto()  # It holds all locks and waits for the oracle's commit_ts (one-shard commit).
    APPENDED = auto()  # Its PrepareTxn or CommitTxn is proposed. Only applying that entry can end it.
    IDLE = auto()  # It is interactive, and waits for its next step.
    SPILLING = auto()  # Its next step waits until earlier images are spilled, or spills are undone (spilling.py).
    # Its answer needs no entry and waits for a read index, as at the end of a read-only transaction.
    CONFIRMING = auto()
    ABORTING = auto()  # Its AbortTxn is proposed. The refusal is sent when that entry is applied.
    DONE = auto()  # It has ended or is prepared, so the leader has nothing left to execute.


TRANSITIONS: dict[ActiveState, tuple[ActiveState, ...]] = {
    ActiveState.LOCKING: (
        ActiveState.EVALUATING,
        ActiveState.TIMESTAMPING,
        ActiveState.APPENDED,
        ActiveState.CONFIRMING,
        ActiveState.ABORTING,
        ActiveState.DONE,
        ActiveState.IDLE,
    ),
    ActiveState.EVALUATING: (ActiveState.LOCKING, ActiveState.ABORTING, ActiveState.DONE),
    ActiveState.TIMESTAMPING: (ActiveState.APPENDED, ActiveState.ABORTING, ActiveState.DONE),
    ActiveState.APPENDED: (ActiveState.DONE, ActiveState.IDLE),
    ActiveState.CONFIRMING: (ActiveState.DONE, ActiveState.IDLE),
    ActiveState.ABORTING: (ActiveState.DONE,),
    ActiveState.DONE: (),
    ActiveState.IDLE: (
        ActiveState.LOCKING,
        ActiveState.TIMESTAMPING,
        ActiveState.APPENDED,
        ActiveState.CONFIRMING,
        ActiveState.DONE,
        ActiveState.SPILLING,
    ),
    ActiveState.SPILLING: (ActiveState.IDLE, ActiveState.DONE),
}


# A wait may have begun this much later than its tick says, because an idle node runs its ticks only at each heartbeat.
UNCERTAIN_TICKS = Timing().heartbeat
NO_WRITES = WriteSet()  # all one-shot transactions share it, and it stays empty


class ActiveTxn:
    """Holds the state of a transaction that this leader is executing.

    Most attributes come from its latest `Execute`, which explains them. All times are ticks.
    """

    __slots__ = (
        "ddl", "deadline", "deferred_wounders", "early_outcome", "finish", "fragments", "gateway",
        "last_contact", "images", "incarnation", "last_response", "lock_timeout_ms", "locks_rows", "min_commit_ts",
        "step", "pinged_at", "priority", "refusal", "rows", "seen_ts", "state", "stop", "txn", "waited_ticks",
        "waits_since", "writes", "is_interactive", "is_woundable", "statement", "awaited", "prepares", "probes",
        "last_commits", "is_nonserializable",
    )  # fmt: skip

    def __init__(self, message: Execute, now: int, incarnation: int = 0) -> None:
        self.txn = message.txn
        # The id makes the priority unique, whatever priority the client sent.
        self.priority = message.priority + message.txn
        self.gateway = message.gateway
        self.state = ActiveState.LOCKING
        self.is_interactive = message.is_interactive
        self.is_woundable = not message.is_interactive
        self.awaited: list[tuple[Resource, Mode]] = []  # the locks that it waited for when it gave way in a deadlock
        self.statement = 0  # the current statement, at whose beginning its locks have their checkpoint
        self.step = 0  # the latest step of an interactive transaction
        self.incarnation = incarnation  # see StepResponse; 0 for a one-shot request
        self.last_response: StepResponse | None = None  # the answer to the latest step
        self.writes = WriteSet() if message.step else NO_WRITES
        # Maps each table to which it has spilled to the timestamp of the last commit there (snapshot_isolation.py).
        self.last_commits: dict[int, int] = {}
        self.begin(message, now)
        self.rows: list[ShardRows] = []  # the results of its last evaluation
        self.images: list[Image] = []  # the images of its last evaluation, or of all steps once it prepares
        self.ddl: Change | None = None
        self.min_commit_ts = 0  # it commits above this, the largest oracle value seen when it went in flight
        self.seen_ts = 0  # the largest applied commit_ts when its latest step ended
        self.early_outcome: bool | None = None  # False if an abort arrived before it could take effect
        self.refusal: Refused | None = None  # the answer to send once its abort is certain
        self.stop: Callable[[], None] | None = None  # cancels the evaluation in the worker process

    def begin(self, message: Execute, now: int) -> None:
        """Starts a one-shot transaction, or the next step of an interactive one."""
        self.finish = message.finish
        self.prepares = message.prepares
        self.probes = message.probes
        self.is_nonserializable = message.is_nonserializable
        self.fragments = message.fragments
        # This is true for SELECT … FOR UPDATE and FOR SHARE (row_locks.py).
        self.locks_rows = any(fragment.rows is not None for fragment in message.fragments)
        self.last_contact = self.pinged_at = now  # the ticks when the gateway was last heard, and last asked
        self.deferred_wounders: list[bytes] = []  # older transactions that could not wound it while it was CONFIRMING
        self.waits_since = -1  # the start of the current lock wait, or -1
        self.waited_ticks = 0  # the length of the earlier lock waits
        self.deadline = now + max(1, message.timeout_ms // TICK_MS)
        self.lock_timeout_ms = message.lock_timeout_ms
        if not message.restart:
            self.awaited = []
        if message.step:
            self.step = message.step
            self.last_response = None
            self.writes.begin_step(message.base_step, message.savepoints, message.kept_until)

    def start_waiting(self, now: int) -> None:
        self.waits_since = now

    def has_waited_too_long(self, now: int) -> bool:
        """Returns whether the current lock wait has reached the lock timeout, which never comes early."""
        waited_ms = (now - self.waits_since - UNCERTAIN_TICKS) * TICK_MS
        return self.waits_since >= 0 and 0 < self.lock_timeout_ms <= waited_ms

    def stop_waiting(self, now: int) -> None:
        if self.waits_since >= 0:
            self.waited_ticks += now - self.waits_since
            self.waits_since = -1

    def transition(self, state: ActiveState) -> None:
        """Moves to another state, and stops the worker if one is evaluating the transaction."""
        assert state in TRANSITIONS[self.state], f"cannot move from {self.state.name} to {state.name}"
        self.state = state
        if self.stop is not None:
            self.stop()
            self.stop = None


LockList = list[tuple[Resource, Mode]]
