"""Reads the stored statistics of statements (usage.py). The pages and the metrics get all their figures from here.

A *statement* is a normalized text in one database. Its stored rows also tell applications and roles apart.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any

from django.db.models import Max, QuerySet, Sum

from monitoring.models import StatementUsage
from monitoring.workload.usage import Interval, merged_latencies
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import EvaluatedBy, SlowCall, percentile

Figures = dict[str, Any]
STATEMENT = ("database", "text")
SUMS = ("total_s", "calls", "rows", "rows_read", "aborts", "lock_wait_s", "plans", "planning_s")
PERCENTILES = {"p50_s": 50, "p95_s": 95, "p99_s": 99}
MAX_NAMED_TEXTS = 100  # a query for more texts reads all rows of its interval instead
MAX_NAMES = 100  # that a filter offers; a client can take a new application_name for each statement
EXAMPLES = 10


@dataclass(frozen=True)
class Selection:
    """Chooses stored rows. A field that is None matches all. txstore's own statements count only `with_own`, and
    those of a database only if `visibility` shows it.
    """

    interval: Interval
    database: str | None = None
    application: str | None = None
    text: str | None = None
    with_own: bool = False
    visibility: Visibility = EVERYTHING

    def rows(self) -> QuerySet[StatementUsage]:
        since, until, span_s = self.interval
        wanted = {"database": self.database, "application": self.application, "text": self.text}
        rows = StatementUsage.objects.filter(span_s=span_s, at__gte=since, at__lt=until)
        rows = rows.filter(**{name: value for name, value in wanted.items() if value is not None})
        if self.visibility.databases is not None:
            rows = rows.filter(namespace__in=self.visibility.databases.values())
        return rows if self.with_own else rows.filter(is_own=False)

    def names(self, column: str) -> list[str]:
        """Returns the MAX_NAMES databases or applications with the highest total time."""
        groups = self.rows().exclude(**{column: ""}).values(column).annotate(spent_s=Sum("total_s"))
        return [group[column] for group in groups.order_by("-spent_s", column)[:MAX_NAMES]]

    def of_statement(self, id: str) -> Selection | None:
        """Narrows the selection to the statement with this id. Returns None if it does not occur."""
        for database, text in self.rows().values_list(*STATEMENT).distinct():
            if statement_id(database, text) == id:
                return replace(self, database=database, text=text)
        return None


def fingerprint(text: str) -> str:
    """Returns the short hash that labels a text in the metrics."""
    return blake2b(text.encode(), digest_size=4).hexdigest()


def statement_id(database: str, text: str) -> str:
    """Returns a hash that is long enough that nobody can give a statement the id of another one."""
    return blake2b(f"{database}\0{text}".encode(), digest_size=12).hexdigest()


def totals(selection: Selection, by: tuple[str, ...] = STATEMENT) -> list[Figures]:
    """Returns the rows grouped by these columns, with the SUMS, `longest_s`, `mean_s` and a text's `fingerprint`."""
    sums = {name: Sum(name) for name in SUMS}
    groups: list[Figures] = list(selection.rows().values(*by).annotate(**sums, longest_s=Max("longest_s")))
    for group in groups:
        group["mean_s"] = group["total_s"] / max(group["calls"], 1)
        if "text" in group:
            group["fingerprint"] = fingerprint(group["text"])
    return groups


def add_percentiles(groups: list[Figures], selection: Selection, by: tuple[str, ...] = STATEMENT) -> None:
    """Adds the PERCENTILES to results of `totals`. They are None for calls that version 0.4.0 has counted.

    This decodes a histogram for each stored row, so ask only for the groups that you need.
    """
    rows = _rows_of(groups, selection) if "text" in by else selection.rows()
    histograms = defaultdict[tuple[Any, ...], Counter[int]](Counter)
    for *key, latencies in rows.values_list(*by, "latencies").iterator():
        histograms[tuple(key)].update(merged_latencies(latencies))
    for group in groups:
        histogram = histograms[tuple(group[column] for column in by)]
        for name, percent in PERCENTILES.items():
            seconds = percentile(histogram, percent)
            if seconds is not None:
                # The middle of the last bin may lie above or below the longest call, whose time is known exactly.
                is_longest = histogram.total() * (100 - percent) < 100
                seconds = group["longest_s"] if is_longest else min(seconds, group["longest_s"])
            group[name] = seconds


def add_evaluators(groups: list[Figures], selection: Selection) -> None:
    """Adds `evaluators` and `plan_hits` to the `totals` of statements.

    The first lists the evaluators with their shares of the calls, highest first. The second is the share of the calls
    that have found their plan. They are empty and None for calls that an earlier version has counted.
    """
    by_statement = defaultdict[tuple[Any, ...], Counter[str]](Counter)
    for *key, evaluators in _rows_of(groups, selection).values_list(*STATEMENT, "evaluators").iterator():
        by_statement[tuple(key)].update(evaluators)
    for group in groups:
        calls = by_statement[tuple(group[column] for column in STATEMENT)]
        group["evaluators"] = [(EvaluatedBy(name), count / calls.total()) for name, count in calls.most_common()]
        group["plan_hits"] = max(0.0, 1 - group["plans"] / calls.total()) if calls else None


def _rows_of(groups: list[Figures], selection: Selection) -> QuerySet[StatementUsage]:
    """Returns the stored rows of these statements, and maybe others."""
    rows = selection.rows()
    return rows.filter(text__in=[group["text"] for group in groups]) if len(groups) <= MAX_NAMED_TEXTS else rows


def ranked(groups: list[Figures], order: str) -> list[Figures]:
    """Sorts statements by a figure, highest first. Ties have a fixed order, so that pages do not overlap."""
    return sorted(groups, key=lambda group: (-(group[order] or 0), group["text"], group.get("database", "")))


def trend(selection: Selection) -> list[Figures]:
    """Returns the figures of each minute or hour (`at`) of the interval. One without calls has only `at`."""
    groups = totals(selection, by=("at",))
    add_percentiles(groups, selection, by=("at",))
    by_time = {group["at"]: group for group in groups}
    since, until, span_s = selection.interval
    span = timedelta(seconds=span_s)
    times = [since + number * span for number in range((until - since) // span)]
    return [by_time.get(at, {"at": at}) for at in times]


def examples(selection: Selection) -> list[Figures]:
    """Returns the slowest calls that were kept, each with `seconds`, `at`, `txn` and `application`."""
    calls = []
    # The slowest calls are among those of the rows whose own slowest one took longest.
    for row in selection.rows().order_by("-longest_s")[:EXAMPLES]:
        calls += [(SlowCall(*stored), row.application) for stored in row.slow_calls]
    calls.sort(key=lambda pair: pair[0].seconds, reverse=True)
    return [
        {
            "seconds": call.seconds,
            "at": datetime.fromtimestamp(call.at_ms / 1_000, UTC),
            "txn": call.txn,
            "application": application,
        }
        for call, application in calls[:EXAMPLES]
    ]


@dataclass
class PlanStep:
    """A line of a plan's outline, with the steps whose rows it uses."""

    text: str
    inputs: list[PlanStep] = field(default_factory=list)


def last_plan(selection: Selection) -> list[PlanStep]:
    """Returns the roots of the tree of a statement's last plan, or [] if it uses no table."""
    row = selection.rows().exclude(plan="").order_by("-at").first()
    return plan_tree("" if row is None else row.plan)


def plan_tree(outline: str) -> list[PlanStep]:
    """Arranges the lines of an outline (nodes/sql/outline.py), which are in the order of their execution.

    The read of a join uses the earlier reads that it names, and any other step uses all that came before it.
    """
    roots: list[PlanStep] = []
    for line in outline.splitlines():
        if line.startswith("Read "):
            sources = line.partition(", for the rows of ")[2].partition(",")[0].split(" and ")
            beginnings = tuple(f"Read {table}," for table in sources)
            inputs = [step for step in roots if step.text.startswith(beginnings)]
        elif line.startswith("Write "):  # the writes of several tables do not feed each other
            inputs = [step for step in roots if not step.text.startswith("Write ")]
        else:
            inputs = roots
        roots = [*[step for step in roots if step not in inputs], PlanStep(line, inputs)]
    return roots
