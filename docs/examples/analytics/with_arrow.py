"""Exports each shard to a Parquet file, and computes the revenue from these files with Arrow."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from docs.examples.analytics.payments import Revenue, shards
from txstore import Cluster


def export(cluster: Cluster, ts: int, folder: Path) -> list[Path]:
    files = {shard: folder / f"{shard}.parquet" for shard in shards(cluster)}
    for shard, file in files.items():
        cluster.unload("analytics_payments", file, as_of=ts, shard=shard)
    return list(files.values())


def revenue(files: list[Path]) -> Revenue:
    payments = pq.read_table(files)
    payments = payments.append_column("day", payments["paid_at"].cast(pa.date32()))
    sums = payments.group_by(["day", "customer"]).aggregate([("amount", "sum")])
    return {(row["day"], row["customer"]): row["amount_sum"] for row in sums.to_pylist()}
