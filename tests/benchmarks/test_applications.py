"""Tests what the benchmarks of applications and shapes conclude from their measurements."""

from __future__ import annotations

from collections import Counter

import pytest

from benchmarks import rows_read
from benchmarks.applications import figures, responses, tours
from benchmarks.applications.figures import FlowFigures
from benchmarks.applications.shared.statement_forms import form_of, has_table
from benchmarks.rows_read import RowsRead


def scan(kind: str, rows: int, loops: int = 1, **more: object) -> rows_read.Plan:
    return {"Node Type": kind, "Relation Name": "orders", "Actual Rows": rows, "Actual Loops": loops, **more}


def test_the_rows_of_postgres_are_those_that_its_scans_return_or_remove_in_all_loops() -> None:
    entries = {"Node Type": "Bitmap Index Scan", "Actual Rows": 1_000, "Actual Loops": 1}
    bitmap = scan("Bitmap Heap Scan", 5, Plans=[entries]) | {"Rows Removed by Index Recheck": 2}
    inner = scan("Index Scan", 1, loops=5) | {"Rows Removed by Filter": 3}
    join = {"Node Type": "Nested Loop", "Actual Rows": 5, "Actual Loops": 1, "Plans": [bitmap, inner]}
    assert rows_read.scanned_rows(scan("ModifyTable", 5, Plans=[join])) == (5 + 2) + 5 * (1 + 3)


def test_a_statement_may_read_three_times_the_rows_and_a_hundred_more_but_no_cached_table() -> None:
    cached = {"Relation Name": "orders", "Access Path": "cached table", "Rows Read": 1}
    plans = {
        "within": {"Rows Read": 130},
        "above": {"Rows Read": 131},
        "far above": {"Rows Read": 5_000},
        "cached": {"Rows Read": 1, "Reads": [cached]},
        "by key": {},
    }
    results = [RowsRead.of(name, "SELECT", plan, scan("Seq Scan", 10)) for name, plan in plans.items()]
    assert rows_read.percent_within(results) == 25
    report = rows_read.report(results)
    assert [line.split(":")[0] for line in report.splitlines()[1::2]] == ["- far above", "- above", "- cached"]
    assert "no count for 1 more" in report
    assert rows_read.percent_within(results[-1:]) == 0, "a check that counts nothing must not pass"


def test_statements_are_distinct_by_more_than_comments_numbers_and_the_lengths_of_lists() -> None:
    assert form_of("SELECT /* task 1f */ a FROM t1 WHERE b IN (%s, %s, %s) LIMIT 10") == form_of(
        "SELECT a FROM t1 WHERE b IN (%s) LIMIT 21"
    )
    assert form_of("INSERT INTO t VALUES (%s, %s), (%s, %s)") == form_of("INSERT INTO t VALUES (%s, %s)")
    assert form_of("SELECT a FROM t1") != form_of("SELECT a FROM t2")


def test_only_statements_on_tables_are_explained() -> None:
    assert all(map(has_table, ["/* a */ SELECT 1\nFROM t", "(SELECT a FROM t) UNION (SELECT 1)", "DELETE FROM t"]))
    assert not any(map(has_table, ["SELECT pg_advisory_lock(%s)", 'SAVEPOINT "s1"', "SET LOCAL lock_timeout = 1"]))


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("2030-01-02T10:59:59.123456Z", "2030-01-02T11:00:00.5Z"),
        ("at 9:59 a.m.", "at 10 a.m."),
        ("?since=1799431200.25", "?since=1799431201.5"),
        (f"/open/e30:1xAbCd:{'a' * 43}/", f"/open/e30:1xAbCe:{'b' * 43}/"),
    ],
)
def test_responses_may_differ_by_their_clocks(ours: str, theirs: str) -> None:
    assert responses.difference(ours, theirs) == ""


@pytest.mark.parametrize(
    ("ours", "theirs"), [("12 orders", "13 orders"), ("2030-01-02 10:00", "2030-01-03 10:00"), ("a\nb", "b\na")]
)
def test_other_differences_of_responses_are_shown(ours: str, theirs: str) -> None:
    assert responses.difference(ours, theirs).startswith("--- PostgreSQL\n+++ txstore")


def test_the_summary_has_the_ratios_of_the_sound_flows_and_the_plan_hits_of_all() -> None:
    flows = [
        FlowFigures("list", [(9, 1), (2, 1), (50, 1), (2, 1)], counts=Counter(shards=90, postgres=10)),
        FlowFigures("detail", [(3, 1), (8, 2)], counts=Counter({"gateway": 50, figures.PLAN_MISSES: 3})),
        FlowFigures("edit", [(1, 100), (1, 100)], counts=Counter(postgres=50), problems=["tour 1: refused"]),
    ]
    ratios = {"first_median": 6, "first_worst": 9, "repeated_median": 3, "repeated_worst": 4}
    assert figures.summary(flows) == ratios | {"failed": 1, "plan_hits": 98.5}
    assert "edit, tour 1: refused" in figures.report("shop", flows)


def test_a_release_without_counters_has_no_plan_hits() -> None:
    flows = [FlowFigures("list", [(2, 1), (2, 1)])]
    assert "plan_hits" not in figures.summary(flows)
    assert "plan" not in figures.report("shop", flows)


def test_statements_whose_forms_differ_between_the_sides_are_paired_in_their_order() -> None:
    def explained(*forms: str) -> list[tours.Explained]:
        return [tours.Explained(form, form, {}, "") for form in forms]

    pairs = tours.paired(explained("a UNION b", "c", "d"), explained("c", "b UNION a"))
    assert [theirs and theirs.form for _, theirs in pairs] == ["b UNION a", "c", None]
