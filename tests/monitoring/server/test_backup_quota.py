"""The local archive stays within its limit, and loses its oldest backups first."""

import itertools
import os
import random
import shutil
from contextlib import suppress
from types import SimpleNamespace

import pytest

from monitoring.server.backups.archive import ROWS, Archive, Segment, Span, Timeline
from monitoring.server.backups.quota import MB, ArchiveFull, Quota

KB = 1 << 10


class Writer:
    """Writes files of given sizes as an archiver does, with rising timestamps."""

    def __init__(self, folder, limit_mb, cluster="ab" * 12, after=0):
        self.quota = Quota(folder, limit_mb)
        self.timeline = Timeline(Archive(str(folder)), cluster)
        self._clock = itertools.count(after + 1)

    def back_up(self, size):
        ts = self._write(self.quota.admit_backup, size, is_full=True)
        self.quota.refresh()
        return ts

    def log(self, size):
        return self._write(self.quota.admit_log, size, is_full=False)

    def _write(self, admit, size, is_full):
        ts = next(self._clock)
        self.timeline.archive.admit = admit
        self.timeline.write(rows := f"{ROWS}{ts:019}-0", random.Random(ts).randbytes(size))
        self.timeline.write_segment(Span(0 if is_full else ts - 1, ts), Segment([], row_files={rows: []}))
        return ts


def size_of(folder):
    return sum(file.stat().st_size for file in folder.glob("*/*/*"))


def test_backups_go_on_within_the_limit_if_one_needs_at_most_a_third(tmp_path, seed):
    rng = random.Random(seed)
    former = Writer(tmp_path, 1, cluster="cd" * 12)
    writer = Writer(tmp_path, 1, after=former.back_up(300 * KB))
    newest = writer.back_up(KB)
    for _ in range(60):
        try:
            writer.log(rng.choice((1, 30, 100, 300, 2_000)) * KB)
            is_due = writer.quota.wants_full_backup
        except ArchiveFull:
            is_due = True
        assert size_of(tmp_path) <= MB
        assert newest in writer.timeline.full_backups()
        if is_due:
            writer.quota.refresh()
            newest = writer.back_up(rng.choice((1, 100, 330)) * KB)
    assert size_of(tmp_path) <= MB
    assert former.timeline.files() == {}
    inventory = writer.timeline.inventory()
    assert len(inventory.files) == len(inventory.full_backups) + len(inventory.log)


def test_a_backup_that_is_too_large_and_a_long_log_leave_the_newest_backup_and_room_for_the_next(tmp_path):
    writer = Writer(tmp_path, 1)
    kept = writer.back_up(300 * KB)
    with pytest.raises(ArchiveFull, match=r"a full backup does not fit into the 1 MB .* TXSTORE_LOCAL_BACKUPS_MB"):
        writer.back_up(800 * KB)
    with suppress(ArchiveFull):
        while True:
            writer.log(10 * KB)
    assert writer.timeline.full_backups() == [kept]
    assert [kept, writer.back_up(300 * KB)] == writer.timeline.full_backups()


def test_by_default_the_archive_gives_way_as_the_disk_fills(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=room - size_of(tmp_path)))
    room = 4 * MB
    writer = Writer(tmp_path, 0)
    backups = [writer.back_up(200 * KB) for _ in range(6)]
    for room, kept in ((4 * MB, 4), (2 * MB, 2), (MB // 2, 1)):
        writer.quota.refresh()
        assert writer.timeline.full_backups() == backups[-kept:], room


def test_only_the_files_of_a_backup_that_was_abandoned_are_deleted(tmp_path):
    writer = Writer(tmp_path, 1)
    finished = writer.back_up(KB)
    writer.timeline.write(f"{ROWS}{finished + 1:019}-abandoned", b"")
    for file in tmp_path.glob("*/*/*"):
        os.utime(file, (0, 0))
    writer.timeline.write(f"{ROWS}{finished + 2:019}-running", b"")
    writer.quota.refresh()
    assert sorted(file.name[20:] for file in tmp_path.glob("*/rows/*")) == ["0", "running"]
