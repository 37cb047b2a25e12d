"""Counts the sequential round trips between nodes that the statements of a Django application take.

The gateway n1 leads `c1`, the other nodes lead the shards, the plans are known, and nothing else runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.sim.lockstep import Client, lockstep
from tests.sim.small_shop import ROWS, SCHEMA
from txstore.protocol import ids

BY_KEY = "SELECT id, email, name FROM customers WHERE id = $1 LIMIT 21"
BY_INDEX = "SELECT id, email, name FROM customers WHERE email = $1 LIMIT 21"
JOIN = """SELECT l.id, o.total, c.name FROM lines l JOIN orders o ON l.order_id = o.id
JOIN customers c ON o.customer_id = c.id WHERE l.order_id = $1"""
INSERT = "INSERT INTO orders (code, total, customer_id) VALUES ($1, $2, $3) RETURNING id"
SAVE = "UPDATE orders SET code = $1, total = $2, customer_id = $3 WHERE id = $4"


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with lockstep(*SCHEMA) as cluster:
        yield Client(cluster, 1)


# Each case has its budget, and the call for the row n. BEGIN asks the oracle for the transaction's priority.
CASES: dict[str, tuple[int, Callable[[Client, int], float]]] = {
    "read by key": (1, lambda client, n: client.rounds(BY_KEY, n)),
    "read by key with a timestamp": (2, lambda client, n: client.rounds(BY_KEY, n, needs_snapshot_ts=True)),
    "read by index": (2, lambda client, n: client.rounds(BY_INDEX, f"c{n}")),
    "join by keys": (2, lambda client, n: client.rounds(JOIN, n)),
    "autocommit INSERT": (4, lambda client, n: client.rounds(INSERT, f"a{n}", 0, n)),
    "save()": (3, lambda client, n: client.rounds(SAVE, f"o{n}", 5, n, n)),
    "BEGIN": (1, lambda client, n: client.txn_rounds(INSERT, f"b{n}", 0, n)[0]),
    "INSERT in a transaction": (2, lambda client, n: client.txn_rounds(INSERT, f"i{n}", 0, n)[1]),
    "COMMIT": (3, lambda client, n: client.txn_rounds(INSERT, f"t{n}", 0, n)[2]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_statement_stays_within_its_round_trips(client: Client, case: str) -> None:
    budget, call = CASES[case]
    _, *counts = [call(client, n) for n in ROWS]  # the first call makes the plan
    assert max(counts) <= budget, f"{case} takes {counts} round trips, and its budget is {budget}"


@pytest.mark.parametrize("node", [1, 2, 3])
def test_reads_take_no_more_at_any_gateway_right_after_a_write(client: Client, node: int) -> None:
    """No heartbeat has told the local replicas yet that the write is chosen."""
    reader = Client(client.cluster, node)
    reader.rounds(JOIN, 1)
    reader.rounds(BY_KEY, 1)
    for n in ROWS:
        client.rounds("UPDATE customers SET name = $1 WHERE id = $2", f"n{node}", n)
        assert (reader.rounds(JOIN, n), reader.rounds(BY_KEY, n)) == (2, 1)


@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_gateway_decides_in_the_group_that_it_leads_and_needs_one_more_round_for_a_remote_oracle(
    client: Client, node: int
) -> None:
    """Sending the decision to `c1` would take that round, too."""
    writer = Client(client.cluster, node)
    _, rounds = [writer.rounds("UPDATE customers SET name = $1", name) for name in ("Bob", "Eve")]
    assert (ids.commit_group_of(ids.from_text(writer.response.id)), rounds) == (f"c{node}", 3 + (node != 1))
