"""Causes each fault of `make chaos` once. Recovery times are printed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.faults import chaos

pytestmark = pytest.mark.alone


def test_every_fault_heals_by_itself_and_no_money_is_lost(tmp_path: Path) -> None:
    assert chaos.run(tmp_path, minutes=0, seed=20, rate=60.0) == 0
