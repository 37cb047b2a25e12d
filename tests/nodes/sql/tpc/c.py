"""Runs the five transactions of TPC-C from several clients, and checks its conditions (`make tpcc`)."""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from itertools import product

from tests.nodes.sql.differential import store
from tests.nodes.sql.tpc.c_data import DISTRICTS, Size, last_name, load, violated
from txstore.client import Cluster, Transaction

DECK = ("new_order",) * 10 + ("payment",) * 10 + ("order_status", "delivery", "stock_level")  # clause 5.2.4.2

_CUSTOMER = "c_w_id = $1 AND c_d_id = $2"
_TAKE_FROM_STOCK = """UPDATE stock SET s_ytd = s_ytd + $3, s_order_cnt = s_order_cnt + 1,
    s_quantity = s_quantity - $3 + CASE WHEN s_quantity >= $3 + 10 THEN 0 ELSE 91 END, s_remote_cnt = s_remote_cnt + $4
    WHERE s_w_id = $1 AND s_i_id = $2 RETURNING substr(s_dist, $5 * 24 - 23, 24), s_data"""
_PAY = f"""UPDATE customer SET c_balance = c_balance - $4, c_ytd_payment = c_ytd_payment + $4,
    c_payment_cnt = c_payment_cnt + 1, c_data = CASE c_credit WHEN 'BC' THEN left($5 || c_data, 500) ELSE c_data END
    WHERE {_CUSTOMER} AND c_id = $3"""
_LOW_STOCK = """SELECT count(DISTINCT s_i_id) FROM order_line, stock WHERE ol_w_id = $1 AND ol_d_id = $2
    AND ol_o_id < $3 AND ol_o_id >= $3 - 20 AND s_w_id = $1 AND s_i_id = ol_i_id AND s_quantity < $4"""


class UnknownItem(Exception):
    """One order in a hundred names an item that does not exist, and must be rolled back."""


class Inputs:
    """Holds the inputs of one transaction. A retry gets the same ones, because it has the same seed."""

    def __init__(self, txn: Transaction, size: Size, seed: int) -> None:
        self._txn = txn
        self._size = size
        self._rng = random.Random(seed)
        self._w, self._d = self._rng.randint(1, size.warehouses), self._rng.choice(DISTRICTS)

    def _skewed(self, mask: int, count: int) -> int:
        """Returns NURand of clause 2.1.6, from 1 to `count`."""
        return (self._rng.randint(0, mask) | self._rng.randint(1, count)) % count + 1

    def _warehouse(self, remote_share: float) -> int:
        return self._w % self._size.warehouses + 1 if self._rng.random() < remote_share else self._w

    def _customer(self, w: int, d: int) -> int:
        if self._rng.random() < 0.4:
            return self._skewed(1023, self._size.customers)
        name = last_name(self._skewed(255, self._size.names) - 1)
        found = self._txn.query(
            f"SELECT c_id FROM customer WHERE {_CUSTOMER} AND c_last = $3 ORDER BY c_first", [w, d, name]
        )
        return found[(len(found) - 1) // 2][0]

    def new_order(self) -> None:
        txn = self._txn
        rng = self._rng
        w = self._w
        d = self._d
        customer = self._skewed(1023, self._size.customers)
        lines = [(self._skewed(8191, self._size.items), self._warehouse(0.01)) for _ in range(rng.randint(5, 15))]
        lines[-1] = (0, w) if rng.random() < 0.01 else lines[-1]
        txn.execute("SELECT w_tax FROM warehouse WHERE w_id = $1", [w], 1)
        advance = "UPDATE district SET d_next_o_id = d_next_o_id + 1 WHERE d_w_id = $1 AND d_id = $2"
        ((order, _),) = txn.query(f"{advance} RETURNING d_next_o_id - 1, d_tax", [w, d])
        txn.execute(
            f"SELECT c_discount, c_last, c_credit FROM customer WHERE {_CUSTOMER} AND c_id = $3", [w, d, customer], 1
        )
        is_local = all(supplier == w for _, supplier in lines)
        txn.execute(
            "INSERT INTO orders VALUES ($1, $2, $3, $4, NULL, $5, $6)", [w, d, order, customer, len(lines), is_local]
        )
        txn.execute("INSERT INTO new_order VALUES ($1, $2, $3)", [w, d, order])
        for number, (item, supplier) in enumerate(lines, 1):
            if not (found := txn.query("SELECT i_price, i_name, i_data FROM item WHERE i_id = $1", [item])):
                raise UnknownItem
            quantity = rng.randint(1, 10)
            ((info, _),) = txn.query(_TAKE_FROM_STOCK, [supplier, item, quantity, int(supplier != w), d])
            line = [w, d, order, number, item, supplier, quantity, quantity * Decimal(found[0][0]), info]
            txn.execute("INSERT INTO order_line VALUES ($1, $2, $3, $4, $5, $6, NULL, $7, $8, $9)", line)

    def payment(self) -> None:
        txn = self._txn
        w = self._w
        d = self._d
        amount = Decimal(self._rng.randint(100, 500_000)) / 100
        ((first,),) = txn.query("UPDATE warehouse SET w_ytd = w_ytd + $2 WHERE w_id = $1 RETURNING w_name", [w, amount])
        receive = "UPDATE district SET d_ytd = d_ytd + $3 WHERE d_w_id = $1 AND d_id = $2 RETURNING d_name"
        ((second,),) = txn.query(receive, [w, d, amount])
        home = self._warehouse(0.15)
        district = d if home == w else self._rng.choice(DISTRICTS)
        key = [home, district, self._customer(home, district)]
        txn.execute(_PAY, [*key, amount, f"{key} {d} {w} {amount}|"], 1)
        txn.execute(
            "INSERT INTO history VALUES ($1, $2, $3, $4, $5, $6, $7)", [*key, w, d, amount, f"{first}    {second}"]
        )

    def order_status(self) -> None:
        txn = self._txn
        w = self._w
        d = self._d
        key = [w, d, self._customer(w, d)]
        txn.execute(f"SELECT c_first, c_last, c_balance FROM customer WHERE {_CUSTOMER} AND c_id = $3", key, 1)
        orders = "FROM orders WHERE o_w_id = $1 AND o_d_id = $2 AND o_c_id = $3"
        ((order, count, _),) = txn.query(
            f"SELECT o_id, o_ol_cnt, o_carrier_id {orders} ORDER BY o_id DESC LIMIT 1", key
        )
        txn.execute(
            "SELECT * FROM order_line WHERE ol_w_id = $1 AND ol_d_id = $2 AND ol_o_id = $3", [w, d, order], count
        )

    def delivery(self) -> None:
        txn = self._txn
        w = self._w
        carrier = self._rng.randint(1, 10)
        waiting = "FROM new_order WHERE no_w_id = $1 AND no_d_id = $2"
        send = "UPDATE orders SET o_carrier_id = $4 WHERE o_w_id = $1 AND o_d_id = $2 AND o_id = $3 RETURNING o_c_id"
        stamp = "UPDATE order_line SET ol_delivery_d = now() WHERE ol_w_id = $1 AND ol_d_id = $2 AND ol_o_id = $3"
        bill = "UPDATE customer SET c_balance = c_balance + $4, c_delivery_cnt = c_delivery_cnt + 1"
        for d in DISTRICTS:
            for (order,) in txn.query(f"SELECT no_o_id {waiting} ORDER BY no_o_id LIMIT 1", [w, d]):
                txn.execute(f"DELETE {waiting} AND no_o_id = $3", [w, d, order], 1)
                ((customer,),) = txn.query(send, [w, d, order, carrier])
                total = sum(Decimal(amount) for (amount,) in txn.query(f"{stamp} RETURNING ol_amount", [w, d, order]))
                txn.execute(f"{bill} WHERE {_CUSTOMER} AND c_id = $3", [w, d, customer, total], 1)

    def stock_level(self) -> None:
        key = [self._w, self._d]
        ((next_id,),) = self._txn.query("SELECT d_next_o_id FROM district WHERE d_w_id = $1 AND d_id = $2", key)
        self._txn.execute(_LOW_STOCK, [*key, next_id, self._rng.randint(10, 20)], 1)


def _transact(client: Cluster, size: Size, seed: int) -> str:
    name = DECK[seed * 7 % len(DECK)]
    try:
        client.run(lambda txn: getattr(Inputs(txn, size, seed), name)())
    except UnknownItem:
        return "rolled back"
    return name


def run(client: Cluster, size: Size, transactions: int, clients: int) -> Counter[str]:
    """Returns how many transactions of each kind have ended. Raises AssertionError if a condition does not hold."""
    districts = list(product(range(1, size.warehouses + 1), DISTRICTS))
    with ThreadPoolExecutor(clients) as pool:
        ended = pool.map(lambda seed: _transact(client, size, seed), range(transactions))
        meanwhile = {each: violated(client, size, *each) for each in districts[::4]}
        counts = Counter(ended)
    assert not any(meanwhile.values()), f"these conditions did not hold during the run: {meanwhile}"
    afterwards = {each: violated(client, size, *each) for each in districts}
    assert not any(afterwards.values()), f"these conditions do not hold: {afterwards}"
    for table, name in (("orders", "new_order"), ("history", "payment")):
        ((rows,),) = client.query(f"SELECT count(*) FROM {table}")
        assert rows == len(districts) * size.customers + counts[name], f"each {name} adds one row to {table}"
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--warehouses", type=int, default=2)
    parser.add_argument("--transactions", type=int, default=2_300)
    parser.add_argument("--clients", type=int, default=8)
    arguments = parser.parse_args()
    size = Size(arguments.warehouses)
    started = time.monotonic()
    with store() as ours:
        load(ours.client, size)
        print(f"loaded after {time.monotonic() - started:.0f} s", flush=True)
        counts = run(ours.client, size, arguments.transactions, arguments.clients)
    print(f"all twelve conditions hold after {time.monotonic() - started:.0f} s and {dict(counts)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
