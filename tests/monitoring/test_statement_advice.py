"""Tests which scans and loops get advice, and what it tells to whom."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from django.utils import timezone
from msgspec.structs import replace

from monitoring.advice import statements
from monitoring.advice.base import Advice
from monitoring.workload import usage
from monitoring.workload.statements import Selection
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import LoopCounts, ScanCounts, StatementCounts, StatisticsPeriod, Workload

pytestmark = pytest.mark.django_db
VERSION = 7
SCAN = ScanCounts("secret", "db", "orders", VERSION, ("secret",), "CREATE secret", calls=10, rows=30, rows_read=50_000)
LOOP = LoopCounts("INSERT secret", "db", "secret", "secret", loops=4, calls=100, total_s=1)


def advise(
    scan: ScanCounts, loop: LoopCounts, may_read: bool = True, *more: ScanCounts, **selected: str
) -> list[Advice]:
    period = StatisticsPeriod(
        1, 1, [StatementCounts(LOOP.text, 1_000, database="db")], [], [], scans=[scan, *more], loops=[loop]
    )
    cluster: Any = SimpleNamespace(statistics=lambda after: Workload(periods=[period]))
    now = timezone.now()
    usage.copy(cluster, now)
    selection = Selection(usage.Interval.covering(now - timedelta(minutes=5), now + timedelta(minutes=1)), **selected)
    visibility = EVERYTHING if may_read else Visibility({"db": "@db#2/"})  # a later database has got the name
    indexes = statements.missing_indexes(selection, lambda database, table: VERSION, visibility)
    return [*indexes, *statements.loops(selection, visibility)]


@pytest.mark.parametrize("may_read", [False, True])
def test_only_readers_learn_statements_columns_and_views(may_read: bool) -> None:
    index, loop = advise(SCAN, LOOP, may_read)
    assert "read 5,000 rows to find 3," in index.evidence
    assert ("25 times" in loop.cause, "bulk_create" in loop.remedy) == (True, True)
    assert ["secret" in repr(advice) for advice in (index, loop)] == [may_read, may_read]


@pytest.mark.parametrize(
    ("scan", "loop"),
    [
        pytest.param({"calls": 1}, {"loops": 1}, id="one-offs"),
        pytest.param({"rows": 40_000}, {"calls": 20}, id="little is wasted"),
        pytest.param({"version": VERSION - 1}, {"loops": 1}, id="the table may have got the index"),
    ],
)
def test_harmless_suspects_get_no_advice(scan: dict[str, int], loop: dict[str, int]) -> None:
    assert advise(replace(SCAN, **scan), replace(LOOP, **loop)) == []


def test_a_loop_of_counts_needs_an_annotation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LOOP, "text", "SELECT COUNT(*) FROM lines")
    _, loop = advise(SCAN, replace(LOOP, before=""))
    assert ("annotate()" in loop.remedy, loop.statements) == (True, (("Repeated", LOOP.text),))


def test_one_index_serves_the_count_and_the_page_of_a_paginator() -> None:
    count = replace(SCAN, text="count", columns=("a",), ddl='ON t ("a");')
    page = replace(SCAN, text="page", columns=("a", "id"), ddl='ON t ("a", "id");')
    assert [advice.ddl for advice in advise(count, LOOP, True, page)] == [page.ddl, ""]


def test_an_index_serves_only_the_searches_by_its_first_columns() -> None:
    by_time = replace(SCAN, text="time", columns=("at",), ddl="by time")
    by_owner = replace(SCAN, text="owner", columns=("owner", "at"), ddl="by owner")
    assert [advice.ddl for advice in advise(by_time, LOOP, True, by_owner)] == [by_owner.ddl, by_time.ddl, ""]


def test_a_statement_gets_only_its_own_advice() -> None:
    assert [advice.ddl for advice in advise(SCAN, LOOP, database="db", text=SCAN.text)] == [SCAN.ddl]
