"""One client of the shop. It knows nothing of the move: it tries both sides all the time, and notes each outcome."""

from __future__ import annotations

import itertools
import time
from typing import Any

from django.db import Error, connections, transaction
from django.db.models import F

from tests.e2e.moving.shop import plan
from tests.e2e.moving.shop.ledger import REFUSED, Entry, Outcome, Side
from tests.e2e.moving.shop.models import Basket, Line, Order, Product, Till, Voucher
from tests.e2e.moving.shop.plan import Operation

ROLLED_BACK = ("40001", "40P01", REFUSED)


class Client:
    """Makes the transactions of the client `number`. Each side is the alias of a database."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._attempts = itertools.count(1)

    def attempt(self, side: Side) -> Entry:
        entry = Entry(self._number, next(self._attempts), side)
        try:
            with transaction.atomic(using=side):
                entry.step = self._take_step(side)
                self._operate(side, entry.step)
                journal = "INSERT INTO shop_journal (client, step, attempt) VALUES (%s, %s, %s)"
                _execute(side, journal, self._number, entry.step, entry.attempt)
                entry.committing_at = time.monotonic()
            entry.outcome = Outcome.ACKNOWLEDGED
        except Error as error:
            entry.sqlstate = getattr(error.__cause__, "sqlstate", None) or ""
            entry.error = str(error).partition("\n")[0]
            if entry.committing_at and entry.sqlstate not in ROLLED_BACK:
                entry.outcome = Outcome.UNCERTAIN
            # A refused connection stays open, as in a pool. It must begin to work when its side does.
            if entry.sqlstate not in ROLLED_BACK:
                connections[side].close()
        entry.ended_at = time.monotonic()
        return entry

    def _take_step(self, side: Side) -> int:
        """The lock on the till also waits for the outcome of this client's uncertain commit, if there is one."""
        till = Till.objects.using(side).filter(client=self._number)
        till.update(steps=F("steps") + 1)
        return till.get().steps

    def _operate(self, side: Side, step: int) -> None:
        client = self._number
        match plan.operation_of(client, step):
            case Operation.ORDER:
                self._order(side, step)
            case Operation.CANCEL:
                Order.objects.using(side).filter(client=client).earliest("step").delete()
            case Operation.RENAME_VOUCHER:
                Voucher.objects.using(side).filter(client=client).update(code=plan.voucher_code(client, step))
            case Operation.DESCRIBE:
                Product.objects.using(side).filter(pk=client).update(description=plan.long_text(step))
            case Operation.VISIT:
                _execute(side, "UPDATE shop_visit SET age = age + 1 WHERE client = %s", client)
                _execute(side, "DELETE FROM shop_visit WHERE client = %s AND age >= %s", client, plan.KEPT_VISITS)
                _execute(side, "INSERT INTO shop_visit VALUES (%s, %s, 0), (%s, %s, 0)", client, step, client, step)
            case Operation.FILL_BASKET:
                Basket.objects.using(side).create(step=step)
            case Operation.EMPTY_BASKET:
                _execute(side, "TRUNCATE shop_basket")
                Basket.objects.using(side).create(step=step)

    def _order(self, side: Side, step: int) -> None:
        product = plan.product_of(step)
        Product.objects.using(side).filter(pk=product).update(sold=F("sold") + 1)
        order = Order.objects.using(side).create(customer_id=plan.customer_of(step), client=self._number, step=step)
        Line.objects.using(side).bulk_create(
            Line(order=order, product_id=product, price=price) for price in plan.PRICES
        )


def _execute(side: Side, sql: str, *params: Any) -> None:
    with connections[side].cursor() as cursor:
        cursor.execute(sql, params or None)
