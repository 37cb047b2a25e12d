"""A bulk write blocks only its own rows, and its rollback frees them at once.

The limits are tiny, so a few dozen rows on a shard spill, and so do their locks.
See docs/architecture/transactions.md#large-transactions.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core import locks
from nodes.core.txn.participant import purging, spilling
from nodes.core.txn.participant.purging import Purger
from nodes.core.txn.participant.state_machine import Shard
from nodes.gateway.execution import gathering
from nodes.sql.gather import read_fragments
from tests.sim.env.timeline import SECOND
from tests.sim.family import Family
from tests.sim.scripting import SqlTransaction, until
from tests.support.tiers import long
from txstore.errors import ConstraintViolation, StoreError
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Isolation

pytestmark = pytest.mark.slow

MAX_LOCKS = 8
ROWS = 200
PURGER_TICK = Purger.tick
CONTENTS = "SELECT id, code, n FROM big ORDER BY id"
BACKFILL = "UPDATE big SET n = n + 1, code = -code WHERE id <= 150"


class Bulk(Family):
    """Has the table `big`, in which id, code and n are equal."""

    def __init__(self) -> None:
        super().__init__()
        self.rows("CREATE TABLE big (id INT PRIMARY KEY, code INT UNIQUE, n INT, parent INT REFERENCES t)")
        self.rows("CREATE INDEX ON big (n)")
        self.rows(f"INSERT INTO big SELECT g, g, g, 3 FROM generate_series(1, {ROWS}) g")

    def leaders(self) -> list[Any]:
        machines = [group.machine for driver in self.simulation.cluster.drivers() for group in driver.groups.values()]
        return [machine for machine in machines if isinstance(machine, Shard) and machine.leadership is not None]

    def discarded(self) -> int:
        return sum(sum(leader.state.engine.discarded().values()) for leader in self.leaders())

    def purge(self) -> None:
        with patch.object(Purger, "tick", PURGER_TICK):
            until(self.simulation, lambda: not self.discarded())

    def locks_in_memory(self) -> int:
        return max(leader.leadership.participant.locks.count_locked() for leader in self.leaders())

    def has_done(self, sql: str) -> SqlTransaction:
        """Returns a transaction that has run the statement, and has spilled all that it can."""
        (txn,) = self.transactions(1)
        txn.rows(sql)
        txn.rows("SELECT count(*) FROM big")
        return txn

    def tries(self, sql: str) -> Any:
        """Runs a statement in a transaction of its own. Returns its rows, or the sqlstate if it fails or waits."""
        other = self.transactions(2)[1]
        other.start(sql, lock_timeout_ms=200)
        if isinstance(response := other.response(), StoreError):
            other.call(TxnOp.ROLLBACK)
            return response.info.sqlstate
        other.responses.append(response)
        rows = other.result()
        other.commit()
        return rows


@contextmanager
def bulk(purges: bool = False) -> Iterator[Bulk]:
    """Unless it `purges`, discarded rows stay until a statement writes their keys."""
    stage = Bulk()
    with (
        closing(stage.simulation.cluster),
        patch.multiple(spilling, MAX_BUFFERED_ROWS=8, SPILL_ROWS=4),
        patch.object(locks, "MAX_LOCKS", MAX_LOCKS),
        patch.object(gathering, "PAGE_ROWS", 10),
        patch.object(read_fragments, "MAX_LOCKED_KEYS", 30),
        patch.object(purging, "PAUSE_FACTOR", 0),
        patch.object(Purger, "tick", PURGER_TICK if purges else lambda self: None),
    ):
        yield stage


@pytest.mark.parametrize(
    ("sql", "contested"),
    [
        (BACKFILL, "INSERT INTO big VALUES (900, -7)"),
        ("DELETE FROM big WHERE id <= 150", "INSERT INTO big VALUES (7)"),
        ("INSERT INTO big SELECT g, g, 7, 3 FROM generate_series(301, 450) g", "DELETE FROM t WHERE id = 3"),
        ("SELECT id FROM big WHERE id <= 150 FOR UPDATE", "SELECT FROM big WHERE id = 7 FOR SHARE"),
    ],
)
def test_a_bulk_statement_blocks_only_its_own_rows(sql: str, contested: str) -> None:
    with bulk() as stage:
        txn = stage.has_done(sql)
        txn.rows("SELECT FROM big WHERE id <= 12 FOR KEY SHARE")  # a shard spills locks before its next step
        assert stage.locks_in_memory() <= 3 * MAX_LOCKS
        assert stage.tries("INSERT INTO big VALUES (1000, 1000, 7, 3) RETURNING id") == [[1000]]
        assert stage.tries("UPDATE big SET n = 7, code = 999 WHERE n = 190 RETURNING id") == [[190]]
        assert stage.tries("DELETE FROM big WHERE id = 191 RETURNING n") == [[191]]
        assert stage.tries("SELECT count(*) FROM big WHERE id <= 150 AND n = id AND code = id") == [[150]]
        assert stage.tries(contested) == "55P03"
        assert txn.rows("SELECT id FROM big WHERE code >= 999 ORDER BY 1") == [[190], [1000]]
        txn.commit()
        assert stage.rows("SELECT id FROM big WHERE n = 7 AND id BETWEEN 151 AND 200") == [[190]]


def test_skip_locked_passes_the_spilled_rows_and_never_returns_a_discarded_version() -> None:
    take = "SELECT id, n FROM big ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
    with bulk() as stage:
        txn = stage.has_done(BACKFILL)
        assert stage.tries(take) == [[151, 151]]
        txn.call(TxnOp.ROLLBACK)
        until(stage.simulation, lambda: not stage.locks_in_memory())
        assert stage.tries(take) == [[1, 1]]


def test_a_serializable_search_waits_for_spilled_rows() -> None:
    with bulk() as stage:
        txn = stage.has_done("DELETE FROM big WHERE id <= 150")
        reader = stage.transactions(2, Isolation.SERIALIZABLE)[1]
        reader.blocked("SELECT n FROM big WHERE id = 7")
        txn.commit()
        assert reader.result() == []


@pytest.mark.parametrize("to_savepoint", [False, True])
def test_a_rollback_frees_its_rows_before_they_are_purged(to_savepoint: bool) -> None:
    with bulk() as stage:
        before = stage.rows(CONTENTS)
        (txn,) = stage.transactions(1)
        txn.call(TxnOp.SAVEPOINT)
        txn.rows(BACKFILL)
        txn.rows("DELETE FROM big WHERE id > 150")
        if to_savepoint:
            txn.call(TxnOp.ROLLBACK_TO)
        else:
            txn.call(TxnOp.ROLLBACK)
        assert stage.tries("UPDATE big SET n = n + 1000 WHERE id = 7 RETURNING code, n") == [[7, 1007]]
        assert stage.tries("INSERT INTO big VALUES (900, -8, 900) RETURNING id") == [[900]]
        assert stage.tries("INSERT INTO big VALUES (901, 9)") == "23505"
        assert stage.tries("INSERT INTO big VALUES (160)") == "23505"
        before[6][2] = 1007
        reader = stage.transactions(2, Isolation.SERIALIZABLE)[1]
        assert reader.rows(CONTENTS) == stage.rows(CONTENTS) == [*before, [900, -8, 900]]
        assert stage.discarded() > 20


def test_a_rolled_back_migration_frees_its_table_before_its_rows_are_purged() -> None:
    with bulk() as stage:
        txn = stage.has_done("ALTER TABLE big ADD filled INT")
        txn.rows("UPDATE big SET filled = 5")
        txn.call(TxnOp.ROLLBACK)
        assert stage.tries("UPDATE big SET n = 0 WHERE id = 7 RETURNING *") == [[7, 7, 0, 3]]
        txn = stage.has_done("ALTER TABLE big ADD undone INT DEFAULT 6")
        txn.rows("UPDATE big SET n = 0 WHERE id = 8")  # this purges a row while the column exists
        txn.call(TxnOp.ROLLBACK)
        stage.rows("ALTER TABLE big ADD fresh INT")
        assert stage.discarded() > 20
        assert stage.rows("SELECT count(*), count(fresh), sum(id - n) FROM big") == [[ROWS, 0, 7]]


def test_schema_changes_judge_the_rows_that_a_purge_will_restore_and_do_not_wait_for_it() -> None:
    with bulk() as stage:
        before = stage.rows(CONTENTS)
        stage.has_done("UPDATE big SET n = n + 1000, code = NULL").call(TxnOp.ROLLBACK)
        assert isinstance(stage.query("ALTER TABLE big ADD CHECK (n > 100)"), ConstraintViolation)
        stage.rows("ALTER TABLE big ADD CHECK (n < 1000), ALTER code SET NOT NULL, ADD CHECK (n > 100) NOT VALID")
        assert stage.rows("UPDATE big SET n = 101 WHERE id = 7 RETURNING code") == [[7]]
        assert stage.discarded() > 20
        stage.purge()
        before[6][2] = 101
        assert stage.rows(CONTENTS) == before


@pytest.mark.parametrize("sql", ["DROP TABLE big", "TRUNCATE big"])
def test_a_table_is_dropped_or_emptied_before_its_purge(sql: str) -> None:
    with bulk() as stage:
        stage.has_done("DELETE FROM big").call(TxnOp.ROLLBACK)
        stage.rows(sql)
        assert stage.discarded() > 20
        stage.purge()
        stage.rows("CREATE TABLE IF NOT EXISTS big ()")
        assert stage.rows("SELECT count(*) FROM big") == [[0]]


def test_a_table_is_emptied_while_only_its_indexes_wait_for_their_purge() -> None:
    with bulk() as stage:
        before = stage.rows(CONTENTS)
        stage.has_done(BACKFILL).call(TxnOp.ROLLBACK)
        until(stage.simulation, lambda: not stage.locks_in_memory())
        spared = stage.leaders()[-1]  # the other shards delete all their rows, and must take that back
        table = spared.state.engine.table_named("big").id

        def is_purged() -> bool:
            left = [
                (leader, id)
                for leader in stage.leaders()
                for id in leader.state.discarded
                if id == table or leader is not spared
            ]
            for leader, id in left:
                leader.leadership.participant.spiller.purger.purge(id)
            return not left

        until(stage.simulation, is_purged)
        assert stage.discarded()
        stage.has_done("TRUNCATE big").call(TxnOp.ROLLBACK)
        assert stage.rows(CONTENTS) == before
        assert stage.tries("TRUNCATE big") == []
        assert stage.rows("INSERT INTO big VALUES (1, 7, 7) RETURNING id") == [[1]]
        assert stage.rows(CONTENTS) == [[1, 7, 7]]


def test_a_serializable_write_searches_a_table_before_its_purge() -> None:
    with bulk() as stage:
        stage.rows("CREATE TABLE plain (id INT PRIMARY KEY, n INT)")
        stage.rows("INSERT INTO plain SELECT id, n FROM big")
        txn = stage.has_done("UPDATE plain SET n = n + 1")
        txn.rows("SELECT count(*) FROM plain")
        txn.call(TxnOp.ROLLBACK)
        until(stage.simulation, stage.discarded)
        (txn,) = stage.transactions(1, Isolation.SERIALIZABLE)
        assert txn.rows("UPDATE plain SET n = 0 WHERE n = 7 RETURNING id") == [[7]]
        txn.commit()
        assert stage.rows("DELETE FROM plain WHERE n = 9 RETURNING id") == [[9]]
        assert stage.discarded() > 20
        stage.purge()
        assert stage.rows("SELECT count(*), sum(id - n) FROM plain") == [[ROWS - 1, 7]]


def test_an_index_on_a_function_is_written_before_its_purge() -> None:
    with bulk() as stage:
        stage.rows("CREATE FUNCTION twice(n INT) RETURNS INT IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 2 * n; END'")
        stage.rows("CREATE UNIQUE INDEX ON big (twice(n))")
        stage.has_done("UPDATE big SET n = -n").call(TxnOp.ROLLBACK)
        assert stage.tries("UPDATE big SET n = 1000 WHERE id = 7 RETURNING code") == [[7]]
        assert stage.tries("DELETE FROM big WHERE id = 8 RETURNING n") == [[8]]
        assert stage.discarded() > 20
        stage.purge()
        for id, (n, outcome) in enumerate([(7, []), (8, []), (-7, []), (9, "23505"), (1000, "23505")], 900):
            assert stage.tries(f"INSERT INTO big (id, n) VALUES ({id}, {n})") == outcome


def test_a_large_new_table_is_purged_before_a_rollback_drops_it() -> None:
    with bulk() as stage, patch.object(spilling, "MAX_DROPPED_SPILLS", 2):
        stage.has_done("CREATE TABLE copy AS TABLE big").call(TxnOp.ROLLBACK)
        until(stage.simulation, lambda: not stage.locks_in_memory())
        assert 0 < stage.discarded() <= 2 * len(stage.leaders())
        stage.rows("CREATE TABLE copy (id INT)")


def test_a_backfill_takes_a_changed_row_as_it_is_now_without_starting_over() -> None:
    with bulk() as stage:
        txn, other = stage.transactions(2)
        other.rows("UPDATE big SET n = 5000 WHERE id = 200")
        txn.start("UPDATE big SET n = n + 1")
        until(stage.simulation, lambda: any(each.leadership.participant.is_awaited for each in stage.leaders()))
        other.rows("INSERT INTO big VALUES (1000, 1000, 0)")
        other.commit()
        txn.result()
        txn.commit()
        assert stage.rows("SELECT n FROM big WHERE id >= 199 ORDER BY id") == [[200], [5001], [0]]


def test_an_insert_in_pages_copies_one_snapshot_and_locks_no_row_of_its_source() -> None:
    with bulk() as stage:
        stage.rows("CREATE TABLE copy (id INT PRIMARY KEY, n INT)")
        stage.rows("INSERT INTO copy VALUES (199, 0)")
        txn, other = stage.transactions(2)
        other.rows("DELETE FROM copy WHERE id = 199")
        txn.start("INSERT INTO copy SELECT id, n FROM big")
        until(stage.simulation, lambda: any(each.leadership.participant.is_awaited for each in stage.leaders()))
        other.rows("UPDATE big SET n = 200 - n WHERE id IN (1, 199)")  # the sum stays the same
        other.commit()
        txn.result()
        assert txn.rows("SELECT sum(n) FROM copy") == stage.rows("SELECT sum(n) FROM big")
        assert stage.tries("UPDATE big SET n = 0 WHERE id = 199 RETURNING id") == [[199]]


def test_the_purge_goes_on_after_all_nodes_have_crashed() -> None:
    with bulk(purges=True) as stage:
        before = stage.rows(CONTENTS)
        stage.has_done(BACKFILL).call(TxnOp.ROLLBACK)
        until(stage.simulation, stage.discarded)
        cluster = stage.simulation.cluster
        for number in cluster.nodes:
            cluster.crash(number)
        for number in cluster.nodes:
            cluster.start(number)
        cluster.run(3 * SECOND)
        until(stage.simulation, lambda: not stage.discarded())
        assert stage.rows(CONTENTS) == before


@pytest.mark.parametrize("seed", [0, *map(long, range(1, 12))])
def test_two_bulk_writers_with_savepoints_share_a_table(seed: int) -> None:
    """Each writes its own half. A model in memory says what it, the other one and a snapshot must see."""
    rng = random.Random(seed)
    with bulk(purges=seed % 2 == 1) as stage:
        committed = {id: id for id in range(1, ROWS + 1)}
        txns = stage.transactions(2)
        changes: list[dict[int, int | None]] = [{}, {}]
        saved: list[dict[int, int | None] | None] = [None, None]
        for _ in range(25):
            side = rng.randrange(2)
            seen = {id: n for id, n in (committed | changes[side]).items() if n is not None}
            first = rng.randint(1, ROWS - 120)
            own = [id for id in range(first, first + 120) if id % 2 == side]
            where = f"id % 2 = {side} AND id BETWEEN {first} AND {first + 119}"
            action = rng.choice(("update", "update", "delete", "insert", "save", "back", "commit", "rollback"))
            if action == "update":
                txns[side].rows(f"UPDATE big SET n = n + 1000 WHERE {where}")
                changes[side] |= {id: seen[id] + 1000 for id in own if id in seen}
            elif action == "delete":
                txns[side].rows(f"DELETE FROM big WHERE {where}")
                changes[side] |= dict.fromkeys(own)
            elif action == "insert":
                rows = f"SELECT id, id, 0 FROM generate_series(1, {ROWS}) id WHERE {where}"
                txns[side].rows(f"INSERT INTO big {rows} ON CONFLICT DO NOTHING")
                changes[side] |= {id: 0 for id in own if id not in seen}
            elif action == "save":
                txns[side].call(TxnOp.SAVEPOINT)
                saved[side] = dict(changes[side])
            elif action == "back" and (earlier := saved[side]) is not None:
                txns[side].call(TxnOp.ROLLBACK_TO)
                changes[side] = dict(earlier)
            elif action != "back":
                txns[side].call(TxnOp.COMMIT if action == "commit" else TxnOp.ROLLBACK)
                committed = seen if action == "commit" else committed
                txns[side] = stage.transactions(2)[side]
                changes[side] = {}
                saved[side] = None
            expected = {id: n for id, n in (committed | changes[side]).items() if n is not None}
            assert dict(txns[side].rows("SELECT id, n FROM big")) == expected
            assert dict(stage.rows("SELECT id, n FROM big WHERE n >= 0")) == committed
