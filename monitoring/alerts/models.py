"""Stores alerts, silences, and the state of each receiver.

*Invariant*: a subject of a check has at most one alert of our own that is not resolved.
"""

from __future__ import annotations

from django.db import models

from monitoring.alerts.catalog import PROBLEMS
from monitoring.checks.rules import ADVICE, CLUSTER, TITLES

PENDING, FIRING, RESOLVED = "pending", "firing", "resolved"


class Alerts(models.QuerySet):
    def own(self) -> Alerts:
        """Leaves out the alerts that Alertmanager has reported."""
        return self.filter(fingerprint="")

    def open(self) -> Alerts:
        return self.filter(state__in=(PENDING, FIRING))


class Alert(models.Model):
    """One period in which a subject of a check was `warn` or `fail`.

    Only an alert from Alertmanager has a `fingerprint`. `changed_at` is the time of the last change of state or
    severity, or of Alertmanager's last report. `mailed` is the `status` that the last mail reported."""

    check_name = models.CharField(max_length=80)
    subject = models.CharField(max_length=80)
    fingerprint = models.CharField(max_length=64, default="")
    state = models.CharField(max_length=8, db_index=True)
    severity = models.CharField(max_length=8)
    words = models.TextField()
    since = models.DateTimeField()
    changed_at = models.DateTimeField(db_index=True)
    fired_at = models.DateTimeField(null=True)
    resolved_at = models.DateTimeField(null=True)
    resolution = models.TextField(default="")
    mailed = models.CharField(max_length=8, default="")
    mailed_at = models.DateTimeField(null=True)
    acknowledged_by = models.CharField(max_length=150, default="")
    acknowledged_reason = models.TextField(default="")
    acknowledged_until = models.DateTimeField(null=True)

    objects = Alerts.as_manager()

    class Meta:
        default_permissions = ()
        ordering = ["-id"]
        constraints = [
            models.UniqueConstraint(
                fields=["check_name", "subject", "fingerprint"],
                condition=~models.Q(state=RESOLVED),
                name="one_open_alert_per_subject",
            )
        ]

    def __str__(self) -> str:
        title = PROBLEMS.get(self.check_name, self.check_name)
        return title if self.subject == CLUSTER else f"{title}: {self.subject}"

    @property
    def status(self) -> str:
        """Returns the severity while the alert fires, and its state otherwise."""
        return self.severity if self.state == FIRING else self.state

    @property
    def advice(self) -> str:
        return ADVICE.get(self.check_name, "")


class Silence(models.Model):
    """Nobody is notified of matching alerts until `until`. An empty check or subject matches every one."""

    check_name = models.CharField(max_length=80)
    subject = models.CharField(max_length=80)
    reason = models.TextField()
    by = models.CharField(max_length=150)
    until = models.DateTimeField(db_index=True)

    class Meta:
        default_permissions = ()
        ordering = ["until"]

    def __str__(self) -> str:
        return f"{TITLES.get(self.check_name, 'All checks')}: {self.subject or 'all subjects'}"


class Receiver(models.Model):
    """No process sends to this receiver before `due_at`. `failures` counts the failed deliveries in a row."""

    name = models.CharField(max_length=20, primary_key=True)
    due_at = models.DateTimeField()
    failures = models.PositiveIntegerField(default=0)
    error = models.TextField(default="")

    class Meta:
        default_permissions = ()
