"""Limits the Python calls that all nodes together make for the common statements of an application.

The cluster has three nodes and six shards, the plans are known, and the role has only GRANTs. Each statement has its
values in its text, as from Django. No tick falls into a statement, so the counts do not depend on the machine.

Lower a budget when you have removed work. Do not inline functions to meet one. `pytest -s` shows where the calls are.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

import pytest

from tests.sim.lockstep import USER, Client, lockstep, roles_sql
from tests.sim.small_shop import ROWS, SCHEMA
from txstore.protocol.messages import COMMIT, RUN, TxnRequest
from txstore.protocol.requests import Isolation, Request, Statement

BY_KEY = "SELECT id, email, name FROM customers WHERE id = {0} LIMIT 21"
BY_UNIQUE = "SELECT id, email, name FROM customers WHERE email = 'c{0}' LIMIT 21"
JOIN = """SELECT l.id, o.total, c.name FROM lines l JOIN orders o ON l.order_id = o.id
JOIN customers c ON o.customer_id = c.id WHERE l.order_id = {0}"""
NEWEST = "SELECT o.id, c.name FROM orders o JOIN customers c ON o.customer_id = c.id ORDER BY o.code DESC LIMIT 3"
UPDATE = "UPDATE orders SET total = total + 1 WHERE id = {0}"
SAVE = "UPDATE orders SET code = 'o{0}', total = 5, customer_id = {0} WHERE id = {0}"
INSERT = "INSERT INTO lines (order_id) VALUES ({0}) RETURNING id"

# Several statements are a transaction block.
BUDGETS = {
    "read by key": (310, [BY_KEY]),
    "read by a unique column": (1_040, [BY_UNIQUE]),
    "join by keys": (1_300, [JOIN]),
    "first rows of an index": (1_850, [NEWEST]),
    "update by key": (950, [UPDATE]),
    "save()": (990, [SAVE]),
    "insert": (3_650, [INSERT]),
    "transfer": (2_820, [UPDATE, "UPDATE customers SET name = 'Bob' WHERE id = {0}"]),
    "transaction of three": (5_430, [BY_KEY, UPDATE, INSERT]),
}


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    grant = "GRANT SELECT, INSERT, UPDATE ON customers, orders, lines TO app"
    with lockstep(*SCHEMA, roles_sql(), grant, shards=6) as cluster:
        yield Client(cluster, 1)


@contextmanager
def counting_calls() -> Iterator[Counter[str]]:
    """Counts by module. It leaves out comprehensions, which are calls only before Python 3.12."""
    calls: Counter[str] = Counter()

    def on_event(frame: FrameType, event: str, argument: Any) -> None:
        if event == "call" and not frame.f_code.co_name.endswith("comp>"):
            module = frame.f_globals.get("__name__", "")
            if module.startswith(("nodes.", "txstore.")):
                calls[module] += 1

    sys.setprofile(on_event)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def run(client: Client, texts: list[str], row: int) -> None:
    gateway = client.driver.gateway
    statements = [Statement(text.format(row), as_text=True, isolation=Isolation.READ_COMMITTED) for text in texts]
    if len(statements) == 1:
        request = Request(statements, needs_snapshot_ts=False)
        client.rounds_of(partial(gateway.submit, request, USER, False, b"", lambda id: None))
        return
    client.rounds_of(partial(gateway.interactive.begin, USER, b""))
    calls = [TxnRequest(0, client.response.id, RUN, 0, [statement], user=USER) for statement in statements]
    for call in (*calls, TxnRequest(0, client.response.id, COMMIT, user=USER)):
        client.rounds_of(partial(gateway.interactive.handle, call))


@pytest.mark.parametrize("case", BUDGETS)
def test_a_statement_stays_within_its_budget_of_calls(client: Client, case: str) -> None:
    budget, texts = BUDGETS[case]
    for row in ROWS:  # makes the plans
        run(client, texts, row)
    with client.cluster.without_ticks(), counting_calls() as calls:
        for row in ROWS:
            run(client, texts, row)
    total = calls.total() // len(ROWS)
    print(
        f"\n{case}: {total}", *[f"{count // len(ROWS)} {module}" for module, count in calls.most_common(12)], sep=", "
    )
    assert total <= budget, f"it takes {total} calls"
    assert total > 0.85 * budget, f"it takes only {total} calls: lower its budget, so that this gain stays"
