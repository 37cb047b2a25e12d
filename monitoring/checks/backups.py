"""Judges the age of the newest scheduled backup."""

from __future__ import annotations

from dataclasses import dataclass

from monitoring.checks.base import CLUSTER, Check, Known
from monitoring.checks.verdicts import FAIL, OK, WARN, Sample, level


@dataclass(frozen=True)
class Backups:
    """`newest` is the name of the newest complete backup, or "". `why` is the error if the folder is unreadable."""

    newest: str = ""
    age_s: float = 0.0
    why: str = ""


@dataclass(frozen=True, kw_only=True)
class BackupAge(Check):
    """The newest backup is recent, if backups are scheduled."""

    name = "backup_age"
    title = "Backup age"
    advice = "The worker's log says why backups fail. `manage.py backup` makes one now."
    every_s = 10
    source = "backups"

    warn_hours: float = 26
    fail_hours: float = 50

    def judge(self, facts: Backups | None, known: Known) -> list[Sample]:
        if facts is None:
            return [Sample(CLUSTER, OK, "no backups are scheduled")]
        if facts.why:
            return [Sample(CLUSTER, FAIL, f"the folder of the backups cannot be read: {facts.why}")]
        if not facts.newest:
            return [Sample(CLUSTER, WARN, "there is no backup yet")]
        hours = facts.age_s / 3_600
        state = level(hours, self.warn_hours, self.fail_hours)
        return [Sample(CLUSTER, state, f"the newest backup, {facts.newest}, is {hours:.1f} hours old", round(hours, 2))]
