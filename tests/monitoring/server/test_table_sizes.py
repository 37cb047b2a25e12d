"""Tests how the page Tables gets its sizes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from monitoring.server import store
from monitoring.server.pages import tables
from txstore.protocol.workload import TableSize, Workload


@pytest.mark.parametrize(("wait_s", "rows"), [(60, [7]), (0, [])])
def test_the_first_view_waits_a_limited_time_for_the_measurement(
    monkeypatch: pytest.MonkeyPatch, wait_s: int, rows: list[int]
) -> None:
    answers = iter([Workload(measuring=1), Workload(sizes=[TableSize("accounts", "s1", 7, 4_096, 0)])])
    monkeypatch.setattr(store, "cluster", lambda: SimpleNamespace(table_sizes=lambda timeout: next(answers)))
    monkeypatch.setattr(tables, "MEASURE_WAIT_S", wait_s)
    monkeypatch.setattr(tables, "MEASURE_POLL_S", 0)
    assert [size.rows for size in tables._measure().sizes] == rows
