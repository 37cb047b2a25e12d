"""A gateway's statistics stay bounded, and one user cannot push the others out."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from nodes.gateway.statistics.collector import (
    MAX_FURTHER_SENDERS,
    MAX_TEXTS_PER_USER,
    PERIOD_TICKS,
    StatementStatistics,
)
from nodes.gateway.statistics.totals import MAX_STATEMENTS, CumulativeCounters
from nodes.recorders.trace import CHARACTERS_SEARCHED, AttemptRecord
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from nodes.sql.plans.bound import BoundStatement, Caller, MergePlan, PlanLabels
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.run_state import RunState
from nodes.sql.schema import BIGINT, ColumnDef, TableDef
from txstore.protocol.ids import MAX_USER
from txstore.protocol.requests import Statement
from txstore.protocol.roles import FIRST_USER
from txstore.protocol.workload import OTHER_STATEMENTS, PROBE_USER, SlowCall

TABLE = TableDef(7, "accounts", 1, 1, (ColumnDef("id", BIGINT),), (0,), (0,))


def new_statistics() -> StatementStatistics:
    catalog: Any = SimpleNamespace(version=0, table=lambda name: None)
    return StatementStatistics(
        1,
        1,
        {7: TABLE}.get,
        lambda id: PROBE_USER if id == FIRST_USER + 9 else "app",
        lambda: 1_000,
        CumulativeCounters(1, catalog, lambda: 1_000),
    )


def update(statistics: StatementStatistics, text: str, key: int = 1, user: int = 1, **fields: Any) -> None:
    fragment = Fragment(0, "", [], [(7, 1)], [Lock(7, b"", "IX"), Lock(7, keys.encode([BIGINT], [key]), "X")], True)
    bound = BoundStatement(PlanKind.UPDATE, {2: fragment}, MergePlan(), (), -1, text=text)
    bound = replace(bound, labels=PlanLabels(namespace=""), caller=Caller(**fields))
    statistics.record_run([RunState(bound)], user, "t1", 0.5, is_failed=False, loops=None)


def test_only_the_sender_makes_a_statement_our_own() -> None:
    statistics = new_statistics()
    update(statistics, "UPDATE txstore_canary", user=0)
    update(statistics, "ALTER SYSTEM ROLES ?", user=0)
    update(statistics, "a probe", user=9, role_id=FIRST_USER + 9)
    update(statistics, "a lease", is_internal=True)
    update(statistics, "an invariant", user=MAX_USER)
    update(statistics, "UPDATE txstore_canary", application="txstore")
    update(statistics, "UPDATE accounts", user=0)
    update(statistics, "a probe", role_id=FIRST_USER + 9)
    statistics.tick(PERIOD_TICKS)
    counted = statistics.periods(0, 0)[0].statements
    assert [counts.is_own for counts in counted] == [True] * 5 + [False] * 3
    assert counted[0].slow_calls == [SlowCall(0.5, 1_000, "t1")]


def test_a_flood_of_texts_displaces_only_its_own_role_from_the_totals() -> None:
    statistics = new_statistics()
    update(statistics, "rare", database="txstore", role_id=1)
    update(statistics, "a lease", database="txstore", is_internal=True)
    for number in range(2 * MAX_STATEMENTS):
        update(statistics, str(number), database="txstore", role_id=2)
    reported = statistics.totals.report(None)
    assert len(reported.statements) <= MAX_STATEMENTS
    assert [totals.text for totals in reported.statements if totals.role_id != 2] == ["rare"]


def test_a_flood_of_application_names_is_bounded_and_displaces_no_text() -> None:
    statistics = new_statistics()
    for number in range(1_000):
        update(statistics, "text", application=str(number))
    update(statistics, "later", application="web")
    statistics.tick(PERIOD_TICKS)
    *flood, later = statistics.periods(0, 0)[0].statements
    assert len(flood) == MAX_FURTHER_SENDERS + 1
    assert sum(counts.calls for counts in flood if counts.text == "text") == 1_000
    assert flood[0].application == "(several applications)"
    assert (later.text, later.application) == ("later", "web")


def test_a_flood_of_texts_leaves_room_for_other_users() -> None:
    statistics = new_statistics()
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
    statistics = new_statistics()
    for number in range(20_000):
        update(statistics, "text", key=number if number % 100 else -5)
    statistics.tick(PERIOD_TICKS)
    (hot,) = statistics.periods(0, PERIOD_TICKS)[0].keys
    assert hot.key == "-5"
    assert 160 <= hot.calls <= 200


def test_periods_follow_the_cursor_unless_it_comes_from_another_cluster() -> None:
    statistics = new_statistics()
    for number in (1, 2):
        update(statistics, "text")
        statistics.tick(number * PERIOD_TICKS)
    first, second = statistics.periods(0, 0)
    assert statistics.periods(first.number, 0) == [second]
    assert statistics.periods(second.number, 0) == []
    assert statistics.periods(second.number + 1, 0) == [first, second]


def test_a_record_prepares_its_text_once_for_all_searches_until_it_changes() -> None:
    record = AttemptRecord(b"", 1, [], 0, str)
    pattern = re.compile("delete")
    record.add_statements([Statement("SELECT 1")])
    assert not record.mentions(pattern)
    record.add_statements([Statement("DELETE " + "İ" * 2_000)] * 3)
    assert record.mentions(pattern)
    prepared = record.search_text
    assert record.mentions(pattern)
    assert record.search_text is prepared
    assert len(prepared) == CHARACTERS_SEARCHED
