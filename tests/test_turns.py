"""The processes of one machine take turns at a periodic job."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from txstore.atomic.turns import Turns


@pytest.fixture
def turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Turns:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return Turns("look at the database", 60.0)


def test_one_process_does_the_job_for_all(turns: Turns) -> None:
    assert turns.is_due()
    turns.done()
    assert not turns.is_due()
    assert not Turns("look at the database", 60.0).is_due()
    assert Turns("look at another one", 60.0).is_due()


@pytest.mark.parametrize("off_s", [-61, 3_600])
def test_a_job_is_due_again_after_its_interval_or_a_clock_jump(turns: Turns, tmp_path: Path, off_s: int) -> None:
    turns.done()
    (file,) = tmp_path.iterdir()
    os.utime(file, (time.time() + off_s, time.time() + off_s))
    assert turns.is_due()


def test_a_symlink_is_not_followed(turns: Turns, tmp_path: Path) -> None:
    turns.done()
    (file,) = tmp_path.iterdir()
    file.unlink()
    file.symlink_to(tmp_path / "elsewhere")
    turns.done()
    assert not (tmp_path / "elsewhere").exists()
