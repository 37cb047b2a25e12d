"""`manage.py alert_rules` prints the checks as a rule file for Prometheus."""

import json
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import DatabaseError

from monitoring.checks.rules import CHECKS, build_check
from monitoring.checks.schedule import schedules
from monitoring.export import prometheus


class Command(BaseCommand):
    """Prints the enabled health checks, with their current thresholds, as Prometheus' alerting rules."""

    help = "Print the enabled checks, with the thresholds that are set in the admin, as rules for Prometheus."
    requires_system_checks: list[str] = []

    def handle(self, **_: Any) -> str:
        try:
            tasks = schedules()
            checks = [build_check(name, json.loads(tasks[name].kwargs)) for name in CHECKS if name in tasks]
        except (DatabaseError, ValueError, TypeError) as error:
            raise CommandError(f"The thresholds cannot be read from Django's database: {error}.") from error
        return prometheus.rules(checks)
