"""Gives a statement that needs several rounds its access to the shards: one snapshot, or steps under locks.

A *round* sends fragments of SQL to some shards and waits for their rows. In a transaction, each round is a *step*,
whose locks and writes the shards keep. The code that runs a statement calls the methods of `ShardAccess`, and the class
decides what they mean:

| class | a round |
|---|---|
| `SnapshotAccess` | reads at one timestamp, without locks |
| `LockingAccess` | is a step of a transaction. This class also has the transaction's state in the gateway |
| `TxnSnapshotAccess` | reads a snapshot together with the transaction's own writes |
| `ShortLockAccess` | is a step whose locks end with the statement, in place of such a read |
| `LatestAccess` | is a step that ignores the transaction's snapshot, for the checks of constraints |
| `CheckingAccess` | is a step of writes that ends with such checks |
| `PreparingAccess` | is the step that also prepares the transaction |
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from hashlib import blake2b
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from nodes.core.txn.gateway.session import SessionState, TxnSession
from nodes.core.txn.messages import RESTART, WOULD_WAIT, RestartStep, StepResponse, concurrent_update
from nodes.gateway.catalog.private import PrivateCatalog
from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.dispatch.follower_reads import StalenessBound
from nodes.gateway.dispatch.reads import ReadMode, ReadRouter
from nodes.gateway.execution.own_rows import OwnRows
from nodes.gateway.execution.statements import Rows, decoded
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.gateway.failures.restarts import PrepareRestart, Reason, Restart, reason_of, with_restarts
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import Future
from nodes.recorders.trace import AttemptRecord
from nodes.sql.fragments import Fragment
from nodes.sql.gather import changes
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.constraints import ConstraintCheck, is_deferred, merge_check
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.read_fragments import together
from nodes.sql.gather.rows import Row
from nodes.sql.locks import Lock, LockMode, WaitPolicy
from nodes.sql.plans.bound import BoundStatement, GatherStatement
from nodes.sql.plans.gathered import TriggerEvent
from nodes.sql.schema import NO_LAYER, CatalogLayer, ConstraintTiming, SequenceState, TableDef
from txstore.errors import UNIQUE_VIOLATION, BadRequest, ConstraintViolation, ExpectationFailed, StoreError, TooLarge
from txstore.protocol import notifications
from txstore.protocol.effects import Effect, EffectKind, compacted
from txstore.protocol.requests import Isolation, Statement, StatementContext

_STATEMENT_SAVEPOINT = ""  # no client can give a savepoint this name
# This fragment tests whether a shard's leader still leads. No table has the id 0, so the shard refuses it as stale, but
# only after it has confirmed its leadership with a majority (nodes/core/txn/participant/execution.py).
_LEADERSHIP_PROBE = Fragment(0, "", [], [(0, 0)], [], writes=False, point=True)
_NOTHING_TO_UNDO: AbstractContextManager[None] = nullcontext()

# This fragment does nothing. Copies of it carry only locks or checks.
NO_OP = Fragment(0, "", [], [], [], writes=False, point=True)

T = TypeVar("T")
MAX_EVENT_BYTES = 64 << 20  # of the rows for which a transaction defers triggers
FIRED_BYTES = 256 << 10  # one run fires deferred triggers for about this many bytes of rows
MAX_DEFERRED_BYTES = 128 << 20  # of the keys that wait for a check; about 25 million integers
# A snapshot reads local replicas directly for this many rounds. Later ones are messages, so that the driver can
# interrupt a long chain.
MAX_ROUNDS_AT_ONCE = 8
MAX_REFRESHED_RANGES = 1_000  # `refresh` asks a shard's event loop to compare at most this many
MAX_NOTED_LOCKS = 20_000  # beyond these a statement notes one digest for the locks of each fragment
MAX_BUFFERED_ENTRIES = 100  # a transaction that has buffered this many index entries buffers no more
MAX_COLOCATED_ROWS = 20  # the rows of a larger transaction should spread over all shards


class DeferredEvents(NamedTuple):
    """Holds the events of deferred triggers. They fire in the session of the last `statement` that added some.

    Savepoints share the list, so it only grows. Its events beyond `length` were rolled back. `size` is in bytes.
    """

    events: list[TriggerEvent]
    length: int
    statement: GatherStatement
    size: int


class _SavedState(NamedTuple):
    """Holds the attributes of `LockingAccess` that a savepoint restores."""

    deferred: list[ConstraintCheck]
    modes: dict[str, bool]
    written: frozenset[tuple[str, int]]
    catalog: PrivateCatalog | None
    effects: list[Effect]
    triggers: DeferredEvents | None
    buffered: list[tuple[TableDef, Row]]


async def across_splits[T](host: GatewayHost, work: Callable[[], Awaitable[T]]) -> T:
    """Runs `work`, and again whenever it raises StalePlan because a shard has split.

    A statement gets over a split by being planned again. This is for work outside that loop, such as deferred checks
    and backfills. Each run must route by the node's current map, and leave nothing behind if it raises StalePlan.
    """
    while True:
        shards = host.shards
        try:
            return await work()
        except StalePlan:
            if host.shards == shards:
                raise


class ShardAccess(ABC):
    """A way to run rounds on the shards. The defaults of its methods are those of a way that only reads."""

    takes_locks: bool = False

    @abstractmethod
    def run(self, parts: FragmentsByShard, deadline: int) -> Awaitable[Rows]:
        """Runs one round until the tick `deadline`, and returns each shard's rows. Raises StalePlan or a StoreError."""

    @property
    def writer(self) -> LockingAccess | None:
        """Returns the transaction in which a statement may lock and write through this access, if there is one."""
        return None

    @property
    def layer(self) -> CatalogLayer:
        """Returns the uncommitted schema changes that its statements see."""
        return NO_LAYER

    @property
    def reads_only_committed(self) -> bool:
        """Returns whether it reads one snapshot and nothing else, so that the cached tables can serve it too."""
        return False

    @property
    def can_restart(self) -> bool:
        """Returns whether it may switch to a fresh snapshot."""
        return False

    @property
    def has_ended(self) -> bool:
        """Returns whether its transaction is over, so that no further round can succeed."""
        return False

    def committed_snapshot(self, reads: ReadRouter, user: int) -> SnapshotAccess | None:
        """Returns its snapshot, or a new one for its transaction. That is None if this has changed the schema."""
        return None

    def expect_several_rounds(self) -> None:
        """Says, before the first round, that others may follow."""
        return

    def atomic(self, name: str = _STATEMENT_SAVEPOINT) -> AbstractContextManager[None]:
        """Returns a context that undoes all steps of its block if that fails. `name` is that of its savepoint."""
        return _NOTHING_TO_UNDO

    def earlier_effects(self) -> list[Effect]:
        """Returns the effects of its earlier statements that the next one must see (effects.py)."""
        return []

    def keep_effects(self, statement: GatherStatement, effects: list[Effect]) -> list[Effect]:
        """Keeps a statement's effects, unless its SQL session does that. Returns those that the session must get.

        Raises BadRequest for pg_notify in a read without a session, and TooLarge for too many bytes of notifications.
        """
        _refuse_notifications(statement, effects)
        return effects

    def keep_spool(self, directory: str) -> None:
        """Notes the directory of a spooled result, which must be deleted if its statement does not commit."""
        return

    def defer(self, checks: Iterable[ConstraintCheck], statement: GatherStatement) -> list[ConstraintCheck]:
        """Keeps the checks that wait for the commit or for the end of a COPY, and returns those that are due."""
        return []


def _refuse_notifications(statement: GatherStatement, effects: list[Effect]) -> None:
    if not statement.session and any(effect.kind == EffectKind.NOTIFY for effect in effects):
        raise BadRequest("cannot execute pg_notify in a read-only transaction", sqlstate="25006")


def _without_notifications(effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if effect.kind != EffectKind.NOTIFY]


class SnapshotAccess(ShardAccess):
    """Reads all rounds at one timestamp, without locks.

    `ts` is 0 until the first round has chosen it, according to `as_of` or `staleness`. `shards` collects the shards
    that were read.
    """

    def __init__(
        self, reads: ReadRouter, user: int, as_of: AsOf | None = None, staleness: StalenessBound | None = None
    ) -> None:
        self.ts = 0
        self.mode = ReadMode.SNAPSHOT
        self.is_single_statement = False
        self.bytes_read = 0
        self.effects: list[Effect] = []  # of its statements so far
        self.txn = b""  # the id under which the deadlock detector sees its waits; see SnapshotRead
        self.shards: set[str] = set()
        self._rounds = 0
        self._reads = reads
        self._user = user
        self._as_of = as_of
        self._staleness = staleness

    async def run(self, parts: FragmentsByShard, deadline: int) -> Rows:
        as_of = self._as_of
        staleness = self._staleness
        # Every later round names the timestamp of the first one.
        if self.ts:
            assert self.mode != ReadMode.LATEST, "the timestamp of the latest rows serves only one round"
            as_of = AsOf(ts=self.ts, is_recent=as_of is None and staleness is None)
            staleness = None
        self._rounds += 1
        rows = self._reads.read_at_once(parts, self.ts) if 1 < self._rounds <= MAX_ROUNDS_AT_ONCE and self.ts else {}
        if unread := {shard: fragments for shard, fragments in parts.items() if shard not in rows}:
            self.ts, more_rows = await self._reads.read(
                unread, deadline, as_of, staleness, self._user, self.mode, self.txn
            )
            rows.update(more_rows)
        self.shards.update(rows)
        for encoded in rows.values():
            self.bytes_read += len(encoded)
        return rows

    def committed_snapshot(self, reads: ReadRouter, user: int) -> SnapshotAccess | None:
        return self

    def expect_several_rounds(self) -> None:
        self.mode = ReadMode.MULTI_ROUND

    def earlier_effects(self) -> list[Effect]:
        return _without_notifications(self.effects)

    def keep_effects(self, statement: GatherStatement, effects: list[Effect]) -> list[Effect]:
        _refuse_notifications(statement, effects)
        self.effects = compacted(self.effects + effects)
        return effects

    @property
    def reads_only_committed(self) -> bool:
        return True

    @property
    def can_restart(self) -> bool:
        """Returns whether it may switch to a fresh snapshot.

        It may not if the client has named this one with `as_of`, or if other statements share it.
        """
        return self._as_of is None and self.is_single_statement

    def restart(self) -> bool:
        """Lets the next round take a fresh snapshot, and returns whether it can."""
        if not self.can_restart:
            return False
        self.ts = 0
        self._staleness = None
        return True


class LockingAccess(ShardAccess):
    """Runs each round as a step of a transaction, and keeps what the gateway must know until the commit: savepoints,
    deferred checks and triggers, effects, and the tables that were written.

    No constraint can refuse a new row's entry in an index that is not unique. So such entries may stay `buffered` here,
    and travel with the prepare.

    *Invariant*: no round reads or deletes in an index that has buffered entries.
    """

    def __init__(self, host: GatewayHost, session: TxnSession, record: AttemptRecord | None) -> None:
        self.takes_locks = True
        self._host = host
        self.session = session
        self.own_rows = OwnRows()
        self.allows_buffering = False  # whether the running statement may leave index entries buffered
        self._has_flushed = False  # the transaction uses its indexes, so buffering would only add rounds
        self.rows_written = 0
        self._deferred_bytes = 0
        self.notices: list[dict[str, str]] = []  # of the triggers that fire at its commit
        self.spools: list[str] = []  # the directories of its spooled results
        self._record = record
        self.is_in_statement = False  # otherwise each step is a statement of its own
        self.snapshot: SnapshotAccess | None = None  # the one that the running statement searches (isolation.py)
        self.repeatable_ts = 0  # the snapshot of the running call, under REPEATABLE READ
        # If the running statement has a `snapshot`, these are its locks on existing rows, as (table, key, mode).
        self.statement_locks: set[tuple[int, bytes, LockMode]] = set()
        self.locks_gained = 0  # counts all that were ever added to these
        # These are the states of the sequences that its schema changes have locked, by id and version (`TxnSequences`).
        self.sequences: dict[int, dict[int, SequenceState]] = {}
        self.returns_effects = False  # the effects go to an SQL session, which keeps them itself (effects.py)
        self.temp_context: StatementContext | None = None  # for ON COMMIT, if its session has a temporary schema
        self.fired_effects: list[Effect] = []  # those that deferred triggers have left to the session at the commit
        self.sender = 0, ""  # the process id and the database of its notifications
        # The following are replaced, never modified, so that a savepoint can keep them.
        self.effects: list[Effect] = []
        self.catalog: PrivateCatalog | None = None  # once it has changed the schema
        self.written: frozenset[tuple[str, int]] = frozenset()  # the (shard, table id) pairs that it has written
        self.triggers: DeferredEvents | None = None
        self.buffered: list[tuple[TableDef, Row]] = []  # index entries, each with its index
        self.deferred: list[ConstraintCheck] = []
        self.modes: dict[str, bool] = {}  # whether SET CONSTRAINTS has deferred a constraint; "" stands for all
        self._saved: dict[str, _SavedState] = {}  # by the name of the savepoint

    @property
    def writer(self) -> LockingAccess | None:
        return self

    @property
    def layer(self) -> CatalogLayer:
        return NO_LAYER if self.catalog is None else self.catalog.layer

    @property
    def has_ended(self) -> bool:
        return self.session.state == SessionState.DONE

    def committed_snapshot(self, reads: ReadRouter, user: int) -> SnapshotAccess | None:
        if self.catalog is not None:
            return None
        snapshot = SnapshotAccess(reads, user)
        snapshot.txn = self.session.txn  # its waits may be part of a deadlock
        snapshot.ts = self.repeatable_ts
        snapshot.mode = ReadMode.MULTI_ROUND
        return snapshot

    @property
    def snapshot_ts(self) -> int:
        """Returns the timestamp of the snapshot on which the running statement relies so far, or 0."""
        return self.repeatable_ts if self.snapshot is None else self.snapshot.ts

    @contextmanager
    def without_snapshot(self) -> Iterator[None]:
        """Lets the steps of a block under READ COMMITTED rely on their locks alone."""
        snapshot = self.snapshot
        self.snapshot = None
        try:
            yield
        finally:
            self.snapshot = snapshot

    def run(self, parts: FragmentsByShard, deadline: int, checks: FragmentsByShard | None = None) -> Awaitable[Rows]:
        """Runs a step, in which the `checks` of constraints follow the `parts`.

        If the statement relies on a snapshot, the step fails with `concurrent_update` when one of the `parts` locks a
        row that has changed since then.
        """
        ts = self.snapshot_ts
        step = parts
        if ts:
            step = {shard: [_unchanged_since(fragment, ts) for fragment in parts[shard]] for shard in parts}
        running = self.run_on_latest(together([step, checks]) if checks else step, deadline)
        return running if self.snapshot is None else self._noting_locks(running, parts, ts)

    async def _noting_locks(self, running: Awaitable[Rows], parts: FragmentsByShard, ts: int) -> Rows:
        """Awaits the step of these `parts`, which relies on the snapshot `ts`, and adds to `statement_locks`."""
        rows = await running
        known = len(self.statement_locks)
        for fragments in parts.values():
            for fragment in fragments:
                self._note_locks(_locks_on_existing(fragment))
            # A first fragment without SQL is a plan check. After the snapshot was taken, it locks tables that the
            # statement's code has reached only since then.
            if ts and fragments and not fragments[0].sql:
                self._note_locks([(lock.table, b"", lock.mode) for lock in fragments[0].locks if not lock.key])
        self.locks_gained += len(self.statement_locks) - known
        return rows

    def _note_locks(self, locks: list[tuple[int, bytes, LockMode]]) -> None:
        """Adds a fragment's locks to `statement_locks`. A digest takes less memory, and shows a repeated run as well
        that it has got nothing new. No table has the id 0.
        """
        if len(self.statement_locks) < MAX_NOTED_LOCKS:
            self.statement_locks.update(locks)
        elif not self.statement_locks.issuperset(locks):
            digest = blake2b(msgspec.msgpack.encode(locks), digest_size=16).digest()
            self.statement_locks.add((0, digest, LockMode.S))

    def run_on_latest(self, parts: FragmentsByShard, deadline: int) -> Awaitable[Rows]:
        """Runs a step that takes no notice of the snapshot, as the checks of constraints must."""
        step = partial(self._step, parts, deadline)
        return step() if self.is_in_statement else self.as_statement(step, deadline)

    def begin_statement(self) -> None:
        """Makes the following steps one statement, whose locks are released together. `end_statement` must follow."""
        self.is_in_statement = True
        self.session.begin_statement()
        self.statement_locks.clear()

    def end_statement(self) -> None:
        self.is_in_statement = False

    async def as_statement(
        self, work: Callable[[], Awaitable[T]], deadline: int, prepare_restart: PrepareRestart | None = None
    ) -> T:
        """Runs `work` as one statement, and again while `prepare_restart` allows that. Steps that have no plan, such as
        deferred checks, leave this to `start_over`.

        So `work` must undo its steps when it fails, and keep nothing that it has read.
        """
        self.begin_statement()
        try:
            result = await with_restarts(work, prepare_restart or partial(self.start_over, deadline))
            # The commit of a one-shot request follows at once.
            if self.session.is_interactive and (shards := self.session.shards_with_short_locks()):
                await self._step({shard: [NO_OP] for shard in shards}, deadline, RestartStep.RELEASE_SHORT)
            return result
        finally:
            self.end_statement()

    async def start_over(self, deadline: int, failure: Exception) -> bool:
        """Begins a statement anew, after it has given way in a deadlock, or has met buffered entries.

        Returns False if it has failed for another reason.
        """
        reason = reason_of(failure)
        contested_shard = ""
        if reason is Reason.BUFFERED_ENTRIES:
            await self.flush(deadline)
        elif reason is Reason.GAVE_WAY:
            contested_shard = self.session.blocked_at
            await self.release_statement(deadline)
        else:
            return False
        self.begin_statement()
        if contested_shard:  # the winner of the deadlock goes first
            await self._step({contested_shard: [NO_OP]}, deadline, RestartStep.AWAIT)
        return True

    async def release_statement(self, deadline: int) -> None:
        """Releases the locks of the running statement, whose steps must be undone."""
        self.statement_locks.clear()
        self.own_rows.on_undone()
        if self.session.statement_shards:
            await self._step({shard: [NO_OP] for shard in self.session.statement_shards}, deadline, RestartStep.RELEASE)

    @property
    def preferred_shards(self) -> Collection[str]:
        """Returns the shards on which to put new rows of a table without a primary key, or none if all are equally
        good.

        Such rows get a hidden key, which the gateway may choose. A small transaction prefers the shards that it already
        uses, so that fewer take part in its commit.
        """
        return self.session.shards if self.rows_written < MAX_COLOCATED_ROWS else ()

    @property
    def may_buffer(self) -> bool:
        return self.allows_buffering and not self._has_flushed and len(self.buffered) < MAX_BUFFERED_ENTRIES

    def refuse_buffered(self, parts: FragmentsByShard) -> None:
        """Raises Restart if these fragments read or delete in an index that has buffered entries."""
        indexes = {index.id for index, _ in self.buffered}
        for fragments in parts.values():
            for fragment in fragments:
                if not fragment.is_insert and any(table in indexes for table, _ in fragment.tables):
                    raise Restart(Reason.BUFFERED_ENTRIES)

    async def flush(self, deadline: int) -> None:
        """Writes the buffered index entries, and ends the buffering for the rest of the transaction.

        That is a statement of its own. Otherwise a statement that restarts would release the locks of these entries
        with its own.
        """
        self._has_flushed = True
        if not self.buffered:
            return
        writing = partial(self.as_statement, partial(self._write_buffered, deadline), deadline)
        try:
            await across_splits(self._host, writing)
        except StalePlan:  # the transaction's locks should have kept the indexes from changing, so it cannot go on
            raise table_changed() from None

    async def _write_buffered(self, deadline: int) -> None:
        await self._step(self._buffered_step(), deadline)
        self.buffered = []

    def _buffered_step(self) -> FragmentsByShard:
        """Returns the step that writes the buffered entries. They are routed only now, in case a shard has split."""
        indexes = {index.id: index for index, _ in self.buffered}
        deltas = {id: TableDelta(index) for id, index in indexes.items()}
        for index, entry in self.buffered:
            deltas[index.id].added.append(entry)
        return together(changes.steps(ReadContext(0, self._host.shards), list(deltas.values())))

    async def run_and_prepare(self, reads: FragmentsByShard, deadline: int) -> Rows:
        """Runs a step that waits for no lock, writes the buffered entries, and tentatively prepares all shards.

        Unless the commit follows, `unprepare` must.
        """
        self.session.begin_statement()
        self.savepoint(_STATEMENT_SAVEPOINT)
        parts = {shard: [NO_OP] for shard in self.session.shards} | together([reads, self._buffered_step()])
        return await self._step(parts, deadline, prepares=True)

    async def unprepare(self, deadline: int) -> None:
        """Takes back the votes of `run_and_prepare`.

        It also undoes that step and releases its locks, so that they cause no deadlock while its next try waits.
        """
        self.rollback_to(_STATEMENT_SAVEPOINT)
        await self._step({shard: [NO_OP] for shard in self.session.shards}, deadline, RestartStep.RELEASE)

    async def _step(
        self, parts: FragmentsByShard, deadline: int, restart: RestartStep = RestartStep.NONE, prepares: bool = False
    ) -> Rows:
        """Sends one step, and keeps its changes if all shards succeed. Raises Restart, StalePlan or a StoreError.

        `restart` makes the step release the statement's locks, or wait for the contested ones. A step that `prepares`
        also asks for the shards' votes. `Execute` in nodes/core/txn/messages.py has the details.
        """
        if self.buffered:
            self.refuse_buffered(parts)
        response: Future[tuple[Rows, StepResponse | None]] = Future()
        response.cancellers.append(self.session.roll_back)
        # An ended transaction sends nothing. The task then waits here until its owner cancels it.
        if self.session.state != SessionState.DONE:
            self.session.run(parts, deadline, lambda rows, error: response.resolve((rows, error)), restart, prepares)
        if self._record is not None:
            self._record.shards = sorted(self.session.shards)
            self._record.add_locks(parts)
        rows, refusal = await response
        if refusal is None:
            self.session.keep()
            if not prepares:  # the commit follows, or else that step is undone
                self._count_written(parts, rows)
            return rows
        if refusal.error == RESTART:
            raise Restart(Reason.GAVE_WAY)
        if refusal.error == WOULD_WAIT and self.session.probes:
            raise Restart(Reason.SEARCH_ABANDONED)
        if refusal.version < 0 and refusal.error is not None:
            raise StoreError.of(refusal.error)
        raise StalePlan(refusal.version)

    def _count_written(self, parts: FragmentsByShard, rows: Rows) -> None:
        """Notes which rows and tables a successful step has written."""
        for shard, fragments in parts.items():
            for number, result in enumerate(decoded(rows[shard])):
                if fragments[number].writes:
                    self.rows_written += result.row_count
                    self.own_rows.on_written(fragments[number], result.row_count)
                    tables = {(shard, table) for table, _ in fragments[number].tables}
                    if not tables <= self.written:
                        self.written |= tables

    def has_written(self, shard: str, read: Fragment) -> bool:
        """Returns whether a fragment may meet rows of this transaction on that shard."""
        return any((shard, table) in self.written for table, _ in read.tables) and self.own_rows.may_meet(read)

    def has_written_for(self, query: BoundStatement) -> bool:
        """Returns whether a query may meet the writes or the schema changes of this transaction."""
        gathered = query.gathered
        if self.catalog is not None:
            return True
        if gathered is None:
            return any(self.has_written(f"s{shard}", fragment) for shard, fragment in query.fragments.items())
        tables = [stored.table.id for stored in gathered.plan.tables]
        return any(gathered.plan.runs_code or table in tables for _, table in self.written)

    async def with_verified_errors(self, work: Awaitable[T], deadline: int) -> T:
        """Runs `work`. If it fails with an error that its rows may have caused, it first makes sure that they were
        current.

        A deposed leader may have sent outdated rows. The commit would notice that, but a failed statement never gets
        there, and the client would see a false error. So every shard must first confirm that it still has the
        transaction's locks.
        """
        try:
            return await work
        except (BadRequest, ConstraintViolation, ExpectationFailed) as error:
            failure: StoreError = error
        if self.session.state == SessionState.OPEN and self.session.shards:
            with suppress(StalePlan):
                await self.run({shard: [_LEADERSHIP_PROBE] for shard in self.session.shards}, deadline)
        raise failure

    def atomic(self, name: str = _STATEMENT_SAVEPOINT) -> AbstractContextManager[None]:
        return _Atomic(self, name)

    def savepoint(self, name: str) -> None:
        """Sets a savepoint, which replaces an older one of that name."""
        self.session.savepoint(name)
        self._saved.pop(name, None)
        self._saved[name] = _SavedState(
            self.deferred, self.modes, self.written, self.catalog, self.effects, self.triggers, self.buffered
        )

    def forget_savepoint(self, name: str) -> None:
        self.session.savepoints.pop(name, None)
        self._saved.pop(name, None)

    def rollback_to(self, name: str) -> None:
        """Returns to a savepoint, but keeps all locks.

        The deferred checks that have passed since then become due again, because the rows that satisfied them may be
        gone.
        """
        self.session.rollback_to(name)
        self.own_rows.on_undone()
        while next(reversed(self._saved)) != name:
            self._saved.popitem()
        saved = self._saved[name]
        self.deferred, self.modes, self.written, self.catalog, self.effects, self.triggers, self.buffered = saved

    async def release_since(self, name: str, deadline: int) -> None:
        """Releases the locks that were taken since the savepoint, to which the transaction has just returned."""
        if shards := self.session.begin_release(name):
            await self._step({shard: [NO_OP] for shard in shards}, deadline, RestartStep.ROLL_BACK)

    def earlier_effects(self) -> list[Effect]:
        return _without_notifications(self.effects)

    def keep_effects(self, statement: GatherStatement, effects: list[Effect]) -> list[Effect]:
        if statement.session and self.returns_effects:
            return effects
        self.effects = compacted(self.effects + effects)
        others = _without_notifications(effects)  # the gateway itself will send the notifications
        if len(others) < len(effects):
            notifications.check_size(sum([notifications.bytes_of(name, text) for name, text in self.notified]))
            self.sender = msgspec.json.decode(statement.session or "{}").get("pid", 0), statement.plan.context.database
        return others

    @property
    def notified(self) -> list[tuple[str, str]]:
        """Returns the channel and the payload of each notification that the gateway must send."""
        return [(effect.name, effect.value or "") for effect in self.effects if effect.kind == EffectKind.NOTIFY]

    def keep_spool(self, directory: str) -> None:
        self.spools.append(directory)

    def note_locking(self, statement: Statement) -> None:
        """Lets the following steps wait and lock as the statement's timeout and isolation level say."""
        self.session.lock_timeout_ms = statement.lock_timeout_ms
        self.session.is_nonserializable = statement.isolation is not Isolation.SERIALIZABLE

    def note_context(self, context: StatementContext) -> None:
        """Remembers the session's temporary schema, if it has one, for the ON COMMIT actions."""
        if context.temp_schema:
            self.temp_context = StatementContext(database=context.database, temp_schema=context.temp_schema)

    def set_constraints(self, names: tuple[str, ...], defers: bool) -> list[ConstraintCheck]:
        """Carries out SET CONSTRAINTS for these `names`, where "" stands for ALL.

        Returns the checks that are now due. If one fails, the caller must go back to a savepoint.
        """
        self.modes = {**self.modes, **dict.fromkeys(names, defers)} if "" not in names else {"": defers}
        return self._take_due()

    def _take_due(self) -> list[ConstraintCheck]:
        """Removes and returns the waiting checks whose constraints are not deferred."""
        due = [check for check in self.deferred if not self.is_deferred(check)]
        self.deferred = [check for check in self.deferred if self.is_deferred(check)]
        return due

    def rename_modes(self, new_name: Callable[[str], str | None]) -> None:
        """Lets SET CONSTRAINTS follow the constraints that a schema change renames or drops.

        `new_name` returns None for a dropped one.
        """
        moved = [(name and new_name(name), defers) for name, defers in self.modes.items()]
        self.modes = {name: defers for name, defers in moved if name is not None}

    def defer(self, checks: Iterable[ConstraintCheck], statement: GatherStatement) -> list[ConstraintCheck]:
        copy_part = statement.copy_part
        due = []
        for check in checks:
            # A later part of a COPY may add a missing parent, if it is in the same table or if code runs.
            may_get_parents = check.parent.table.id == check.child.table.id or statement.plan.runs_code
            if (copy_part is not None and may_get_parents) or self.is_deferred(check):
                self._add_deferred(check)
            else:
                due.append(check)
        if copy_part is not None and copy_part.is_last:
            return due + self._take_due()
        return due

    def defer_to_commit(self, checks: Iterable[ConstraintCheck]) -> None:
        """Keeps checks for the commit, even those of constraints that are not deferrable."""
        for check in checks:
            self._add_deferred(check)

    def _add_deferred(self, check: ConstraintCheck) -> None:
        """Merges a check into those that wait. Raises TooLarge if they have too many keys."""
        deferred = merge_check(self.deferred, check)
        self._deferred_bytes += len(check.keys)
        if self._deferred_bytes > MAX_DEFERRED_BYTES:  # checks may have run or been undone since they were counted
            self._deferred_bytes = sum([len(waiting.keys) for waiting in deferred])
        if self._deferred_bytes > MAX_DEFERRED_BYTES:
            message = f"the transaction defers checks for over {MAX_DEFERRED_BYTES >> 20} MiB of keys"
            advice = "Run SET CONSTRAINTS ALL IMMEDIATE in between, or add the foreign key after loading"
            raise TooLarge(f"{message}; the statement had no effect. {advice}")
        self.deferred = deferred

    def without_own_parents(self, checks: Sequence[ConstraintCheck]) -> list[ConstraintCheck]:
        """Returns the checks without the keys of parents that the transaction has written, which exist and are locked.

        Call it just before the checks run.
        """
        return [rest for check in checks for rest in check.without(self.own_rows.present_in(check.parent.table.id))]

    def is_deferred(self, check: ConstraintCheck) -> bool:
        return is_deferred(self.modes, check.constraint.name, check.timing)

    @property
    def events(self) -> list[TriggerEvent]:
        """Returns a copy of the events that wait for their deferred triggers."""
        return [] if self.triggers is None else self.triggers.events[: self.triggers.length]

    def defer_events(self, events: list[TriggerEvent], statement: GatherStatement) -> None:
        """Adds the statement's events to those that wait. Raises TooLarge if they have too many bytes."""
        size = (0 if self.triggers is None else self.triggers.size) + sum([event.size for event in events])
        if size > MAX_EVENT_BYTES:
            message = f"the transaction defers triggers for over {MAX_EVENT_BYTES >> 20} MiB of rows"
            raise TooLarge(f"{message}; the statement had no effect. Run SET CONSTRAINTS ALL IMMEDIATE in between")
        last = self.triggers
        # It appends in place, unless the list ends with events that were rolled back.
        shared = last.events if last is not None and last.length == len(last.events) else self.events
        shared.extend(events)
        self.triggers = DeferredEvents(shared, len(shared), statement, size)

    def take_events(self, is_commit: bool) -> DeferredEvents | None:
        """Removes and returns the first events that are due, up to about FIRED_BYTES, or None if none is due.

        At the commit all are due. Before it, only those are whose triggers SET CONSTRAINTS has made immediate.
        """
        if self.triggers is None:
            return None
        statement = self.triggers.statement
        total = self.triggers.size
        due = list[TriggerEvent]()
        waiting = list[TriggerEvent]()
        size = 0
        events = self.events
        for position, event in enumerate(events):
            if size >= FIRED_BYTES:
                waiting += events[position:]
                break
            if is_commit or not is_deferred(self.modes, event.trigger, ConstraintTiming.DEFERRED):
                due.append(event)
                size += event.size
            else:
                waiting.append(event)
        self.triggers = DeferredEvents(waiting, len(waiting), statement, total - size) if waiting else None
        return DeferredEvents(due, len(due), statement, size) if due else None


class _Atomic:
    """The context of `LockingAccess.atomic`."""

    def __init__(self, access: LockingAccess, name: str) -> None:
        self._access = access
        self._name = name

    def __enter__(self) -> None:
        self._access.savepoint(self._name)

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if isinstance(error, (StalePlan, StoreError, Restart)):
            self._access.rollback_to(self._name)
        self._access.forget_savepoint(self._name)


def _unchanged_since(fragment: Fragment, ts: int) -> Fragment:
    """Returns the fragment with the demand that its rows have not changed since `ts`.

    A fragment without SQL, such as that of LOCK TABLE, relies on no row.
    """
    return replace(fragment, unchanged_since=ts) if fragment.sql else fragment


def _locks_on_existing(fragment: Fragment) -> list[tuple[int, bytes, LockMode]]:
    """Returns the (table, key, mode) of the fragment's locks on rows that may exist already.

    `SnapshotSearch` counts these, to see whether a run has got any lock that the run before it did not have.
    """
    if fragment.is_insert:
        return []
    # SKIP LOCKED has the keys of its chosen rows only as parameters, so these stand in for a key.
    if fragment.rows is not None and fragment.rows.wait == WaitPolicy.SKIP_LOCKED and not fragment.rows.defers_locks:
        return [(fragment.tables[0][0], repr(fragment.params).encode(), fragment.rows.mode)]
    # A shard may skip a short lock, so that must not count as keeping its row unchanged.
    locks = [lock for lock in fragment.locks if not lock.is_intention]
    return [(lock.table, lock.key, LockMode.S if lock.is_short else lock.mode) for lock in locks]


class LatestAccess(ShardAccess):
    """Reads the latest rows under locks, whatever the snapshot of the transaction has."""

    def __init__(self, locking: LockingAccess) -> None:
        self._locking = locking

    def run(self, parts: FragmentsByShard, deadline: int) -> Awaitable[Rows]:
        return self._locking.run_on_latest(parts, deadline)


class ShortLockAccess(ShardAccess):
    """Serves the searches of a statement whose snapshots keep being outdated. They read the latest rows, and hold off
    their writers until the statement ends.
    """

    def __init__(self, locking: LockingAccess) -> None:
        self.takes_locks = True
        self._locking = locking

    def run(self, parts: FragmentsByShard, deadline: int) -> Awaitable[Rows]:
        step = {shard: list(map(_with_short_locks, fragments)) for shard, fragments in parts.items()}
        return self._locking.run_on_latest(step, deadline)


def _with_short_locks(fragment: Fragment) -> Fragment:
    """Returns a read that keeps only its intention locks. A plan check keeps its table's definition by such a one."""
    return replace(fragment, locks=[replace(lock, is_short=not lock.is_intention) for lock in fragment.locks])


class CheckingAccess(ShardAccess):
    """Serves one step whose fragments end with the `checks` on each shard. These read the latest rows."""

    def __init__(self, locking: LockingAccess, checks: FragmentsByShard) -> None:
        self._locking = locking
        self._counts = {shard: len(fragments) for shard, fragments in checks.items()}

    def run(self, parts: FragmentsByShard, deadline: int) -> Awaitable[Rows]:
        starts = {shard: len(fragments) - self._counts.get(shard, 0) for shard, fragments in parts.items()}
        writes = {shard: parts[shard][:start] for shard, start in starts.items()}
        return self._locking.run(writes, deadline, {shard: parts[shard][start:] for shard, start in starts.items()})


class PreparingAccess(ShardAccess):
    """Serves one round of reads, which also prepares the transaction."""

    def __init__(self, locking: LockingAccess) -> None:
        self.has_run = False
        self._locking = locking

    def run(self, parts: FragmentsByShard, deadline: int) -> Awaitable[Rows]:
        assert not self.has_run, "a second round would take the votes back"
        self.has_run = True
        return self._locking.run_and_prepare(parts, deadline)


class TxnSnapshotAccess(ShardAccess):
    """Reads one snapshot together with a transaction's own writes, and takes no locks.

    Those writes are in the memory of the shards' leaders, so a fragment that may meet them runs as a step. A snapshot
    read without SQL precedes it, and waits for the transactions that may commit below the timestamp.

    `isolation.SnapshotSearch` must `settle` it in the end, which matters if it `is_shared` by several statements, or if
    code `has_several_queries`. If it `has_sought_conflicts`, a duplicate that this has missed counts too.
    """

    def __init__(self, snapshot: SnapshotAccess, locking: LockingAccess) -> None:
        self._snapshot = snapshot
        self.locking = locking
        self.is_shared = False
        self.has_several_queries = False
        self.has_sought_conflicts = False
        self._locks_gained = locking.locks_gained
        # These are the locks that its reads would have taken, by shard, as (table, key, mode). `refresh` needs them.
        self._searched: dict[str, set[tuple[int, bytes, LockMode]]] = {}

    @property
    def layer(self) -> CatalogLayer:
        return self.locking.layer

    def committed_snapshot(self, reads: ReadRouter, user: int) -> SnapshotAccess | None:
        return self.locking.committed_snapshot(reads, user)

    def expect_several_rounds(self) -> None:
        self._snapshot.expect_several_rounds()

    async def run(self, parts: FragmentsByShard, deadline: int) -> Rows:
        self.locking.refuse_buffered(parts)
        for shard, fragments in parts.items():
            ranges = [(lock.table, lock.key, lock.mode) for fragment in fragments for lock in fragment.locks]
            self._searched.setdefault(shard, set()).update(ranges)
        # In the snapshot read, a placeholder stands for each fragment that may meet the transaction's own writes.
        own_places = [
            (shard, position)
            for shard in parts
            for position, fragment in enumerate(parts[shard])
            if self._is_written(shard, fragment)
        ]
        reads = {shard: list(fragments) for shard, fragments in parts.items()}
        for shard, position in own_places:
            reads[shard][position] = replace(
                NO_OP, locks=parts[shard][position].locks, grants=parts[shard][position].grants
            )
        rows = await self._snapshot.run(reads, deadline)
        if not own_places:
            return rows
        # Those fragments then run in one step, and their rows replace those of the placeholders.
        step: FragmentsByShard = {}
        for shard, position in own_places:
            step.setdefault(shard, []).append(replace(parts[shard][position], read_ts=self._snapshot.ts))
        with_own_writes = await self.locking.run_on_latest(step, deadline)
        answers = {shard: iter(decoded(encoded)) for shard, encoded in with_own_writes.items()}
        merged = {shard: decoded(rows[shard]) for shard in step}
        for shard, position in own_places:
            merged[shard][position] = next(answers[shard])
        return {**rows, **merged}

    def _is_written(self, shard: str, fragment: Fragment) -> bool:
        """Returns whether the fragment must run as a step.

        After a schema change all must, because no snapshot has that change either.
        """
        return self.locking.catalog is not None or self.locking.has_written(shard, fragment)

    @property
    def has_gained_locks(self) -> bool:
        """Returns whether the statement has got a lock that it did not have before this snapshot."""
        return self.locking.locks_gained > self._locks_gained

    async def settle(self, reads: ReadRouter, user: int, deadline: int, failure: StoreError | None) -> None:
        """Under READ COMMITTED, calls `refresh` if several queries have read the snapshot and have got new locks, or if
        the statement's `failure` may be a missed conflict.

        Call it once the statement has all its locks. Unless it `is_shared`, a second call does nothing.
        """
        is_duplicate = failure is not None and failure.info.sqlstate == UNIQUE_VIOLATION
        may_be_outdated = (self.is_shared or self.has_several_queries) and self.has_gained_locks
        if (may_be_outdated or (is_duplicate and self.has_sought_conflicts)) and not self.locking.repeatable_ts:
            await self.refresh(SnapshotAccess(reads, user), deadline)
        self.has_several_queries = self.has_sought_conflicts = False

    async def refresh(self, fresh: SnapshotAccess, deadline: int, tables: Collection[int] = ()) -> None:
        """Raises `concurrent_update` unless its reads would have found the same rows in the `fresh` snapshot. With the
        ids of some `tables`, only the reads of these count.
        """
        parts: FragmentsByShard = {}
        # A row that the statement has locked was compared with the snapshot then, and cannot have changed since.
        held = self.locking.statement_locks
        locked = {(table, key) for table, key, mode in held if key and mode in (LockMode.X, LockMode.NX)}
        for shard, searched in self._searched.items():
            ranges = [node for node in searched if node[0] in tables or not tables]
            if len(ranges) > MAX_REFRESHED_RANGES:
                raise concurrent_update()
            locks = [Lock(table, key, mode) for table, key, mode in sorted(ranges) if (table, key) not in locked]
            if not all(lock.is_intention for lock in locks):
                parts[shard] = [replace(NO_OP, locks=locks, unchanged_since=self._snapshot.ts)]
        fresh.txn = self._snapshot.txn
        if parts:
            await fresh.run(parts, deadline)
