"""A shard's leader serves repeatable reads at a timestamp, without locks (docs/architecture/5-shard-transactions.md).

A read waits for a quorum round that began after its arrival. It also waits for the transactions that were in flight on
its arrival, overlap with it, and may commit at or below its `ts`.

*Invariants*: a transaction with commit_ts <= ts was in flight on all its shards before ts was drawn, so the read finds
it in flight or finished. A transaction commits above its `floor`, so the read can ignore it if floor >= ts.
A timestamp is *closed* as of a slot if the log up to that slot contains every commit at or below it. The leader closes
the minimum of an oracle timestamp and all floors in flight, as of its applied slot. It reports that only after a new
quorum round, so no later leader can have a transaction in flight below it.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.core.host import GATEWAY, Host
from nodes.core.locks import MODES, S
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import NOT_LEADER, TIMED_OUT, AskCatalog, AskClosed, CatalogIs, ClosedIs, SnapshotRead
from nodes.core.txn.participant import Participant
from nodes.core.txn.reader import Reader
from nodes.core.txn.states import APPENDED, ASKING, LockNeed
from nodes.sql.schema import CATALOG_TABLE

NO_TIMESTAMP = 1 << 63  # exceeds every timestamp, so the read waits for all conflicting transactions in flight
CATALOG_WAIT_TICKS = 200


class Question:
    """A read waits for its quorum round and for the transactions in `waits`. It ends with `run` or `refuse`."""

    __slots__ = ("confirmed", "deadline", "refuse", "run", "waits")

    def __init__(
        self, deadline: int, waits: dict[bytes, None], run: Callable[[], None], refuse: Callable[[int], None]
    ) -> None:
        self.deadline = deadline
        self.waits = waits
        self.run = run
        self.refuse = refuse
        self.confirmed = False


class Snapshots:
    """Holds the waiting reads of one leadership, by (gateway, number)."""

    def __init__(self, participant: Participant, reader: Reader, host: Host) -> None:
        self.participant = participant
        self.reader = reader
        self.host = host
        self.questions: dict[tuple[int, int], Question] = {}

    def on_read(self, message: SnapshotRead) -> None:
        deadline = self.host.now + max(1, message.timeout_ms // TICK_MS)
        need = [((lock.table, lock.key), MODES[lock.mode]) for f in message.fragments for lock in f.locks]
        self._ask(
            (message.gateway, message.number),
            Question(
                deadline,
                self._in_flight_below(need, message.ts),
                lambda: self.reader.read(message),
                lambda cause: self.reader.refuse(message, cause),
            ),
        )

    def on_ask_catalog(self, message: AskCatalog) -> None:
        """Reports the catalog version. Like a snapshot, it waits for DDL in flight, which may already be committed."""

        def run() -> None:
            answer = CatalogIs(message.number, self.participant.state.engine.catalog_version)
            self.host.send(message.gateway, GATEWAY, answer)

        waits = self._in_flight_below([((CATALOG_TABLE, b""), S)], NO_TIMESTAMP)
        deadline = self.host.now + CATALOG_WAIT_TICKS
        self._ask((message.gateway, message.number), Question(deadline, waits, run, lambda cause: None))

    def on_ask_closed(self, message: AskClosed) -> None:
        def closed(ts: int, slot: int) -> None:
            self.host.send(message.gateway, GATEWAY, ClosedIs(self.host.group, ts, slot))

        self.close(message.ts, closed)

    def close(self, ts: int, then: Callable[[int, int], None]) -> None:
        """Closes a timestamp up to the oracle value `ts`, and calls `then(timestamp, slot)` after a new quorum round.
        Both values are taken now. A decided transaction holds the timestamp back until its EndTxn is applied."""
        self.participant.ends.propose()
        self.participant.seen = max(self.participant.seen, ts)
        closed, slot = min([ts, *self.floors_in_flight()]), self.participant.state.applied
        self.host.confirm(lambda confirmed: then(closed, slot) if confirmed else None)

    def floors_in_flight(self) -> list[int]:
        """Returns the floor of each transaction in flight. A transaction can only commit above its floor."""
        here = [active.floor for active in self.participant.active.values() if active.state in (ASKING, APPENDED)]
        return here + [prepared.floor for prepared in self.participant.state.prepared.values()]

    def _ask(self, key: tuple[int, int], question: Question) -> None:
        if key in self.questions:
            return
        self.questions[key] = question
        if question.waits:
            self.participant.ends.propose()

        def then(confirmed: bool) -> None:
            question.confirmed = confirmed
            self._try(key)

        self.host.confirm(then)

    @property
    def is_any_waiting(self) -> bool:
        return any(question.waits for question in self.questions.values())

    def on_ended(self, txn: bytes) -> None:
        """Resumes the reads that waited for `txn`, whose final entry is now applied."""
        for key, question in list(self.questions.items()):
            if txn in question.waits:
                del question.waits[txn]
                self._try(key)

    def tick(self) -> None:
        for key in [key for key, question in self.questions.items() if question.deadline <= self.host.now]:
            self.questions.pop(key).refuse(TIMED_OUT)

    def unlead(self) -> None:
        questions, self.questions = self.questions, {}
        for question in questions.values():
            question.refuse(NOT_LEADER)

    def _in_flight_below(self, need: LockNeed, ts: int) -> dict[bytes, None]:
        waits = self.participant.locks.conflicting(need)
        return {txn: None for txn in waits if self._may_commit_below(txn, ts)}

    def _may_commit_below(self, txn: bytes, ts: int) -> bool:
        prepared = self.participant.state.prepared.get(txn)
        if prepared is not None:
            return prepared.floor < ts
        active = self.participant.active.get(txn)
        return active is not None and active.state in (ASKING, APPENDED) and active.floor < ts

    def _try(self, key: tuple[int, int]) -> None:
        question = self.questions.get(key)
        if question is not None and question.confirmed and not question.waits:
            del self.questions[key]
            question.run()
