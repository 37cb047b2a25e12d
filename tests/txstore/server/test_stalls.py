"""Tests the record that the cluster has outlived its archive."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

from txstore.server.backups import archive
from txstore.server.backups.archive import ID, STALL, Archive, Timeline
from txstore.server.backups.stalls import Stall


def test_the_record_of_a_stall_does_not_hide_that_the_archiver_hangs(tmp_path: Path) -> None:
    timeline = Timeline(Archive(str(tmp_path)), "ab" * 16)
    with patch.object(archive, "send_heartbeat") as send_heartbeat:
        timeline.write(STALL, Stall(1, 2))
        send_heartbeat.assert_not_called()
        timeline.write(ID, "archive")
        send_heartbeat.assert_called_once()
