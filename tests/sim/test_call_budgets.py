"""Limits the Python calls that all nodes together make for the common statements of an application, from the bytes
of its query to those of the answer.

The cluster has three nodes and six shards, the plans are known, and the role has only GRANTs. Each statement has its
values in its text, as from Django. No tick falls into a statement, so the counts do not depend on the machine.

Lower a budget when you have removed work. Do not inline functions to meet one. `pytest -s` shows where the calls are.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.small_shop import ROWS, SCHEMA
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.calls import counting_calls
from tests.support.raw_protocol import SYNC, bind, describe, execute, parse

BY_KEY = "SELECT id, email, name FROM customers WHERE id = {0} LIMIT 21"
PREPARED = BY_KEY.format("$1")
BY_UNIQUE = "SELECT id, email, name FROM customers WHERE email = 'c{0}' LIMIT 21"
JOIN = """SELECT l.id, o.total, c.name FROM lines l JOIN orders o ON l.order_id = o.id
JOIN customers c ON o.customer_id = c.id WHERE l.order_id = {0}"""
NEWEST = "SELECT o.id, c.name FROM orders o JOIN customers c ON o.customer_id = c.id ORDER BY o.code DESC LIMIT 3"
UPDATE = "UPDATE orders SET total = total + 1 WHERE id = {0}"
PREPARED_UPDATE = UPDATE.format("$1")
SAVE = "UPDATE orders SET code = 'o{0}', total = 5, customer_id = {0} WHERE id = {0}"
INSERT = "INSERT INTO lines (order_id) VALUES ({0}) RETURNING id"
NAMES = {PREPARED: "read", PREPARED_UPDATE: "update"}
EXECUTIONS = {
    (text, row): bind(str(row).encode(), statement=name) + describe("P") + execute() + SYNC
    for text, name in NAMES.items()
    for row in ROWS
}

# Several statements are a transaction block. An INSERT takes 120 calls less if its sequence has a lucky shard.
BUDGETS = {
    "read by key": (315, [BY_KEY]),
    "prepared read by key": (320, [PREPARED]),
    "read by a unique column": (935, [BY_UNIQUE]),
    "join by keys": (1_175, [JOIN]),
    "first rows of an index": (1_745, [NEWEST]),
    "update by key": (1_185, [UPDATE]),
    "save()": (1_220, [SAVE]),
    "insert": (3_960, [INSERT]),
    "transfer on one shard": (2_515, [UPDATE, "UPDATE customers SET name = 'Bob' WHERE id = {0}"]),
    "prepared updates in a block": (2_500, [PREPARED_UPDATE, PREPARED_UPDATE]),
    "transaction of three": (6_020, [BY_KEY, UPDATE, INSERT]),
}


@pytest.fixture(scope="module")
def session() -> Iterator[SimSession]:
    grant = "GRANT SELECT, INSERT, UPDATE ON customers, orders, lines TO app"
    with lockstep(*SCHEMA, roles_sql(), grant, shards=6) as cluster:
        session = SimServer(cluster).connect()
        session.run(*[parse(text, name) for text, name in NAMES.items()], SYNC)
        yield session


def run(session: SimSession, texts: list[str], row: int) -> None:
    for text in texts if len(texts) == 1 else ["BEGIN", *texts, "COMMIT"]:
        session.send(EXECUTIONS.get((text, row)) or text.format(row))
        session.wait()


@pytest.mark.parametrize("case", BUDGETS)
def test_a_statement_stays_within_its_budget_of_calls(session: SimSession, case: str) -> None:
    budget, texts = BUDGETS[case]
    for row in ROWS:  # makes the plans
        run(session, texts, row)
    with session.server.cluster.without_ticks(), counting_calls() as calls:
        for row in ROWS:
            run(session, texts, row)
    assert not [each for each in session.answers() if isinstance(each, str) and each[0].isdigit()], "there are errors"
    total = calls.total() // len(ROWS)
    print(
        f"\n{case}: {total}", *[f"{count // len(ROWS)} {module}" for module, count in calls.most_common(12)], sep=", "
    )
    assert total <= budget, f"it takes {total} calls"
    assert total > 0.85 * budget, f"it takes only {total} calls: lower its budget, so that this gain stays"


def test_a_late_statement_of_a_transaction_costs_what_an_early_one_does(session: SimSession) -> None:
    def calls_of_statements() -> int:
        with session.server.cluster.without_ticks(), counting_calls() as calls:
            for row in ROWS:
                session.run(INSERT.format(row), UPDATE.format(row))
        return calls.total()

    session.run("BEGIN ISOLATION LEVEL SERIALIZABLE")
    _ = calls_of_statements()
    early = calls_of_statements()
    assert session.run("INSERT INTO lines (order_id) SELECT 1 FROM generate_series(1, 1000)") == ["INSERT 0 1000"]
    _ = calls_of_statements()
    late = calls_of_statements()
    assert session.run("SELECT 1; ROLLBACK")[0] == ["1"]
    assert late < 1.2 * early


def test_a_late_table_of_a_migration_costs_what_an_early_one_does() -> None:
    def calls_of_table(name: str) -> int:
        with counting_calls() as calls:
            assert session.run(f"CREATE TABLE {name} (a int)", f"CREATE INDEX ON {name} (a)")[-1] == "CREATE INDEX"
        return sum(
            [count for module, count in calls.items() if module.startswith(("nodes.postgres", "nodes.sql.catalog"))]
        )

    with lockstep(shards=1) as cluster:
        session = SimServer(cluster).connect()
        session.run("BEGIN")
        early = min(map(calls_of_table, ["t1", "t2", "t3"]))
        columns = ", ".join([f"c{number} serial UNIQUE" for number in range(30)])
        for number in range(3):
            assert session.run(f"CREATE TABLE wide{number} ({columns})") == ["CREATE TABLE"]
        assert min(map(calls_of_table, ["t4", "t5", "t6"])) < 1.1 * early
