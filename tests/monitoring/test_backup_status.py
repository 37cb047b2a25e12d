"""The health check and the admin's page judge the head of the archive."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from django_celery_beat.models import PeriodicTask

from monitoring import collect
from monitoring.checks.base import StatusPoll
from monitoring.checks.rules import BackupAge
from monitoring.server.backups import configured, status
from monitoring.server.backups.archive import (
    FULL,
    HEAD,
    LOG,
    SECOND,
    Archive,
    Head,
    Range,
    Segment,
    Span,
    Timeline,
    time_text,
)
from tests.support.waiting import TIMEOUT_S
from txstore.config.data_dir import DataDir
from txstore.config.environment import BackupConfig

HOUR_S = 3_600


@pytest.fixture
def timeline(settings, tmp_path, monkeypatch):
    """No node answers."""
    monkeypatch.setattr(collect, "status", lambda *_: StatusPoll(None))
    settings.BACKUPS = BackupConfig(str(tmp_path))
    return Timeline(Archive(str(tmp_path)), "ab" * 12)


def state():
    return BackupAge(warn_lag_s=HOUR_S, fail_lag_s=3 * HOUR_S).evaluate(collect.backups(), {})[0].state


def write_head(timeline, full_hours, lag_hours, error=""):
    now, full, last = (int(time.time() - hours * HOUR_S) * SECOND for hours in (0, full_hours, lag_hours))
    timeline.write_segment(Span(0, full), Segment([]))
    timeline.write_segment(Span(full, last), Segment([]))
    timeline.write(HEAD, Head(Span(now, now), "b.example", [Range(full, last)], [full], error))
    return last


@pytest.mark.parametrize(("hosts", "expected"), [(0, "ok"), (1, "ok"), (3, "warn")])
def test_only_a_cluster_on_several_hosts_needs_backups(settings, tmp_path, hosts, expected):
    settings.DATA_DIR = DataDir(tmp_path)
    settings.DATA_DIR.hosts_file.write_text(json.dumps([{"node": n, "address": f"h{n}"} for n in range(hosts)]))
    assert state() == expected


def test_the_oldest_hosts_keep_local_backups_and_all_say_that_these_are_lost_with_them(timeline, settings, tmp_path):
    settings.BACKUPS = BackupConfig()
    settings.DATA_DIR = DataDir(tmp_path)
    write_head(Timeline(Archive(configured.location()), timeline.cluster), 5, 0)
    assert (state(), "do not survive this host" in collect.backups().note) == ("ok", True)
    settings.DATA_DIR.hosts_file.write_text(json.dumps([{"node": n, "address": f"h{n}"} for n in range(2, 6)]))
    for host in settings.DATA_DIR.hosts():
        settings.HOST = host
        assert (state(), bool(configured.location())) == ("warn", host.node < 5)
    assert "only in the data directories of h2, h3, h4" in collect.backups().note


def test_the_page_shows_the_size_and_the_limit_of_the_local_archive(timeline, settings, tmp_path, admin_client):
    settings.BACKUPS = BackupConfig(local_mb=3)
    settings.DATA_DIR = DataDir(tmp_path)
    write_head(Timeline(Archive(configured.location()), timeline.cluster), 5, 0)
    page = admin_client.get("/admin/backups/").text.replace("\xa0", " ")
    assert "<dt>Size</dt><dd>8.0 KB" in page
    assert "<dt>Size limit</dt><dd>3.0 MB" in page


@pytest.mark.parametrize("lost", [FULL, LOG])
def test_the_page_offers_no_range_whose_files_are_lost(timeline, admin_client, monkeypatch, lost):
    monkeypatch.setattr(status, "FRESH_S", HOUR_S if lost == FULL else -1)  # a running archiver lists the log itself
    last = write_head(timeline, 5, 0)
    timeline.delete(timeline.files([lost]).values())
    assert time_text(last) not in admin_client.get("/admin/backups/").text
    assert state() == ("warn" if lost == FULL else "ok")


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        ((5, 0), "ok"),
        ((5, 2), "warn"),
        ((5, 4), "fail"),
        ((27, 0), "warn"),
        ((51, 2), "fail"),
        ((5, 0, "full"), "fail"),
    ],
)
def test_the_check_judges_the_newest_point_and_the_newest_full_backup(timeline, head, expected):
    assert state() == "warn"
    write_head(timeline, *head)
    assert state() == expected


def test_the_page_shows_the_range_or_why_it_cannot(timeline, admin_client, settings):
    last = write_head(timeline, 5, 0)
    assert time_text(last) in admin_client.get("/admin/backups/").text
    settings.BACKUPS = BackupConfig(timeline.archive.location, "k" * 32)
    assert "The archive cannot be read" in admin_client.get("/admin/backups/").text
    settings.BACKUPS = BackupConfig(is_off=True)
    assert "TXSTORE_BACKUPS" in admin_client.get("/admin/backups/").text


@pytest.mark.parametrize(
    ("thresholds", "expected"),
    [('{"warn_lag_s": 9000, "fail_lag_s": 9000}', "up to date"), ('{"unknown": 1}', "failing")],
)
def test_the_page_uses_the_admins_thresholds_if_they_are_valid(timeline, admin_client, thresholds, expected):
    write_head(timeline, 5, 1)
    PeriodicTask.objects.filter(name="Check: backup age").update(kwargs=thresholds)
    assert expected in admin_client.get("/admin/backups/").text


def test_an_archive_that_hangs_fails_the_check_and_holds_only_one_thread(timeline, monkeypatch):
    monkeypatch.setattr(status, "WAIT_S", 0)
    (head := Path(str(timeline), HEAD)).parent.mkdir()
    os.mkfifo(head)
    with ThreadPoolExecutor() as threads:
        threads.submit(state)
        with head.open("wb"):  # this waits for the first reader, which then hangs
            assert threads.submit(state).result(TIMEOUT_S) == "fail"
