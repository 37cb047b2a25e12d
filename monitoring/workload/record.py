"""Copies the nodes' statistics into Django's database.

*Invariants*: each period counts once, however many workers copy it. A minute or an hour has at most MAX_ROWS rows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

from django.db import transaction
from msgspec.structs import asdict

from monitoring.workload.models import KEPT, KeyUsage, ShardUsage, StatementUsage, Usage, UsageCursor
from txstore.client import Cluster
from txstore.protocol.workload import OTHER_STATEMENTS, Period

MAX_ROWS = 500
PARTS = {StatementUsage: "statements", ShardUsage: "shards", KeyUsage: "keys"}
WEIGHTS = {
    StatementUsage: lambda row: float("inf") if row.text == OTHER_STATEMENTS else row.total_s,
    ShardUsage: lambda row: row.reads + row.writes,
    KeyUsage: lambda row: row.calls,
}


def copy(cluster: Cluster, now: datetime) -> None:
    """Adds the periods that are new since the last call. Raises a StoreError if no node answers."""
    cursor, _ = UsageCursor.objects.get_or_create(pk=1)
    periods = cluster.statistics({int(node): number for node, number in cursor.periods.items()}).periods
    if not periods:
        return
    buckets = defaultdict[tuple[int, datetime], list[Period]](list)
    for period in periods:
        cursor.periods[str(period.node)] = period.number
        for span_s in KEPT:
            buckets[span_s, start_of(now - timedelta(milliseconds=period.age_ms), span_s)].append(period)
    with transaction.atomic():
        if UsageCursor.objects.filter(version=cursor.version).update(
            periods=cursor.periods, version=cursor.version + 1
        ):
            for (span_s, at), found in buckets.items():
                for model, part in PARTS.items():
                    _add(model, span_s, at, (asdict(each) for period in found for each in getattr(period, part)))


def thin(now: datetime) -> None:
    for model in PARTS:
        for span_s, kept in KEPT.items():
            model.objects.filter(span_s=span_s, at__lt=start_of(now - kept, span_s)).delete()


def start_of(time: datetime, span_s: int) -> datetime:
    return datetime.fromtimestamp(time.timestamp() // span_s * span_s, UTC)


def _add(model: type[Usage], span_s: int, at: datetime, counted: Iterable[dict[str, Any]]) -> None:
    """Writes the bucket anew. If it is full, the lightest rows go."""
    stored = model.objects.filter(span_s=span_s, at=at)
    rows = {tuple(getattr(row, field) for field in model.NAMED_BY): row for row in stored}
    for counts in counted:
        names = {field: counts.pop(field) for field in model.NAMED_BY}
        row = rows.setdefault(tuple(names.values()), model(span_s=span_s, at=at, **names))
        for field, value in counts.items():
            before = getattr(row, field)
            setattr(row, field, max(before, value) if field == "longest_s" else before + value)
    stored.delete()
    model.objects.bulk_create(sorted(rows.values(), key=WEIGHTS[model], reverse=True)[:MAX_ROWS])
