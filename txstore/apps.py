"""Defines the Django app that `"txstore"` in INSTALLED_APPS selects.

It adds no tables, admin pages or commands, and needs none of the server's packages.
"""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from txstore.conf import get_cluster


class ClientConfig(AppConfig):
    """The app that other projects install. It only checks their settings for txstore's client."""

    name = "txstore.client"
    label = "txstore_client"
    verbose_name = "txstore"

    def ready(self) -> None:
        checks.register(check_settings)


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Checks the settings for `manage.py check`. It contacts no node, because the cluster may simply be down."""
    try:
        get_cluster()
    except (ImproperlyConfigured, ImportError) as error:
        return [checks.Error(str(error), id="txstore.E001")]
    return []
