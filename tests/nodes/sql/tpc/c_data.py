"""Loads the tables of TPC-C, and checks its twelve consistency conditions (clauses 4.3.3 and 3.3.2).

The columns for addresses are left out, and a stock's ten texts for the districts are one.
"""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import NamedTuple

from txstore.client import Cluster

DISTRICTS = range(1, 11)
BATCH_ROWS = 500
SYLLABLES = ["BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING"]


class Size(NamedTuple):
    """`customers` is the number in each district. Each begins with one order."""

    warehouses: int
    items: int = 100_000
    customers: int = 3_000

    @property
    def delivered(self) -> int:
        """Returns how many orders of a district are delivered at the start."""
        return self.customers * 7 // 10

    @property
    def names(self) -> int:
        return self.customers // 3


def last_name(number: int) -> str:
    return "".join(SYLLABLES[int(digit)] for digit in f"{number:03}")


_IDS = "FROM generate_series(:first::int, :last::int) AS id"
_DATA = "CASE WHEN random() < 0.1 THEN 'ORIGINAL' ELSE '' END || md5(id::text)"
_ITEMS = f"INSERT INTO item SELECT id, 'item ' || id, random(1.00, 100.00), {_DATA} {_IDS}"
_STOCK = f"INSERT INTO stock SELECT :w, id, random(10, 100), left(repeat(md5(id::text), 8), 240), {_DATA} {_IDS}"
_DISTRICTS = """INSERT INTO district SELECT :w, id, 'd' || id, random(0.0000, 0.2000), 10 * :count, :count + 1
    FROM generate_series(1, 10) AS id"""
_OF_CUSTOMERS = (
    f"""INSERT INTO customer (c_w_id, c_d_id, c_id, c_first, c_last, c_credit, c_discount, c_data)
    SELECT :w, :d, id, left(md5(id::text), 16), (:names::text[])[id % cardinality(:names) + 1],
        CASE WHEN random() < 0.1 THEN 'BC' ELSE 'GC' END, random(0.0000, 0.5000),
        repeat('x', random(300, 500)) {_IDS}""",
    f"INSERT INTO history SELECT :w::int, :d::int, id, :w, :d, 10, 'first' {_IDS}",
    f"""INSERT INTO orders SELECT :w, :d, id, id * 7 % :count + 1, CASE WHEN id <= :delivered THEN random(1, 10) END,
        random(5, 15), true {_IDS}""",
    f"INSERT INTO new_order SELECT :w, :d, id {_IDS} WHERE id > :delivered",
    """INSERT INTO order_line SELECT o_w_id, o_d_id, o_id, number, random(1, :items::int), o_w_id,
        CASE WHEN o_carrier_id IS NOT NULL THEN o_entry_d END, 5,
        CASE WHEN o_carrier_id IS NULL THEN random(0.01, 9999.99) ELSE 0 END, left(md5(o_id::text), 24)
    FROM orders, generate_series(1, o_ol_cnt) AS number
    WHERE o_w_id = :w AND o_d_id = :d AND o_id BETWEEN :first AND :last""",
)


def load(client: Cluster, size: Size) -> None:
    for sql in Path(__file__).with_name("c_schema.sql").read_text(encoding="utf-8").split("\n\n"):
        client.execute(sql)
    params = {"count": size.customers, "delivered": size.delivered, "items": size.items}
    params["names"] = [last_name(number) for number in range(size.names)]
    _in_batches(client, _ITEMS, size.items, {})
    for w in range(1, size.warehouses + 1):
        client.execute("INSERT INTO warehouse VALUES ($1, 'w', random(0.0000, 0.2000), $2)", [w, 100 * size.customers])
        client.execute(_DISTRICTS, {**params, "w": w})
        _in_batches(client, _STOCK, size.items, {"w": w})
        for d, sql in product(DISTRICTS, _OF_CUSTOMERS):
            _in_batches(client, sql, size.customers, {**params, "w": w, "d": d})


def _in_batches(client: Cluster, sql: str, count: int, params: dict[str, object]) -> None:
    for first in range(1, count + 1, BATCH_ROWS):
        client.execute(sql, {**params, "first": first, "last": min(count, first + BATCH_ROWS - 1)})


_DISTRICT = "district WHERE d_w_id = :w AND d_id = :d"
_ORDERS = "orders WHERE o_w_id = :w AND o_d_id = :d"
_NEW = "new_order WHERE no_w_id = :w AND no_d_id = :d"
_LINES = "order_line WHERE ol_w_id = :w AND ol_d_id = :d"
_BILLED = f"""(SELECT * FROM customer WHERE c_w_id = :w AND c_d_id = :d) AS c LEFT JOIN (
    SELECT o_c_id AS c_id, sum(ol_amount) AS billed FROM (SELECT * FROM {_ORDERS}) AS o
    JOIN (SELECT * FROM {_LINES}) AS l ON ol_o_id = o_id WHERE ol_delivery_d IS NOT NULL GROUP BY 1) AS b
    USING (c_id)"""

# Each query returns what violates its condition in one district, so that even the full size fits in one place.
CONDITIONS = {
    1: """SELECT w_id FROM warehouse WHERE w_id = :w
        AND w_ytd IS DISTINCT FROM (SELECT sum(d_ytd) FROM district WHERE d_w_id = :w)""",
    2: f"""SELECT d_id FROM {_DISTRICT} AND (d_next_o_id - 1 IS DISTINCT FROM (SELECT max(o_id) FROM {_ORDERS})
        OR d_next_o_id - 1 <> (SELECT max(no_o_id) FROM {_NEW}))""",
    3: f"SELECT count(*) FROM {_NEW} HAVING max(no_o_id) - min(no_o_id) + 1 <> count(*)",
    4: f"SELECT sum(o_ol_cnt) FROM {_ORDERS} HAVING sum(o_ol_cnt) IS DISTINCT FROM (SELECT count(*) FROM {_LINES})",
    5: f"""SELECT o_id, no_o_id FROM (SELECT o_id FROM {_ORDERS} AND o_carrier_id IS NULL) AS o
        FULL JOIN (SELECT no_o_id FROM {_NEW}) AS n ON no_o_id = o_id WHERE o_id IS NULL OR no_o_id IS NULL""",
    6: f"SELECT o_id, o_ol_cnt FROM {_ORDERS} EXCEPT SELECT ol_o_id, count(*) FROM {_LINES} GROUP BY 1",
    7: f"SELECT ol_o_id, ol_delivery_d IS NULL FROM {_LINES} EXCEPT SELECT o_id, o_carrier_id IS NULL FROM {_ORDERS}",
    8: """SELECT w_id FROM warehouse WHERE w_id = :w
        AND w_ytd IS DISTINCT FROM (SELECT sum(h_amount) FROM history WHERE h_w_id = :w)""",
    9: f"""SELECT d_id FROM {_DISTRICT}
        AND d_ytd IS DISTINCT FROM (SELECT sum(h_amount) FROM history WHERE h_w_id = :w AND h_d_id = :d)""",
    10: f"""SELECT c_id FROM {_BILLED} LEFT JOIN (SELECT h_c_id AS c_id, sum(h_amount) AS paid FROM history
        WHERE h_c_w_id = :w AND h_c_d_id = :d GROUP BY 1) AS p USING (c_id)
        WHERE c_balance IS DISTINCT FROM coalesce(billed, 0) - paid""",
    11: f"""SELECT count(*) FROM {_ORDERS} HAVING count(*) - (SELECT count(*) FROM {_NEW})
        <> :delivered + (SELECT sum(c_delivery_cnt) FROM customer WHERE c_w_id = :w AND c_d_id = :d)""",
    12: f"SELECT c_id FROM {_BILLED} WHERE c_balance + c_ytd_payment <> coalesce(billed, 0)",
}


def violated(client: Cluster, size: Size, w: int, d: int) -> list[int]:
    """Returns the numbers of the conditions that do not hold. Each one reads one snapshot."""
    params = {"w": w, "d": d, "delivered": size.delivered}
    return [number for number, sql in CONDITIONS.items() if client.query(sql, params)]
