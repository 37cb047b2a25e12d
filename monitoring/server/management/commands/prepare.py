"""`manage.py prepare` migrates Django's database and creates the user admin. It can be repeated, and `up` runs it."""

from typing import Any

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import BaseCommand

from monitoring.models import IDS_PER_HOST, HealthEvent
from monitoring.server.launcher import database
from monitoring.server.models import ADMIN_USER
from monitoring.server.state import replica
from monitoring.server.state.base import connection
from monitoring.server.state.tables import skip_ids


class Command(BaseCommand):
    """Makes Django's database ready for the servers. It runs before the nodes start, so it does not use the store."""

    help = "Migrate Django's database, and create the user admin for a new cluster."
    requires_system_checks: list[str] = []

    def handle(self, **_: Any) -> None:
        database.check_version()
        database.enable_wal()
        call_command("migrate", interactive=False, verbosity=0)
        # Each host numbers its health events in a range of its own, so an id shows which host has the row.
        if host := settings.DATA_DIR.host():
            skip_ids(HealthEvent._meta.db_table, host.node * IDS_PER_HOST)
        # An empty head means that the database has never been in step with the store (state/replica.py), so it may have
        # no user yet. `detached` writes to SQLite alone.
        if not replica.head():
            with connection.detached():
                self._create_admin()
        connection.close()

    def _create_admin(self) -> None:
        """Creates the superuser `admin` on this host. If the store has users already, they replace this one."""
        users = get_user_model().objects
        if not users.filter(username=ADMIN_USER).exists():
            users.create_superuser(ADMIN_USER, password=settings.DATA_DIR.admin_password())
