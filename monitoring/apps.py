"""Declares `monitoring` as an app of Django."""

from django.apps import AppConfig


class MonitoringConfig(AppConfig):
    """The configuration of the app, which Django finds by itself."""

    default_auto_field = "django.db.models.BigAutoField"
    name = "monitoring"
    verbose_name = "Monitoring"
