"""Registers customers, places orders and shows them. Stock, order and payment change together or not at all.

This is a typical Django service module: views call these functions instead of using the tables.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from uuid import UUID

from txstore import Cluster, ConstraintViolation, Transaction

ORDER_PAGE = """
    SELECT c.name, c.email, p.name, l.pieces, l.price
    FROM shop_orders AS o
        JOIN shop_customers AS c ON c.id = o.customer_id
        JOIN shop_lines AS l ON l.order_id = o.id
        JOIN shop_products AS p ON p.id = l.product_id
    WHERE o.id = $1
    ORDER BY p.name"""
REVENUE = "SELECT paid_at::date AS day, sum(amount) FROM shop_payments GROUP BY day ORDER BY day"


class Refused(Exception):
    """The shop says no, and nothing has changed."""


@dataclass(frozen=True)
class Line:
    product: str
    pieces: int
    price: Decimal


@dataclass(frozen=True)
class OrderPage:
    customer: str
    email: str
    lines: list[Line]

    @property
    def total(self) -> Decimal:
        return sum((line.pieces * line.price for line in self.lines), Decimal(0))


def register(cluster: Cluster, email: str, name: str) -> int:
    """Returns the new customer's id."""
    try:
        added = cluster.execute("INSERT INTO shop_customers (email, name) VALUES ($1, $2) RETURNING id", [email, name])
    except ConstraintViolation as error:
        if error.info.detail.get("constraint") != "shop_one_account":
            raise
        raise Refused(f"{email} already has an account") from error
    return int(added.rows[0][0])


def place_order(cluster: Cluster, cart: UUID, customer: int, pieces: dict[str, int]) -> int:
    """Orders so many `pieces` of each product, and returns the order's id. A cart becomes an order only once, so it is
    always safe to call this again."""
    return cluster.run(_place, cart, customer, pieces)


def _place(txn: Transaction, cart: UUID, customer: int, pieces: dict[str, int]) -> int:
    for (existing,) in txn.query("SELECT id FROM shop_orders WHERE cart = $1", [cart]):
        return int(existing)
    try:
        insert = "INSERT INTO shop_orders (cart, customer_id) VALUES ($1, $2) RETURNING id"
        ((order,),) = txn.query(insert, [cart, customer])
    except ConstraintViolation as error:
        if error.info.sqlstate != "23503":
            raise
        raise Refused(f"there is no customer {customer}") from error
    total = Decimal(0)
    for name, count in pieces.items():
        reserve = "UPDATE shop_products SET stock = stock - $1 WHERE name = $2 AND stock >= $1 RETURNING id, price"
        reserved = txn.query(reserve, [count, name])
        if not reserved:
            raise Refused(f"we do not have {count} x {name}")
        product, price = reserved[0]
        txn.execute("INSERT INTO shop_lines VALUES ($1, $2, $3, $4)", [order, product, count, price])
        total += count * Decimal(price)
    txn.execute("INSERT INTO shop_payments (order_id, amount) VALUES ($1, $2)", [order, total])
    return int(order)


def order_page(cluster: Cluster, order: int) -> OrderPage | None:
    rows = cluster.query(ORDER_PAGE, [order])
    lines = [Line(product, pieces, Decimal(price)) for _, _, product, pieces, price in rows]
    return OrderPage(rows[0][0], rows[0][1], lines) if rows else None


def revenue_per_day(cluster: Cluster) -> dict[date, Decimal]:
    """Days are those of UTC."""
    return {date.fromisoformat(day): Decimal(amount) for day, amount in cluster.query(REVENUE)}
