"""`manage.py prepare` migrates Django's database and creates the user admin. It can be repeated, and `up` runs it."""

from typing import Any

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import BaseCommand

from txstore.server.accounts import scram
from txstore.server.launcher import database


class Command(BaseCommand):
    help = "Migrate Django's database, and create the user admin if there is none."
    requires_system_checks: list[str] = []

    def handle(self, **_: Any) -> None:
        database.check_not_newer()
        database.enable_wal()
        call_command("migrate", interactive=False, verbosity=0)
        users = get_user_model().objects
        if (admin := users.filter(username="admin").first()) is None:
            users.create_superuser("admin", password=settings.DATA_DIR.admin_password())
        elif scram.verifier_of(admin) is None and admin.check_password(settings.DATA_DIR.admin_password()):
            scram.save_verifier(admin)
        database.close_connections()
