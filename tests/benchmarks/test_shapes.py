"""Tests the values of the shapes, the comparison of their answers, and their figures."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal

from benchmarks.shapes import figures, tables
from benchmarks.shapes.connections import Answer, as_requests
from benchmarks.shapes.figures import Timing
from benchmarks.shapes.statements import SHAPES, Shape
from benchmarks.shapes.values import Execution


def test_each_execution_of_a_shape_has_other_values() -> None:
    assert len({shape.name for shape in SHAPES}) == len(SHAPES) >= 40
    for shape in SHAPES:
        first, second = (
            Execution(number, tables.MIN_ORDERS).statements(shape.setup + ";" + shape.text) for number in (1, 2)
        )
        assert first != second, shape.name


def test_rest_and_the_client_need_an_interactive_transaction_only_for_a_block_in_several_requests() -> None:
    block = Execution(1, tables.MIN_ORDERS).statements("BEGIN; SELECT :order::bigint, 'HH24:MI'; COMMIT")
    assert list(block[1].params) == ["order"]
    assert as_requests(block, in_one_request=False) == ([block[1]], True)
    assert as_requests(block, in_one_request=True) == ([block[1]], False)
    assert as_requests([block[1]], in_one_request=False) == ([block[1]], False)


def test_an_answer_must_equal_that_of_postgres_in_any_interface() -> None:
    read = Shape("read", "SELECT")
    expected = Answer(1, [[1, [(Decimal("1.50"), datetime(2026, 1, 1, tzinfo=UTC))]]])
    assert not figures.problem(read, Answer(2, [[1, [["1.50", "2026-01-01T00:00:00.000000Z"]]]]), expected)
    assert "instead of" in figures.problem(read, Answer(2, [[1, [["1.5", "2026-01-01T00:00:00.000000Z"]]]]), expected)
    assert "instead of" in figures.problem(read, Answer(2, [[0, []]]), Answer(1, [[1, []]]))

    duplicate = Answer(1, sqlstate="23505", error="duplicate key")
    assert "failed with 23505" in figures.problem(read, duplicate, duplicate)
    assert not figures.problem(Shape("duplicate", "INSERT", sqlstate="23505"), duplicate, duplicate)
    assert "did not fail" in figures.problem(Shape("duplicate", "INSERT", sqlstate="23505"), expected, expected)


def test_the_ratios_leave_out_a_side_with_a_wrong_answer() -> None:
    timings = [
        Timing("read", "rest", [2.0, 1.0, None], {"shards": 1}),
        Timing("subquery", "rest", [8.0, 1.0, 16.0], {"postgres": 1}),
        Timing("wrong", "rest", [None, 1.0, 1.0]),
    ]
    assert figures.mean_and_worst(timings) == {"mean": 4, "worst": 8}
    lines = figures.report(timings, "v1").splitlines()
    assert lines[3] == "| subquery, rest | postgres | 8.00 | 1.00 | 8.00 | 16.00 | 0.50 |"
    assert "| all | 4.00 | 8.00 | 0.50 | 0.50 |" in lines
    assert "| with the evaluator postgres | 8.00 | 8.00 | 0.50 | 0.50 |" in lines
