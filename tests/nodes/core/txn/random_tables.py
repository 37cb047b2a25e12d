"""Draws a random table, and random statements that read and write it."""

from __future__ import annotations

import random
from itertools import product
from typing import NamedTuple

from nodes.core.locks import JOIN, MODES, Resource
from nodes.core.txn.participant.lock_planning import image_locks, locks_to_acquire
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from tests.nodes.core.txn.sql_shard import SqlShard
from tests.nodes.storage.bank import apply, without_estimates
from tests.sim.workloads.random_sql import SqlGenerator, Table, draw_table
from txstore.errors import StoreError

HeldLocks = dict[Resource, int]


class StatementResult(NamedTuple):
    """Holds a statement's result with locks and as a snapshot, for one state of the table. `held` are all its locks.
    `planned` are those taken before the evaluation, and a snapshot uses only these to decide whether to wait."""

    result: str
    snapshot: str
    held: HeldLocks
    planned: HeldLocks


class RandomTable:
    """Holds a random table with some rows on one shard, and a generator of statements for it."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.table: Table = draw_table(rng, "drawn", 1)
        self.generator = SqlGenerator(rng, [self.table])
        (rows,) = self.generator.rows()
        self.rows = rows.sql
        self.shard = SqlShard(self.table.sql, self.rows)
        self.engine = self.shard.engine
        self.ts = 10

    def statement(self, part: str) -> str:
        """Returns a random statement that contains `part`."""
        while True:
            found = [each.sql for several in self.generator.transactions(2) for each in several if part in each.sql]
            if found:
                return self.rng.choice(found)

    def evaluate(self, sql: str) -> StatementResult:
        fragment = self.shard.fragment(sql)
        found = self.engine.evaluate([fragment])
        images = [(image.old_key, image.row) for image in found.images]
        result = repr(found.error or (without_estimates(found.rows), images))
        planned = dict(locks_to_acquire({}, planned_modes(fragment)))
        return StatementResult(result, self._snapshot(fragment), self.locked(planned, found.images), planned)

    def _snapshot(self, fragment: Fragment) -> str:
        if fragment.writes:
            return ""
        try:
            return repr(without_estimates([self.engine.read(fragment, self.ts)]))
        except StoreError as error:
            return repr(error.info)

    def locked(self, planned: HeldLocks, images: list[Image]) -> HeldLocks:
        held = dict(planned)
        for resource, mode in locks_to_acquire(held, image_locks(self.engine, held, images)):
            held[resource] = JOIN[held.get(resource, mode)][mode]
        return held

    def write(self, sql: str) -> HeldLocks:
        """Applies a write and returns its locks, or none if it changed nothing."""
        fragment = self.shard.fragment(sql)
        found = self.engine.evaluate([fragment])
        if found.error is not None or not found.images:
            return {}
        self.ts += 1
        apply(self.engine, found.images, self.ts)
        return self.locked(dict(locks_to_acquire({}, planned_modes(fragment))), found.images)

    def writes(self) -> list[str]:
        """Returns a DELETE, an INSERT and an UPDATE for every possible row, in random order."""
        name = self.table.name
        numbers = self.table.numbers
        found = []
        for key in product(*self.table.keys.values()):
            where = " AND ".join(f"{column} = {value}" for column, value in zip(self.table.keys, key, strict=True))
            row = [*key, *(self.rng.choice("0012") for _ in numbers)]
            found += [
                f"DELETE FROM {name} WHERE {where}",
                f"INSERT INTO {name} ({', '.join([*self.table.keys, *numbers])}) VALUES ({', '.join(row)})",
                f"UPDATE {name} SET {self.rng.choice(numbers)} = {self.rng.choice('001')} WHERE {where}",
            ]
        self.rng.shuffle(found)
        return found


def planned_modes(fragment: Fragment) -> HeldLocks:
    modes: HeldLocks = {}
    for lock in fragment.locks:
        resource = (lock.table, lock.key)
        mode = MODES[lock.mode]
        modes[resource] = JOIN[modes.get(resource, mode)][mode]
    return modes
