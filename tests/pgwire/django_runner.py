"""Runs Django's own test suite without the tests that django_exceptions.toml lists."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

from django.conf import settings
from django.db import connections
from django.test.runner import DiscoverRunner

EXCEPTIONS = Path(__file__).with_name("django_exceptions.toml")


class Runner(DiscoverRunner):
    def setup_databases(self, **options: Any) -> Any:
        settings.MIGRATION_MODULES["db_functions"] = None  # its first migration installs pgcrypto
        groups = tomllib.loads(EXCEPTIONS.read_text())
        skips = {f"{kind}: {each['reason']}": set(each["tests"]) for kind in groups for each in groups[kind]}
        for connection in connections.all():
            connection.features.django_test_skips = connection.features.django_test_skips | skips
        return super().setup_databases(**options)
