"""Declared invariants and their violations. Fields that end with `_ts` are timestamps of the store, or 0 for none."""

from __future__ import annotations

from django.core.validators import MaxValueValidator, MinValueValidator
from django.db import models

from monitoring.invariants.expectation import FORMS


class Invariant(models.Model):
    """A query with its expected result, and the outcome of its last check."""

    name = models.SlugField(max_length=60, unique=True, help_text="Alerts show this name, such as total-balance.")
    query = models.TextField(max_length=10_000, help_text="One SELECT, such as SELECT sum(balance) FROM accounts.")
    expected = models.CharField("expected result", max_length=2_000, help_text=FORMS)
    every_s = models.PositiveIntegerField(
        "interval (seconds)",
        default=15,
        validators=[MinValueValidator(5), MaxValueValidator(86_400)],
        help_text="The store keeps ten minutes of history by default. A longer interval may miss the transaction.",
    )
    enabled = models.BooleanField(default=True)
    checked_at = models.DateTimeField(null=True, editable=False)
    held_ts = models.BigIntegerField(default=0, editable=False)
    result = models.TextField("last result", editable=False)
    error = models.TextField("last error", editable=False)

    class Meta:
        ordering = ["name"]
        default_permissions = ()

    def __str__(self) -> str:
        return self.name


class Violation(models.Model):
    """A period in which an invariant was broken. It keeps the query as it was declared at that time.

    `conclusion` is empty until the search has ended. `breaks` then has the first and the last commit that broke the
    invariant, each as {"ts", "transaction", "before", "after", "statements"}.
    """

    invariant = models.ForeignKey(Invariant, models.CASCADE, related_name="violations")
    query = models.TextField()
    expected = models.TextField()
    result = models.TextField()
    noticed_at = models.DateTimeField()
    ended_at = models.DateTimeField(null=True)
    held_ts = models.BigIntegerField()
    broken_ts = models.BigIntegerField()
    conclusion = models.TextField()
    breaks = models.JSONField(default=list)

    class Meta:
        ordering = ["-id"]
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(fields=["invariant"], condition=models.Q(ended_at=None), name="one_open_violation")
        ]

    def __str__(self) -> str:
        return f"Violation of {self.invariant}"
