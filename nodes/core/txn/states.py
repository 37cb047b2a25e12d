"""Lists the states of a transaction on a shard's leader (docs/architecture/5-shard-transactions.md).

    LOCKING     It waits for locks.
    EVALUATING  A helper process evaluates it. It blocks only transactions that need its locks.
    ASKING      It holds all locks and waits for the oracle's commit_ts (one-shard commit).
    APPENDED    Its PrepareTxn or CommitTxn is proposed. Only applying that entry can end it.
    HOLDING     It is interactive, and waits for its next step.
    SPILLING    Its next step waits until earlier images are spilled, or spills are undone (spilling.py).
    CONFIRMING  Its answer needs no entry and waits for a read index, as at the end of a read-only transaction.
    ENDING      Its AbortTxn is proposed. The refusal is sent when that entry is applied.

A prepared transaction moves to the shard's replicated state. *In flight* means ASKING, APPENDED or prepared.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from nodes.core.locks import Node
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import Execute, Held, Refused
from nodes.sql.schema import Ddl, Image, ShardRows

LOCKING, ASKING, APPENDED, CONFIRMING, ENDING, GONE, HOLDING, EVALUATING, SPILLING = range(9)
STATE_NAMES = ("locking", "asking", "appended", "confirming", "ending", "gone", "holding", "evaluating", "spilling")

NEXT: dict[int, tuple[int, ...]] = {
    LOCKING: (EVALUATING, ASKING, APPENDED, CONFIRMING, ENDING, GONE, HOLDING),
    EVALUATING: (LOCKING, ENDING, GONE),
    ASKING: (APPENDED, ENDING, GONE),
    APPENDED: (GONE,),
    CONFIRMING: (GONE, HOLDING),
    ENDING: (GONE,),
    GONE: (),
    HOLDING: (LOCKING, APPENDED, CONFIRMING, GONE, SPILLING),
    SPILLING: (HOLDING, GONE),
}


class Kept(NamedTuple):
    """After a step, a transaction's changes are its first `spills` in the store, and then `images`."""

    spills: int
    images: Sequence[Image]


NOTHING: dict[int, Kept] = {}  # all one-shot transactions share this empty `kept`


class Active:
    """Holds the state of a transaction that this leader is executing."""

    __slots__ = (
        "age", "asked", "ddl", "deadline", "earlier", "finish", "floor", "fragments", "gateway", "held", "images",
        "kept", "locks_rows", "number", "refusal", "rows", "seen_ts", "since", "state", "stop", "term", "txn",
        "waited", "waits_since", "early_outcome", "spared_by", "lock_timeout_ms",
    )  # fmt: skip

    def __init__(self, message: Execute, now: int, term: int = 0) -> None:
        self.txn = message.txn
        self.age = message.age + message.txn  # the id makes the age unique, whatever age the client sent
        self.gateway = message.gateway
        self.state = LOCKING
        self.number = 0  # the latest step of an interactive transaction
        self.term = term  # identifies this opening of an interactive transaction
        self.held: Held | None = None  # the answer to the latest step
        self.kept: dict[int, Kept] = NOTHING  # the changes after each step that a rollback may return to
        self.earlier: Sequence[Image] = ()  # the images that the current step builds on
        self.begin(message, now)
        self.rows: list[ShardRows] = []
        self.images: list[Image] = []
        self.ddl: Ddl | None = None
        self.floor = 0  # the largest oracle value seen when the transaction went in flight
        self.seen_ts = 0  # the largest applied commit_ts when its latest step ended
        self.early_outcome: bool | None = None  # False if an abort arrived before it could take effect
        self.refusal: Refused | None = None
        self.stop: Callable[[], None] | None = None  # cancels the evaluation in the helper process

    def begin(self, message: Execute, now: int) -> None:
        """Starts a one-shot transaction, or the next step of an interactive one."""
        self.finish = message.finish
        self.fragments = message.fragments
        self.locks_rows = any(fragment.rows is not None for fragment in message.fragments)
        self.since = self.asked = now  # the ticks when the gateway was last heard, and last asked
        self.spared_by: list[bytes] = []  # older transactions that could not wound it while it was CONFIRMING
        self.waits_since, self.waited = -1, 0  # the start of this lock wait (-1: none); the ticks of earlier ones
        self.deadline = now + max(1, message.timeout_ms // TICK_MS)
        self.lock_timeout_ms = message.lock_timeout_ms
        if message.number:
            self.number, self.held = message.number, None
            self.kept = {n: kept for n, kept in self.kept.items() if n in message.saved or n == message.keep}
            self.earlier = self.kept[message.keep].images if message.keep else ()

    def waits(self, now: int) -> None:
        self.waits_since = now

    def has_waited_too_long(self, now: int) -> bool:
        """The tick in which the wait began does not count, so that the timeout never comes early."""
        return self.waits_since >= 0 and 0 < self.lock_timeout_ms <= (now - self.waits_since - 1) * TICK_MS

    def stop_waiting(self, now: int) -> None:
        if self.waits_since >= 0:
            self.waited += now - self.waits_since
            self.waits_since = -1

    def move(self, state: int) -> None:
        assert state in NEXT[self.state], f"cannot move from {STATE_NAMES[self.state]} to {STATE_NAMES[state]}"
        self.state = state
        if self.stop is not None:
            self.stop()
            self.stop = None


LockNeed = list[tuple[Node, int]]
