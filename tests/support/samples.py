"""Builds values that the tests of several parts need."""

from __future__ import annotations

from typing import Any

from txstore.protocol import ids
from txstore.protocol.requests import TxnState, TxnSummary


def transaction(counter: int, begun_us: int = 0, took_us: int = 0, node: int = 1, time: int = 5) -> TxnSummary:
    txn = ids.new_txn_id(time, node, 1, counter, "c1", b"abc")
    return TxnSummary(ids.to_text(txn), node, TxnState.COMMITTED, begun_us, begun_us + took_us)


def nested(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth):
        value = [value]
    return value


ACCOUNTS = (
    "CREATE TABLE accounts (id BIGINT PRIMARY KEY, owner TEXT NOT NULL DEFAULT 'nobody', "
    "balance BIGINT NOT NULL DEFAULT 100, open BOOLEAN DEFAULT true, CHECK (balance >= 0))"
)
