"""Runs Django's own test suite without the tests that django_exceptions.toml lists."""

from __future__ import annotations

import tomllib
from importlib import import_module
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.contrib.postgres.fields import HStoreField
from django.db import connections
from django.test.runner import DiscoverRunner

EXCEPTIONS = Path(__file__).with_name("django_exceptions.toml")


def _do_without_extensions() -> None:
    """Lets the migrations of two modules pass, so that their tests that need no extension can run."""
    settings.MIGRATION_MODULES["db_functions"] = None
    if apps.is_installed("postgres_tests"):
        import_module("postgres_tests.migrations.0001_setup_extensions").Migration.operations = []
        HStoreField.db_type = lambda self, connection: "text"


class Runner(DiscoverRunner):
    def setup_databases(self, **options: Any) -> Any:
        _do_without_extensions()
        groups = tomllib.loads(EXCEPTIONS.read_text())
        skips = {f"{kind}: {each['reason']}": set(each["tests"]) for kind in groups for each in groups[kind]}
        for connection in connections.all():
            connection.features.django_test_skips = connection.features.django_test_skips | skips
        return super().setup_databases(**options)
