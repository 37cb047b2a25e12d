"""Tests how the check of registered databases evaluates each condition."""

from __future__ import annotations

import pytest

from monitoring.checks.rules import DatabasesCheck
from monitoring.checks.states import CheckSample, HealthState
from txstore.atomic.checks import DatabaseHealth, PreparedTxn


def evaluate(*conditions: DatabaseHealth) -> list[CheckSample]:
    return DatabasesCheck().evaluate(conditions, {})


def with_prepared(name: str, age_s: float, newer: int = 5) -> DatabaseHealth:
    return DatabaseHealth("billing", "", 100, PreparedTxn(name, "app", age_s, newer))


def test_each_database_is_a_subject_and_without_one_all_is_well():
    assert [(each.subject, each.state) for each in evaluate()] == [("cluster", HealthState.OK)]
    found = evaluate(DatabaseHealth("billing", "", 25), DatabaseHealth("shipping", "Connection refused"))
    assert [(each.subject, each.state) for each in found] == [
        ("billing", HealthState.OK),
        ("shipping", HealthState.FAIL),
    ]
    assert found[1].message == "shipping cannot be reached: Connection refused"


@pytest.mark.parametrize(
    ("max_prepared", "state"), [(0, HealthState.FAIL), (24, HealthState.WARN), (25, HealthState.OK)]
)
def test_a_low_limit_on_prepared_transactions_is_reported_with_the_setting(max_prepared, state):
    (found,) = evaluate(DatabaseHealth("billing", "", max_prepared))
    assert found.state == state
    assert ("set `max_prepared_transactions = 100` in its postgresql.conf" in found.message) == (
        state != HealthState.OK
    )


@pytest.mark.parametrize(("age_s", "state"), [(59, HealthState.OK), (60, HealthState.WARN), (600, HealthState.FAIL)])
def test_an_old_prepared_transaction_is_reported_with_its_owner_and_advice(age_s, state):
    (foreign,) = evaluate(with_prepared("nightly", age_s))
    (own,) = evaluate(with_prepared("txstore:abc:1:2:0", age_s))
    assert (foreign.state, own.state, foreign.value) == (state, state, age_s)
    if state != HealthState.OK:
        assert f"'nightly' of app for {age_s} s: its program, or you, must end it" in foreign.message
        assert "txstore ends it as soon as" in own.message


def test_blocked_vacuum_is_reported():
    (found,) = evaluate(with_prepared("nightly", 30, newer=10_000_000))
    assert found.state == HealthState.WARN
    assert "vacuum of billing is held back" in found.message
