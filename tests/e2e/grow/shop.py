"""Places and cancels orders with Django's ORM. It retries nothing, so that it sees every error."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from random import Random

from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.db.models import F

from tests.e2e.grow.models import Customer, Line, Order

CUSTOMERS = 20
PRICES = range(1, 6)
ROLLED_BACK = ("40001", "40P01")


class Shop:
    """`counts` says for each receipt how many orders may have it. Only an unknown outcome leaves a choice."""

    def __init__(self, report_error: Callable[[str], None]) -> None:
        call_command("migrate", run_syncdb=True, verbosity=0)
        Customer.objects.bulk_create(Customer(email=f"{number}@example.org") for number in range(CUSTOMERS))
        self.counts: dict[int, set[int]] = {}
        self.commits = 0
        self._report_error = report_error
        self._receipts = itertools.count()
        self._rng = Random(1)

    def step(self) -> None:
        placed = [receipt for receipt, counts in self.counts.items() if counts == {1}]
        if placed and self._rng.random() < 0.2:
            self._run(self._cancel, self._rng.choice(placed), before=1, after=0)
        else:
            self._run(self._place, next(self._receipts), before=0, after=1)

    def _run(self, change: Callable[[int], None], receipt: int, before: int, after: int) -> None:
        self.counts[receipt] = {before}
        try:
            with transaction.atomic():
                change(receipt)
                self.counts[receipt] = {before, after}
        except OperationalError as error:
            sqlstate = getattr(error.__cause__, "sqlstate", None)
            if sqlstate in ROLLED_BACK:
                self.counts[receipt] = {before}
            self._report_error(f"{sqlstate} {str(error).splitlines()[0]}")
            connection.close_if_unusable_or_obsolete()
        else:
            self.counts[receipt] = {after}
            self.commits += 1

    def _place(self, receipt: int) -> None:
        prices = self._rng.choices(PRICES, k=2)
        customer = Customer.objects.get(email=f"{self._rng.randrange(CUSTOMERS)}@example.org")
        order = Order.objects.create(customer=customer, receipt=receipt, total=sum(prices))
        Line.objects.bulk_create(Line(order=order, price=price) for price in prices)
        Customer.objects.filter(pk=customer.pk).update(spent=F("spent") + order.total)

    def _cancel(self, receipt: int) -> None:
        order = Order.objects.get(receipt=receipt)
        Customer.objects.filter(pk=order.customer_id).update(spent=F("spent") - order.total)
        assert order.delete()[0] == 3, f"the order {receipt} had not two lines"

    def verify(self) -> str:
        """Compares scans with what was acknowledged, with each other, and with what the indexes find."""
        connection.close()  # that of this thread was idle, and may have ended with its node
        orders = list(Order.objects.order_by("pk"))
        found = Counter(order.receipt for order in orders)
        wrong = {each: found[each] for each in {*found, *self.counts} if found[each] not in self.counts.get(each, ())}
        assert not wrong, f"orders are lost or doubled: {wrong}"
        totals: Counter[int] = Counter()
        for line in Line.objects.all():
            totals[line.order_id] += line.price
        assert totals == {order.pk: order.total for order in orders}, "the lines do not match the orders"
        for customer in Customer.objects.all():
            own = [order for order in orders if order.customer_id == customer.pk]
            assert list(customer.order_set.order_by("pk")) == own, f"the foreign key's index is wrong for {customer}"
            assert customer.spent == sum(order.total for order in own), f"{customer} has paid another sum"
        for total in set(totals.values()):
            indexed = list(Order.objects.filter(total=total).order_by("pk"))
            assert indexed == [order for order in orders if order.total == total], f"the index is wrong for {total}"
        assert orders, "no order was placed"
        return f"{self.commits} transactions left {len(orders)} orders; none is lost or doubled"
