"""Tests the data of the dashboard's chart of latency."""

from __future__ import annotations

import pytest

from monitoring.history import store
from monitoring.pages import dashboard


@pytest.mark.django_db
def test_the_chart_shows_the_slowest_node_and_a_gap_without_commits() -> None:
    store.write(store.STEP, 5, store.Period({"p99:n1": 60.0}))
    store.write(store.STEP, 995, store.Period({"p50:n1": 0.002, "p50:n2": 0.004, "p99:n1": 9.0, "p99:n2": 0.01}))
    store.write(store.STEP, 1_000, store.Period({"cpu:n1": 0.5}))
    assert dashboard.latency(1_000) == [[995, 1_000], [4, None], [9_000, None]]
