"""Handles returns. One interactive transaction reads the order and then undoes it.

Each function runs in its own transaction or joins its caller's (`txstore/transactional.py`). A view may call `refund`
alone, and `take_back` calls it too.
"""

from __future__ import annotations

from txstore.transactional import current, transactional


class CannotTakeBack(Exception):
    """Nothing was taken back, and nothing changed."""


@transactional
def take_back(order: int) -> int:
    """Restocks, refunds and deletes an order. Returns the refund in cents.

    It has no other side effects, because it is rolled back and run again if it loses a conflict.
    """
    txn = current()
    paid = txn.query("SELECT customer, amount FROM shop_payments WHERE order_id = $1", [order])
    if not paid:
        raise CannotTakeBack(f"there is no order {order}")
    ((customer, amount),) = paid
    for product, pieces in txn.query("SELECT product, pieces FROM shop_lines WHERE order_id = $1", [order]):
        txn.execute("UPDATE shop_products SET stock = stock + $1 WHERE id = $2", [pieces, product], expect_rows=1)
    refund(customer, amount)
    txn.execute("DELETE FROM shop_lines WHERE order_id = $1", [order])
    txn.execute("DELETE FROM shop_payments WHERE order_id = $1", [order], expect_rows=1)
    txn.execute("DELETE FROM shop_orders WHERE id = $1", [order], expect_rows=1)
    return int(amount)


@transactional
def refund(customer: int, amount: int) -> None:
    """Gives `amount` cents back to a customer."""
    pay = "UPDATE shop_customers SET credit = credit + $1 WHERE id = $2"
    current().execute(pay, [amount, customer], expect_rows=1)
