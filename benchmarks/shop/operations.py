"""Does the shop's work through the ORM. Each function takes the alias of a database."""

from __future__ import annotations

from random import Random
from typing import Any
from uuid import uuid4

from django.db import connections, transaction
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


class Visitor:
    """Does the operations of MIX on random rows among those that exist when it is created."""

    def __init__(self, db: str) -> None:
        self.db = db
        self.rng = Random(1)
        self._ids = {
            each: list(each.objects.using(db).values_list("pk", flat=True)) for each in (Customer, Product, Order)
        }

    def _any(self, model: type) -> int:
        return self.rng.choice(self._ids[model])

    def get_by_key(self) -> None:
        Customer.objects.using(self.db).get(pk=self._any(Customer))

    def get_by_unique(self) -> None:
        Customer.objects.using(self.db).get(email=f"c{self.rng.randrange(len(self._ids[Customer]))}@example.com")

    def children(self) -> None:
        list(Order.objects.using(self.db).filter(customer_id=self._any(Customer)).order_by("-placed")[:10])

    def order_page(self) -> None:
        list(Line.objects.using(self.db).filter(order_id=self._any(Order)).select_related("product", "order__customer"))

    def newest_orders(self) -> None:
        list(Order.objects.using(self.db).select_related("customer").order_by("-placed")[:25])

    def create(self) -> None:
        Customer.objects.using(self.db).create(email=f"{uuid4()}@example.com", name="New")

    def get_and_save(self) -> None:
        order = Order.objects.using(self.db).get(pk=self._any(Order))
        order.state = self.rng.choice(["paid", "sent"])
        order.save()

    def checkout(self) -> None:
        with transaction.atomic(using=self.db):
            order = Order.objects.using(self.db).create(customer_id=self._any(Customer))
            for key in sorted({self._any(Product) for _ in range(3)}):
                product = Product.objects.using(self.db).get(pk=key)
                Product.objects.using(self.db).filter(pk=key).update(stock=F("stock") - 1)
                Line.objects.using(self.db).create(order=order, product=product, price=product.price)


MIX = {  # in percent
    Visitor.get_by_key: 25, Visitor.get_by_unique: 15, Visitor.children: 15, Visitor.order_page: 15,
    Visitor.newest_orders: 5, Visitor.create: 5, Visitor.get_and_save: 10, Visitor.checkout: 10,
}  # fmt: skip
