"""Defines the Celery app. The intervals of its periodic tasks are rows in the database, edited on Django's admin site.

The programs can start in any order, because the worker and beat wait until Django's database is migrated (consumer.py
and scheduler.py in monitoring/server/worker/).
"""

from __future__ import annotations

import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")
# Django's checks would load every view and form, which wastes memory here. `manage.py` runs them.
os.environ.setdefault("CELERY_SKIP_CHECKS", "1")

app = Celery("txstore", include=["monitoring.server.worker.consumer", "monitoring.server.undo.jobs"])
app.set_default()  # shared tasks use it in every thread
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks(
    [
        "monitoring",
        "monitoring.server.operations",
        "monitoring.server.services",
        "txstore.mapreduce",
    ]
)
