"""A shard's leader serves repeatable reads at a timestamp, without locks.

A read needs a confirmation that no later leader existed when its `ts` had been drawn. Any of three will do: the epoch
in the request (`Host.is_confirmed_by`), an earlier confirmation of an equal or later timestamp, or a new quorum round.

The read also waits for the transactions that were in flight on its arrival, overlap with it, and may commit at or below
its `ts`. A transaction is *in flight* if it is prepared, or its prepare or commit is under way (active_txn.py). That
includes every commit that is chosen but not applied here.

*Invariants*: a transaction with commit_ts <= ts was in flight on all its shards before ts was drawn, so the read finds
it in flight or finished. A transaction commits above its `min_commit_ts`, so the read can ignore it if min_commit_ts >=
ts. A timestamp is *closed* as of a slot if the log up to that slot contains every commit at or below it. The leader
closes the minimum of an oracle timestamp and all minimum commit timestamps in flight, as of its applied slot. It
reports that only after a new quorum round, so no later leader can have a transaction in flight below it.
See docs/architecture/transactions.md#snapshot-reads.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from nodes.core.engine import StoreBlocked
from nodes.core.host import GATEWAY, Host
from nodes.core.limits import INLINE_BUDGET_MS, may_run_inline, scans_few_rows
from nodes.core.locks import CONFLICT, MODES, Mode
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import (
    CatalogVersionRequest,
    CatalogVersionResponse,
    ClosedTimestampRequest,
    ClosedTimestampResponse,
    LeaderState,
    RefusalCause,
    SnapshotRead,
    SnapshotRefused,
    SnapshotRows,
)
from nodes.core.txn.participant import snapshot_isolation
from nodes.core.txn.participant.active_txn import ActiveState, LockList
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.state import ShardState
from nodes.core.work import ReadRows
from nodes.sql.fragments import Fragment
from nodes.sql.schema import CATALOG_TABLE
from nodes.sql.time_budget import BudgetExceeded
from txstore.errors import Conflict, SnapshotTooOld, StoreError

NO_TIMESTAMP = 1 << 63  # exceeds every timestamp, so the read waits for all conflicting transactions in flight
CATALOG_WAIT_TICKS = 200  # a request for the catalog version is dropped after waiting this long
MAX_REPORTED_LOCKS = 256  # with more locks in flight, reading at the leader is cheaper than sending them

# After this long, a blocked read's gateway admits another statement in its place (sessions/base/admission.py).
BLOCKED_TICKS = 4
BLOCKED_AGAIN_TICKS = 20  # in case that message was lost


class WaitingRead:
    """Holds a read that waits for its confirmation, and for the transactions in `blockers`.

    It ends with `run()`, or with `refuse(cause)` at the tick `deadline` or when the leadership ends.
    """

    __slots__ = ("confirmed", "deadline", "refuse", "run", "blockers", "txn", "report_at")

    def __init__(
        self,
        deadline: int,
        blockers: dict[bytes, None],
        run: Callable[[], None],
        refuse: Callable[[RefusalCause], None],
        txn: bytes = b"",
    ) -> None:
        self.deadline = deadline
        self.blockers = blockers
        self.run = run
        self.refuse = refuse
        self.confirmed = False
        self.txn = txn  # see SnapshotRead
        self.report_at = 0  # the tick at which its gateway is told that it is blocked, or 0 for never


class LeaderReads:
    """Decides when a shard's leader may serve a snapshot read, and closes timestamps for reads on other replicas.

    Each leadership has its own instance. `waiting` holds the reads by (gateway, request_id).
    """

    def __init__(self, participant: Participant, reader: LocalReader, host: Host) -> None:
        self.participant = participant
        self.reader = reader
        self.host = host
        self.waiting: dict[tuple[int, int], WaitingRead] = {}
        self._confirmed_ts = 0  # no later leader existed when this timestamp had been drawn

    @property
    def _last_ts(self) -> int:
        """Returns the timestamp above which the children of a retired shard may have commits, or NO_TIMESTAMP if the
        shard has not split.
        """
        split = self.participant.state.split
        return NO_TIMESTAMP if split is None else split.ts

    def on_read(self, message: SnapshotRead) -> None:
        """Serves a read once this leadership is confirmed, and the overlapping transactions in flight have ended."""
        if (message.ts or NO_TIMESTAMP) > self._last_ts:
            self.reader.refuse(message, RefusalCause.RETIRED)
            return
        required = [
            ((lock.table, lock.key), MODES[lock.mode]) for fragment in message.fragments for lock in fragment.locks
        ]
        blockers = self._in_flight_below(required, message.ts or NO_TIMESTAMP)
        if not blockers and not message.ts and self.host.is_confirmed_by(message.gateway, message.epoch):
            self._read_latest(message, is_contended=False)  # most reads by key have nothing to wait for
            return
        deadline = self.host.now + max(1, message.timeout_ms // TICK_MS)
        self._enqueue(
            (message.gateway, message.request_id),
            WaitingRead(
                deadline,
                blockers,
                lambda: self._read_after_wait(message, required),
                lambda cause: self.reader.refuse(message, cause),
                txn=message.txn,
            ),
            message.epoch,
            message.ts,
        )

    def _read_after_wait(self, message: SnapshotRead, required: LockList) -> None:
        if message.ts:
            self.reader.read(message)
        else:
            self._read_latest(message, is_contended=bool(self._in_flight_below(required, NO_TIMESTAMP)))

    def _read_latest(self, message: SnapshotRead, is_contended: bool) -> None:
        """Serves a read without a timestamp, or refuses it with BUSY so that the gateway draws one.

        Rows that no transaction in flight writes are the same at the shard's largest timestamp as at a fresh one, so
        this saves asking the oracle. The read must finish on the event loop. That timestamp may be old, and its history
        could expire while a worker reads.
        """
        state = self.participant.state
        ts = max(state.largest_ts, state.watermarks.horizon)
        for fragment in message.fragments:  # a prepared name may be committed above `ts`
            is_contended = is_contended or state.may_have_any(fragment.absent, NO_TIMESTAMP)
        rows = None if is_contended or not ts else self.reader.read_on_loop(message.fragments, ts)
        if rows is None:
            self.reader.refuse(message, RefusalCause.BUSY)
        else:
            self.host.send(message.gateway, GATEWAY, SnapshotRows(message.request_id, self.host.group, rows, ts))

    def state_for(self, ts: int) -> LeaderState:
        """Returns what a gateway needs to read at `ts` from its own replica: the applied slot and the write locks in
        flight, both as they are now. `ts` comes from the oracle.
        """
        state = self.participant.state
        ts = min(ts, self._last_ts)
        self.participant.max_seen_ts = max(self.participant.max_seen_ts, ts)
        return LeaderState(ts, state.applied, state.epoch, self._write_locks_below(ts))

    def _write_locks_below(self, ts: int) -> list[tuple[int, bytes, Mode]] | None:
        """Returns the write locks, as (table, key, mode), of the transactions in flight that may commit at or below
        `ts`. Returns None if they hold too many locks.
        """
        participant = self.participant
        txns = [txn for txn in (*participant.active, *participant.state.prepared) if self._may_commit_below(txn, ts)]
        held = [participant.locks.held_by(txn) for txn in txns]
        if sum(map(len, held)) > MAX_REPORTED_LOCKS or any(map(participant.locks.spilled_tables, txns)):
            return None
        return [(table, key, mode) for locks in held for (table, key), mode in locks.items() if CONFLICT[mode][Mode.S]]

    def on_catalog_version_request(self, message: CatalogVersionRequest) -> None:
        """Reports the catalog version. Like a snapshot, it waits for DDL in flight, which may already be committed."""

        def run() -> None:
            response = CatalogVersionResponse(message.request_id, self.participant.state.engine.catalog_version)
            self.host.send(message.gateway, GATEWAY, response)

        blockers = self._in_flight_below([((CATALOG_TABLE, b""), Mode.S)], NO_TIMESTAMP)
        deadline = self.host.now + CATALOG_WAIT_TICKS
        self._enqueue((message.gateway, message.request_id), WaitingRead(deadline, blockers, run, lambda cause: None))

    def on_closed_timestamp_request(self, message: ClosedTimestampRequest) -> None:
        def closed(ts: int, slot: int) -> None:
            self.host.send(message.gateway, GATEWAY, ClosedTimestampResponse(self.host.group, ts, slot))

        self.close(min(message.ts, self._last_ts), closed)

    def close(self, ts: int, callback: Callable[[int, int], None]) -> None:
        """Closes a timestamp up to the oracle value `ts`, and calls `callback(timestamp, slot)` after a new quorum
        round.

        Both values are taken now. A decided transaction holds the timestamp back until its EndTxn is applied, so the
        delayed EndTxn entries are proposed first.
        """
        self.participant.end_batcher.propose()
        self.participant.max_seen_ts = max(self.participant.max_seen_ts, ts)
        closed = min([ts, *self.min_commit_timestamps()])
        slot = self.participant.state.applied
        self.host.read_index(lambda confirmed: callback(closed, slot) if confirmed else None)

    def min_commit_timestamps(self) -> list[int]:
        """Returns the min_commit_ts of each transaction in flight. A transaction can only commit above its
        min_commit_ts."""
        unprepared = [
            active.min_commit_ts
            for active in self.participant.active.values()
            if active.state in (ActiveState.TIMESTAMPING, ActiveState.APPENDED)
        ]
        return unprepared + [prepared.min_commit_ts for prepared in self.participant.state.prepared.values()]

    def _enqueue(self, key: tuple[int, int], read: WaitingRead, epoch: int = 0, ts: int = 0) -> None:
        """Lets a read wait under its `key`, which is (gateway, request_id), and asks for its confirmation. Ignores a
        duplicate.
        """
        if key in self.waiting:
            return
        self.waiting[key] = read
        read.report_at = self.host.now + BLOCKED_TICKS if ts else 0
        if read.blockers:
            self.participant.end_batcher.propose()

        def callback(confirmed: bool) -> None:
            read.confirmed = confirmed
            self._run_if_ready(key)

        self._confirm(key[0], epoch, ts, callback)

    def _confirm(self, gateway: int, epoch: int, ts: int, callback: Callable[[bool], None]) -> None:
        """Confirms that no later leader existed when `ts` had been drawn or, if it is 0, when the request was sent."""

        def on_confirmed(confirmed: bool) -> None:
            if confirmed:
                self._confirmed_ts = max(self._confirmed_ts, ts)
            callback(confirmed)

        if 0 < ts <= self._confirmed_ts or self.host.is_confirmed_by(gateway, epoch):
            on_confirmed(True)
        else:
            self.host.read_index(on_confirmed)

    @property
    def is_any_waiting(self) -> bool:
        return any(read.blockers for read in self.waiting.values())

    def on_ended(self, txn: bytes) -> None:
        """Resumes the reads that waited for `txn`, whose final entry is now applied."""
        for key, read in list(self.waiting.items()):
            if txn in read.blockers:
                del read.blockers[txn]
                self._run_if_ready(key)

    def tick(self) -> None:
        for key in [key for key, read in self.waiting.items() if read.deadline <= self.host.now]:
            self.waiting.pop(key).refuse(RefusalCause.TIMED_OUT)
        for read in self.waiting.values():
            if read.blockers and 0 < read.report_at <= self.host.now:
                read.report_at = self.host.now + BLOCKED_AGAIN_TICKS
                read.refuse(RefusalCause.BUSY)  # with a timestamp, this does not end the read

    def step_down(self) -> None:
        waiting = self.waiting
        self.waiting = {}
        for read in waiting.values():
            read.refuse(RefusalCause.NOT_LEADER)

    def _in_flight_below(self, required: LockList, ts: int) -> dict[bytes, None]:
        """Returns the transactions in flight that conflict with `required`, and may commit at or below `ts`."""
        blockers = self.participant.locks.conflicting(required)
        return {txn: None for txn in blockers if self._may_commit_below(txn, ts)}

    def _may_commit_below(self, txn: bytes, ts: int) -> bool:
        prepared = self.participant.state.prepared.get(txn)
        if prepared is not None:
            return prepared.min_commit_ts < ts
        active = self.participant.active.get(txn)
        return (
            active is not None
            and active.state in (ActiveState.TIMESTAMPING, ActiveState.APPENDED)
            and active.min_commit_ts < ts
        )

    def _run_if_ready(self, key: tuple[int, int]) -> None:
        read = self.waiting.get(key)
        if read is not None and read.confirmed and not read.blockers:
            del self.waiting[key]
            read.run()


class LocalReader:
    """A replica reads its own store at a timestamp, and sends the rows to the gateway.

    The leader reads when `LeaderReads` allows it. A replica may read at a timestamp that is *closed* as of a slot that
    it has applied, because the log up to that slot contains every commit at or below the timestamp. Reads by keys and
    scans of small tables are tried at once on the event loop, so they do not queue behind a long read. A worker process
    runs all others.

    *Invariants*: a read uses the table definition that was valid at its timestamp. A read with another definition, or
    below the horizon (`SnapshotTooOld`), is refused, and is never answered with rows missing. See
    docs/architecture/transactions.md#snapshot-reads.

    Each replica has one instance, whether or not it leads.
    """

    def __init__(self, state: ShardState, host: Host) -> None:
        self.state = state
        self.host = host
        # Maps (gateway, request_id) to a read that a worker runs, and the function that cancels it.
        self._running: dict[tuple[int, int], tuple[ReadRows, Callable[[], None]]] = {}

    def read_closed(self, message: SnapshotRead) -> None:
        """Reads at a timestamp that is closed as of `message.slot`."""
        if self.state.applied < message.slot:
            self.refuse(message, RefusalCause.BEHIND)
        else:
            self.read(message)

    def read(self, message: SnapshotRead) -> None:
        """Reads at `message.ts` and answers the gateway. The caller has made sure that all commits to these rows up to
        that timestamp are applied.
        """
        try:
            is_inline = self._suits_loop(message.fragments)
            if is_inline:
                self.state.flush_for(message.fragments)
            else:
                self.state.flush()
            stale = self._stale_version(message.fragments, message.ts)
        except (StoreBlocked, SnapshotTooOld, Conflict) as error:
            self._respond(message, None, error)
            return
        if stale is not None:
            self.refuse(message, RefusalCause.STALE, version=stale)
            return

        work = ReadRows(message.fragments, message.ts)
        if is_inline:
            try:
                self._respond(message, work.run(self.state.engine, INLINE_BUDGET_MS), None)
                return
            except StoreError as error:
                self._respond(message, None, error)
                return
            except BudgetExceeded:
                pass  # a worker process begins again
        key = (message.gateway, message.request_id)
        if key in self._running and self._running[key][0] == work:
            return  # the gateway repeats its message every second, so a longer read would never end if it began again
        self.cancel(*key)

        def callback(rows: msgspec.Raw, error: StoreError | None) -> None:
            del self._running[key]
            self._respond(message, rows, error)

        self._running[key] = work, self.host.work(work, message.user, message.timeout_ms, callback)

    def try_inline(self, fragments: list[Fragment], ts: int) -> msgspec.Raw | None:
        """Works like `read_on_loop`, but also returns None if the fragments need a worker."""
        try:
            return self.read_on_loop(fragments, ts) if self._suits_loop(fragments) else None
        except StoreBlocked:
            return None

    def read_on_loop(self, fragments: list[Fragment], ts: int) -> msgspec.Raw | None:
        """Reads on the event loop. Returns None for any failure, which an ordinary read will then handle."""
        try:
            self.state.flush_for(fragments)
            if self._stale_version(fragments, ts) is not None:
                return None
            return ReadRows(fragments, ts).run(self.state.engine, INLINE_BUDGET_MS)
        except StoreError, BudgetExceeded:
            return None

    def _suits_loop(self, fragments: list[Fragment]) -> bool:
        return may_run_inline(fragments) or scans_few_rows(fragments, self.state.engine.is_small)

    def _stale_version(self, fragments: list[Fragment], ts: int) -> int | None:
        """Returns the version (0: missing) of a table that does not fit the plan, or None. Raises SnapshotTooOld, or
        Conflict for rows that are not `unchanged_since`."""
        engine = self.state.engine
        for fragment in fragments:
            if fragment.unchanged_since:
                snapshot_isolation.check_searched(self.state, fragment)
            if fragment.grants and not self.state.are_current(fragment.grants):
                return 0
            if fragment.absent and self.state.may_have_any(fragment.absent, ts):
                return 0
            for table, version in (*fragment.tables, *fragment.dependencies):
                is_valid = engine.check_version(table, version, ts)
                if not is_valid:
                    current = engine.table(table)
                    return 0 if current is None else current.version
        return None

    def cancel(self, gateway: int, request_id: int) -> None:
        """Cancels a read that nobody waits for."""
        if (running := self._running.pop((gateway, request_id), None)) is not None:
            running[1]()

    def _respond(self, message: SnapshotRead, rows: msgspec.Raw | None, error: StoreError | None) -> None:
        if rows is not None and message.slot and not self.is_file_current():
            self.refuse(message, RefusalCause.BEHIND)
            return
        response: SnapshotRows | SnapshotRefused
        if rows is not None:
            response = SnapshotRows(message.request_id, self.host.group, rows)
        else:
            assert error is not None, "an answer needs rows or an error"
            response = SnapshotRefused(message.request_id, self.host.group, RefusalCause.FAILED, error=error.info)
        self.host.send(message.gateway, GATEWAY, response)

    def is_file_current(self) -> bool:
        """Returns True if the store's file is at the applied slot, and False if it cannot be checked.

        Raises ReplicaStopped if the file has fallen back to an older state, which a follower would otherwise notice
        only when it writes.
        """
        if self.host.store is not self.state.engine:  # a copy has replaced it while a worker was reading
            return False
        try:
            self.state.engine.check_applied()
        except StoreBlocked:
            return False
        return True

    def refuse(self, message: SnapshotRead, cause: RefusalCause, version: int = 0) -> None:
        refusal = SnapshotRefused(message.request_id, self.host.group, cause, leader=self.host.leader, version=version)
        self.host.send(message.gateway, GATEWAY, refusal)
