"""A starting program waits until Django's database is migrated."""

from __future__ import annotations

import pytest
from django.db import OperationalError
from django.db.migrations.recorder import MigrationRecorder

from monitoring.server.launcher import database

pytestmark = pytest.mark.django_db


def test_a_migrated_database_is_ready_at_once():
    assert database._not_ready_reason() == ""


def test_a_missing_migration_makes_the_database_unready():
    recorder = MigrationRecorder.Migration.objects
    recorder.filter(app="monitoring").delete()
    assert "the first ('monitoring', '0001_squashed_0017')" in database._not_ready_reason()


def test_each_reason_for_waiting_is_logged_once(monkeypatch, caplog):
    answers = ["no such table", "no such table", "2 migrations are to be applied", ""]
    monkeypatch.setattr(database, "_not_ready_reason", lambda: answers.pop(0))
    monkeypatch.setattr(database, "POLL_S", 0.0)
    database.wait_until_migrated()
    assert [record.message.partition(": ")[2] for record in caplog.records] == [
        "no such table",
        "2 migrations are to be applied",
    ]


def test_an_unreachable_database_is_unready(monkeypatch):
    def fail(_: object) -> None:
        raise OperationalError("connection refused\n")

    monkeypatch.setattr(MigrationRecorder, "applied_migrations", fail)
    assert database._not_ready_reason() == "connection refused"
