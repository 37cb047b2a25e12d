"""Declares the servers as an app of Django."""

import gc

from django.apps import AppConfig


class ServerConfig(AppConfig):
    """The app that holds the servers' models, admin pages and commands."""

    name = "monitoring.server"
    label = "txstore"  # databases store it in the names of tables, migrations and permissions
    verbose_name = "Txstore"

    def ready(self) -> None:
        gc.freeze()  # what is loaded by now stays, so later collections need not scan it
