"""Generates the rows of TPC-H (clause 4.2.3), without the columns that no query reads.

The tables have their proper sizes. But the values that the queries ask for are more frequent than others, so that every
query finds rows even at a small scale.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from datetime import date, timedelta
from decimal import Decimal
from typing import Any

Row = list[Any]

REGIONS = {
    "AFRICA": "ALGERIA,ETHIOPIA,KENYA,MOROCCO,MOZAMBIQUE",
    "AMERICA": "ARGENTINA,BRAZIL,CANADA,PERU,UNITED STATES",
    "ASIA": "INDIA,INDONESIA,JAPAN,CHINA,VIETNAM",
    "EUROPE": "FRANCE,GERMANY,ROMANIA,RUSSIA,UNITED KINGDOM",
    "MIDDLE EAST": "EGYPT,IRAN,IRAQ,JORDAN,SAUDI ARABIA",
}
NATIONS = [name for names in REGIONS.values() for name in names.split(",")]
QUERIED_NATIONS = [NATIONS.index(name) for name in ("FRANCE", "GERMANY", "BRAZIL", "CANADA", "INDIA", "SAUDI ARABIA")]
COLOURS = "forest green almond blue coral ivory khaki lemon linen navy olive peach plum rose snow tan"
WORDS = "special requests Customer Complaints final quick bold even ironic pending deposits packages accounts ideas"
TYPES = ("ECONOMY STANDARD SMALL MEDIUM LARGE PROMO", "ANODIZED BURNISHED PLATED POLISHED", "STEEL BRASS TIN NICKEL")
CONTAINERS = ("MED SM LG JUMBO WRAP", "BOX CASE BAG JAR PKG PACK CAN DRUM")
FIRST_DAY = date(1992, 1, 1)
TODAY = date(1995, 6, 17)


class Generator:
    def __init__(self, scale: float) -> None:
        self._rng = random.Random(1)
        self._suppliers, self._parts, self._customers = (round(count * scale) for count in (10_000, 200_000, 150_000))

    def tables(self) -> dict[str, list[Row]]:
        rng = self._rng
        parts = range(1, self._parts + 1)
        orders = [self._order(key) for key in range(1, 10 * self._customers + 1)]
        segments = ("BUILDING", "AUTOMOBILE", "FURNITURE", "MACHINERY", "HOUSEHOLD")
        return {
            "region": [[key, name] for key, name in enumerate(REGIONS)],
            "nation": [[key, name, key // 5] for key, name in enumerate(NATIONS)],
            "supplier": list(self._firms("Supplier", self._suppliers)),
            "customer": [[*row, rng.choice(segments)] for row in self._firms("Customer", self._customers)],
            "part": [self._part(key) for key in parts],
            "partsupp": [
                [key, self._supplier(key, at), rng.randint(1, 9_999), self._money(1, 1_000)]
                for key in parts
                for at in range(4)
            ],
            "orders": [order for order, _ in orders],
            "lineitem": [line for _, lines in orders for line in lines],
        }

    def _pick(self, values: Sequence[Any]) -> Any:
        """Prefers the first value."""
        return values[0] if self._rng.random() < 0.25 else self._rng.choice(values)

    def _words(self, *lists: str) -> str:
        return " ".join(self._pick(each.split()) for each in lists)

    def _money(self, low: int, limit: int) -> Decimal:
        return Decimal(self._rng.randint(100 * low, 100 * limit)).scaleb(-2)

    def _supplier(self, part: int, at: int) -> int:
        return (part + at * (self._suppliers // 4)) % self._suppliers + 1

    def _firms(self, word: str, count: int) -> Iterator[Row]:
        for key in range(1, count + 1):
            nation = QUERIED_NATIONS[key // 2 % len(QUERIED_NATIONS)] if key % 2 else self._rng.randrange(len(NATIONS))
            phone = f"{nation * 4 % 25 + 10}-555-{key:08}"
            comment = self._words(*[WORDS] * 7)
            yield [key, f"{word}#{key:09}", f"{key} High Street", nation, phone, self._money(-999, 9_999), comment]

    def _part(self, key: int) -> Row:
        maker, brand = self._pick([(2, 3), *((one, other) for one in range(1, 6) for other in range(1, 6))])
        names = [self._words(*[COLOURS] * 3), f"Manufacturer#{maker}", f"Brand#{maker}{brand}", self._words(*TYPES)]
        return [key, *names, self._pick([15, *range(1, 51)]), self._words(*CONTAINERS)]

    def _order(self, key: int) -> tuple[Row, list[Row]]:
        """Every third customer has no orders."""
        rng = self._rng
        day = FIRST_DAY + timedelta(self._rng.randrange(2_406))
        lines = [self._line(key, number, day) for number in range(1, rng.randint(1, 7) + 1)]
        states = {line[9] for line in lines}
        total = sum(line[5] for line in lines)
        customer = 3 * rng.randrange(self._customers // 3) + rng.randint(1, 2)
        priority = rng.choice(("1-URGENT", "2-HIGH", "3-MEDIUM", "4-NOT SPECIFIED", "5-LOW"))
        state = states.pop() if len(states) == 1 else "P"
        return [key, customer, state, total, day, priority, 0, self._words(*[WORDS] * 5)], lines

    def _line(self, order: int, number: int, day: date) -> Row:
        rng = self._rng
        part = self._rng.randint(1, self._parts)
        quantity = self._pick(range(50, 0, -1))
        price = Decimal(90_000 + part // 10 % 20_001 + 100 * (part % 1_000)).scaleb(-2)
        shipped = day + timedelta(rng.randint(1, 121))
        received = shipped + timedelta(rng.randint(1, 30))
        return [
            order, number, part, self._supplier(part, rng.randrange(4)), quantity, quantity * price,
            Decimal(rng.randint(0, 10)).scaleb(-2), Decimal(rng.randint(0, 8)).scaleb(-2),
            rng.choice("RA") if received <= TODAY else "N", "O" if shipped > TODAY else "F",
            shipped, day + timedelta(rng.randint(30, 90)), received,
            self._pick(("DELIVER IN PERSON", "COLLECT COD", "NONE", "TAKE BACK RETURN")),
            self._pick(("AIR", "REG AIR", "RAIL", "SHIP", "TRUCK", "MAIL", "FOB")), self._words(*[WORDS] * 3),
        ]  # fmt: skip
