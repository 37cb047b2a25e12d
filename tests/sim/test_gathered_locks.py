"""Lists gathered statements with the statements that they do and do not block. A gathered statement has no lock rules
of its own, so this shows that it reads everything that it depends on under locks, and not much more.

tests/nodes/core/txn/test_lock_features.py does the same for the statements that the shards run by themselves.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest

from tests.sim.env.timeline import MS
from tests.sim.scripting import held_work, until
from tests.sim.shop.model import SCHEMA
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import as_received
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import OpenTxnInfo, Statement

pytestmark = pytest.mark.slow

ROWS = (
    "INSERT INTO owners VALUES (1, 'a', 0), (2, 'b', 0), (3, 'c', 0)",
    "INSERT INTO orders VALUES (1, 1, 0), (2, 2, 0)",
    "INSERT INTO stock VALUES (1, 1, 0), (2, 2, 0)",
)
ADD_OWNER = "INSERT INTO owners VALUES ({}, '{}')".format
ORDER = "INSERT INTO orders VALUES ({}, {})".format
CREDIT = "UPDATE owners SET credit = 1 WHERE id = {}".format
TOTAL = "UPDATE orders SET total = 1 WHERE id = {}".format
BY_MAIL = "SELECT * FROM owners WHERE mail = '{}'".format
ORDERS_OF = "SELECT * FROM orders WHERE owner = {}".format
DELETE = "DELETE FROM owners WHERE id = {}".format
STOCK = "INSERT INTO stock VALUES ({})".format
OWNER = "SELECT * FROM owners WHERE id = {}".format
ITEM = "SELECT * FROM stock WHERE id = {}".format
JOIN = "SELECT * FROM orders JOIN owners ON owners.id = owner WHERE orders.id = 1"


class LockCase(NamedTuple):
    sql: str
    blocks: list[str]
    passes: list[str]


def reads_order(sql: str) -> LockCase:
    """Describes a read of the first order and its owner."""
    return LockCase(sql, [TOTAL(1), CREDIT(1)], [TOTAL(2), CREDIT(2), OWNER(1), ORDER(9, 1)])


def scans_stock(sql: str) -> LockCase:
    return LockCase(sql, [STOCK(9)], ["SELECT count(*) FROM stock", CREDIT(2)])


CASES = {
    # An index locks the searched keys, whether or not a row has them, and then the rows that it finds.
    "unique key": LockCase(BY_MAIL("a"), [CREDIT(1), DELETE(1)], [CREDIT(2), ADD_OWNER(9, "z"), BY_MAIL("a")]),
    "unique key, not there": LockCase(BY_MAIL("z"), [ADD_OWNER(9, "z")], [ADD_OWNER(9, "y"), CREDIT(1)]),
    "index": LockCase(ORDERS_OF(1), [ORDER(9, 1), TOTAL(1), "UPDATE orders SET owner = 1 WHERE id = 2"], [ORDER(9, 2)]),
    "index range": LockCase("SELECT * FROM orders WHERE owner > 1", [ORDER(9, 3), TOTAL(2)], [TOTAL(1)]),
    "index for update": LockCase(BY_MAIL("a") + " FOR UPDATE", [OWNER(1), BY_MAIL("a")], [OWNER(2), ADD_OWNER(9, "z")]),
    "update by an index": LockCase("UPDATE orders SET total = 1 WHERE owner = 1", [ORDER(9, 1), JOIN], [ORDER(9, 2)]),
    "LOCK TABLE": LockCase("LOCK stock", [ITEM(1), ITEM(2), STOCK(9)], [CREDIT(2)]),
    "LOCK TABLE to share": scans_stock("LOCK stock IN SHARE MODE"),
    # A write locks its entries.
    "insert": LockCase(
        ADD_OWNER(9, "z"), [ADD_OWNER(8, "z"), BY_MAIL("z"), OWNER(9)], [ADD_OWNER(8, "y"), BY_MAIL("a")]
    ),
    "update of a unique key": LockCase(
        "UPDATE owners SET mail = 'z' WHERE id = 1",
        [ADD_OWNER(9, "a"), ADD_OWNER(9, "z"), OWNER(1)],
        [ADD_OWNER(9, "y")],
    ),
    "update of the shard key": LockCase("UPDATE stock SET id = 9 WHERE id = 1", [ITEM(1), STOCK(9)], [STOCK(8)]),
    "ON CONFLICT DO NOTHING": LockCase(ADD_OWNER(9, "a") + " ON CONFLICT DO NOTHING", [DELETE(1)], [DELETE(3)]),
    "ON CONFLICT DO UPDATE": LockCase(
        ADD_OWNER(9, "a") + " ON CONFLICT (mail) DO UPDATE SET credit = 1", [OWNER(1), DELETE(1)], [CREDIT(2)]
    ),
    # A child locks its parent, and a parent that goes locks the place of its children.
    "new child": LockCase(ORDER(9, 3), [DELETE(3), "UPDATE owners SET id = 7 WHERE id = 3"], [ORDER(8, 3), DELETE(2)]),
    "cascade": LockCase(DELETE(1), [ORDER(9, 1), TOTAL(1), ORDERS_OF(1)], [ORDER(9, 2), TOTAL(2)]),
    "deferred child": LockCase("INSERT INTO notes VALUES (1, 9)", ["SELECT * FROM notes"], [ORDER(9, 1)]),
    "sequence": LockCase("INSERT INTO tickets DEFAULT VALUES", [], ["INSERT INTO tickets DEFAULT VALUES"]),
    # A statement over several tables locks what it reads from each.
    "JOIN": reads_order(JOIN),
    "comma join": reads_order("SELECT * FROM orders o, owners w WHERE w.id = o.owner AND o.id = 1"),
    "scalar subquery": reads_order("SELECT * FROM owners WHERE id = (SELECT owner FROM orders WHERE id = 1)"),
    "IN of a query": reads_order("SELECT * FROM owners WHERE id IN (SELECT owner FROM orders WHERE id = 1)"),
    "EXISTS": reads_order("SELECT * FROM orders WHERE id = 1 AND EXISTS (SELECT FROM owners WHERE id = owner)"),
    "UNION": reads_order("SELECT id FROM orders WHERE id = 1 UNION SELECT id FROM owners WHERE id = 1"),
    "WITH": reads_order(f"WITH o (a, b, c, d) AS ({JOIN}) SELECT a FROM o"),
    "join for update": LockCase(JOIN + " FOR UPDATE OF owners", [OWNER(1), TOTAL(1)], [ORDERS_OF(1), CREDIT(2)]),
    "view": LockCase("SELECT * FROM perks WHERE id = 1", [CREDIT(1)], [CREDIT(2)]),
    "window": scans_stock("SELECT sum(amount) OVER () FROM stock"),
    "subquery": scans_stock("SELECT count(*) FROM (SELECT DISTINCT kind FROM stock) s"),
    "INSERT of a query": scans_stock("INSERT INTO tickets (round) SELECT kind FROM stock"),
    "UPDATE FROM": LockCase(
        "UPDATE owners w SET credit = 1 FROM stock s WHERE s.id = 1 AND w.id = s.kind",
        [OWNER(1), "DELETE FROM stock WHERE id = 1"],
        [ITEM(1), CREDIT(2), STOCK(9)],
    ),
    "DELETE USING": LockCase(
        "DELETE FROM stock USING owners w WHERE mail = 'a' AND stock.id = w.id", [ITEM(1), CREDIT(1)], [ITEM(2)]
    ),
    "MERGE": LockCase(
        "MERGE INTO stock s USING (VALUES (1), (9)) v (id) ON s.id = v.id"
        " WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (v.id)",
        [ITEM(1), STOCK(9)],
        [CREDIT(1)],
    ),
}


@pytest.fixture(scope="module")
def simulation() -> Iterator[Simulation]:
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster):
        for statements in (SCHEMA, ROWS):
            simulation.until_committed([("schema", [sql]) for sql in statements])
        yield simulation


class Transaction:
    """Runs one statement in an interactive transaction. `response` is empty while the statement waits."""

    def __init__(self, simulation: Simulation, sql: str) -> None:
        self._cluster = simulation.cluster
        self._driver = simulation.cluster.drivers()[0]
        self.response: list[Any] = []
        self._driver.gateway.interactive.begin(0, b"", self.response.append)
        self.wait()
        self._begun: OpenTxnInfo = self.response.pop()
        self.run(sql)

    def run(self, sql: str) -> None:
        self._driver.gateway.interactive.handle(
            TxnRequest(0, self._begun.id, TxnOp.RUN, 0, [Statement(sql)]), self.response.append
        )

    def wait(self) -> list[Any]:
        """Runs until the answer comes, or until the statement waits for a lock."""
        self._driver.wake()
        while not self.response and not self._is_anybody_waiting():
            self._cluster.run(2 * MS)
        return self.response

    def _is_anybody_waiting(self) -> bool:
        shards = [group for each in self._cluster.drivers() for group in each.groups.values() if group.group[0] == "s"]
        leaders = [getattr(group.machine, "leadership", None) for group in shards]
        return any(each.participant.locks.is_any_waiting for each in leaders if each is not None)

    def roll_back(self) -> None:
        self._driver.gateway.interactive.handle(TxnRequest(0, self._begun.id, TxnOp.ROLLBACK), lambda answer: None)
        self._driver.wake()
        self._cluster.run(20 * MS)


@pytest.mark.parametrize("name", CASES)
def test_others_wait_for_a_gathered_statement_or_not(simulation: Simulation, name: str) -> None:
    case = CASES[name]
    first = Transaction(simulation, case.sql)
    answers = {case.sql + ";": list(first.wait())}
    for sql in case.blocks + case.passes:
        second = Transaction(simulation, sql)
        answers[sql] = list(second.wait())
        second.roll_back()
    first.roll_back()
    assert [sql for sql, response in answers.items() if not response] == case.blocks
    assert not [response for response in answers.values() if response and isinstance(response[0], Exception)]


def test_of_two_workers_that_choose_the_same_free_row_one_chooses_again(simulation: Simulation) -> None:
    workers = [Transaction(simulation, "SELECT 1") for _ in range(2)]
    for each in workers:
        each.wait().clear()
    for each in workers:
        each.run("SELECT id FROM stock ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED")
    claimed = [as_received(each.wait()[0])[0].rows for each in workers]
    for each in workers:
        each.roll_back()
    assert sorted(claimed) == [[[1]], [[2]]]


def test_code_joins_the_row_that_it_has_locked_and_not_the_one_that_it_has_read_unlocked(
    simulation: Simulation,
) -> None:
    body = "SELECT mail FROM orders LEFT JOIN owners ON owners.id = owner WHERE orders.id = 1"
    function = f"CREATE FUNCTION claim() RETURNS text LANGUAGE sql AS '{body} FOR UPDATE OF orders SKIP LOCKED'"
    simulation.until_committed([("schema", [function])])
    with held_work(simulation.cluster.drivers()[0], lambda work, run: getattr(run, "chosen", None)) as held:
        worker = Transaction(simulation, "SELECT claim()")
        until(simulation, lambda: held)  # the code has chosen its row, which is not locked yet
        simulation.until_committed([("schema", ["UPDATE orders SET owner = 3 WHERE id = 1"])])
    assert as_received(worker.wait()[0])[0].rows == [["c"]]
    worker.roll_back()
    simulation.until_committed([("schema", ["UPDATE orders SET owner = 1 WHERE id = 1"])])
