"""Has the views that visit.py runs: the healthy ones, and those with a planted problem.

A view is a function of a `Visitor`. Its statements carry its name in a comment, as with sqlcommenter.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from random import Random
from threading import Thread
from typing import Any

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connection, transaction
from django.db.models import F

from benchmarks.shop import operations
from benchmarks.shop.models import Order, Product
from benchmarks.shop.operations import MIX, Visitor

View = Callable[[Visitor], None]

PAUSE_S = 0.1  # between two requests of one client
PAYMENT_S = 0.1
LUNCH_S = 1_800
BESTSELLER = "bestseller"
REPRICED = "repriced"


def browse(visitor: Visitor) -> None:
    visitor.rng.choices(list(MIX), list(MIX.values()))[0](visitor)


def open_refunds(visitor: Visitor) -> None:
    """No index has the state of an order."""
    list(Order.objects.filter(state="refund"))


def recent_orders(visitor: Visitor) -> None:
    """It lacks `select_related("customer")`, so each order reads its customer."""
    for order in Order.objects.order_by("-placed")[:25]:
        _ = order.customer.name


def buy_bestseller(visitor: Visitor) -> None:
    """All buyers change one row, and hold its lock while they pay."""
    with transaction.atomic():
        Product.objects.filter(sku=BESTSELLER).update(stock=F("stock") - 1)
        time.sleep(PAYMENT_S)


def edit_price(visitor: Visitor) -> None:
    """The clerk goes to lunch in the middle of a transaction."""
    with transaction.atomic():
        Product.objects.filter(sku=REPRICED).update(price=F("price") + 1)
        time.sleep(LUNCH_S)


def restock(visitor: Visitor) -> None:
    """It waits for the clerk."""
    Product.objects.filter(sku=REPRICED).update(stock=F("stock") + 1)


# Each item is a client that repeats this view.
HEALTHY: list[View] = [browse] * 2
PLANTED: dict[str, list[View]] = {
    "missing-index": [open_refunds],
    "n-plus-one": [recent_orders],
    "hot-row": [buy_bestseller] * 6,
    "idle-transaction": [edit_price, restock],
}


def prepare(orders: int) -> None:
    """Creates and fills the tables, unless an earlier run has."""
    if Order._meta.db_table not in connection.introspection.table_names():
        operations.create_tables(DEFAULT_DB_ALIAS)
    if not Product.objects.exists():
        operations.bulk_create(DEFAULT_DB_ALIAS, orders)


def start(problems: Iterable[str]) -> list[Thread]:
    """Starts the clients, which end with the process."""
    # The visitors must not know the two products of the problems, or all of them would soon wait for the clerk.
    Product.objects.filter(sku__in=(BESTSELLER, REPRICED)).delete()
    visitor = Visitor(DEFAULT_DB_ALIAS)
    Product.objects.bulk_create([Product(sku=sku, category=0, price=1, stock=10**9) for sku in (BESTSELLER, REPRICED)])
    views = HEALTHY + [view for problem in problems for view in PLANTED[problem]]
    threads = [Thread(target=_repeat, args=(view, copy(visitor)), daemon=True) for view in views]
    for thread in threads:
        thread.start()
    return threads


def _repeat(view: View, visitor: Visitor) -> None:
    visitor.rng = Random()
    with connection.execute_wrapper(partial(_with_comment, view.__name__)):
        while True:
            try:
                view(visitor)
            except DatabaseError as error:  # such as the timeout of a wait for the clerk
                print(f"{view.__name__}: {str(error).splitlines()[0]}", file=sys.stderr)
                connection.close()
            time.sleep(PAUSE_S)


def _with_comment(view: str, execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
    return execute(f"{sql} /*controller='{view}'*/", *arguments)
