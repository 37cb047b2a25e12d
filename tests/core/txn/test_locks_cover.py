"""A statement locks everything that its rows, images or error depend on, whichever query plan SQLite uses.

The simulator generates the tables and statements (tests/sim/schemas.py). For each statement, every possible row is
inserted, deleted and updated in turn. Whenever that changes the answer, the locks of the statement and of the writer
must conflict, in either order.
"""

from __future__ import annotations

import random
from itertools import product
from typing import NamedTuple

import pytest

from nodes.core.locks import CONFLICT, JOIN, MODES, Node
from nodes.core.txn import evaluated
from nodes.core.txn.evaluated import bounded, image_locks
from nodes.core.txn.messages import SnapshotRead, SnapshotRefused, SnapshotRows
from nodes.errors import StoreError
from nodes.sql import binding
from nodes.sql.schema import Fragment, Image
from tests.core.txn.scene import GATEWAY_NODE, new_id
from tests.core.txn.sql_shard import SqlShard
from tests.sim.schemas import Author, Table, draw_table
from tests.storage.bank import apply

TABLES = 100
FIRST, SECOND = new_id(5), new_id(9)
Held = dict[Node, int]

# These statements divide by a column, and their keys exclude the row (1, 1), in which that column is 0.
BY_B = "CREATE TABLE pairs (a INT, b INT, d INT, PRIMARY KEY (a, b)) SHARD BY (b)"
PAIRS = "INSERT INTO pairs VALUES (1, 1, 0), (2, 1, 5), (3, 1, 5)"
DIVIDES = "SELECT * FROM pairs WHERE 2 / d > 0 AND "
ELSEWHERE = {
    "a NULL of the shard key": DIVIDES + "b IN (NULL, NULL)",
    "a NULL behind a prefix": DIVIDES + "a = 1 AND b IN (NULL, NULL)",
    "two lists": DIVIDES + "a IN (1, 2) AND a IN (2, 3)",
    "two lists, the longer one last": DIVIDES + "a IN (2, 3) AND a IN (1, 2, 3)",
    "two values": DIVIDES + "a = 1 AND a = 2",
    "three values, one not distinct": DIVIDES + "1 = a AND a IS NOT DISTINCT FROM 1 AND a = 2",
    "two keys": DIVIDES + "a = 1 AND b = 1 AND b = 2",
    "one that fails in an OR": DIVIDES + "a = 2 AND b IN (1, 2) AND (a = 1 OR 2 / d > 0)",
    "a sum of two lists": DIVIDES.replace("*", "sum(d)") + "a IN (1, 2) AND a IN (2, 3)",
    "a sum and a NULL": DIVIDES.replace("*", "sum(d)") + "a = 1 AND b IN (NULL, NULL)",
    "an update": "UPDATE pairs SET d = 3 WHERE a = 1 AND d % d = 0 AND a = 2",
    "a delete": "DELETE FROM pairs WHERE d::text LIKE '%' AND 2 / d >= 0 AND a = 2 AND a IN (1, 2, 3)",
}


class Answer(NamedTuple):
    """Holds a statement's result with locks and as a snapshot, for one state of the table. `held` are all its locks.
    `planned` are those taken before the evaluation, and a snapshot uses only these to decide whether to wait."""

    result: str
    snapshot: str
    held: Held
    planned: Held


class Drawn:
    """Holds a random table with some rows on one shard, and a generator of statements for it."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.table: Table = draw_table(rng, "drawn", 1)
        self.author = Author(rng, [self.table])
        (rows,) = self.author.rows()
        self.rows = rows.sql
        self.shard = SqlShard(self.table.sql, self.rows)
        self.engine = self.shard.engine
        self.ts = 10

    def statement(self, part: str) -> str:
        """Returns a random statement that contains `part`."""
        while True:
            found = [each.sql for several in self.author.transactions(2) for each in several if part in each.sql]
            if found:
                return self.rng.choice(found)

    def answer(self, sql: str) -> Answer:
        fragment = self.shard.fragment(sql)
        found = self.engine.evaluate([fragment])
        result = repr(found.error or (found.rows, [(image.old_key, image.row) for image in found.images]))
        planned = dict(bounded({}, joined(fragment)))
        return Answer(result, self._snapshot(fragment), self.locked(planned, found.images), planned)

    def _snapshot(self, fragment: Fragment) -> str:
        if fragment.writes:
            return ""
        try:
            return repr(self.engine.read(fragment, self.ts))
        except StoreError as error:
            return repr(error.info)

    def locked(self, planned: Held, images: list[Image]) -> Held:
        held = dict(planned)
        for node, mode in image_locks(self.engine, held, images):
            held[node] = JOIN[held.get(node, mode)][mode]
        return held

    def write(self, sql: str) -> Held:
        """Applies a write and returns its locks, or none if it changed nothing."""
        fragment = self.shard.fragment(sql)
        found = self.engine.evaluate([fragment])
        if found.error is not None or not found.images:
            return {}
        self.ts += 1
        apply(self.engine, found.images, self.ts)
        return self.locked(dict(bounded({}, joined(fragment))), found.images)

    def writes(self) -> list[str]:
        """Returns a DELETE, an INSERT and an UPDATE for every possible row, in random order."""
        name, numbers = self.table.name, self.table.numbers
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


def joined(fragment: Fragment) -> Held:
    need: Held = {}
    for lock in fragment.locks:
        node, mode = (lock.table, lock.key), MODES[lock.mode]
        need[node] = JOIN[need.get(node, mode)][mode]
    return need


def conflict(one: Held, other: Held) -> bool:
    return any(node in one and CONFLICT[one[node]][mode] for node, mode in other.items())


@pytest.mark.parametrize("nodes", [3, 1_000])
def test_every_write_that_changes_an_answer_conflicts_with_its_locks(
    monkeypatch: pytest.MonkeyPatch, nodes: int
) -> None:
    monkeypatch.setattr(binding, "MAX_KEYS", nodes)
    monkeypatch.setattr(evaluated, "MAX_LOCKS", nodes)
    rng = random.Random()
    changed = free = 0
    for number in range(TABLES):
        drawn = Drawn(rng)
        sql = drawn.statement("2 / " if number % 2 else "")
        before = drawn.answer(sql)
        for write in drawn.writes():
            written = drawn.write(write)
            after = drawn.answer(sql)
            words = f"{drawn.table.sql}: {sql}: {before.result} and {after.result} beside {write}"
            if before.result != after.result:
                assert conflict(before.held, written), words
                assert conflict(after.held, written), words
                changed += 1
            elif written and not conflict(before.held, written):
                free += 1
            if before.snapshot != after.snapshot:
                assert conflict(before.planned, written), words
            before = after
    assert changed > TABLES, "hardly any answer depends on a row"
    assert free > TABLES, "hardly any row is free"


@pytest.mark.parametrize("name", ELSEWHERE)
def test_a_row_that_is_not_locked_gives_no_error(name: str) -> None:
    sql = ELSEWHERE[name]
    shard = SqlShard(BY_B, PAIRS)
    shard.ask(SECOND, "UPDATE pairs SET d = 1 WHERE a = 1 AND b = 1")
    assert [entry.txn for entry in shard.proposals] == [SECOND]
    shard.ask(FIRST, sql)
    assert not shard.locks.is_waiting(FIRST), "the statement does not name the locked row"
    assert shard.engine.evaluate([shard.fragment(sql)]).error is None
    if sql.startswith("SELECT"):
        shard.receive(SnapshotRead(1, GATEWAY_NODE, 1 << 62, [shard.fragment(sql)], 10_000))
        while shard.host.confirms:  # the locking read's round comes first
            shard.host.answer_confirm()
        shard.host.run_jobs()
        assert shard.host.said(SnapshotRefused) == []
        assert len(shard.host.said(SnapshotRows)) == 1


@pytest.mark.parametrize("sql", [DIVIDES + "a = 1", DIVIDES + "a IN (2, 1) AND a IN (1, 3)", DIVIDES + "d = 0"])
def test_an_error_in_a_selected_row_is_reported(sql: str) -> None:
    shard = SqlShard(BY_B, PAIRS)
    error = shard.engine.evaluate([shard.fragment(sql)]).error
    assert error is not None
    assert error.sqlstate == "22012"


def test_guards_at_most_double_a_condition_and_a_statement_that_they_make_too_long_is_gathered() -> None:
    shard = SqlShard(BY_B, PAIRS)
    listed, divided = ", ".join(map(str, range(10_000, 11_000))), " AND ".join(["2 / d > 0"] * 200)
    alone = [shard.fragment(f"SELECT * FROM pairs WHERE {each}").sql for each in (f"a IN ({listed})", divided)]
    guarded = shard.fragment(f"SELECT * FROM pairs WHERE a IN ({listed}) AND {divided}").sql
    assert "CASE" in guarded
    assert len(guarded) < 2 * sum(map(len, alone))
    longer = f"SELECT * FROM pairs WHERE a IN ({', '.join(map(str, range(10_000, 20_000)))})"
    assert [(lock.key, lock.mode) for lock in shard.fragment(longer).locks] == [(b"", "S")]
    plan = shard.schema.plan(f"{longer} AND 2 / d > 0")
    assert (plan.fast, plan.gathered is None) == (None, False)
