"""Runs three rounds of `make kill`. Times are only printed; `make kill` compares them with its limits."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.faults import kill

pytestmark = pytest.mark.alone


def test_no_money_is_lost_while_nodes_are_killed_and_stopped(tmp_path: Path) -> None:
    assert kill.run(tmp_path / "cluster", rounds=3, seed=20, rate=60.0, enforce_limits=False) == 0
