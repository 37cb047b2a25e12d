"""Runs random READ COMMITTED transactions that update a row by its key, whose trigger logs each change.

The trigger usually only writes, so the statement learns to lock its row without a snapshot. But now and then it reads
a row that another transaction has locked. That one also inserts a key, and ends only after the update.

*Invariants*: no update is lost, and each has one line in the log. The ids of a row's lines rise in the order of its
updates. No update waits for that other transaction, because it would not in PostgreSQL.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing

from tests.sim.checks.reference_model import require
from tests.sim.scripting import SqlTransaction
from tests.sim.workloads.scripted import Failed, Script, ScriptedWorkload
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Isolation

INVARIANT = "keyed triggers"
READ_EVERY = 5  # a profile needs three executions without a read
SCHEMA = (
    "CREATE TABLE stock (id INT PRIMARY KEY, units INT)",
    "CREATE TABLE rates (id INT PRIMARY KEY, rate INT)",
    "CREATE TABLE log (id SERIAL PRIMARY KEY, item INT, units INT)",
    "INSERT INTO stock VALUES (0, 0), (1, 0)",
    "INSERT INTO rates VALUES (0, 0)",
    f"""CREATE FUNCTION log_change() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.units % {READ_EVERY} = 0 THEN PERFORM FROM rates WHERE id = 0; ASSERT FOUND; END IF;
        INSERT INTO log (item, units) VALUES (NEW.id, NEW.units); RETURN NULL; END $$""",
    "CREATE TRIGGER log_change AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION log_change()",
)


class KeyedTriggerWorkload(ScriptedWorkload):
    invariant = INVARIANT

    def __init__(self, seed: int, rounds: int, pauses: bool) -> None:
        super().__init__(seed, rounds, pauses)
        self._counted = Counter[int]()
        self._maybe_counted = Counter[int]()

    def run(self) -> None:
        with closing(self.simulation.cluster):
            for sql in SCHEMA:
                self.query(sql)
            self._run_clients()
            lines = self.query("SELECT item, units FROM log ORDER BY id").results[0].rows
            for id, units in self.query("SELECT id, units FROM stock").results[0].rows:
                counts = self._counted[id], self._counted[id] + self._maybe_counted[id]
                require(counts[0] <= units <= counts[1], INVARIANT, f"the row {id} has {units} instead of {counts}")
                logged = [line[1] for line in lines if line[0] == id]
                require(logged == list(range(1, units + 1)), INVARIANT, f"the row {id} has the lines {logged}")

    def _client(self) -> Script:
        for _ in range(self._rounds):
            drivers = self.simulation.cluster.drivers()[:2]
            txn, holder = (
                SqlTransaction(self.simulation, self._rng.choice(drivers), Isolation.READ_COMMITTED) for _ in range(2)
            )
            try:
                if self._rng.random() < 0.3:  # it keeps these locks until the update has ended
                    yield from self._rows(holder, "UPDATE rates SET rate = rate + 1 WHERE id = 0")
                    yield from self._rows(holder, "INSERT INTO stock VALUES (2, 0)")
                yield from self._add_unit(txn, self._rng.choice((0, 0, 0, 1, 2)))
            except Failed:
                txn.send(TxnOp.ROLLBACK)
            holder.send(TxnOp.ROLLBACK)

    def _add_unit(self, txn: SqlTransaction, id: int) -> Script:
        rows = yield from self._rows(txn, f"UPDATE stock SET units = units + 1 WHERE id = {id} RETURNING id")
        require(bool(rows) == (id != 2), INVARIANT, f"an update of the row {id} has found {rows}")
        txn.send(TxnOp.COMMIT)
        try:
            yield from self._response(txn)
        except Failed as failure:
            self._maybe_counted[id] += len(rows) if failure.may_have_committed else 0
            raise
        self._counted[id] += len(rows)
