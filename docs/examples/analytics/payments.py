"""Defines the payments, and the transfers that keep changing them. A transfer never changes their total."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random
from threading import Event
from uuid import uuid4

from txstore import Cluster

NEW_YEAR = datetime(2025, 1, 1, tzinfo=UTC)
DAYS = 30
CUSTOMERS = 101
TIMEOUT_S = 60.0
CREATE = """CREATE TABLE analytics_payments (
    id BIGINT PRIMARY KEY,
    customer INT NOT NULL,
    paid_at TIMESTAMPTZ NOT NULL,
    amount NUMERIC(10, 2) NOT NULL)"""
ROWS = "SELECT paid_at::date, customer, amount FROM analytics_payments"
ADD = "UPDATE analytics_payments SET amount = amount + $1 WHERE id = $2"

Revenue = dict[tuple[date, int], Decimal]
"""Maps a day and a customer to the sum of their payments."""


def recreate_tables(cluster: Cluster, count: int) -> None:
    cluster.execute("DROP TABLE IF EXISTS analytics_payments")
    cluster.execute(CREATE)
    cluster.load("analytics_payments", map(_payment, range(count)))


def _payment(id: int) -> dict[str, object]:
    paid_at = NEW_YEAR + timedelta(days=id % DAYS, hours=id % 23)
    return {"id": id, "customer": id % CUSTOMERS, "paid_at": paid_at, "amount": Decimal(id % 9_000 + 99) / 100}


def transfer(cluster: Cluster, count: int) -> None:
    """Moves money from one payment to another, which is usually on another shard."""
    rng = Random()
    (source, target) = rng.sample(range(count), 2)
    amount = Decimal(rng.randint(1, 500)) / 100
    cluster.execute_many([(ADD, [-amount, source]), (ADD, [amount, target])], idempotency_key=uuid4())


@contextmanager
def transfers_running(cluster: Cluster, count: int) -> Iterator[None]:
    """Runs one transfer after the other in a thread, and raises its error at the end if it has failed."""
    ended = Event()

    def run() -> None:
        while not ended.wait(0.01):
            transfer(cluster, count)

    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(run)
        try:
            yield
        finally:
            ended.set()
        running.result()


def shards(cluster: Cluster) -> list[str]:
    """Leaves out `s0`, which holds only the catalog."""
    return [shard.name for shard in cluster.shards() if shard.slots]
