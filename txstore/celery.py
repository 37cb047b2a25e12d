"""Defines the Celery app. The admin sets the intervals of its periodic tasks.

The worker and beat wait until Django's database is migrated, so the programs can start in any order.
"""

from __future__ import annotations

import os
from typing import Any

from celery import Celery
from celery.signals import worker_init

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")
# Django's checks would load every view and form, which wastes memory here. `manage.py` runs them.
os.environ.setdefault("CELERY_SKIP_CHECKS", "1")

app = Celery("txstore")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks(
    [
        "monitoring",
        "txstore.server.operations",
        "txstore.server.backups",
        "txstore.server.services",
        "txstore.mapreduce",
    ]
)


@worker_init.connect
def wait_for_database(**_: Any) -> None:
    """Waits for the migrations. The import is local because it needs Django to be set up."""
    from txstore.server.launcher.database import wait_until_migrated

    wait_until_migrated()
