"""`manage.py settle_prepared` runs recovery once, or as a service for projects that serve no requests."""

from __future__ import annotations

import time
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import Error, connections

from txstore.atomic.databases import postgresql_aliases
from txstore.atomic.recovery import GRACE_S, ROUND_S, clean_up, delete_decisions, foreign_warnings, settle
from txstore.errors import StoreError


class Command(BaseCommand):
    """Settles the abandoned branches in all PostgreSQL databases of the project."""

    help = (
        "Commit or roll back the transactions that dead processes left prepared in PostgreSQL, as txstore decided."
        " Prepared transactions of other programs are only reported. Exit status 1 if a database could not be settled."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--forever", action="store_true", help="keep running, and check every second")

    def handle(self, *, forever: bool, **_: Any) -> None:
        failures = [alias for alias in postgresql_aliases() if not self._settle(alias, quiet=False)]
        while forever:
            time.sleep(ROUND_S)
            for alias in postgresql_aliases():
                self._settle(alias, quiet=True)
        if failures:
            raise CommandError(f"not settled: {', '.join(failures)}")

    def _settle(self, alias: str, quiet: bool) -> bool:
        """Runs one round of recovery in a database, and returns whether it succeeded.

        With `quiet`, a round that finds nothing to settle prints nothing.
        """
        try:
            settled = settle(alias, GRACE_S)
            clean_up()
            delete_decisions(alias)
        except (Error, StoreError) as error:
            self.stderr.write(f"{alias}: {error}")
            return False
        finally:
            connections.close_all()
        if not quiet or settled.committed or settled.rolled_back:
            self.stdout.write(f"{alias}: {settled.committed} committed, {settled.rolled_back} rolled back")
            for line in foreign_warnings(alias, settled):
                self.stdout.write(line)
        return True
