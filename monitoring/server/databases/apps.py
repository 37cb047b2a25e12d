"""Defines the Django app for registered PostgreSQL databases."""

from django.apps import AppConfig


class DatabasesConfig(AppConfig):
    """The app that holds the model and the admin page of registered databases."""

    default_auto_field = "django.db.models.BigAutoField"
    name = "monitoring.server.databases"
    verbose_name = "Databases"
