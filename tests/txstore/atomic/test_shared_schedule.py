"""The processes of one machine take turns at a periodic job."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from txstore.atomic.recovery import SharedSchedule


@pytest.fixture
def schedule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SharedSchedule:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return SharedSchedule("look at the database", 60.0)


def test_one_process_does_the_job_for_all(schedule: SharedSchedule) -> None:
    assert schedule.is_due()
    schedule.done()
    assert not schedule.is_due()
    assert not SharedSchedule("look at the database", 60.0).is_due()
    assert SharedSchedule("look at another one", 60.0).is_due()


@pytest.mark.parametrize("off_s", [-61, 3_600])
def test_a_job_is_due_again_after_its_interval_or_a_clock_jump(
    schedule: SharedSchedule, tmp_path: Path, off_s: int
) -> None:
    schedule.done()
    (file,) = tmp_path.iterdir()
    os.utime(file, (time.time() + off_s, time.time() + off_s))
    assert schedule.is_due()


def test_a_symlink_is_not_followed(schedule: SharedSchedule, tmp_path: Path) -> None:
    schedule.done()
    (file,) = tmp_path.iterdir()
    file.unlink()
    file.symlink_to(tmp_path / "elsewhere")
    schedule.done()
    assert not (tmp_path / "elsewhere").exists()
