from django.apps import AppConfig


class DatabasesConfig(AppConfig):
    default_auto_field = "django.db.models.BigAutoField"
    name = "txstore.server.databases"
    verbose_name = "Databases"
