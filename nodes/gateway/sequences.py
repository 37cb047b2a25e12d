"""Takes values from sequences. Each sequence is one row, which a transaction of its own advances.

So, as in PostgreSQL, no transaction waits for another one's values, and values that are not used leave gaps. A node
takes exactly as many values as its statements need, so they rise in the order of the statements. With CACHE it takes
more, and keeps them.

*Invariant*: a sequence's transaction is as old as the oldest transaction that needs its values. Otherwise it could wait
behind a schema change which waits for that transaction, and no wound would end that cycle.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from nodes.core.txn import ages
from nodes.core.txn.attempt import Aborted, Attempt, Committed
from nodes.core.txn.messages import FAILED, STALE
from nodes.errors import StoreError, Unavailable
from nodes.gateway.attempts import Attempts
from nodes.gateway.statements import StalePlan
from nodes.gateway.surroundings import Surroundings
from nodes.gateway.tasks import Deadlines, Future, Task
from nodes.mirror.evaluation import counter_of
from nodes.sql.binding import Keys
from nodes.sql.plan import Gathered
from nodes.sql.schema import Fragment, Lock, TableDef


class Sequences:
    """The statements that ask while a sequence is being advanced share the next transaction."""

    def __init__(self, surroundings: Surroundings, attempts: Attempts, deadlines: Deadlines) -> None:
        self._around, self._attempts, self._deadlines = surroundings, attempts, deadlines
        self._waiting: dict[tuple[int, int], list[tuple[int, int, Future[int | None]]]] = {}  # by id and version
        self._cached: dict[int, tuple[int, int, int]] = {}  # maps an id to its version, next value and values left
        self._lent: list[tuple[Collection[int], bytes]] = []
        self._running: dict[Attempt, int] = {}  # the id of the sequence that each attempt changes

    @contextmanager
    def lending(self, sequences: Collection[int], age: bytes) -> Iterator[None]:
        """Makes the transactions of the sequences with these ids at least this old while the block runs."""
        for attempt, id in self._running.items():
            if id in sequences and age < attempt.age:
                attempt.date(age)
        self._lent.append((sequences, age))
        try:
            yield
        finally:
            self._lent.remove((sequences, age))

    async def take(self, sequence: TableDef, count: int, deadline: int) -> int:
        """Returns the first of `count` consecutive values. Raises StalePlan or a StoreError."""
        version, first, left = self._cached.get(sequence.id, (0, 0, 0))
        if version == sequence.version and 0 < count <= left:
            self._cached[sequence.id] = version, first + count * counter_of(sequence).increment, left - count
            return first
        shard = _place(sequence, self._around.shards)[1]
        taken: Future[Any] = self._deadlines.until(deadline, f"value of {sequence.name}", shard)
        taken.stops.append(lambda: None)
        key = sequence.id, sequence.version
        is_idle = key not in self._waiting
        self._waiting.setdefault(key, []).append((count, deadline, taken))
        if is_idle:
            self._serve(sequence)
        found: int | None = await taken
        if found is None:
            raise StalePlan(0)
        return found

    async def set(self, sequence: TableDef, value: int, seen: int | None, deadline: int) -> None:
        """A statement that has `seen` the next value and moves it ahead does not undo what others took since then."""
        self._cached.pop(sequence.id, None)
        increment = counter_of(sequence).increment
        is_ahead = seen is not None and (value - seen) * increment > 0
        expression = f'{"max" if increment > 0 else "min"}("next", ?1)' if is_ahead else "?1"
        if await self._commit(sequence, expression, value, deadline) is None:
            raise StalePlan(0)

    def _serve(self, sequence: TableDef) -> None:
        key, counter = (sequence.id, sequence.version), counter_of(sequence)
        asked, self._waiting[key] = self._waiting[key], []
        if not asked:
            del self._waiting[key]
            return
        needed = sum(count for count, _, _ in asked)
        taken = max(needed, counter.cache) if needed else 0
        deadline = max(deadline for _, deadline, _ in asked)
        step = taken * counter.increment
        Task(
            self._commit(sequence, 'pg_int8("next" + ?1)', step, deadline),
            partial(self._on_taken, sequence, asked, taken),
        )

    def _on_taken(
        self, sequence: TableDef, asked: list[tuple[int, int, Future[int | None]]], taken: int, end: Any
    ) -> None:
        increment, spare = counter_of(sequence).increment, taken - sum(count for count, _, _ in asked)
        if isinstance(end, int) and spare:
            self._cached[sequence.id] = sequence.version, end - spare * increment, spare
        for count, _, future in asked:
            future.resolve(end - taken * increment if isinstance(end, int) else end and StoreError.of(end.info))
            taken -= count
        self._serve(sequence)

    async def _commit(self, sequence: TableDef, expression: str, value: int, deadline: int) -> int | None:
        """Sets the next value to the expression, and returns it. Returns None if the sequence has changed."""
        attempts, around = self._attempts, self._around
        shard, fragments = _fragments(sequence, expression, value, around.shards)
        while around.now < deadline:
            if not attempts.has_recent_timestamp():
                await attempts.draw(deadline)
            txn, ended = attempts.mint(shard, 0), Future[Any]()
            age = min([ages.undated(txn), *(lent for sequences, lent in self._lent if sequence.id in sequences)])
            attempt = Attempt(txn, age, {shard: fragments}, deadline, around, lambda rows, then: None, ended.resolve)
            self._running[attempt] = sequence.id
            attempts.begin(attempt)
            end = await ended
            del attempts.running[txn], self._running[attempt]
            if isinstance(end, Committed):
                return int(end.rows[shard][-1].rows[0][0])
            if isinstance(end, Aborted) and end.refusal.cause == STALE:
                return None
            if isinstance(end, Aborted) and end.refusal.error is not None and end.refusal.cause == FAILED:
                raise StoreError.of(end.refusal.error)
            await attempts.draw(deadline)
        raise Unavailable(f"no value of {sequence.name} by the deadline: {around.silence_of(shard)}; nothing happened")


def _place(sequence: TableDef, shards: int) -> tuple[list[bytes], str]:
    """Returns the lock path of the sequence's row, and its shard."""
    path, shard = Keys(sequence, (0,), 1).locate([sequence.id], shards)
    return path, f"s{shard}"


def _fragments(sequence: TableDef, expression: str, value: int, shards: int) -> tuple[str, list[Fragment]]:
    keys, name, tables = Keys(sequence, (0,), 1), sequence.physical, [(sequence.id, sequence.version)]
    path, shard = _place(sequence, shards)
    locks = keys.locks(Lock(sequence.id, b"", "IX"), path, "IX", "X")
    create = f'INSERT INTO {name} ("one", "next") SELECT ?1, ?2 WHERE NOT EXISTS (SELECT 1 FROM {name})'
    head, condition = f'UPDATE {name} SET "next" = {expression}', ' WHERE "one" = ?2'
    place = (len(head), len(head + condition))
    return shard, [
        Fragment(0, create, [sequence.id, counter_of(sequence).first], tables, locks, writes=True, point=True),
        Fragment(
            0,
            f'{head}{condition} RETURNING "next"',
            [value, sequence.id],
            tables,
            locks,
            True,
            point=True,
            condition=place,
        ),
    ]


class Blocks:
    """Holds the values that one evaluation may take from its sequences: `firsts` and as many after them as it has.

    If their number is not known, a first run with arbitrary values shows it. A run that `is_dry` takes nothing.
    """

    def __init__(self, sequences: Sequences, plan: Gathered, deadline: int, is_dry: bool) -> None:
        self._sequences, self._plan, self._deadline, self._is_dry = sequences, plan, deadline, is_dry
        counters = [counter_of(sequence) for sequence, _ in plan.sequences]
        self.firsts = [each.least + (each.most - each.least) * 5 // 7 for each in counters]  # no setval will choose it
        self._counts = [0] * len(counters)
        self._seen: dict[int, int] = {}  # the next values of the sequences that the statement reads, by id

    async def begin(self) -> None:
        for at, (sequence, count) in enumerate(self._plan.sequences):
            if count == 0 or (count > 0 and not self._is_dry):
                await self._take(at, count)
            if count == 0:
                self._seen[sequence.id] = self.firsts[at]
            elif self._plan.sets_sequences:
                self.firsts[at] = self._seen.get(sequence.id, self.firsts[at])

    async def were_too_few(self, nexts: list[int]) -> bool:
        """Takes more values if the evaluation, which has left these next values, needed them."""
        firsts, counts = list(self.firsts), list(self._counts)
        for at, (sequence, _) in enumerate(
            self._plan.sequences if nexts and not self._plan.sets_sequences and not self._is_dry else ()
        ):
            used = -((firsts[at] - nexts[at]) // counter_of(sequence).increment)  # the last step may end at 2**63 - 1
            if used > self._counts[at]:
                await self._take(at, used)
        return counts != self._counts

    async def keep_settings(self, nexts: list[int]) -> None:
        """Stores what `setval` has done."""
        for at, (sequence, count) in enumerate(
            self._plan.sequences if self._plan.sets_sequences and not self._is_dry else ()
        ):
            if count and nexts[at] != self.firsts[at]:
                await self._sequences.set(sequence, nexts[at], self._seen.get(sequence.id), self._deadline)

    async def _take(self, at: int, count: int) -> None:
        self.firsts[at] = await self._sequences.take(self._plan.sequences[at][0], count, self._deadline)
        self._counts[at] = count
