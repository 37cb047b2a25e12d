"""Exposes the WSGI application. It loads the Celery app too, because the admin lists and starts tasks."""

import os

from django.core.wsgi import get_wsgi_application

from txstore.celery import app as celery_app

__all__ = ["application", "celery_app"]

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "txstore.settings")

application = get_wsgi_application()
