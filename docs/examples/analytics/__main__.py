"""Computes the revenue per day and customer in several ways from one snapshot, while transfers change the payments."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from docs.examples.analytics import payments, with_arrow, with_celery
from docs.examples.analytics.payments import TIMEOUT_S, Revenue
from docs.examples.local_cluster import addresses_and_secret
from txstore import Cluster


def methods(cluster: Cluster, ts: int, folder: Path, has_spark: bool) -> Iterator[tuple[str, Revenue]]:
    files = with_arrow.export(cluster, ts, folder)
    yield f"Arrow, {len(files)} Parquet files", with_arrow.revenue(files)
    yield f"MapReduce, {len(files)} tasks", with_celery.revenue(ts)
    if has_spark:
        from docs.examples.analytics import with_spark  # only `make analytics` installs Spark

        revenue, partitions = with_spark.revenue(ts, payments.shards(cluster))
        yield f"Spark, {partitions} partitions", revenue


def compare(cluster: Cluster, count: int, folder: Path, has_spark: bool) -> bool:
    """Prints the total of each way, and returns whether all of their sums agree."""
    everything = "SELECT sum(amount), sum(amount * id) FROM analytics_payments"  # a transfer changes the second sum
    snapshot = cluster.query(everything)
    print(f"the snapshot has {count:,} payments of {snapshot[0][0]} in all")
    payments.transfer(cluster, count)  # so even the first way reads rows that have changed since
    found = []
    for name, revenue in methods(cluster, snapshot.session_token, folder, has_spark):
        print(f"{name}: {len(revenue):,} sums, {sum(revenue.values())} in all", flush=True)
        found.append(revenue)
    print(f"transfers have changed the payments meanwhile: {cluster.query(everything)[0] != snapshot[0]}")
    return all(revenue == found[0] for revenue in found)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--payments", type=int, default=10_000, help="how many to load (default: %(default)s)")
    parser.add_argument("--parquet", type=Path, help="keep the Parquet files in this folder")
    parser.add_argument("--spark", action="store_true", help="use Spark too, as `make analytics` does")
    options = parser.parse_args()
    if options.payments < 2:
        parser.error("a transfer needs at least 2 payments")
    addresses, secret = addresses_and_secret()
    with Cluster.connect(addresses, secret=secret, timeout=TIMEOUT_S) as cluster, TemporaryDirectory() as scratch:
        folder = options.parquet or Path(scratch)
        folder.mkdir(parents=True, exist_ok=True)
        payments.recreate_tables(cluster, options.payments)
        with payments.transfers_running(cluster, options.payments):
            do_agree = compare(cluster, options.payments, folder, options.spark)
    print(f"all ways agree on each day and customer: {do_agree}")
    sys.exit(0 if do_agree else 1)


if __name__ == "__main__":
    main()
