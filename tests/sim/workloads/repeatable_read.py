"""Runs random REPEATABLE READ transfers, which write balances that they have computed from earlier reads.

*Invariants*: each read of a transaction shows its first snapshot with its own writes. Every snapshot has all the money,
which a lost update would change.
"""

from __future__ import annotations

from contextlib import closing

from tests.sim.checks.reference_model import require
from tests.sim.scripting import SqlTransaction
from tests.sim.workloads.scripted import Failed, Script, ScriptedWorkload
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Isolation

ACCOUNTS = 8
READS = (
    "SELECT id, balance FROM account",
    f"SELECT id, balance FROM account WHERE code IN {tuple(range(ACCOUNTS))}",
    "SELECT a.id, b.balance FROM account a JOIN account b USING (code)",
)
WRITES = (
    "UPDATE account SET balance = {balance} WHERE id = {id}",
    "UPDATE account SET balance = {balance} WHERE code = {id}",
    "UPDATE account SET balance = {balance} WHERE id + 0 = {id}",
    "INSERT INTO account VALUES ({id}, {id}) ON CONFLICT (id) DO UPDATE SET balance = {balance}",
    "DO $$ BEGIN DELETE FROM account WHERE id = {id}; INSERT INTO account VALUES ({id}, {id}, {balance}); END $$",
)


class RepeatableReadWorkload(ScriptedWorkload):
    invariant = "repeatable read"
    expected_errors = ("40001",)
    _commits = 0

    def run(self) -> None:
        with closing(self.simulation.cluster):
            self.query("CREATE TABLE account (id INT PRIMARY KEY, code INT UNIQUE, balance INT)")
            self.query(f"INSERT INTO account SELECT n, n, 0 FROM generate_series(0, {ACCOUNTS - 1}) n")
            self._run_clients()
            self._check_total(dict(self.query(READS[0]).results[0].rows))
            require(self._commits > 0, self.invariant, "no transfer has committed")

    def _client(self) -> Script:
        for _ in range(self._rounds):
            driver = self._rng.choice(self.simulation.cluster.drivers())
            txn = SqlTransaction(self.simulation, driver, Isolation.REPEATABLE_READ)
            try:
                yield from self._transfer(txn)
            except Failed:
                txn.send(TxnOp.ROLLBACK)

    def _transfer(self, txn: SqlTransaction) -> Script:
        balances = dict((yield from self._rows(txn, self._rng.choice(READS))))
        self._check_total(balances)
        amount = self._rng.randint(1, 1000)
        for id, change in zip(sorted(self._rng.sample(range(ACCOUNTS), 2)), (amount, -amount), strict=True):
            balances[id] += change
            yield from self._rows(txn, self._rng.choice(WRITES).format(id=id, balance=balances[id]))
            seen = sorted(map(tuple, (yield from self._rows(txn, self._rng.choice(READS)))))
            require(seen == sorted(balances.items()), self.invariant, f"it has read {seen} instead of {balances}")
        txn.send(TxnOp.COMMIT)
        yield from self._response(txn)
        self._commits += 1

    def _check_total(self, balances: dict[int, int]) -> None:
        is_whole = len(balances) == ACCOUNTS and sum(balances.values()) == 0
        require(is_whole, self.invariant, f"a snapshot has the balances {balances}")
