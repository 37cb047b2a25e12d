"""A gateway's statistics stay bounded, and one user cannot push the others out."""

from __future__ import annotations

import re

from nodes.gateway.base.statistics import MAX_TEXTS_PER_USER, PERIOD_TICKS, StatementStatistics
from nodes.recorders.trace import CHARACTERS_SEARCHED, AttemptRecord
from nodes.sql import keys
from nodes.sql.plan import BoundStatement, MergePlan, PlanKind
from nodes.sql.schema import BIGINT, ColumnDef, Fragment, Lock, TableDef
from txstore.protocol.requests import Statement
from txstore.protocol.workload import OTHER_STATEMENTS

TABLE = TableDef(7, "accounts", 1, 1, (ColumnDef("id", BIGINT),), (0,), (0,))


def update(statistics: StatementStatistics, text: str, key: int = 1, user: int = 1) -> None:
    fragment = Fragment(0, "", [], [(7, 1)], [Lock(7, b"", "IX"), Lock(7, keys.encode([BIGINT], [key]), "X")], True)
    statistics.record_run(
        [BoundStatement(PlanKind.UPDATE, {2: fragment}, MergePlan(), (), -1, text=text)], user, 0.5, is_failed=False
    )


def test_a_flood_of_texts_leaves_room_for_other_users() -> None:
    statistics = StatementStatistics(1, 1, {7: TABLE}.get)
    for number in range(1_000):
        update(statistics, f"text {number}")
    update(statistics, "mine", user=2)
    statistics.tick(PERIOD_TICKS)
    calls = {each.text: each.calls for each in statistics.periods(0, PERIOD_TICKS)[0].statements}
    assert (len(calls), calls["mine"], calls[OTHER_STATEMENTS]) == (
        MAX_TEXTS_PER_USER + 2,
        1,
        1_000 - MAX_TEXTS_PER_USER,
    )


def test_a_key_with_one_percent_of_the_load_is_found_among_many() -> None:
    statistics = StatementStatistics(1, 1, {7: TABLE}.get)
    for number in range(20_000):
        update(statistics, "text", key=number if number % 100 else -5)
    statistics.tick(PERIOD_TICKS)
    (hot,) = statistics.periods(0, PERIOD_TICKS)[0].keys
    assert hot.key == "-5"
    assert 160 <= hot.calls <= 200


def test_periods_follow_the_cursor_unless_it_comes_from_another_cluster() -> None:
    statistics = StatementStatistics(1, 1, {7: TABLE}.get)
    for number in (1, 2):
        update(statistics, "text")
        statistics.tick(number * PERIOD_TICKS)
    first, second = statistics.periods(0, 0)
    assert statistics.periods(first.number, 0) == [second]
    assert statistics.periods(second.number, 0) == []
    assert statistics.periods(second.number + 1, 0) == [first, second]


def test_a_record_prepares_its_text_once_for_all_searches_until_it_changes() -> None:
    record = AttemptRecord(b"", 1, [], 0)
    pattern = re.compile("delete")
    record.add_statements([Statement("SELECT 1")])
    assert not record.mentions(pattern)
    record.add_statements([Statement("DELETE " + "İ" * 2_000)] * 3)
    assert record.mentions(pattern)
    prepared = record.search_text
    assert record.mentions(pattern)
    assert record.search_text is prepared
    assert len(prepared) == CHARACTERS_SEARCHED
