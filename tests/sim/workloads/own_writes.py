"""Runs random transactions that use their own writes, with savepoints, spills and splits, beside a model in SQLite.

*Invariants*: every statement and every commit has the model's result. An index has one entry for each row. The audit
trigger's sequence has no gap, except for what was rolled back.
"""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from typing import Any
from unittest.mock import patch

from nodes.core.txn.participant import spilling
from tests.sim.checks.reference_model import require
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import LockstepCluster, lockstep, roles_sql
from tests.sim.orders import Operator
from tests.sim.sql_sessions import SimServer, SimSession

INVARIANT = "own writes"
KEYS = 6
MAX_SHARDS = 7
TABLES = (
    "CREATE TABLE parent (id INT PRIMARY KEY, n INT NOT NULL)",
    "CREATE TABLE child (id INT PRIMARY KEY, parent INT REFERENCES parent DEFERRABLE INITIALLY DEFERRED,"
    " code INT UNIQUE)",
    "CREATE INDEX by_parent ON child (parent)",
    "CREATE TABLE note (parent INT REFERENCES parent)",
    "CREATE INDEX by_note ON note (parent)",
    "CREATE TABLE pair (a INT, b INT, n INT, PRIMARY KEY (a, b))",
    "CREATE TABLE price (id INT PRIMARY KEY, n INT)",
    "INSERT INTO price VALUES (0, 0), (1, 0), (2, 0), (3, 0)",
    "INSERT INTO parent VALUES (0, 0), (1, 0), (2, 0)",
)
SCHEMA = (
    *TABLES,
    "CREATE TABLE audit (id SERIAL PRIMARY KEY, n INT)",
    "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS"
    " 'BEGIN INSERT INTO audit (n) VALUES (NEW.n); RETURN NULL; END'",
    "CREATE TRIGGER audit AFTER INSERT OR UPDATE ON price FOR EACH ROW WHEN (NEW.n > 0) EXECUTE FUNCTION audit()",
    roles_sql(),
    "GRANT ALL ON parent, child, note, pair, price, audit, audit_id_seq TO app",
)
MODEL = (
    "PRAGMA foreign_keys = ON",
    *TABLES,
    "CREATE TABLE audit (id INT, n INT)",
    "CREATE TRIGGER audit AFTER UPDATE ON price WHEN NEW.n > 0 BEGIN INSERT INTO audit VALUES (nextval(), NEW.n); END",
)
STATEMENTS = {  # with their weights
    "INSERT INTO parent VALUES ({0}, {1})": 3,
    "UPDATE parent SET n = n + 1 WHERE id = {0}": 3,
    "UPDATE parent SET n = n + 1 WHERE id IN ({keys})": 1,
    "UPDATE parent SET n = n + 1 WHERE id > {0}": 1,
    "DELETE FROM parent WHERE id IN ({keys})": 2,
    "SELECT * FROM parent WHERE id = {0}": 3,
    "SELECT * FROM parent WHERE id IN ({keys})": 2,
    "INSERT INTO child VALUES ({0}, {1}, {2})": 6,
    "UPDATE child SET parent = {1} WHERE id = {0}": 1,
    "UPDATE child SET parent = NULL WHERE parent IN ({keys}) RETURNING id": 1,
    "DELETE FROM child WHERE id IN ({keys}) RETURNING code": 3,
    "SELECT * FROM child WHERE parent IN ({keys})": 2,
    "INSERT INTO note VALUES ({0})": 3,
    "DELETE FROM note WHERE parent IN ({keys})": 2,
    "INSERT INTO pair VALUES ({0} % 2, {1}, {2})": 3,
    "UPDATE pair SET b = {2} WHERE a = 0 AND b = {1}": 2,
    "DELETE FROM pair WHERE a = 0 AND b = {1}": 1,
    "SELECT * FROM pair WHERE a = 0": 2,
    "UPDATE price SET n = {1} WHERE id = {0}": 3,
}
_SQLSTATES = {"UNIQUE": "23505", "FOREIGN": "23503"}


def run(seed: int, transactions: int) -> None:
    """Every third seed spills nearly all rows."""
    rows = 1 if seed % 3 == 2 else spilling.SPILL_ROWS
    with (
        patch.multiple(spilling, MAX_BUFFERED_ROWS=rows, SPILL_ROWS=rows),
        lockstep(*SCHEMA, shards=3) as cluster,
        closing(sqlite3.connect(":memory:", isolation_level=None)) as model,
    ):
        # A move of a leader skips values of sequences. That is allowed, but the model's values have no gaps.
        Operator(cluster).configure(is_paused=True)
        workload = _Workload(random.Random(seed), cluster, model)
        for _ in range(transactions):
            workload.transaction()
        workload.compare_tables()


class _Workload:
    def __init__(self, rng: random.Random, cluster: LockstepCluster, model: sqlite3.Connection) -> None:
        self._rng = rng
        self._cluster = cluster
        self._model = model
        self._session: SimSession = SimServer(cluster).connect()
        model.create_function("nextval", 0, iter(range(1, 10**9)).__next__)
        for sql in MODEL:
            model.execute(sql)

    def transaction(self) -> None:
        rng = self._rng
        level = rng.choice(["READ COMMITTED"] * 4 + ["REPEATABLE READ", "SERIALIZABLE"])
        self._session.server.send(self._session.server.heartbeat)
        self._session.run(f"BEGIN ISOLATION LEVEL {level}")
        self._model.execute("BEGIN")
        savepoints = 0
        first_saved = rng.randint(0, 8)  # only the statements before a savepoint may take the short path
        for number in range(rng.randint(1, 12)):
            if number == first_saved or (savepoints and rng.random() < 0.5):
                self._compare(f"SAVEPOINT s{savepoints}")
                savepoints += 1
            (sql,) = rng.choices(list(STATEMENTS), list(STATEMENTS.values()))
            keys = ", ".join(map(str, rng.choices(range(KEYS), k=rng.randint(1, 4))))
            has_failed = not self._compare(sql.format(*rng.choices(range(KEYS), k=3), keys=keys))
            if has_failed and not savepoints:
                self._compare("ROLLBACK")
                return
            if has_failed or (savepoints and rng.random() < 0.1):
                savepoints = rng.choice([savepoints, savepoints, rng.randint(1, savepoints)])
                self._compare(f"ROLLBACK TO s{savepoints - 1}")
            if rng.random() < 0.03:
                split_unused_shard(self._session)
        if not self._compare("COMMIT"):
            self._model.execute("ROLLBACK")

    def _compare(self, sql: str) -> bool:
        """Returns whether the statement has succeeded."""
        *rows, tag = self._session.run(sql)
        try:
            cursor = self._model.execute(sql)
            expected = [[None if value is None else str(value) for value in row] for row in cursor]
        except sqlite3.IntegrityError as error:
            require(tag == _SQLSTATES[str(error).split()[0]], INVARIANT, f"{sql} gives {tag} instead of: {error}")
            return False
        is_same = tag.startswith(sql.split()[0]) and (cursor.rowcount < 0 or tag.endswith(f" {cursor.rowcount}"))
        is_same = is_same and sorted(rows, key=repr) == sorted(expected, key=repr)
        require(is_same, INVARIANT, f"{sql} gives {rows}, {tag} instead of {expected}, {cursor.rowcount}")
        return True

    def compare_tables(self) -> None:
        for table in ("parent", "child", "note", "pair", "price", "audit"):
            self._compare(f"SELECT * FROM {table}")
        self._cluster.run(SECOND)
        shards = self._session.server.driver.shards.names
        # The stores also have the versions of rolled-back spills, until these are purged.
        self._cluster.run_until(
            lambda: not any(self._cluster.leader_of(name).machine.state.discarded for name in shards)
        )
        for table, index in (("child", "by_parent"), ("note", "by_note")):
            counts = [self._stored_rows(name) for name in (table, index)]
            require(counts[0] == counts[1], INVARIANT, f"{table} and its index have {counts} rows")

    def _stored_rows(self, name: str) -> int:
        count = 0
        for shard in self._session.server.driver.shards.names:
            replica: Any = self._cluster.leader_of(shard)
            replica.flush()
            entry = replica.store.table_named(name)
            if replica.store._tables.is_materialized(entry.id):
                count += replica.store._main.read(f"SELECT count(*) FROM {entry.physical}")[0][0]
        return count


def split_unused_shard(session: SimSession) -> None:
    """A shard on which a transaction is open would wait for its end."""
    driver = session.server.driver
    used = {shard for txn in driver.gateway.interactive.open.values() for shard in txn.session.shards}
    unused = [shard for shard in driver.shards.names if shard not in used]
    if unused and len(driver.shards.names) < MAX_SHARDS:
        leader: Any = session.server.cluster.leader_of(unused[0])
        while leader.machine.leadership.sequences.reservations:  # a split would skip these values, like a new leader
            session.server.cluster.run(SECOND)
            session.server.send(session.server.heartbeat)
        session.server.cluster.split(unused[0])
        session.server.send(session.server.heartbeat)
