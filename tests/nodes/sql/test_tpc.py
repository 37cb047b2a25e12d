"""Runs small versions of TPC-C and TPC-H. `make tpcc` and `make tpch` run them in full size."""

from __future__ import annotations

import pytest

from tests.nodes.sql.tpc import c, c_data, h

pytestmark = pytest.mark.long

SMALL = c_data.Size(warehouses=2, items=200, customers=10)
# Each of these writes violates at least the condition with its number.
DAMAGE = {
    1: "UPDATE district SET d_ytd = d_ytd + 1",
    2: "UPDATE district SET d_next_o_id = d_next_o_id + 1",
    3: "INSERT INTO new_order VALUES (1, 1, 0)",
    4: "UPDATE orders SET o_ol_cnt = 0 WHERE o_id = 1",
    5: "UPDATE orders SET o_carrier_id = NULL WHERE o_id = 1",
    6: "DELETE FROM order_line WHERE ol_o_id = 1",
    7: "UPDATE order_line SET ol_delivery_d = NULL WHERE ol_o_id = 1",
    8: "UPDATE warehouse SET w_ytd = 0",
    9: "UPDATE history SET h_d_id = 2 WHERE h_d_id = 1",
    10: "UPDATE history SET h_c_id = 2 WHERE h_c_id = 1",
    11: "UPDATE customer SET c_delivery_cnt = c_delivery_cnt + 1",
    12: "UPDATE customer SET c_ytd_payment = 0",
}


def test_the_transactions_of_tpc_c_keep_its_conditions_and_each_condition_can_fail(store):
    c_data.load(store.client, SMALL)
    counts = c.run(store.client, SMALL, transactions=2 * len(c.DECK), clients=3)
    assert set(counts) >= set(c.DECK)
    for number, condition in c_data.CONDITIONS.items():
        store.execute("BEGIN")
        store.execute(DAMAGE[number])
        assert store.execute(condition, {"w": 1, "d": 1, "delivered": SMALL.delivered}).rows, number
        store.execute("ROLLBACK")


def test_the_queries_of_tpc_h_give_the_results_of_postgresql(databases):
    h.load(databases, scale=0.0012)
    found = [sql + diff for sql in h.QUERIES if (diff := h.mismatch(databases, sql))]
    assert len(h.QUERIES) == 22
    assert not found, "\n".join(found)
