"""Runs three short rounds of `make atomic-kill`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.databases import atomic_kill

pytestmark = pytest.mark.alone


def test_nothing_is_half_committed_while_programs_and_servers_are_killed(tmp_path: Path) -> None:
    assert atomic_kill.run(tmp_path, rounds=3, seed=100, kills=10, server_kills=1) == 0
