"""Says what a client does in each step. The shop and its judge share this, so it does not import Django."""

from __future__ import annotations

from enum import Enum, auto
from random import Random

CUSTOMERS = 20
PRODUCTS = 10
PRICES = (2, 5)  # of the lines of each order
KEPT_VISITS = 3


class Operation(Enum):
    """Lists the kinds of transactions. Each one tries another thing that a move must get right."""

    ORDER = auto()  # fires triggers, draws ids, and updates a row without its TOAST value
    CANCEL = auto()  # deletes along a foreign key
    RENAME_VOUCHER = auto()  # changes the key of a row, but not its TOAST value
    DESCRIBE = auto()  # replaces a TOAST value
    VISIT = auto()  # inserts, updates and deletes equal rows in a table without a key
    FILL_BASKET = auto()
    EMPTY_BASKET = auto()  # truncates


_COMMON = (Operation.ORDER, Operation.VISIT, Operation.RENAME_VOUCHER, Operation.ORDER, Operation.DESCRIBE,
           Operation.CANCEL)  # fmt: skip
# Only one client uses the basket, because the order of different clients' commits is unknown.
_WITH_BASKET = (*_COMMON, Operation.EMPTY_BASKET, *_COMMON, Operation.FILL_BASKET)
CYCLE_STEPS = len(_WITH_BASKET)


def operation_of(client: int, step: int) -> Operation:
    """Clients and steps count from 1."""
    cycle = _WITH_BASKET if client == 1 else _COMMON
    return cycle[(step - 1) % len(cycle)]


def customer_of(step: int) -> int:
    return step % CUSTOMERS + 1


def product_of(step: int) -> int:
    return step % PRODUCTS + 1


def voucher_code(client: int, step: int) -> str:
    return f"voucher-{client}-{step}"


def long_text(seed: int) -> str:
    """Returns a text that PostgreSQL stores out of line, with the characters that COPY must escape."""
    return Random(seed).randbytes(5_000).hex() + "\t\\N\n'ü€"
