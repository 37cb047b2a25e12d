"""A gateway counts its statements by normalized text, by table and shard, and by key.

It closes a period every ten seconds and keeps the last few, until the Celery worker has copied them.

*Invariants*: a period has a bounded size, and one user can fill only a part of it. No text contains a literal.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable

from msgspec.structs import replace

from nodes.core.locks import Resource
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.base.errors import TableOf, key_values
from nodes.messages import LockWaited
from nodes.sql.plan import BoundStatement
from nodes.sql.schema import Fragment, TableDef
from txstore.protocol import ids
from txstore.protocol.workload import (
    OTHER_STATEMENTS,
    SYSTEM_PREFIX,
    KeyCounts,
    ShardCounts,
    StatementCounts,
    StatisticsPeriod,
)

PERIOD_TICKS = 200
MAX_PERIODS = 30
PERIODS_PER_RESPONSE = 6
MAX_TEXTS = 300
MAX_TEXTS_PER_USER = 100
MAX_SHARD_COUNTERS = 1_000
MAX_TRACKED_KEYS = 512
KEYS_REPORTED = 20
KEY_BYTES = 200
MAX_SAMPLED_LOCKS = 8


class StatementStatistics:
    """`current` maps each transaction to the statements that it runs now, so that lock waits find their text."""

    def __init__(self, node: int, boot: int, table_of: TableOf) -> None:
        self.current: dict[bytes, list[BoundStatement]] = {}
        self._node = node
        self._period_id = boot << 32
        self._table_of = table_of
        self._closed: deque[tuple[int, StatisticsPeriod]] = deque(maxlen=MAX_PERIODS)
        self._statements: dict[str, StatementCounts] = {}
        self._texts_of_user: Counter[int] = Counter()
        self._shards: dict[tuple[int, int], list[int]] = {}
        self._keys: dict[Resource, int] = {}

    def record_run(self, bounds: list[BoundStatement], user: int, seconds: float, is_failed: bool) -> None:
        """Counts the statements of a finished request, except those on system tables."""
        for bound in bounds:
            if bound.reserved_table.startswith(SYSTEM_PREFIX):
                continue
            counts = self._counts(bound.text, user)
            counts.calls += 1
            if bound.outline and counts.text != OTHER_STATEMENTS:
                counts.plan = bound.outline
            counts.rows += 0 if is_failed else bound.row_count
            counts.total_s += max(seconds, 0.0) / len(bounds)
            if seconds > counts.longest_s:
                counts.longest_s = seconds
            if bound.gathered is None:
                self.record_access(bound.fragments.items())

    def record_abort(self, bounds: list[BoundStatement], user: int) -> None:
        for bound in bounds:
            self._counts(bound.text, user).aborts += 1

    def record_wait(self, wait: LockWaited) -> None:
        bounds = self.current.get(wait.txn, [])
        if 0 <= wait.statement < len(bounds):
            self._counts(bounds[wait.statement].text, ids.owner_of(wait.txn)).lock_wait_s += wait.waited_ms / 1_000

    def tick(self, now: int) -> None:
        if now % PERIOD_TICKS == 0 and self._statements:
            self._period_id += 1
            statements = list(self._statements.values())
            period = StatisticsPeriod(self._node, self._period_id, statements, self._loads(), self._hot_keys())
            self._closed.append((now, period))
            self._statements = {}
            self._shards = {}
            self._keys = {}
            self._texts_of_user.clear()

    def periods(self, after: int, now: int) -> list[StatisticsPeriod]:
        """Returns the oldest closed periods whose number is above `after`."""
        after = 0 if after > self._period_id else after  # the caller knew an earlier cluster
        found = [replace(each, age_ms=(now - end) * TICK_MS) for end, each in self._closed if each.number > after]
        return found[:PERIODS_PER_RESPONSE]

    def _counts(self, text: str, user: int) -> StatementCounts:
        counts = self._statements.get(text)
        if counts is None:
            self._texts_of_user[user] += 1
            if len(self._statements) >= MAX_TEXTS or (user and self._texts_of_user[user] > MAX_TEXTS_PER_USER):
                text = OTHER_STATEMENTS
            counts = self._statements.setdefault(text, StatementCounts(text))
        return counts

    def record_access(self, fragments: Iterable[tuple[int, Fragment]]) -> None:
        """Counts one statement for the table and the keys of each fragment, on the shard with that number."""
        for shard, fragment in fragments:
            if not shard or not fragment.tables:
                continue
            place = (fragment.tables[0][0], shard)
            if place in self._shards or len(self._shards) < MAX_SHARD_COUNTERS:
                self._shards.setdefault(place, [0, 0])[fragment.writes] += 1
            for lock in fragment.locks[:MAX_SAMPLED_LOCKS]:
                if 0 < len(lock.key) <= KEY_BYTES and lock.mode[0] != "I":
                    self._count_key((lock.table, lock.key))

    def _count_key(self, key: Resource) -> None:
        """Finds frequent keys in bounded memory (Misra and Gries, 1982). A count is low by at most 1/512 of all."""
        self._keys[key] = self._keys.get(key, 0) + 1
        if len(self._keys) > MAX_TRACKED_KEYS:
            self._keys = {each: count - 1 for each, count in self._keys.items() if count > 1}

    def _listed_table(self, id: int) -> TableDef | None:
        table = self._table_of(id)
        return None if table is None or table.name.startswith(SYSTEM_PREFIX) else table

    def _loads(self) -> list[ShardCounts]:
        tables = [(self._listed_table(table), shard, counts) for (table, shard), counts in self._shards.items()]
        return [ShardCounts(table.name, f"s{shard}", *counts) for table, shard, counts in tables if table is not None]

    def _hot_keys(self) -> list[KeyCounts]:
        found = []
        for (table_id, key), calls in Counter(self._keys).most_common(KEYS_REPORTED):
            table = self._listed_table(table_id)
            if table is not None and calls > 1:
                found.append(KeyCounts(table.name, ", ".join(map(str, key_values(table, key))), calls))
        return found
