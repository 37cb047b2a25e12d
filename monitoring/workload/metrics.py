"""Exposes the busiest statements and tables as metrics, by fingerprint and name and never by text.

They are gauges of the last complete minute. Counters would break whenever a statement enters or leaves the ranking.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from monitoring.workload import ranking
from monitoring.workload.models import MINUTE
from monitoring.workload.record import start_of
from txstore.protocol.samples import Sample, sample

MOST = 20
COPIED_WITHIN = timedelta(seconds=25)
FIGURES = {
    "txstore_statement_calls_per_second": "calls",
    "txstore_statement_rows_per_second": "rows",
    "txstore_statement_aborts_per_second": "aborts",
    "txstore_statement_busy_ratio": "total_s",
    "txstore_statement_lock_wait_ratio": "lock_wait_s",
}


def samples(now: datetime) -> Iterator[Sample]:
    """Yields the samples of the MOST statements with the highest total time, and of the MOST busiest tables."""
    until = start_of(now - COPIED_WITHIN, MINUTE)
    minute = ranking.Interval(until - timedelta(seconds=MINUTE), until, MINUTE)
    for row in {each["fingerprint"]: each for each in ranking.statements(minute, limit=MOST)}.values():
        for name, figure in FIGURES.items():
            yield sample(name, row[figure] / MINUTE, fingerprint=row["fingerprint"])
    for table in ranking.tables(minute, sizes=[])[:MOST]:
        for kind in ("read", "write"):
            rate = table["total"][f"{kind}s"] / MINUTE
            yield sample("txstore_table_accesses_per_second", rate, table=table["name"], kind=kind)
