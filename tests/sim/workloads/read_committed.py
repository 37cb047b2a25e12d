"""Runs random READ COMMITTED transactions that add children to a parent, and then search that parent's children.

Children are added and moved in pairs, and a search counts each child that it finds.

*Invariants*: a search finds whole pairs, and all that were acknowledged before it began. No count is lost. A
serializable transaction reads the same twice. No transaction ends in a deadlock, because PostgreSQL would have none.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing

from tests.sim.checks.reference_model import require
from tests.sim.scripting import SqlTransaction
from tests.sim.workloads.scripted import Failed, Script, ScriptedWorkload
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Isolation

INVARIANT = "read committed"
SEARCHES = (
    "UPDATE child SET n = n + 1 WHERE parent = {} RETURNING id",
    "UPDATE child SET n = n + 1 WHERE parent + 0 = {} RETURNING id",
    "UPDATE child SET n = n + 1 WHERE id IN (SELECT id FROM child WHERE parent = {}) RETURNING id",
)


class ReadCommittedWorkload(ScriptedWorkload):
    invariant = INVARIANT

    def __init__(self, seed: int, rounds: int, pauses: bool) -> None:
        super().__init__(seed, rounds, pauses)
        self._pairs = 0
        self._settled: list[set[int]] = [set(), set()]  # the acknowledged children of each parent that never move
        self._counted = Counter[int]()
        self._maybe_counted = Counter[int]()

    def run(self) -> None:
        cluster = self.simulation.cluster
        with closing(cluster):
            self.query("CREATE TABLE child (id INT PRIMARY KEY, parent INT, n INT)")
            self.query("CREATE INDEX ON child (parent)")
            self.query("INSERT INTO child VALUES (0, 0, 0), (1, 0, 0)")  # this pair moves
            self._run_clients()
            for id, n in self.query("SELECT id, n FROM child").results[0].rows:
                counts = self._counted[id], self._counted[id] + self._maybe_counted[id]
                require(counts[0] <= n <= counts[1], INVARIANT, f"the child {id} has {n} counts instead of {counts}")

    def _client(self) -> Script:
        for _ in range(self._rounds):
            script = self._rng.choice((self._add_and_count,) * 4 + (self._move, self._read_twice))
            driver = self._rng.choice(self.simulation.cluster.drivers())
            txn = SqlTransaction(
                self.simulation,
                driver,
                Isolation.SERIALIZABLE if script == self._read_twice else Isolation.READ_COMMITTED,
            )
            try:
                yield from script(txn, self._rng.randrange(2))
            except Failed:
                txn.send(TxnOp.ROLLBACK)

    def _add_and_count(self, txn: SqlTransaction, parent: int) -> Script:
        self._pairs += 1
        added = {2 * self._pairs, 2 * self._pairs + 1}
        for id in sorted(added):
            yield from self._rows(txn, f"INSERT INTO child VALUES ({id}, {parent}, 0)")
        expected = self._settled[parent] | added
        found = {id for (id,) in (yield from self._rows(txn, self._rng.choice(SEARCHES).format(parent)))}
        require(expected <= found, INVARIANT, f"a search has missed {expected - found}")
        require(found == {id ^ 1 for id in found}, INVARIANT, f"a search has found half a pair: {found}")
        txn.send(TxnOp.COMMIT)
        try:
            yield from self._response(txn)
        except Failed as failure:
            self._maybe_counted.update(found if failure.may_have_committed else ())
            raise
        self._counted.update(found)
        self._settled[parent] |= added

    def _move(self, txn: SqlTransaction, parent: int) -> Script:
        yield from self._rows(txn, f"UPDATE child SET parent = {parent} WHERE id IN (0, 1)")
        txn.send(TxnOp.COMMIT)
        yield from self._response(txn)

    def _read_twice(self, txn: SqlTransaction, parent: int) -> Script:
        sql = f"SELECT id, n FROM child WHERE parent = {parent} ORDER BY id"
        first = yield from self._rows(txn, sql)
        second = yield from self._rows(txn, sql)
        txn.send(TxnOp.COMMIT)
        yield from self._response(txn)
        require(first == second, INVARIANT, f"a serializable transaction has read {first} and then {second}")
