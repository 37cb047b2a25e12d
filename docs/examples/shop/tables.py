"""Defines the shop's tables. Their constraints hold across all shards."""

from __future__ import annotations

from txstore import Cluster

NAMES = "shop_payments, shop_lines, shop_orders, shop_products, shop_customers"
DEFINITIONS = (
    """CREATE TABLE shop_customers (
        id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        email TEXT NOT NULL,
        name TEXT NOT NULL)""",
    "CREATE UNIQUE INDEX shop_one_account ON shop_customers (lower(email))",
    """CREATE TABLE shop_products (
        id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        name TEXT NOT NULL UNIQUE,
        price NUMERIC(10, 2) NOT NULL CHECK (price >= 0),
        stock INT NOT NULL CHECK (stock >= 0))""",
    """CREATE TABLE shop_orders (
        id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        cart UUID NOT NULL UNIQUE,
        customer_id BIGINT NOT NULL REFERENCES shop_customers,
        placed_at TIMESTAMPTZ NOT NULL DEFAULT now())""",
    "CREATE INDEX ON shop_orders (customer_id)",
    # Sharding by order keeps the lines of one order on one shard.
    """CREATE TABLE shop_lines (
        order_id BIGINT REFERENCES shop_orders ON DELETE CASCADE,
        product_id BIGINT REFERENCES shop_products,
        pieces INT NOT NULL CHECK (pieces > 0),
        price NUMERIC(10, 2) NOT NULL,
        PRIMARY KEY (order_id, product_id)) SHARD BY (order_id)""",
    # A refund is a negative payment. Payments from the till have no order.
    """CREATE TABLE shop_payments (
        id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        order_id BIGINT REFERENCES shop_orders,
        amount NUMERIC(10, 2) NOT NULL,
        paid_at TIMESTAMPTZ NOT NULL DEFAULT now())""",
    "CREATE INDEX ON shop_payments (order_id) WHERE order_id IS NOT NULL",
)


def recreate_tables(cluster: Cluster) -> None:
    """Drops the shop's tables, and creates all of them in one transaction."""
    cluster.execute(f"DROP TABLE IF EXISTS {NAMES}")
    cluster.execute_many([(sql, []) for sql in DEFINITIONS])
