"""Ranks statements, tables and keys for a period, from the rows that record.py keeps."""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import Any, NamedTuple

from django.db.models import F, Max, QuerySet, Sum
from django.db.models.functions import Greatest
from django.utils import timezone

from monitoring.workload.models import HOUR, KEPT, MINUTE, KeyUsage, ShardUsage, StatementUsage, Usage
from monitoring.workload.record import start_of
from txstore.protocol.workload import TableSize

BY_MINUTE = timedelta(hours=3)  # longer periods are read by the hour
ORDERS = {
    "total_s": "Total time", "calls": "Calls", "rows": "Rows", "mean_s": "Mean",
    "longest_s": "Longest", "aborts": "Aborts", "lock_wait_s": "Lock waits",
}  # fmt: skip
STATEMENTS, TABLES, KEYS = 100, 50, 5


class Interval(NamedTuple):
    """Whole minutes or hours, from `since` up to but not including `until`."""

    since: datetime
    until: datetime
    span_s: int

    @classmethod
    def around(cls, since: datetime, until: datetime) -> Interval:
        span_s = MINUTE if until - since <= BY_MINUTE and timezone.now() - since <= KEPT[MINUTE] else HOUR
        end = until + timedelta(seconds=span_s, microseconds=-1)
        return cls(start_of(since, span_s), start_of(end, span_s), span_s)

    def of(self, model: type[Usage]) -> QuerySet[Any]:
        rows = model.objects.filter(span_s=self.span_s, at__gte=self.since, at__lt=self.until)
        return rows.values(*model.NAMED_BY)


def statements(interval: Interval, order: str = "total_s", limit: int = STATEMENTS) -> list[dict[str, Any]]:
    """Returns `text`, its `fingerprint` and the figures in ORDERS, for the statements with the highest `order`."""
    sums = {field: Sum(field) for field in ("total_s", "calls", "rows", "aborts", "lock_wait_s")}
    rows = interval.of(StatementUsage).annotate(**sums, longest_s=Max("longest_s"))
    rows = rows.annotate(mean_s=F("total_s") / Greatest("calls", 1)).order_by(f"-{order}", "text")[:limit]
    return [row | {"fingerprint": blake2b(row["text"].encode(), digest_size=4).hexdigest()} for row in rows]


def shard_loads(interval: Interval) -> QuerySet[Any]:
    """Returns `table`, `shard`, `reads` and `writes`."""
    return interval.of(ShardUsage).annotate(reads=Sum("reads"), writes=Sum("writes"))


def tables(interval: Interval, sizes: list[TableSize]) -> list[dict[str, Any]]:
    """Returns the busiest and largest tables, each with `name`, `shards`, their `total`, and its hottest `keys`."""
    shards = defaultdict[str, dict[str, Counter[str]]](lambda: defaultdict(Counter))
    for size in sizes:
        figures = Counter(rows=size.rows, bytes=size.bytes, history_bytes=size.history_bytes, measured=1)
        shards[size.table][size.shard] = figures
    for load in shard_loads(interval):
        reads, writes = load["reads"], load["writes"]
        shards[load["table"]][load["shard"]].update(reads=reads, writes=writes, load=reads + writes)
    keys = defaultdict[str, list[dict[str, Any]]](list)
    for key in interval.of(KeyUsage).annotate(calls=Sum("calls")).order_by("-calls", "key")[:1_000]:
        keys[key["table"]].append(key)
    found = [
        {
            "name": name,
            "shards": sorted(by_shard.items(), key=lambda pair: int(pair[0][1:])),
            "total": sum(by_shard.values(), Counter()),
            "keys": keys[name][:KEYS],
        }
        for name, by_shard in shards.items()
    ]
    return sorted(found, key=lambda table: (-table["total"]["load"], -table["total"]["bytes"], table["name"]))[:TABLES]
