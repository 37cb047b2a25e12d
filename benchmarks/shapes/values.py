"""Gives each execution of a shape its own values, which all sides share."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

PLACEHOLDER = re.compile(r"(?<![:\w]):([a-z]\w*)")
FIRST_ORDER_AT = datetime(2026, 1, 1, tzinfo=UTC)
FIRST_NEW_ID = 10_000_000
MAX_INDEX = 1_000


class Statement(NamedTuple):
    sql: str
    params: dict[str, Any]


@dataclass(frozen=True)
class Execution:
    """The execution with this `number`, on tables that were filled for this many `orders`."""

    number: int
    orders: int

    def statements(self, text: str) -> list[Statement]:
        """Splits the text. `{number}` is replaced in it, and a placeholder such as `:order` becomes a parameter."""
        texts = [" ".join(part.split()) for part in text.replace("{number}", str(self.number)).split(";")]
        return [Statement(sql, {name: self._value(name) for name in PLACEHOLDER.findall(sql)}) for sql in texts if sql]

    def _value(self, placeholder: str) -> Any:
        """`order_1` is another order than `order`, and likewise for all names."""
        name, _, index = placeholder.partition("_")
        return self._values(int(index or 0))[name]

    def _values(self, index: int) -> dict[str, Any]:
        choice = self.number * 7919 + index
        order = 1 + (choice + 9 * index) % (self.orders // 2)  # it has a payment
        small = 1 + choice % (self.orders // 10)  # the id of a product, a customer or a cart
        digest = hashlib.md5(str(small).encode()).hexdigest()
        new = FIRST_NEW_ID + self.number * MAX_INDEX + index
        word = f"w{choice % 40}"
        return {
            "show": 1 + choice % 10,
            "item": (1 + self.number * 7919 % 10) * 10 + index,  # of the show
            "user": 1 + choice % 50,
            "category": 1 + choice % 15,
            "order": order,
            "orders": [order + 10 * step for step in range(25)],
            "placed": FIRST_ORDER_AT + timedelta(minutes=order),
            "product": small,
            "customer": small,
            "cart": small,
            "email": f"buyer{small}@example.org",
            "name": f"buyer {small}",
            "token": UUID(digest),
            "key": digest,
            "new": new,
            "text": f"new {new}",
            "uuid": UUID(int=new),
            "now": datetime(2027, 1, 1, tzinfo=UTC) + timedelta(seconds=self.number, microseconds=index + 1),
            "count": 1 + choice % 7,
            "price": Decimal(100 + choice % 9_000).scaleb(-2),
            "word": word,
            "prefix": f"w1{choice % 10}:*",
            "pattern": f"%n{choice % 90}1x%",
            "tags": [f"t{choice % 40}"],
            "json": {"city": word},
        }
