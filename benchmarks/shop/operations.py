"""Does the shop's work through the ORM. Each function takes the alias of a database."""

from __future__ import annotations

from random import Random
from typing import Any

from django.db import connections
from django.db.models import Count, F, Sum

from benchmarks.shop.models import Customer, Line, Order, Product

PRODUCTS = BATCH_ROWS = 1_000


def create_tables(db: str) -> None:
    with connections[db].schema_editor() as editor:
        for model in (Customer, Product, Order, Line):
            editor.create_model(model)


def bulk_create(db: str, orders: int) -> None:
    def insert(rows: list[Any]) -> list[int]:
        for at in range(0, len(rows), BATCH_ROWS):
            type(rows[0]).objects.using(db).bulk_create(rows[at : at + BATCH_ROWS])
        return [row.pk for row in rows]

    choose = Random(1).choice
    customers = insert([Customer(email=f"c{n}@example.com", name=f"Customer {n}") for n in range(orders // 5)])
    products = insert([Product(sku=f"p{n}", category=n % 20, price=n, stock=10**9) for n in range(PRODUCTS)])
    ids = insert([Order(customer_id=choose(customers)) for _ in range(orders)])
    insert([Line(order_id=id, product_id=choose(products), price=5) for id in ids for _ in range(2)])


def raise_a_price(db: str) -> None:
    lines = Line.objects.using(db)
    lines.filter(pk=lines.earliest("pk").pk).update(price=F("price") + 1)


def report(db: str) -> list[Any]:
    categories = Line.objects.using(db).values_list("product__category")
    return sorted(categories.annotate(Sum("price"), Count("order__customer", distinct=True)))
