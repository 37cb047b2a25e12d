"""The tables of the history. Times are seconds since 1970, and `width_s` is the length of a period."""

from __future__ import annotations

from django.db import models


class PeriodRow(models.Model):
    """`data` is compressed MessagePack (store.py)."""

    width_s = models.PositiveIntegerField()
    start_s = models.BigIntegerField()
    data = models.BinaryField()

    class Meta:
        abstract = True
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["width_s", "start_s"], name="one_%(class)s_per_period")]


class Rollup(PeriodRow):
    """The values and usual ranges of all series in one period."""


class Picture(PeriodRow):
    """The cluster page at the worst moment of a period. `severity` is that of its health."""

    severity = models.PositiveSmallIntegerField()


class Anomaly(models.Model):
    """A time in which a series was unusual, with its value and its usual range at the beginning."""

    series = models.TextField()
    since_s = models.BigIntegerField()
    until_s = models.BigIntegerField(db_index=True)
    value = models.FloatField()
    low = models.FloatField()
    high = models.FloatField()

    class Meta:
        default_permissions = ()
