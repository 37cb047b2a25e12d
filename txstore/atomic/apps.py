"""This Django app adds the command `settle_prepared`, and runs recovery in each process that serves requests."""

from __future__ import annotations

from django.apps import AppConfig
from django.core import checks
from django.core.signals import request_started


class AtomicConfig(AppConfig):
    """The app `"txstore.atomic"` in INSTALLED_APPS."""

    name = "txstore.atomic"
    label = "txstore_atomic"

    def ready(self) -> None:
        """Registers the check of the databases, and lets requests start the recovery threads.

        Recovery waits for the first request, because web servers fork and commands like `migrate` do not need it.
        """
        from txstore.atomic.checks import check_databases
        from txstore.atomic.recovery import watch

        checks.register(check_databases, checks.Tags.database)
        request_started.connect(watch, dispatch_uid=self.name)
