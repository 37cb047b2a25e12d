"""Checks that oversized requests are refused, and that large values stop no replica."""

from __future__ import annotations

import pytest

from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import BadRequest, TooLarge

MIB = 1 << 20


@pytest.fixture(scope="module")
def rows(shared_client: Cluster) -> Cluster:
    shared_client.execute("CREATE TABLE large (id INT PRIMARY KEY, b BIGINT, s TEXT)")
    shared_client.execute("INSERT INTO large (id, b, s) VALUES (1, 0, $1)", ["x" * (4 * MIB // 3)], timeout=TIMEOUT_S)
    return shared_client


@pytest.fixture(scope="module")
def shared_client(local_cluster):
    with local_cluster.client() as connected:
        yield connected


def is_served(client: Cluster) -> bool:
    """Returns whether the shard still accepts writes and every group has a leader."""
    client.execute("UPDATE large SET b = b + 1 WHERE id = 1", expect_rows=1)
    return eventually(lambda: all(group["leader"] for group in client.status()["groups"]))


@pytest.mark.long
def test_a_transactions_writes_and_results_on_a_shard_are_limited(rows: Cluster) -> None:
    statement = ("UPDATE large SET b = b + 1 WHERE id = 1 RETURNING s, s, s, s", [])
    with pytest.raises(TooLarge):  # exceeding the CPU budget raises the same error
        rows.execute_many([statement] * 7, timeout=TIMEOUT_S)
    assert is_served(rows)


@pytest.mark.long
def test_the_combined_result_of_many_reads_is_limited(rows: Cluster) -> None:
    with pytest.raises(TooLarge, match="ask for less at once"):
        rows.execute_many([("SELECT s FROM large WHERE id = 1", [])] * 100)


@pytest.mark.alone
def test_only_each_call_of_an_interactive_transaction_is_limited(rows: Cluster) -> None:
    rows.execute("CREATE TABLE grown (part INT, id INT, s TEXT, PRIMARY KEY (part, id)) SHARD BY (part)")
    inserts = [(f"INSERT INTO grown VALUES (1, $1, {' || '.join(['$2'] * 9)})", [n, "y" * MIB]) for n in range(4)]
    with pytest.raises(TooLarge, match="allowed at once: split them"):
        rows.run(lambda txn: txn.execute_many(inserts))
    assert is_served(rows)
    assert rows.query("SELECT count(*) FROM grown")[0] == [0]
    rows.run(lambda txn: [txn.execute(*each) for each in inserts])
    assert rows.query("SELECT count(*) FROM grown")[0] == [4]


def test_an_error_shortens_a_long_value(rows: Cluster) -> None:
    with pytest.raises(BadRequest) as caught:
        rows.execute("UPDATE large SET b = CAST($1 || s AS BIGINT) WHERE id = 1", ["z" * (3 * MIB)])
    assert caught.value.info.sqlstate == "22P02"
    assert len(str(caught.value)) < 2_000
    assert is_served(rows)
