"""The archives of the releases offer only what they can restore, although their names do not count the row files."""

from __future__ import annotations

from pathlib import Path

import pytest

from monitoring.server.backups import archive, archiver
from monitoring.server.backups.archive import COUNTS, Archive, Span, Timeline, until_of
from tests.releases import RELEASES, unpack
from tests.support.backups import JOBS


@pytest.fixture(params=RELEASES)
def timeline(request: pytest.FixtureRequest, tmp_path: Path) -> Timeline:
    unpack(request.param, tmp_path)
    (found,) = Archive(str(tmp_path / "backups")).timelines()
    return found


def assert_each_lost_row_file_is_noticed(timeline: Timeline) -> None:
    whole = timeline.inventory()
    assert sorted([*whole.log, *(Span(0, ts) for ts in whole.full_backups)]) == sorted(whole.files)
    assert "unchecked" not in whole.describe()
    row_files = list(Path(str(timeline)).glob("rows/*"))
    assert row_files
    for file in row_files:
        moved = file.rename(file.parents[1] / "moved")
        damaged = timeline.inventory()
        assert until_of(file.name) not in [*damaged.full_backups, *(span.until for span in damaged.log)]
        moved.rename(file)


def test_a_listing_notices_a_lost_row_file(timeline: Timeline) -> None:
    assert_each_lost_row_file_is_noticed(timeline)


def test_a_large_archive_says_what_is_unchecked_until_the_archiver_has_read_it_once(timeline, monkeypatch) -> None:
    monkeypatch.setattr(archive, "MAX_COUNTED", 0)
    Path(str(timeline), COUNTS).write_bytes(b"damaged")
    inventory = timeline.inventory()
    assert f"{len(inventory.files)} unchecked files" in inventory.describe()
    assert [archiver.maintain(None, timeline.inventory(), 7, JOBS) for _ in range(2)] == [True, False]
    assert_each_lost_row_file_is_noticed(timeline)
