"""Django's test runner and pytest-django make their databases in a running cluster, with nothing of txstore."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.sql_server import SqlServer

SETTINGS = """
import sys
sys.modules["txstore"] = None  # so that importing it fails
SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "app"}}
"""
TESTS = """
from django.contrib.auth.models import Group, Permission
from django.db import IntegrityError, transaction
from django.test import TestCase, TransactionTestCase

class Checks:
    def test_groups(self):
        Group.objects.create(name="staff").permissions.set(Permission.objects.all())
        self.assertEqual(Permission.objects.filter(group__name="staff").count(), 16)
        with self.assertRaises(IntegrityError), transaction.atomic():
            Group.objects.create(name="staff")

class TestRolledBack(Checks, TestCase): pass
class TestFlushed(Checks, TransactionTestCase): pass
"""


@pytest.mark.long
def test_test_databases_are_created_cloned_kept_and_destroyed(server: SqlServer, tmp_path: Path) -> None:
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "test_app.py").write_text(TESTS)
    environment = {name: value for name, value in server.environment().items() if not name.startswith("PYTEST")}
    environment["DJANGO_SETTINGS_MODULE"] = "settings"

    def databases_after(command: str, expected: str) -> list[str]:
        arguments = [sys.executable, "-m", *command.split()]
        ended = subprocess.run(arguments, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert (ended.returncode, expected in ended.stdout + ended.stderr) == (0, True), ended.stdout + ended.stderr
        with server.connect() as connection:
            return [name for (name,) in connection.execute("SELECT datname FROM pg_database WHERE datname ~ 'test_'")]

    kept = ["test_app", "test_app_1", "test_app_2"]
    assert databases_after("django test --keepdb --parallel 2", "Ran 2 tests") == kept
    assert databases_after("django test --keepdb --parallel 2 -v 2", "No migrations to apply") == kept
    assert databases_after("django test --noinput --parallel 2", "Destroying old test database") == []
    assert databases_after("pytest", "2 passed") == []
