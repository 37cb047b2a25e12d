"""Holds the commands of `manage.py`. Django's `migrate` imports this module, so that it can connect to signals."""

from typing import Any

from django.apps import AppConfig
from django.db.models.signals import pre_migrate

from monitoring.server.launcher.database import check_version


def _refuse_other_versions(app_config: AppConfig, **_: Any) -> None:
    """Protects the database from a `migrate` that is run without `prepare`. Django sends the signal for each app."""
    if app_config.name == "monitoring.server":
        check_version()


pre_migrate.connect(_refuse_other_versions)
