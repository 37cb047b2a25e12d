"""Moves a Django shop under load with the real commands, as `make move` does."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.moving.rehearsal.scenario import Ending, Kills, Options, rehearse
from tests.support import logs


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A failure shows the output of the commands, which is kept there."""
    logs.show_on_failure(tmp_path, lambda: False)
    return tmp_path


@pytest.mark.long
def test_a_shop_moves_in_and_back_while_the_mover_a_node_and_the_source_are_killed(directory: Path) -> None:
    rehearse(directory, Options(postgres=18, megabytes=1, kills=Kills.FEW))


@pytest.mark.long
@pytest.mark.parametrize("ending", [Ending.FINISH, Ending.ABANDON])
def test_a_move_that_is_finished_or_abandoned_under_load_leaves_nothing_behind(directory: Path, ending: Ending) -> None:
    rehearse(directory, Options(postgres=15, megabytes=1, kills=Kills.NONE, ending=ending))


@pytest.mark.alone
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("postgres", [15, 18])
def test_a_shop_survives_kills_in_every_phase_of_its_move(directory: Path, postgres: int) -> None:
    rehearse(directory, Options(postgres, megabytes=50, kills=Kills.ALL))
