"""Collects the messages and the journal records of a turn (driver.py), so that they leave in batches.

The messages for each peer become one frame, and the records of all groups one submission to the journal. The driver
decides when they leave.

*Invariant*: a promise is sent only when the records of its drain and all earlier ones are durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from nodes.core.replicated_log import LogEffects
from nodes.environment import JournalWriter, Network
from nodes.messages import encode_record
from nodes.replicas.group import Group


class _AwaitingSync(NamedTuple):
    """The effects of one turn that wait until the journal has synced the submission with the number `ticket`.

    `sends` has (node, group code, message). `write_seqs` has the groups to notify, each with the number that its log
    gave to the write. `callbacks` come from `Driver.persist` and from the compaction.
    """

    ticket: int
    sends: list[tuple[int, int, Any]]
    write_seqs: list[tuple[Group, int]]
    callbacks: list[Callable[[], None]]


class Outbox:
    """Holds what one node has yet to send or to journal, and the effects that wait for the journal's sync.

    It calls `wake` to get a turn. The driver delivers the `local` messages itself.
    """

    def __init__(self, node: int, journal: JournalWriter, network: Network, wake: Callable[[], None]) -> None:
        self._node = node
        self._journal = journal
        self._network = network
        self._wake = wake
        self._outgoing: dict[int, list[tuple[int, Any]]] = {}  # (group code, message), by peer
        self.local: deque[tuple[int, Any]] = deque()  # (group code, message) for this node itself
        # The records for the journal, and the three kinds of effects that wait for them (see `_AwaitingSync`).
        self._records: list[bytes] = []
        self._sends_after_sync: list[tuple[int, int, Any]] = []
        self._write_seqs: list[tuple[Group, int]] = []
        self._callbacks: list[Callable[[], None]] = []
        self._awaiting_sync: deque[_AwaitingSync] = deque()

    @property
    def is_empty(self) -> bool:
        """Returns whether `flush` has nothing to do."""
        return not (self._outgoing or self._records)

    def send(self, node: int, code: int, message: Any) -> None:
        """Queues a message for the group with this `code` at `node`, which may be this node."""
        if node == self._node:
            self.local.append((code, message))
            self._wake()
        elif node in self._outgoing:  # the first message has already scheduled a turn
            self._outgoing[node].append((code, message))
        else:
            self._outgoing[node] = [(code, message)]
            self._wake()

    def add_records(self, records: list[bytes], callback: Callable[[], None] | None) -> None:
        """Queues records for the journal. `callback` is called once they are durable."""
        self._records += records
        if callback is not None:
            self._callbacks.append(callback)

    def add_effects(self, group: Group, effects: LogEffects) -> None:
        """Queues the records and the messages of one drain of the group's log."""
        code = group.code
        for record in effects.records:
            self._records.append(encode_record((code, record)))
        if effects.write_seq:
            self._write_seqs.append((group, effects.write_seq))
        for node, message in effects.sends:
            self.send(node, code, message)
        for node, message in effects.sends_after_sync:
            if effects.write_seq:
                self._sends_after_sync.append((node, code, message))
            else:
                self.send(node, code, message)  # the log itself holds back promises that need an earlier write

    def flush(self) -> None:
        """Sends each peer its messages, and hands the records to the journal as one batch. The effects that wait for
        its sync are set aside.
        """
        outgoing = self._outgoing
        self._outgoing = {}
        for peer, items in outgoing.items():
            self._network.send(peer, items)
        self._network.flush()
        # The records come last, because the journal's thread would compete with the sends for the GIL.
        if self._records:
            self._journal.append(self._records)
            ticket = self._journal.submit()
            self._awaiting_sync.append(_AwaitingSync(ticket, self._sends_after_sync, self._write_seqs, self._callbacks))
            self._records = []
            self._sends_after_sync = []
            self._write_seqs = []
            self._callbacks = []

    def on_durable(self, ticket: int) -> None:
        """Releases the effects that waited for the journal to sync `ticket`."""
        while self._awaiting_sync and self._awaiting_sync[0].ticket <= ticket:
            synced = self._awaiting_sync.popleft()
            for node, code, message in synced.sends:
                self.send(node, code, message)
            for group, write_seq in synced.write_seqs:
                if not group.stopped:
                    group.on_durable(write_seq)
            for callback in synced.callbacks:
                callback()
        self._wake()
