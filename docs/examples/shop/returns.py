"""Handles returns. One interactive transaction restocks an order's products and refunds it.

Each function runs in its own transaction or joins its caller's (`txstore/transactions.py`). A view may call `refund`
alone, and `return_order` calls it too.
"""

from __future__ import annotations

from decimal import Decimal

from docs.examples.shop.orders import Refused
from txstore import current_transaction, transactional

RESTOCK = """
    UPDATE shop_products AS p SET stock = stock + l.pieces
    FROM shop_lines AS l WHERE l.order_id = $1 AND p.id = l.product_id"""


@transactional
def return_order(order: int) -> Decimal:
    """Returns the refund. It has no other side effects, because it runs again if it loses a conflict."""
    amount = refund(order)
    current_transaction().execute(RESTOCK, [order])
    return amount


@transactional
def refund(order: int) -> Decimal:
    """Pays back what is left of an order's payments, and returns that amount."""
    ((paid,),) = current_transaction().query(
        "SELECT coalesce(sum(amount), 0) FROM shop_payments WHERE order_id = $1", [order]
    )
    if not Decimal(paid):
        raise Refused(f"nothing is paid for order {order}")
    current_transaction().execute(
        "INSERT INTO shop_payments (order_id, amount) VALUES ($1, $2)", [order, -Decimal(paid)]
    )
    return Decimal(paid)
