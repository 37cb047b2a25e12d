"""Copies the nodes' statistics into Django's database, and ranks tables and keys for a period.

Each node counts in short, numbered periods. The worker adds each of these to the *buckets* of its minute and its hour.
statements.py reads the buckets of statements.

*Invariants*: each period counts once, however many workers copy it. A bucket has at most MAX_ROWS rows in a table.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from operator import add
from typing import Any, NamedTuple

from django.db import transaction
from django.db.models import QuerySet, Sum
from django.utils import timezone
from msgspec import to_builtins
from msgspec.structs import asdict

from monitoring.models import (
    HOUR,
    MINUTE,
    USAGE_RETENTION,
    KeyUsage,
    LoopUsage,
    ScanUsage,
    ShardUsage,
    StatementUsage,
    TableTotals,
    UsageCursor,
)
from txstore.client import Cluster
from txstore.protocol.workload import (
    OTHER_STATEMENTS,
    SEVERAL_APPLICATIONS,
    SlowCall,
    StatementCounts,
    StatisticsPeriod,
    TableCounts,
    TableSize,
)

MAX_ROWS = 500
MAX_TOTALS = 100_000  # this many tables and indexes keep their totals; those of dropped ones go first, as the oldest
UsageModel = type[StatementUsage | ShardUsage | KeyUsage | ScanUsage | LoopUsage]
# The field of a StatisticsPeriod that fills each table.
PARTS: dict[UsageModel, str] = {
    StatementUsage: "statements",
    ShardUsage: "shards",
    KeyUsage: "keys",
    ScanUsage: "scans",
    LoopUsage: "loops",
}
# A full bucket keeps the rows with the highest weights. The row that sums up the other statements always stays.
WEIGHTS: dict[UsageModel, Callable[[Any], float]] = {
    StatementUsage: lambda row: float("inf") if row.text == OTHER_STATEMENTS else row.total_s,
    ShardUsage: lambda row: row.reads + row.writes,
    KeyUsage: lambda row: row.calls,
    ScanUsage: lambda row: row.rows_read,
    LoopUsage: lambda row: row.total_s,
}
BY_MINUTE = timedelta(hours=3)  # longer periods are read by the hour
SLOW_CALLS = 3  # that a bucket keeps of each row
KEYS = 5  # the hottest keys that are listed for each table


def merged_latencies(*histograms: Mapping[Any, int]) -> Counter[int]:
    """Adds up latency histograms. The bins of a stored one are strings."""
    total = Counter[int]()
    for histogram in histograms:
        for number, calls in histogram.items():
            total[int(number)] += calls
    return total


def _slowest(stored: list[list[Any]], new: list[SlowCall] | list[list[Any]]) -> list[list[Any]]:
    return sorted(stored + [list(to_builtins(call)) for call in new], reverse=True)[:SLOW_CALLS]


# The fields that are not listed add up.
MERGES: dict[str, Callable[[Any, Any], Any]] = {
    "longest_s": max,
    "plan": lambda before, after: after or before,
    "latencies": merged_latencies,
    "slow_calls": _slowest,
    "evaluators": lambda before, after: Counter(before) + Counter(after),
}


def copy(cluster: Cluster, now: datetime) -> None:
    """Adds the periods that are new since the last call. Raises a StoreError if no node answers."""
    cursor, _ = UsageCursor.objects.get_or_create(pk=1)
    periods = cluster.statistics({int(node): number for node, number in cursor.periods.items()}).periods
    if not periods:
        return
    buckets = defaultdict[tuple[int, datetime], list[StatisticsPeriod]](list)
    for period in periods:
        cursor.periods[str(period.node)] = period.number
        for span_s in USAGE_RETENTION:
            buckets[span_s, start_of(now - timedelta(milliseconds=period.age_ms), span_s)].append(period)
    with transaction.atomic():
        # The update fails if another worker has copied meanwhile, so no period counts twice.
        if UsageCursor.objects.filter(version=cursor.version).update(
            periods=cursor.periods, version=cursor.version + 1
        ):
            _add_totals([counts for period in periods for counts in period.tables], now)
            for (span_s, at), bucket_periods in buckets.items():
                for model, part in PARTS.items():
                    _add(
                        model,
                        span_s,
                        at,
                        (asdict(counts) for period in bucket_periods for counts in getattr(period, part)),
                    )


def _add_totals(counted: list[TableCounts], now: datetime) -> None:
    """Adds the counts of tables and indexes to their totals."""
    totals = TableTotals.objects.in_bulk({counts.first_id for counts in counted})
    for counts in counted:
        total = totals.setdefault(counts.first_id, TableTotals(first_id=counts.first_id))
        total.used_at = now
        for counter in TableTotals.COUNTERS:
            setattr(total, counter, getattr(total, counter) + getattr(counts, counter))
    changed = ["used_at", *TableTotals.COUNTERS]
    TableTotals.objects.bulk_create(
        totals.values(), update_conflicts=True, update_fields=changed, unique_fields=["first_id"]
    )


def prune(now: datetime) -> None:
    """Deletes the minutes and hours that are older than USAGE_RETENTION, and the totals beyond MAX_TOTALS."""
    for used_at in TableTotals.objects.order_by("-used_at").values_list("used_at", flat=True)[MAX_TOTALS:][:1]:
        TableTotals.objects.filter(used_at__lte=used_at).delete()
    for model in PARTS:
        for span_s, retention in USAGE_RETENTION.items():
            model.objects.filter(span_s=span_s, at__lt=start_of(now - retention, span_s)).delete()


def start_of(time: datetime, span_s: int) -> datetime:
    """Rounds a time down to a multiple of `span_s` seconds."""
    return datetime.fromtimestamp(time.timestamp() // span_s * span_s, UTC)


def _add(model: UsageModel, span_s: int, at: datetime, counted: Iterable[dict[str, Any]]) -> None:
    """Adds the counts to the bucket that begins at `at`, and writes all its rows anew.

    Only the MAX_ROWS rows with the highest WEIGHTS are kept.
    """
    stored = model.objects.filter(span_s=span_s, at=at)
    rows: dict[object, Any] = {_key_of(getattr(row, field) for field in model.KEY_FIELDS): row for row in stored}
    for counts in counted:
        names = {field: counts.pop(field) for field in model.KEY_FIELDS}
        row = rows.setdefault(_key_of(names.values()), model(span_s=span_s, at=at, **names))
        _merge(row, counts)
    stored.delete()
    kept: list[Any] = list(rows.values())
    if model is StatementUsage:
        kept = _with_fewer_senders(kept)
    model.objects.bulk_create(sorted(kept, key=WEIGHTS[model], reverse=True)[:MAX_ROWS])


def _key_of(values: Iterable[object]) -> tuple[object, ...]:
    """Returns a row's key for a dict. A tuple that was stored as JSON has come back as a list."""
    return tuple(tuple(value) if isinstance(value, list) else value for value in values)


def _merge(row: Any, counts: Mapping[str, Any]) -> None:
    for field, value in counts.items():
        setattr(row, field, MERGES.get(field, add)(getattr(row, field), value))


def _with_fewer_senders(rows: list[StatementUsage]) -> list[StatementUsage]:
    """Merges the lightest rows that differ only in their application, until MAX_ROWS are left or none can be merged.

    Many programs put their process id into their name, and their rows must not displace cheaper statements.
    """
    text_fields = [field for field in StatementUsage.KEY_FIELDS if field != "application"]
    counters = [field for field in StatementCounts.__struct_fields__ if field not in StatementUsage.KEY_FIELDS]
    excess = len(rows) - MAX_ROWS
    collectors: dict[tuple[Any, ...], StatementUsage] = {}  # the first row of each text takes in the others
    kept = []
    for row in sorted(rows, key=lambda row: (row.application != SEVERAL_APPLICATIONS, row.total_s)):
        collector = collectors.setdefault(tuple(getattr(row, field) for field in text_fields), row)
        if excess > 0 and collector is not row:
            _merge(collector, {field: getattr(row, field) for field in counters})
            collector.application = SEVERAL_APPLICATIONS
            excess -= 1
        else:
            kept.append(row)
    return kept


class Interval(NamedTuple):
    """A range of whole minutes or hours (`span_s`), from `since` up to but not including `until`."""

    since: datetime
    until: datetime
    span_s: int

    @classmethod
    def covering(cls, since: datetime, until: datetime) -> Interval:
        """Returns the smallest interval that contains the range. It uses minutes if the range is short and they are
        still kept.
        """
        span_s = MINUTE if until - since <= BY_MINUTE and timezone.now() - since <= USAGE_RETENTION[MINUTE] else HOUR
        end = until + timedelta(seconds=span_s, microseconds=-1)
        return cls(start_of(since, span_s), start_of(end, span_s), span_s)

    def of(self, model: UsageModel) -> QuerySet[Any, dict[str, Any]]:
        """Returns the model's rows in this interval, grouped by its KEY_FIELDS for a following `annotate`."""
        rows = model.objects.filter(span_s=self.span_s, at__gte=self.since, at__lt=self.until)
        grouped: QuerySet[Any, dict[str, Any]] = rows.values(*model.KEY_FIELDS)
        return grouped


def shard_loads(interval: Interval) -> list[dict[str, Any]]:
    """Returns the load of each table on each shard, as dicts with `table`, `shard`, `reads` and `writes`."""
    return list(interval.of(ShardUsage).annotate(reads=Sum("reads"), writes=Sum("writes")))


def tables(interval: Interval, sizes: list[TableSize]) -> list[dict[str, Any]]:
    """Returns the tables, busiest first, each with `name`, `shards`, their `total`, and its hottest `keys`.

    `shards` has pairs of a shard's name and a Counter, and `total` adds those up. They count `rows`, `bytes` and
    `history_bytes` from `sizes`, and `reads`, `writes` and their sum `load` in the interval. `measured` counts the
    shards that have reported a size.
    """
    shards = defaultdict[str, dict[str, Counter[str]]](lambda: defaultdict(Counter))
    for size in sizes:
        figures = Counter(rows=size.rows, bytes=size.bytes, history_bytes=size.history_bytes, measured=1)
        shards[size.table][size.shard] = figures
    for load in shard_loads(interval):
        reads = load["reads"]
        writes = load["writes"]
        shards[load["table"]][load["shard"]].update(reads=reads, writes=writes, load=reads + writes)
    keys = defaultdict[str, list[dict[str, Any]]](list)
    for key in interval.of(KeyUsage).annotate(calls=Sum("calls")).order_by("-calls", "key")[:1_000]:
        keys[key["table"]].append(key)
    summaries: list[dict[str, Any]] = [
        {
            "name": name,
            "shards": sorted(by_shard.items(), key=lambda pair: int(pair[0][1:])),  # s2 comes before s10
            "total": sum(by_shard.values(), Counter()),
            "keys": keys[name][:KEYS],
        }
        for name, by_shard in shards.items()
    ]
    return sorted(summaries, key=lambda table: (-table["total"]["load"], -table["total"]["bytes"], table["name"]))
