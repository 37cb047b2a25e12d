"""Runs random READ COMMITTED transactions that add children to a parent, and then search that parent's children.

Children are added and moved in pairs, and a search counts each child that it finds.

*Invariants*: a search finds whole pairs, and all that were acknowledged before it began. No count is lost. A
serializable transaction reads the same twice. No transaction ends in a deadlock, because PostgreSQL would have none.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Generator
from contextlib import closing
from typing import Any

from tests.sim.checks.reference_model import require
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import SqlClient, SqlTransaction
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import as_received
from txstore.errors import DID_NOT_HAPPEN, StoreError
from txstore.protocol.messages import COMMIT, ROLLBACK

INVARIANT = "read committed"
CLIENTS = 4
SEARCHES = (
    "UPDATE child SET n = n + 1 WHERE parent = {} RETURNING id",
    "UPDATE child SET n = n + 1 WHERE parent + 0 = {} RETURNING id",
    "UPDATE child SET n = n + 1 WHERE id IN (SELECT id FROM child WHERE parent = {}) RETURNING id",
)

Script = Generator[None, None, Any]  # it yields whenever it waits


class _Failed(Exception):
    """The transaction has ended with an error. It `may_have_committed` if that left its outcome unknown."""

    def __init__(self, error: StoreError) -> None:
        self.may_have_committed = error.info.outcome != DID_NOT_HAPPEN


class ReadCommittedWorkload(SqlClient):
    """Each client runs `rounds` transactions. With `pauses`, nodes stop for long enough to lose their leaderships."""

    def __init__(self, seed: int, rounds: int, pauses: bool) -> None:
        super().__init__(Simulation(seed, "calm"))
        self._rng, self._rounds, self._pauses = random.Random(seed), rounds, pauses
        self._pairs = 0
        self._settled: list[set[int]] = [set(), set()]  # the acknowledged children of each parent that never move
        self._counted, self._maybe_counted = Counter[int](), Counter[int]()

    def run(self) -> None:
        cluster = self.simulation.cluster
        with closing(cluster):
            self.query("CREATE TABLE child (id INT PRIMARY KEY, parent INT, n INT)")
            self.query("CREATE INDEX ON child (parent)")
            self.query("INSERT INTO child VALUES (0, 0, 0), (1, 0, 0)")  # this pair moves
            clients = [self._client() for _ in range(CLIENTS)]
            while clients := [each for each in clients if next(each, True) is None]:
                if self._pauses and self._rng.random() < 0.001:
                    cluster.pause(self._rng.choice(list(cluster.nodes)), self._rng.randint(0, 2 * SECOND))
                cluster.run(MS)
            cluster.run(10 * SECOND if self._pauses else 0)
            for id, n in self.query("SELECT id, n FROM child").results[0].rows:
                counts = self._counted[id], self._counted[id] + self._maybe_counted[id]
                require(counts[0] <= n <= counts[1], INVARIANT, f"the child {id} has {n} counts instead of {counts}")

    def _client(self) -> Script:
        for _ in range(self._rounds):
            script = self._rng.choice((self._add_and_count,) * 4 + (self._move, self._read_twice))
            driver = self._rng.choice(self.simulation.cluster.drivers())
            txn = SqlTransaction(self.simulation, driver, is_read_committed=script != self._read_twice)
            try:
                yield from script(txn, self._rng.randrange(2))
            except _Failed:
                txn.send(ROLLBACK)

    def _add_and_count(self, txn: SqlTransaction, parent: int) -> Script:
        self._pairs += 1
        added = {2 * self._pairs, 2 * self._pairs + 1}
        for id in sorted(added):
            yield from self._rows(txn, f"INSERT INTO child VALUES ({id}, {parent}, 0)")
        expected = self._settled[parent] | added
        found = {id for (id,) in (yield from self._rows(txn, self._rng.choice(SEARCHES).format(parent)))}
        require(expected <= found, INVARIANT, f"a search has missed {expected - found}")
        require(found == {id ^ 1 for id in found}, INVARIANT, f"a search has found half a pair: {found}")
        txn.send(COMMIT)
        try:
            yield from self._response(txn)
        except _Failed as failure:
            self._maybe_counted.update(found if failure.may_have_committed else ())
            raise
        self._counted.update(found)
        self._settled[parent] |= added

    def _move(self, txn: SqlTransaction, parent: int) -> Script:
        yield from self._rows(txn, f"UPDATE child SET parent = {parent} WHERE id IN (0, 1)")
        txn.send(COMMIT)
        yield from self._response(txn)

    def _read_twice(self, txn: SqlTransaction, parent: int) -> Script:
        sql = f"SELECT id, n FROM child WHERE parent = {parent} ORDER BY id"
        first, second = (yield from self._rows(txn, sql)), (yield from self._rows(txn, sql))
        txn.send(COMMIT)
        yield from self._response(txn)
        require(first == second, INVARIANT, f"a serializable transaction has read {first} and then {second}")

    def _rows(self, txn: SqlTransaction, sql: str) -> Script:
        for _ in range(self._rng.randrange(10)):
            yield
        txn.start(sql)
        return as_received((yield from self._response(txn)))[0].rows

    def _response(self, txn: SqlTransaction) -> Script:
        while not txn.responses:
            yield
        response = txn.responses.pop()
        if isinstance(response, StoreError):
            require(self._pauses and response.info.sqlstate != "40P01", INVARIANT, f"it failed with {response!r}")
            raise _Failed(response)
        return response
