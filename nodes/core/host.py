"""Defines the interface between a state machine and its host.

A machine does no I/O. It asks its host to propose entries, send messages, and obtain read indexes and timestamps. The
host is a `Group` (nodes/replicas/group.py) or a test.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from nodes.constants import Constants
from nodes.core.engine import Store
from nodes.core.entry import Entry
from nodes.core.trace_events import TraceEvent
from nodes.core.work import Work, WorkCallback
from txstore.errors import ErrorInfo

GATEWAY = "gateway"


class Host(Protocol):
    """Provides the state machine of one replica with its log, its store, the network and time.

    `node` is the number of this node, and `group` the name of the replica's group. `now` counts ticks. `clock_ms` is
    the wall time that a majority of the voters has reached, on which the oracle bases its timestamps. No timeout
    depends on it. `leader` is a hint (0: unknown).
    """

    node: int
    group: str

    @property
    def constants(self) -> Constants: ...

    @property
    def store(self) -> Store:
        """Returns the replica's current store. When a copy replaces the store, a new machine replaces the old one."""

    @property
    def now(self) -> int: ...

    @property
    def clock_ms(self) -> int: ...

    @property
    def refusal(self) -> ErrorInfo | None:
        """Returns the error for new transactions while this node, or a majority of the group, cannot write."""

    @property
    def shortage(self) -> ErrorInfo | None:
        """Returns the error for new rows while no majority of the group has room for them."""

    @property
    def leader(self) -> int: ...

    def propose(self, data: bytes) -> bool:
        """Appends an entry in the epoch in which this replica serves as leader. Returns False if it has lost that
        leadership.
        """

    def read_index(self, callback: Callable[[bool], None], is_read: bool = True) -> None:
        """Calls `callback(True)` after a new quorum round, or `callback(False)` if the leadership is lost. With
        `is_read`, it also waits until the read index is applied."""

    def is_confirmed_by(self, node: int, epoch: int) -> bool:
        """Returns whether a request from `node` proves this leadership, so that it needs no quorum round.

        `epoch` is that of the node's own replica when it sent the request. This replica must serve in the same epoch,
        and the two must be a majority of the voters, as two of three are. Neither had then voted for a later leader, so
        none existed.
        """

    def timestamp(self, callback: Callable[[int], None]) -> None:
        """Calls `callback` with a timestamp that the oracle issued after this call."""

    def new_txn_id(self, ts: int) -> bytes:
        """Returns a new id for a transaction that this group commits. Its time is at least the oracle value `ts`."""

    def send(self, node: int, target: str, message: Any) -> None:
        """Sends a message to a node. `target` is the name of a group, or GATEWAY."""

    def to_leader(self, group: str, message: Any) -> None:
        """Sends a message to the group's presumed leader, or drops it if no leader is known."""

    def has_heard_from(self, node: int, ticks: int) -> bool:
        """Returns whether any message of `node` has come within `ticks`, and its connection has not broken since. A
        busy node keeps sending some (nodes/replicas/liveness.py).
        """

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        """Runs `job` in a thread, and calls `callback(result, error)` on the event loop."""

    def work(self, work: Work, user: int, timeout_ms: int, callback: WorkCallback) -> Callable[[], None]:
        """Runs `work` on the current store in a worker process, within the user's share of workers, and calls
        `callback` on the event loop. Returns a cancel function, which stops the worker and suppresses the call."""

    def trace_event(self, step: TraceEvent, txn: bytes, detail: Any = None) -> None:
        """Adds a step to the trace of `txn` (nodes/core/trace_events.py). This is cheap and affects no decision."""


class StateMachine(Protocol):
    """Applies a group's log on one replica, and handles the group's messages. `Shard` and `Coordinator` implement it.

    `apply`, `receive`, `tick` and `flush` may raise ReplicaStopped.
    """

    def apply(self, entries: list[Entry]) -> None:
        """Applies chosen entries in order, without gaps. After a restart, those that the store had not kept arrive
        again.
        """

    def become_leader(self) -> None:
        """Starts serving, now that an entry of this leader's own epoch is applied."""

    def flush_proposals(self) -> None:
        """Proposes all deferred entries, because the leadership is about to be handed over."""

    def step_down(self) -> None:
        """Stops serving. From now on the machine may rely only on applied entries."""

    def receive(self, sender: int, message: Any) -> None:
        """Handles any message, whether or not this replica leads."""

    def tick(self) -> None: ...

    def flush(self) -> None:
        """Writes all applied entries to the store."""

    def prepare_handover(self, transfer: Callable[[], None], is_ordered: bool) -> None:
        """Calls `transfer` when a change of leader would abort no open transaction.

        It drops `transfer` if the machine is already waiting for such a moment, for a split or an earlier call. If the
        handover `is_ordered` by an operator, the machine may abort transactions in the end.
        """
