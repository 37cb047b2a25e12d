"""Stores check results, each subject's current state, changes of state, and the verdicts of self-checks.

*Invariants*: each run has one result, even if its task is delivered twice. Each check and subject has one standing,
whose state is that of its last flip. Each self-check has one verdict per workload.

The checks' intervals and thresholds are rows of django-celery-beat.
"""

from __future__ import annotations

from django.db import models

from monitoring.alerts.models import Alert as Alert
from monitoring.checks import verdicts
from monitoring.history.models import Rollup as Rollup
from monitoring.invariants.models import Invariant as Invariant
from monitoring.workload.models import UsageCursor as UsageCursor

STATE_CHOICES = [(state, state) for state in verdicts.STATES]


class CheckResult(models.Model):
    """Records one run of a check. `state` and `words` come from its worst sample, and `samples` has all that are not
    ok."""

    check_name = models.CharField("check", max_length=40)
    at = models.DateTimeField(help_text="when its facts were gathered")
    took_ms = models.PositiveIntegerField("took (ms)")
    state = models.CharField(max_length=8, choices=STATE_CHOICES)
    words = models.TextField()
    samples = models.JSONField(default=list)
    run = models.CharField(max_length=64, unique=True, help_text="the id of the task that ran it")

    class Meta:
        verbose_name = "check result"
        indexes = [
            models.Index(fields=["check_name", "at"]),
            models.Index(fields=["check_name", "id"]),  # finds the latest result even after a clock jump
            models.Index(fields=["at"]),
        ]
        ordering = ["-at", "-id"]

    def __str__(self) -> str:
        return f"{self.check_name} {self.state}"


class Scrape(models.Model):
    """Stores the cluster's samples at one moment (monitoring/metrics/recent.py). `steady_s` is monotonic time, so only
    differences are meaningful."""

    at = models.DateTimeField()
    steady_s = models.FloatField()
    data = models.BinaryField()


class SignOfLife(models.Model):
    """Records when the worker or beat was last active, by its own clock."""

    program = models.CharField(max_length=20, primary_key=True)
    at = models.DateTimeField()


class Standing(models.Model):
    """Stores a subject's current state. `words` and `value` come from its last sample. `recent` has the states of its
    last samples, oldest first, separated by spaces."""

    check_name = models.CharField("check", max_length=40)
    subject = models.CharField(max_length=80)
    state = models.CharField(max_length=8, choices=STATE_CHOICES)
    since = models.DateTimeField()
    words = models.TextField()
    value = models.FloatField(null=True)
    recent = models.CharField(max_length=1000)

    class Meta:
        verbose_name = "health check"
        constraints = [models.UniqueConstraint(fields=["check_name", "subject"], name="one_standing_per_subject")]
        ordering = ["check_name", "subject"]

    def __str__(self) -> str:
        return f"{self.check_name} {self.subject} {self.state}"


class Flip(models.Model):
    """Records a change of a subject's state. `told_at` is when the webhook accepted it, and null until then."""

    check_name = models.CharField("check", max_length=40)
    subject = models.CharField(max_length=80)
    at = models.DateTimeField()
    before = models.CharField(max_length=8, choices=STATE_CHOICES)
    after = models.CharField(max_length=8, choices=STATE_CHOICES)
    cause = models.TextField()
    is_muted = models.BooleanField(
        "muted", default=False, db_default=False, help_text="a silence or an inhibition kept it back"
    )
    told_at = models.DateTimeField(null=True, blank=True)

    class Meta:
        verbose_name = "health event"
        indexes = [models.Index(fields=["at"])]
        ordering = ["-id"]

    def __str__(self) -> str:
        return f"{self.check_name} {self.subject}: {self.before} -> {self.after}"


class SelfCheck(models.Model):
    """Records one workload of a self-check: its transactions by outcome, and its anomalies with their cycles."""

    at = models.DateTimeField(help_text="when the run began")
    took_ms = models.PositiveIntegerField("took (ms)", help_text="the whole run")
    workload = models.CharField(max_length=40)
    state = models.CharField(max_length=8, choices=STATE_CHOICES)
    words = models.TextField("verdict")
    happened = models.PositiveIntegerField()
    did_not_happen = models.PositiveIntegerField()
    unknown = models.PositiveIntegerField()
    anomalies = models.TextField(blank=True)
    run = models.CharField(max_length=64, help_text="the id of the task or command that ran it")

    class Meta:
        verbose_name = "self-check"
        constraints = [models.UniqueConstraint(fields=["run", "workload"], name="one_verdict_per_workload")]
        indexes = [models.Index(fields=["at"])]
        ordering = ["-at", "id"]

    def __str__(self) -> str:
        return f"{self.workload} {self.state}"
