"""Plays a morning in the shop. Run `python -m docs.examples.shop` while `make up` is running."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

from docs.examples.local_cluster import addresses_and_secret
from docs.examples.shop import tables
from docs.examples.shop.orders import Refused, order_page, place_order, register, revenue_per_day
from docs.examples.shop.returns import return_order
from txstore import Cluster

NEW_YEAR = datetime(2025, 1, 1, tzinfo=UTC)
PRODUCTS = [{"name": "teapot", "price": "24.90", "stock": 2}, {"name": "cup", "price": "3.95", "stock": 20}]


@contextmanager
def print_if_refused() -> Iterator[None]:
    try:
        yield
    except Refused as refusal:
        print(f"refused: {refusal}")


def show_stock(cluster: Cluster) -> None:
    rows = cluster.query("SELECT name, stock FROM shop_products ORDER BY name")
    print("stock:", ", ".join(f"{stock} x {name}" for name, stock in rows))


def show_order(cluster: Cluster, order: int) -> None:
    page = order_page(cluster, order)
    assert page is not None, "the order was placed"
    print(f"order of {page.customer} <{page.email}>, {page.total} in all")
    for line in page.lines:
        print(f"  {line.pieces} x {line.product} at {line.price}")


def race(cluster: Cluster, customers: list[int]) -> None:
    """Lets the customers order the last teapot at the same moment."""

    def buy(customer: int) -> bool:
        try:
            return bool(place_order(cluster, uuid4(), customer, {"teapot": 1}))
        except Refused:
            return False

    with ThreadPoolExecutor(len(customers)) as threads:
        print(f"two customers wanted the last teapot, and {sum(threads.map(buy, customers))} got it")


def sell(cluster: Cluster) -> None:
    ann = register(cluster, "ann@example.com", "Ann")
    bob = register(cluster, "bob@example.com", "Bob")
    with print_if_refused():
        register(cluster, "Ann@Example.com", "Another Ann")
    cart = uuid4()
    order = place_order(cluster, cart, ann, {"teapot": 1, "cup": 4})
    show_order(cluster, order)
    print(f"the same cart again gives the same order: {place_order(cluster, cart, ann, {'cup': 4}) == order}")
    for customer, pieces in ((bob, {"cup": 2, "teapot": 3}), (0, {"cup": 1})):
        with print_if_refused():
            place_order(cluster, uuid4(), customer, pieces)
    show_stock(cluster)
    race(cluster, [ann, bob])
    print(f"Ann returns her order, and gets {return_order(order)} back")
    try:
        return_order(order)
    except Refused:
        print("she cannot return it twice")
    show_stock(cluster)


def report(cluster: Cluster, payments: int, is_timed: bool) -> None:
    """Loads the payments of 2025 from the till, and sums all payments by day."""
    till = (
        {"amount": Decimal(n % 9_000 + 99) / 100, "paid_at": NEW_YEAR + timedelta(n % 365)} for n in range(payments)
    )
    cluster.load("shop_payments", till, timeout=60)
    begun = time.monotonic()
    days = revenue_per_day(cluster)
    if is_timed:
        print(f"the query over {payments:,} payments took {time.monotonic() - begun:.2f} s", file=sys.stderr)
    for day in list(days)[:2]:
        print(f"revenue of {day}: {days[day]}")
    print(f"revenue of this morning: {sum(amount for day, amount in days.items() if day.year > NEW_YEAR.year)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--payments", type=int, help="load this many old payments instead of 2,000, and time their sum")
    payments = parser.parse_args().payments
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")  # as manage.py does
    addresses, secret = addresses_and_secret()
    with Cluster.connect(addresses, secret=secret) as cluster:
        tables.recreate_tables(cluster)
        cluster.load("shop_products", PRODUCTS)
        sell(cluster)
        report(cluster, payments or 2_000, is_timed=bool(payments))


if __name__ == "__main__":
    main()
