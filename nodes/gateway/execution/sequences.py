"""Takes values from sequences. Each sequence is one row, which a transaction of its own advances.

So, as in PostgreSQL, no transaction waits for another one's values, and values that are not used leave gaps. A node
keeps no stock of values for later statements, so they rise in the order of the statements. It ignores CACHE,
because setval could not reach the values that another node keeps. It asks the row's leader first, which reserves values
in advance (nodes/core/txn/participant/sequences.py). It runs the transaction itself only if that one declines, for
example because it would have to wait for a lock.

A sequence's *state* is PostgreSQL's `last_value` and `is_called`. A block of values is described by the state before
it, and its length. `SequenceAllocator` takes such blocks for the whole node, and `TxnSequences` for a transaction that
has changed sequences. `SequenceRanges` holds the blocks of one statement.

*Invariant*: a sequence's transaction inherits the priority of the oldest transaction that needs its values. Otherwise
it could wait behind a schema change which waits for that transaction. With the older priority, it aborts that change
instead (wound-wait, see nodes/core/txn/priorities.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from nodes.core.txn import priorities
from nodes.core.txn.gateway.attempt import Aborted, Attempt, Committed
from nodes.core.txn.gateway.session import TxnSession
from nodes.core.txn.messages import RefusalCause
from nodes.gateway.dispatch.attempts import AttemptRegistry
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.execution.access import LockingAccess, ShardAccess
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import decoded
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import Deadlines, Future, Task
from nodes.sql import sequences
from nodes.sql.gather.read_context import FragmentsByShard, ReadContext
from nodes.sql.gather.read_fragments import by_keys
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import unpack
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.schema import SequenceState, TableDef
from nodes.sql.sequences import SequenceUpdate, after, arbitrary_value
from txstore.errors import StoreError, Unavailable

MAX_LAST_DRAWS = 10_000  # the last draws of this many sequences are remembered for `give_back`

_Waiters = list[tuple[int, int, Future[SequenceState | None]]]  # the count, deadline and result of each statement


class SequenceAllocator:
    """Takes values from sequences for all statements of a node.

    The statements that ask while a sequence is being advanced share the next transaction, if they have the same lock
    timeout.
    """

    def __init__(self, host: GatewayHost, attempts: AttemptRegistry, deadlines: Deadlines, rpc: RpcClient) -> None:
        self._rpc = rpc
        self._host = host
        self._attempts = attempts
        self._deadlines = deadlines
        # The key is a sequence's id and version, and the lock timeout. It is present while a draw for it runs.
        self._waiting: dict[tuple[int, int, int], _Waiters] = {}
        # This maps a sequence's id to the request id of its last draw, and the state after that.
        self._last_draws: dict[int, tuple[int, SequenceState]] = {}
        self._inherited: list[tuple[Collection[int], TxnSession]] = []  # one for each `inherit_priority`
        self._running: dict[Attempt, int] = {}  # the id of the sequence that each attempt changes

    def source_for(self, access: ShardAccess) -> SequenceSource:
        """Returns what a statement with this access takes its values from."""
        writer = access.writer
        return TxnSequences(self, writer, self._host) if writer is not None and writer.sequences else self

    @contextmanager
    def inherit_priority(self, used: Collection[int], access: LockingAccess) -> Iterator[None]:
        """Makes the transactions of the sequences with these ids inherit the priority of `access` while the block runs.

        It leaves out the sequences that `access` has locked by a schema change. `access` advances those itself
        (`TxnSequences`), so an edge to their transactions would show a deadlock where there is none.
        """
        inherited = [id for id in used if id not in access.sequences], access.session
        self._inherited.append(inherited)
        try:
            yield
        finally:
            self._inherited.remove(inherited)

    def _oldest(self, sequence_id: int, own: bytes) -> bytes:
        """Returns the oldest of a sequence's `own` priority and those that it inherits, which is the lowest value."""
        return min([own, *[session.priority for ids, session in self._inherited if sequence_id in ids]])

    def slow_txns(self) -> list[tuple[bytes, bytes]]:
        """Returns (inherited priority, id) for the sequences' transactions that have run for over a tick
        (deadlocks.py).
        """
        slow = [(attempt.txn, id) for attempt, id in self._running.items() if attempt.begun_at < self._host.now - 1]
        return [(session.priority, txn) for txn, id in slow for ids, session in self._inherited if id in ids]

    async def take(self, sequence: TableDef, count: int, deadline: int, lock_timeout_ms: int) -> SequenceState:
        """Takes `count` consecutive values, and returns the state before them. With 0, it only reads the state.

        Raises StalePlan if the sequence's definition has changed, or a StoreError.
        """
        shard = sequences.shard_of(sequence, self._host.shards)
        taken: Future[Any] = self._deadlines.until(deadline, f"value of {sequence.name}", shard)
        taken.cancellers.append(lambda: None)  # the wait can be cancelled, but the shared draw goes on
        for attempt, id in self._running.items():
            if id == sequence.id and (priority := self._oldest(id, attempt.priority)) != attempt.priority:
                attempt.set_priority(priority)
        key = sequence.id, sequence.version, lock_timeout_ms
        is_idle = key not in self._waiting
        self._waiting.setdefault(key, []).append((count, deadline, taken))
        if is_idle:
            self._serve(sequence, lock_timeout_ms)
        state: SequenceState | None = await taken
        if state is None:
            raise StalePlan(0)
        return state

    async def set(
        self, sequence: TableDef, state: SequenceState, seen: SequenceState | None, deadline: int, lock_timeout_ms: int
    ) -> None:
        """Stores the `state` that setval has left. Raises StalePlan or a StoreError.

        `seen` is the earlier state, if the statement has read it. If setval has moved the sequence ahead of that, the
        new state is stored only if it is still ahead. So `setval(s, last_value + 10)` does not set the sequence back
        behind values that others have taken meanwhile.
        """
        is_ahead = seen is not None and sequences.is_ahead(sequence, state, seen)
        update = sequences.update_to_set(sequence, state, is_ahead)
        if await self._commit(sequence, update, deadline, lock_timeout_ms) is None:
            raise StalePlan(0)

    async def give_back(self, sequence: TableDef, taken: SequenceState, count: int) -> None:
        """Gives back the `count` values that end at the state `taken`, so that they leave no gap.

        It does nothing unless they are the last that this node has drawn from the leader's reserve. It waits for no
        lock.
        """
        last_draw = self._last_draws.pop(sequence.id, None)
        if last_draw is None:
            return
        request_id, state_after = last_draw
        if state_after == taken:
            answered: Future[None] = Future()
            shard = sequences.shard_of(sequence, self._host.shards)
            self._rpc.give_back(shard, sequence, count, request_id, lambda state, error: answered.resolve(None))
            await answered

    def _serve(self, sequence: TableDef, lock_timeout_ms: int) -> None:
        """Starts one draw for all statements that wait, or marks the sequence as idle if there are none."""
        key = sequence.id, sequence.version, lock_timeout_ms
        waiters = self._waiting[key]
        self._waiting[key] = []
        if not waiters:
            del self._waiting[key]
            return
        needed = sum(count for count, _, _ in waiters)
        deadline = max(deadline for _, deadline, _ in waiters)
        Task(
            self._advance(sequence, needed, deadline, lock_timeout_ms),
            partial(self._on_taken, sequence, lock_timeout_ms, waiters),
        )

    def _on_taken(self, sequence: TableDef, lock_timeout_ms: int, waiters: _Waiters, state: Any) -> None:
        """Hands out the values of a draw in order, and starts the next draw.

        `state` is the state before them, or else None or a StoreError, which all waiters get.
        """
        for count, _, future in waiters:
            if isinstance(state, SequenceState):
                future.resolve(state)
                state = after(sequence, state, count)
            else:
                future.resolve(state and StoreError.of(state.info))
        self._serve(sequence, lock_timeout_ms)

    async def _advance(
        self, sequence: TableDef, count: int, deadline: int, lock_timeout_ms: int
    ) -> SequenceState | None:
        """Takes `count` values, from the leader's reserve or else in a transaction.

        Returns the state before them, or None if the sequence's definition has changed.
        """
        if not self._attempts.has_recent_timestamp():
            await self._attempts.fetch_timestamp(deadline)
        drawn: Future[SequenceState | None] = Future()
        shard = sequences.shard_of(sequence, self._host.shards)
        request_id = self._rpc.draw(shard, sequence, count, self._attempts.newest_ts, deadline, drawn.resolve)
        if (state := await drawn) is not None:
            if len(self._last_draws) > MAX_LAST_DRAWS:
                self._last_draws.clear()
            self._last_draws[sequence.id] = (request_id, after(sequence, state, count))
            return state
        return await self._commit(sequence, sequences.update_to_advance(sequence, count), deadline, lock_timeout_ms)

    async def _commit(
        self, sequence: TableDef, update: SequenceUpdate, deadline: int, lock_timeout_ms: int
    ) -> SequenceState | None:
        """Updates the sequence's row in a one-shard transaction, which it repeats until the deadline.

        Returns the state before the update, or None if the sequence's definition has changed.
        """
        attempts = self._attempts
        host = self._host
        shard = sequences.shard_of(sequence, host.shards)
        fragments = sequences.fragments_of(sequence, update)
        begun_at = host.now
        while not host.is_overdue(begun_at, deadline, (shard,)):
            if not attempts.has_recent_timestamp():
                await attempts.fetch_timestamp(deadline)
            shard = sequences.shard_of(sequence, host.shards)  # it may have split
            txn = attempts.new_txn_id(shard, 0)
            ended = Future[Any]()
            priority = self._oldest(sequence.id, priorities.provisional_priority(txn))
            attempt = Attempt(
                txn,
                priority,
                {shard: fragments},
                deadline,
                host,
                lambda rows, callback: None,
                ended.resolve,
                lock_timeout_ms=lock_timeout_ms,
            )
            self._running[attempt] = sequence.id
            attempts.begin(attempt)
            outcome = await ended
            del attempts.running[txn], self._running[attempt]
            if isinstance(outcome, Committed):
                # The three fragments create the row if it is missing, read it, and update it.
                return sequences.from_row(outcome.rows[shard][1].rows[0])
            if isinstance(outcome, Aborted) and outcome.refusal.cause == RefusalCause.STALE:
                return None
            if (
                isinstance(outcome, Aborted)
                and outcome.refusal.error is not None
                and outcome.refusal.cause == RefusalCause.FAILED
            ):
                raise StoreError.of(outcome.refusal.error)
            await attempts.fetch_timestamp(deadline)
        message = f"no value of {sequence.name} by the deadline: {host.explain_timeout(shard)}; nothing happened"
        raise Unavailable(message)


class TxnSequences:
    """Takes values for a transaction whose schema changes have locked sequences, which nobody else can advance for it.

    Their states stay in memory until the commit, so that undoing a statement gives no value out twice. They are kept
    for each version of the definition. So, as in PostgreSQL, undoing an ALTER also returns to the state before it. All
    other sequences go to the `shared` allocator.
    """

    def __init__(self, shared: SequenceAllocator, access: LockingAccess, host: GatewayHost) -> None:
        self._shared = shared
        self._access = access
        self._host = host

    async def take(self, sequence: TableDef, count: int, deadline: int, lock_timeout_ms: int) -> SequenceState:
        """Works like `SequenceAllocator.take`."""
        if sequence.id not in self._access.sequences:
            return await self._shared.take(sequence, count, deadline, lock_timeout_ms)
        state = self._state_of(sequence)
        if state is None:  # its first use reads the row, with the second of these fragments
            shard = sequences.shard_of(sequence, self._host.shards)
            fragments = sequences.fragments_of(sequence, sequences.update_to_advance(sequence, 0))
            rows = await self._access.run({shard: fragments}, deadline)
            state = sequences.from_row(decoded(rows[shard])[1].rows[0])
        self._access.sequences[sequence.id][sequence.version] = after(sequence, state, count)
        return state

    async def set(
        self, sequence: TableDef, state: SequenceState, seen: SequenceState | None, deadline: int, lock_timeout_ms: int
    ) -> None:
        """Works like `SequenceAllocator.set`."""
        if sequence.id in self._access.sequences:
            self._access.sequences[sequence.id][sequence.version] = state
        else:
            await self._shared.set(sequence, state, seen, deadline, lock_timeout_ms)

    def adopt(self, sequence: TableDef) -> None:
        """Makes the transaction advance this sequence itself, and forgets the states of versions that are undone.

        Call it with the current definition before and after each change.
        """
        states = self._access.sequences.get(sequence.id, {})
        self._access.sequences[sequence.id] = {
            version: state for version, state in states.items() if version <= sequence.version
        }

    def _state_of(self, sequence: TableDef) -> SequenceState | None:
        """Returns the state under the newest version up to that of `sequence`, or None if the row has not been read."""
        states = self._access.sequences[sequence.id]
        return states.get(max([version for version in states if version <= sequence.version], default=0))

    def writes(self, table_of: Callable[[int], TableDef | None]) -> FragmentsByShard:
        """Returns the step that stores the states."""
        parts: FragmentsByShard = {}
        for id in self._access.sequences:
            if (sequence := table_of(id)) is not None and (state := self._state_of(sequence)) is not None:
                fragments = sequences.fragments_of(sequence, sequences.update_to_set(sequence, state, False))
                parts.setdefault(sequences.shard_of(sequence, self._host.shards), []).extend(fragments)
        return parts


SequenceSource = SequenceAllocator | TxnSequences


async def stored_state(sequence: TableDef, reads: ShardReads, context: ReadContext) -> SequenceState:
    """Returns the state in the sequence's row, which it reads within the caller's transaction: at its snapshot, or
    under a lock.
    """
    (fetched,) = await reads.fetch(
        [ReadPlan(context, sequence, by_keys(context, sequence, [(sequence.id,)]), "by key")]
    )
    stored = unpack(sequence, fetched.packed)
    # The row's first column is its key. A sequence that was never used has no row.
    return sequences.from_row(stored[0][1:]) if stored else sequences.initial(sequence)


class SequenceRanges:
    """Holds the values that one evaluation may take from its sequences, which follow the states `starts`.

    If their number is not known, a first run starts each sequence at an arbitrary value, only to count them. The real
    values are taken then, and the run is repeated (`extend_if_exhausted`). With `is_dry_run`, as for EXPLAIN, nothing
    is taken. All lists are in the order of `GatherPlan.sequences`. The parameter `ends` has the states that a run has
    left.
    """

    def __init__(self, source: SequenceSource, gathered: GatherStatement, deadline: int, is_dry_run: bool) -> None:
        plan = gathered.plan
        self.lock_timeout_ms = gathered.lock_timeout_ms
        self._source = source
        self._plan = plan
        self._deadline = deadline
        self._is_dry = is_dry_run
        # If the statement may call setval, each sequence starts with `is_called`. Only then can `read_sequences`, in
        # nodes/postgres/execution/sequences.py, tell a sequence that was set from one that was left alone.
        self.starts = [SequenceState(arbitrary_value(sequence), plan.sets_sequences) for sequence, _ in plan.sequences]
        self._counts = [0] * len(self.starts)  # how many values it has really taken after each start
        self._drawn = gathered.drawn
        self._unused = gathered.unused or {}
        self._seen: dict[int, SequenceState] = {}  # of the sequences that the statement reads, by id

    def vary_starts(self, fraction: float) -> None:
        """Chooses other arbitrary values, according to a random `fraction` from 0 to 1.

        Code looks up rows by these values, so statements with the same ones would wait for each other.
        """
        for position, (sequence, _) in enumerate(self._plan.sequences):
            self.starts[position] = SequenceState(arbitrary_value(sequence, fraction), self.starts[position].is_called)

    async def begin(self, snapshot: ShardReads | None, context: ReadContext) -> None:
        """Sets the `starts`, and takes the values whose number the plan knows.

        A statement that was planned in the catalog of its `snapshot` passes that.
        """
        for position, (sequence, count) in enumerate(self._plan.sequences):
            if count == 0:  # the statement only looks at the sequence
                self.starts[position] = self._seen[sequence.id] = await self._read(sequence, snapshot, context)
            elif self._drawn:  # its inline plan has taken the values
                self.starts[position] = self._drawn[position]
                self._counts[position] = count
            elif sequence.id in self._unused:  # an earlier run has left them
                last_value, is_called, self._counts[position] = self._unused.pop(sequence.id)
                self.starts[position] = SequenceState(last_value, is_called)
            elif count > 0 and not self._is_dry:
                await self._take(position, count)
            else:  # the number is unknown, or this is a dry run
                self.starts[position] = self._seen.get(sequence.id, self.starts[position])

    def blocks(self) -> dict[int, tuple[int, bool, int]]:
        """Maps the id of each sequence from which it has taken values to (last_value, is_called, count).

        The first two are the state before these values.
        """
        taken = zip(self._plan.sequences, self.starts, self._counts, strict=True)
        return {
            sequence.id: (start.last_value, start.is_called, count) for (sequence, _), start, count in taken if count
        }

    async def _read(self, sequence: TableDef, snapshot: ShardReads | None, context: ReadContext) -> SequenceState:
        """Returns the newest state, as PostgreSQL does, or the snapshot's if DDL has changed the sequence since."""
        try:
            return await self._source.take(sequence, 0, self._deadline, self.lock_timeout_ms)
        except StalePlan:
            if snapshot is None:
                raise
        return await stored_state(sequence, snapshot, context)

    async def extend_if_exhausted(self, ends: list[SequenceState | None], may_do_both: bool = False) -> bool:
        """Takes more values if the run has used more than it had.

        Returns whether it has, so that the run must be repeated. If it `may_do_both` nextval and setval, the values
        that a setval skips count as used.
        """
        counts = list(self._counts)
        for position, sequence, end in self._changed(ends) if may_do_both or not self._plan.sets_sequences else ():
            if (used := sequences.distance(sequence, self.starts[position], end)) > counts[position]:
                await self._take(position, used)
        return counts != self._counts

    async def take_expected(self, counts: dict[int, int]) -> None:
        """Takes this many values from the sequences with these ids, before a run has shown that it needs them."""
        for position, (sequence, _) in enumerate(self._plan.sequences):
            if counts.get(sequence.id, 0) > self._counts[position]:
                await self._take(position, counts[sequence.id])

    async def give_back_unused(self, ends: list[SequenceState | None]) -> None:
        """Gives back what the run has not used, so that a wrong guess of `take_expected` leaves no gap, unless others
        draw at the same time.
        """
        assert isinstance(self._source, SequenceAllocator), "a transaction with schema changes does not guess"
        for position, ((sequence, count), end) in enumerate(zip(self._plan.sequences, ends, strict=False)):
            start = self.starts[position]
            used = 0 if end is None else sequences.distance(sequence, start, end)
            if count and used < self._counts[position] and not self._plan.sets_sequences:
                taken = after(sequence, start, self._counts[position])
                unused = self._counts[position] - used
                self._counts[position] = used
                await self._source.give_back(sequence, taken, unused)

    async def store_setval(self, ends: list[SequenceState | None]) -> None:
        """Stores what `setval` has done, even if its statement has failed afterwards."""
        for position, sequence, end in self._changed(ends) if self._plan.sets_sequences else ():
            start = self.starts[position]
            count = self._counts[position]
            used = sequences.distance(sequence, start, end)
            if count and 0 <= used <= count and end == after(sequence, start, used):
                continue  # it is among the values that are taken
            seen = self._seen.get(sequence.id)
            if count or end != seen:
                await self._source.set(sequence, end, seen, self._deadline, self.lock_timeout_ms)

    def _changed(self, ends: list[SequenceState | None]) -> list[tuple[int, TableDef, SequenceState]]:
        """Returns (position, sequence, end state) for each sequence that the run may have changed.

        A dry run changes none.
        """
        pairs = enumerate(zip(self._plan.sequences, ends, strict=False))
        return [
            (position, sequence, end)
            for position, ((sequence, count), end) in pairs
            if count and end and not self._is_dry
        ]

    async def _take(self, position: int, count: int) -> None:
        """Extends the block at this `position` to `count` values.

        A block must be consecutive. So if someone else has taken the values that follow it, it takes a whole new block,
        and the old values become a gap.
        """
        sequence = self._plan.sequences[position][0]
        reserved = self._counts[position]
        start = await self._source.take(sequence, count - reserved, self._deadline, self.lock_timeout_ms)
        if not reserved:
            self.starts[position] = start
        elif start != after(sequence, self.starts[position], reserved):
            self.starts[position] = await self._source.take(sequence, count, self._deadline, self.lock_timeout_ms)
        self._counts[position] = count
