"""A long transaction keeps only the deferred checks that are still due, so its statements do not get slower.

tests/sql/scripts/conflicts.sql compares the outcomes of such checks with PostgreSQL's.
"""

from __future__ import annotations

from contextlib import closing
from itertools import count
from typing import Any

from tests.sim.env.timeline import MS
from tests.sim.shop.model import SCHEMA
from tests.sim.simulation import Simulation
from txstore.errors import StoreError
from txstore.protocol.messages import ROLLBACK_TO, RUN, SAVEPOINT, TxnRequest
from txstore.protocol.requests import Statement


def test_deferred_checks_are_merged_and_end_when_they_pass_or_are_rolled_back() -> None:
    simulation, numbers = Simulation(7, "calm"), count(1)
    with closing(simulation.cluster):
        simulation._until_committed([("schema", [sql]) for sql in SCHEMA])
        driver = simulation.cluster.drivers()[0]
        sessions, response = driver.gateway.interactive, list[Any]()

        def answer() -> Any:
            driver.wake()
            while not response:
                simulation.cluster.run(2 * MS)
            assert not isinstance(response[0], StoreError), response[0]
            return response.pop()

        def checks_after(op: int, *texts: str) -> int:
            statements = [Statement(sql) for sql in texts]
            sessions.handle(TxnRequest(0, begun.id, op, next(numbers), statements, name="s"), response.append)
            answer()
            (transaction,) = sessions.open.values()
            return len(transaction._access.deferred)

        sessions.begin(0, b"", response.append)
        begun = answer()
        assert checks_after(SAVEPOINT) == 0
        assert checks_after(RUN, *[f"INSERT INTO notes VALUES ({n}, {n})" for n in range(10)]) == 1
        assert checks_after(ROLLBACK_TO) == 0
        assert checks_after(RUN, "INSERT INTO notes VALUES (1, 1)", "INSERT INTO orders VALUES (1)") == 1
        assert checks_after(RUN, "SET CONSTRAINTS ALL IMMEDIATE") == 0
