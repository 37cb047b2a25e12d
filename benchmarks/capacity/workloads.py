"""Defines the transactions. They choose their accounts at random, so conflicts are rare."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from benchmarks.store import transfer
from txstore.protocol.requests import Request, Statement

SHARDS_PER_NODE = 2
CONSTANTS = {"rebalance_after_ms": 1_000}  # the balancer comes to rest before the measurement
BALANCE = 1_000
UPDATE = "UPDATE accounts SET balance = balance + 1 WHERE id = $1"
READ = "SELECT balance FROM accounts WHERE id = $1"

# Each takes the number of accounts. The read is like one of the SQL server in autocommit, which needs no timestamp.
WORKLOADS: dict[str, Callable[[int, Random], Request]] = {
    "transfer": lambda rows, rng: transfer(*rng.sample(range(1, rows + 1), 2)),
    "update": lambda rows, rng: Request([Statement(UPDATE, [rng.randint(1, rows)], 1)]),
    "read": lambda rows, rng: Request([Statement(READ, [rng.randint(1, rows)], 1)], needs_snapshot_ts=False),
}
