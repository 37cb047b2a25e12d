"""Sets the stage for the tests of the isolation levels."""

from __future__ import annotations

from typing import Any

from tests.sim.scripting import SqlClient, SqlTransaction
from tests.sim.simulation import Simulation
from txstore.protocol.requests import Isolation

ADD = "UPDATE t SET a = a + 1 WHERE id = {}".format
SUM = "SELECT sum(a) FROM t"


class Family(SqlClient):
    """The rows 1 and 2 of t have one child each, with the same id."""

    def __init__(self) -> None:
        super().__init__(Simulation(7, "calm"))
        self.rows("CREATE TABLE t (id INT PRIMARY KEY, code INT UNIQUE, a INT)")
        self.rows("INSERT INTO t SELECT n, n, 0 FROM generate_series(1, 9) n")
        self.rows("CREATE TABLE child (id INT PRIMARY KEY, parent INT REFERENCES t ON DELETE CASCADE, n INT)")
        self.rows("CREATE INDEX ON child (parent)")
        self.rows("INSERT INTO child VALUES (1, 1, 0), (2, 2, 0)")

    def transactions(self, count: int, level: Isolation = Isolation.READ_COMMITTED) -> list[SqlTransaction]:
        drivers = self.simulation.cluster.drivers()
        return [SqlTransaction(self.simulation, each, level) for each in drivers[:count]]

    def rows(self, sql: str) -> Any:
        return self.query(sql).results[0].rows
