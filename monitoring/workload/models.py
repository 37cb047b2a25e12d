"""The statistics of all nodes, added up by minute and by hour. The fields are those of txstore/protocol/workload.py."""

from __future__ import annotations

from datetime import timedelta

from django.db import models

MINUTE, HOUR = 60, 3_600
KEPT = {MINUTE: timedelta(days=1), HOUR: timedelta(days=14)}


class Usage(models.Model):
    """A row covers `span_s` seconds from `at`. `NAMED_BY` lists the fields that say what it counts."""

    NAMED_BY: tuple[str, ...]

    span_s = models.PositiveIntegerField()
    at = models.DateTimeField()

    class Meta:
        abstract = True
        default_permissions = ()
        indexes = [models.Index(fields=["span_s", "at"])]


class StatementUsage(Usage):
    NAMED_BY = ("text",)

    text = models.TextField()
    calls = models.BigIntegerField(default=0)
    rows = models.BigIntegerField(default=0)
    aborts = models.BigIntegerField(default=0)
    total_s = models.FloatField(default=0)
    longest_s = models.FloatField(default=0)
    lock_wait_s = models.FloatField(default=0)


class ShardUsage(Usage):
    NAMED_BY = ("table", "shard")

    table = models.TextField()
    shard = models.TextField()
    reads = models.BigIntegerField(default=0)
    writes = models.BigIntegerField(default=0)


class KeyUsage(Usage):
    NAMED_BY = ("table", "key")

    table = models.TextField()
    key = models.TextField()
    calls = models.BigIntegerField(default=0)


class UsageCursor(models.Model):
    """The only row maps each node to the last period that was copied from it. `version` counts its changes."""

    periods = models.JSONField(default=dict)
    version = models.BigIntegerField(default=0)

    class Meta:
        default_permissions = ()
