"""Measures loading, unloading and summing the payments of a shop, on three nodes with three replicas."""

from __future__ import annotations

import argparse
import io
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.store import ClusterSubject

TABLE = """CREATE TABLE payments (id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer INT NOT NULL,
    amount NUMERIC(10, 2) NOT NULL, paid_at TIMESTAMPTZ NOT NULL, note TEXT)"""
REVENUE = "SELECT paid_at::date AS day, sum(amount) FROM payments GROUP BY day ORDER BY day"
FILES = 4  # the revenue is that of this many files


def payments(first: int, rows: int) -> io.BytesIO:
    """Returns a CSV file with the payments of one year."""
    lines = (
        f"{n},{n % 977},{n % 500}.{n % 100:02},2026-{n % 12 + 1:02}-{n // 12 % 28 + 1:02} 10:{n % 60:02}Z,payment {n}\n"
        for n in range(first, first + rows)
    )
    return io.BytesIO(f"id,customer,amount,paid_at,note\n{''.join(lines)}".encode())


def timed_s(work: Callable[..., object], *arguments: object) -> float:
    started = time.monotonic()
    work(*arguments, timeout=60)
    return round(time.monotonic() - started, 2)


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the seconds to load the first file (`load_s`) and to unload it (`unload_s`), and those of the first
    query for the revenue per day over all files (`revenue_s`)."""
    store = ClusterSubject(directory, replicas=3, multiplexed=False)
    rows = options.rows
    metrics: dict[str, Any] = {"rows": rows}
    try:
        store.start()
        with store.cluster.client() as client:
            client.execute(TABLE, timeout=60)
            metrics["load_s"] = timed_s(client.load, "payments", payments(1, rows), "csv")
            metrics["unload_s"] = timed_s(client.unload, "payments", io.BytesIO(), "csv")
            client.load("payments", payments(1 + rows, (FILES - 1) * rows), "csv", timeout=60)
            metrics["revenue_s"] = timed_s(client.query, REVENUE)
            if client.query("SELECT count(*) FROM payments", timeout=60)[0] != [FILES * rows]:
                raise RuntimeError("the table has other rows than were loaded")
    finally:
        store.stop()
    return metrics
