"""Defines the tables of monitoring. The checks' intervals and thresholds are rows of django-celery-beat.

A check gives a state to each of its *subjects*, such as a node or a group (monitoring/checks/states.py). The *worker*
and *beat* are Celery's programs that run and schedule the checks.

*Invariants*: each run has one result, even if its task is delivered twice. Each check and subject has one CheckState,
which agrees with its last HealthEvent. Each self-check has one row per workload. Where a model or field has been
renamed, its table or column keeps the first name.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, ClassVar, Self

import msgspec
from django.conf import settings
from django.core.validators import MaxValueValidator, MinValueValidator
from django.db import models, transaction
from django.utils import timezone

from monitoring.checks import states
from monitoring.checks.base import CLUSTER
from monitoring.checks.rules import ABOUT_OWN_HOST, ADVICE, ALERT_TITLES, TITLES, WATCHDOG
from txstore.protocol.audit import MAX_TEXT
from txstore.protocol.namespaces import UNKNOWN_NAMESPACE

# The ids of a host's health events begin at its node's number times this, so an id tells which host has the row.
IDS_PER_HOST = 10**7
STATE_CHOICES = [(state.value, state.value) for state in states.HealthState]
IDS_PER_MS = 1_000  # see `LoggedRow.save`
# A fault that comes back within this time after its end continues its alert.
RELAPSE_WINDOW = timedelta(minutes=10)


# -- rows that all hosts have


def this_host() -> int:
    """Returns the number of this host's first node, or 0 in a cluster on one machine."""
    return int(settings.HOST_NODE)


class LoggedRow(models.Model):
    """The base of the tables that the hosts share through a log in the store (monitoring/shared_log.py).

    `logged` is the row's newest version in that log, as JSON, or "" if it has none. `is_logged` is false while this
    host has a change to deliver. `save` and `change` see to that, but a plain `update` does not.

    `SHARED_FIELDS` lists the fields that are shared, in groups that change together.
    """

    SHARED_FIELDS: ClassVar[Sequence[Sequence[str]]]

    host = models.PositiveIntegerField(default=0, help_text="the number of its first node")
    logged = models.TextField(default="", editable=False)
    is_logged = models.BooleanField(default=False, db_index=True, editable=False)

    class Meta:
        abstract = True

    def save(self, **options: Any) -> None:
        """Saves the row, to be delivered. A new one gets this `host`, and an id that is valid on all hosts.

        The id is the time in milliseconds, followed by three digits for the host. So newer rows have larger ids.
        """
        self.is_logged = False
        if options.get("update_fields"):
            options["update_fields"] = [*options["update_fields"], "is_logged"]
        with transaction.atomic(savepoint=False):
            if self.pk is None:
                last_id = type(self)._default_manager.aggregate(last=models.Max("pk"))["last"] or 0
                time_ms = max(int(timezone.now().timestamp() * 1_000), last_id // IDS_PER_MS + 1)
                self.host = this_host()
                self.pk = time_ms * IDS_PER_MS + self.host % IDS_PER_MS
                options["force_insert"] = True
            super().save(**options)

    def change(self, **fields: object) -> None:
        """Sets only these fields, to be delivered. It does nothing if the row has been deleted."""
        type(self)._default_manager.filter(pk=self.pk).update(**fields, is_logged=False)

    @classmethod
    def undelivered(cls) -> models.QuerySet[Self]:
        return cls._default_manager.filter(is_logged=False).order_by("pk")

    @classmethod
    def next_to_deliver(cls, limit: int) -> list[Self]:
        """Returns the rows for the next entries. The caller has a transaction, and has merged the whole log."""
        return list(cls.undelivered()[:limit])

    def encode(self) -> str:
        """Returns the shared fields as JSON. Long texts are cut, so that the store accepts every row."""
        fields = {name: getattr(self, name) for group in self.SHARED_FIELDS for name in group}
        for name, value in fields.items():
            if isinstance(value, str):
                fields[name] = value[:MAX_TEXT]
        return msgspec.json.encode(fields).decode()

    def merge(self, data: str) -> None:
        """Saves the version `data` from the log, except for the groups of fields that this host has changed too.

        Those are delivered next. So of two concurrent changes of a group, the one that reaches the store last wins.
        """
        # An entry of an earlier release lacks the fields that came later, which are blank.
        blank = {field.name: "" for field in self._meta.fields if field.default == ""}
        theirs = blank | msgspec.json.decode(data)
        ours = msgspec.json.decode(self.encode())
        common = msgspec.json.decode(self.logged or "{}")
        for group in self.SHARED_FIELDS:
            is_unchanged = all(name in common and ours[name] == common[name] for name in group)
            if self._state.adding or (is_unchanged and not self.is_newer_than(theirs, group)):
                for name in group:
                    setattr(self, name, self._meta.get_field(name).to_python(theirs[name]))  # type: ignore[union-attr]
        self.logged = data
        self.is_logged = msgspec.json.decode(self.encode()).items() <= theirs.items()
        super().save()

    def is_newer_than(self, version: dict[str, Any], group: Sequence[str]) -> bool:
        """Returns whether this group of a version from the log is known to be outdated, as after a restore."""
        return False


class LogCursor(models.Model):
    """Remembers, in its only row, the last entry that this host has read of the shared log (monitoring/shared_log.py).

    `failed_at` is when an exchange with the store last failed.
    """

    position = models.BigIntegerField(default=0)
    token = models.CharField(max_length=16, default="")
    failed_at = models.DateTimeField(null=True)

    class Meta:
        default_permissions = ()


# -- health checks


class CheckResult(models.Model):
    """Records one run of a check. `state` and `message` come from its worst sample, and `samples` has all that are not
    ok."""

    check_name = models.CharField("check", max_length=40)
    at = models.DateTimeField(help_text="when its facts were gathered")
    took_ms = models.PositiveIntegerField("took (ms)")
    state = models.CharField(max_length=8, choices=STATE_CHOICES)
    message = models.TextField(db_column="words")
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


class Heartbeat(models.Model):
    """Records when the worker or beat was last active, by its own clock."""

    program = models.CharField(max_length=20, primary_key=True)
    at = models.DateTimeField()

    class Meta:
        db_table = "monitoring_signoflife"


class CheckState(models.Model):
    """Stores a subject's current state. `message` and `value` come from its last sample. `recent` has the states of its
    last samples, oldest first, separated by spaces."""

    check_name = models.CharField("check", max_length=40)
    subject = models.CharField(max_length=80)
    state = models.CharField(max_length=8, choices=STATE_CHOICES)
    since = models.DateTimeField()
    message = models.TextField(db_column="words")
    value = models.FloatField(null=True)
    recent = models.CharField(max_length=1000)

    class Meta:
        db_table = "monitoring_standing"
        verbose_name = "health check"
        constraints = [models.UniqueConstraint(fields=["check_name", "subject"], name="one_standing_per_subject")]
        ordering = ["check_name", "subject"]

    def __str__(self) -> str:
        return f"{self.check_name} {self.subject} {self.state}"


class HealthEvent(models.Model):
    """Records a change of a subject's state.

    `notified_at` is when this host posted the new state to the webhook. It stays null if another host did, or nobody.
    """

    check_name = models.CharField("check", max_length=40)
    subject = models.CharField(max_length=80)
    at = models.DateTimeField()
    before = models.CharField(max_length=8, choices=STATE_CHOICES)
    after = models.CharField(max_length=8, choices=STATE_CHOICES)
    cause = models.TextField()
    notified_at = models.DateTimeField(null=True, blank=True, db_column="told_at")

    class Meta:
        db_table = "monitoring_flip"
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
    message = models.TextField("verdict", db_column="words")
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


# -- alerts


class AlertState(StrEnum):
    """The stage that an alert has reached."""

    PENDING = "pending"  # a sample was bad, but too few agree yet
    FIRING = "firing"  # the subject is `warn` or `fail`
    RESOLVED = "resolved"


class AlertQuerySet(models.QuerySet["Alert"]):
    """The filters on alerts that many modules need."""

    def internal(self) -> AlertQuerySet:
        """Leaves out the alerts that Alertmanager has reported."""
        return self.filter(fingerprint="")

    def open(self) -> AlertQuerySet:
        """Leaves out the alerts that are resolved."""
        return self.filter(state__in=(AlertState.PENDING, AlertState.FIRING))


class Alert(LoggedRow):
    """One fault: a period in which a subject of a check was `warn` or `fail`, with the relapses that followed it soon.

    `severity` says which of the two, and `state` is pending, firing or resolved (alerts/lifecycle.py). Only an alert
    from Alertmanager has a `fingerprint`, which is its id there. `changed_at` is the time of the last change of state
    or severity, or of Alertmanager's last report. `recoveries` counts how often it has become better.

    `host` is its *reporter*, whose checks it follows, and which renews `confirmed_at`. `heard_at` is when this host
    last saw that happen, by its own clock. `posted` and `mailed` are the `status` that the webhook and the last mail
    reported.
    """

    _COURSE = ("host", "state", "severity", "changed_at", "confirmed_at", "resolved_at", "resolution", "recoveries")
    _ACKNOWLEDGEMENT = ("acknowledged_until", "acknowledged_by", "acknowledged_reason")
    _POSTED = ("posted_at", "posted")
    _MAILED = ("mailed_at", "mailed")
    _TIMED = (_ACKNOWLEDGEMENT, _POSTED, _MAILED)  # The first field of these groups is a time.
    SHARED_FIELDS = (
        ("check_name", "subject", "fingerprint", "since", "fired_at"),
        ("message",),
        _COURSE,
        _ACKNOWLEDGEMENT,
        _POSTED,
        _MAILED,
    )

    check_name = models.CharField(max_length=80)
    subject = models.CharField(max_length=80)
    fingerprint = models.CharField(max_length=64, default="")
    state = models.CharField(max_length=8, db_index=True)
    severity = models.CharField(max_length=8)
    message = models.TextField(db_column="words")
    since = models.DateTimeField()
    changed_at = models.DateTimeField(db_index=True)
    fired_at = models.DateTimeField(null=True)
    resolved_at = models.DateTimeField(null=True)
    resolution = models.TextField(default="")
    recoveries = models.PositiveIntegerField(default=0)
    confirmed_at = models.DateTimeField(null=True)
    heard_at = models.DateTimeField(default=timezone.now)
    posted = models.CharField(max_length=8, default="")
    posted_at = models.DateTimeField(null=True)
    mailed = models.CharField(max_length=8, default="")
    mailed_at = models.DateTimeField(null=True)
    acknowledged_by = models.CharField(max_length=150, default="")
    acknowledged_reason = models.TextField(default="")
    acknowledged_until = models.DateTimeField(null=True)

    objects = AlertQuerySet.as_manager()

    class Meta:
        default_permissions = ()
        ordering = ["-id"]

    def __str__(self) -> str:
        title = ALERT_TITLES.get(self.check_name, self.check_name)
        if self.check_name == WATCHDOG and self.host and not self.fingerprint:  # every host has the same subjects
            return f"{title}: {self.subject} on n{self.host}"
        return title if self.subject == CLUSTER else f"{title}: {self.subject}"

    @property
    def topic(self) -> tuple[str, str, str, int]:
        """Returns what the alert is about. It is equal for the alerts that several hosts raise for one fault."""
        is_of_host = self.check_name in ABOUT_OWN_HOST and not self.fingerprint
        return self.check_name, self.subject, self.fingerprint, self.host if is_of_host else 0

    @property
    def status(self) -> str:
        """Returns the severity while the alert fires, and its state otherwise."""
        return self.severity if self.state == AlertState.FIRING else self.state

    @property
    def news_key(self) -> str:
        """Returns a text that differs after each change of `status`."""
        return f"{self.pk}/{self.status}/{self.recoveries}"

    @property
    def advice(self) -> str:
        return ADVICE.get(self.check_name, "")

    def merge(self, data: str) -> None:
        confirmed_at = self.confirmed_at
        super().merge(data)
        if self.confirmed_at != confirmed_at:
            Alert.objects.filter(pk=self.pk).update(heard_at=timezone.now())

    def is_newer_than(self, version: dict[str, Any], group: Sequence[str]) -> bool:
        """Takes a version for outdated if it lacks a change of status that the log has had before.

        Such a version may also come from a host that was cut off, so a later notification or acknowledgement counts.
        """
        is_behind = bool(self.logged) and self._progress(version) < self._progress(msgspec.json.decode(self.logged))
        if group not in self._TIMED:
            return is_behind
        our_time: datetime | None = getattr(self, group[0])
        their_time = version[group[0]] and datetime.fromisoformat(version[group[0]])
        is_ours_later = our_time is not None and (their_time is None or our_time > their_time)
        if is_behind:
            return their_time is None or is_ours_later or our_time == their_time
        # The log may have lost only the notification. One of the present status always counts, because clocks differ.
        their_status = version["severity"] if version["state"] == AlertState.FIRING else version["state"]
        return group != self._ACKNOWLEDGEMENT and is_ours_later and version[group[1]] != their_status

    @staticmethod
    def _progress(version: dict[str, Any]) -> tuple[int, bool, bool]:
        """Returns a value that grows with each change of status. Between two recoveries, an alert only gets worse."""
        is_firing = version["state"] == AlertState.FIRING
        return version["recoveries"], is_firing, is_firing and version["severity"] == states.HealthState.FAIL

    @classmethod
    def undelivered(cls) -> models.QuerySet[Self]:
        """Leaves out the pending alerts, most of which are noise."""
        return super().undelivered().exclude(state=AlertState.PENDING)

    @classmethod
    def next_to_deliver(cls, limit: int) -> list[Self]:
        """First joins the alerts that another host has delivered before this one to those originals."""
        duplicates = [alert for alert in super().next_to_deliver(limit) if alert._join_original()]
        # A join may have changed an original, so the caller must ask again.
        return [] if duplicates else super().next_to_deliver(limit)

    def _join_original(self) -> bool:
        """Deletes this alert if it is new to the log, and that has one for the same fault. Returns whether it did.

        That original gets what people were told of this alert, and its acknowledgement.
        """
        if self.logged:
            return False
        candidates = Alert.objects.filter(check_name=self.check_name, subject=self.subject).exclude(logged="")
        if self.resolved_at:
            candidates = candidates.exclude(resolved_at__lt=self.since).filter(since__lte=self.resolved_at)
        else:
            candidates = candidates.exclude(resolved_at__lt=self.since - RELAPSE_WINDOW)
        original = next((alert for alert in candidates if alert.topic == self.topic), None)
        if original is None:
            return False
        names: list[str] = []
        if original.resolved_at and original.resolved_at < self.since:  # This alert is its relapse.
            names += [*self._COURSE, "message"]
            # The count must not fall, or a later notification would repeat the id of an earlier one.
            self.recoveries += original.recoveries
        for group in self._TIMED:  # The later one wins.
            our_time = getattr(self, group[0])
            their_time = getattr(original, group[0])
            if our_time and (their_time is None or our_time > their_time):
                names += group
        if names:
            original.change(**{name: getattr(self, name) for name in names})
        self.delete()
        return True


class Silence(models.Model):
    """An operator's order to notify nobody of matching alerts until `until`. An empty check or subject matches every
    one.
    """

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
    """Holds the state of the deliveries to one receiver of alerts (alerts/dispatch.py).

    That module sends nothing to it before `due_at`, which serves as a lease and as the pause between deliveries.
    `failures` counts the failed deliveries in a row, and `error` describes the last of them. `waiting` says since when
    each piece of news has been due, in seconds since 1970, while this host leaves it to others (alerts/senders.py).
    `owed` has the ids of the alerts that a mail address has not got, although others have. `rejected` has the last
    permanent refusal of each address (alerts/mail.py).
    """

    name = models.CharField(max_length=20, primary_key=True)
    due_at = models.DateTimeField()
    failures = models.PositiveIntegerField(default=0)
    error = models.TextField(default="")
    waiting = models.JSONField(default=dict)
    owed = models.JSONField(default=dict)
    rejected = models.JSONField(default=dict)

    class Meta:
        default_permissions = ()


# -- metric history; times that end with `_s` are seconds since 1970


class Scrape(models.Model):
    """Stores the cluster's samples at one moment (monitoring/scrapes.py). `steady_s` is monotonic time, so only
    differences are meaningful."""

    at = models.DateTimeField()
    steady_s = models.FloatField()
    data = models.BinaryField()


class PeriodRow(models.Model):
    """The base of the tables that have one row for each period of `width_s` seconds from `start_s`.

    `data` is compressed MessagePack (history/store.py).
    """

    width_s = models.PositiveIntegerField()
    start_s = models.BigIntegerField()
    data = models.BinaryField()

    class Meta:
        abstract = True
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["width_s", "start_s"], name="one_%(class)s_per_period")]


class Rollup(PeriodRow):
    """The values and usual ranges of all series in one period."""


class ClusterSnapshot(PeriodRow):
    """The cluster page at the worst moment of a period. `severity` ranks the state of the worst health check at that
    moment, and higher is worse."""

    severity = models.PositiveSmallIntegerField()

    class Meta(PeriodRow.Meta):
        db_table = "monitoring_picture"
        constraints = [models.UniqueConstraint(fields=["width_s", "start_s"], name="one_picture_per_period")]


class SeriesAnomaly(models.Model):
    """A time in which a series was unusual, with its value and its usual range at the beginning."""

    series = models.TextField()
    since_s = models.BigIntegerField()
    until_s = models.BigIntegerField(db_index=True)
    value = models.FloatField()
    low = models.FloatField()
    high = models.FloatField()

    class Meta:
        db_table = "monitoring_anomaly"
        default_permissions = ()


# -- invariants; fields that end with `_ts` are timestamps of the store, or 0 for none

EXPECTED_HELP = 'Write one value (100, true, null, "text") or a list of rows ([[1, "a"], [2, "b"]]; [] means no rows).'


class Invariant(models.Model):
    """A query with its expected result, and the outcome of its last check.

    `held_ts` is the timestamp of the last snapshot on which a check found the expected result.
    """

    name = models.SlugField(max_length=60, unique=True, help_text="Alerts show this name, such as total-balance.")
    query = models.TextField(max_length=10_000, help_text="One SELECT, such as SELECT sum(balance) FROM accounts.")
    expected = models.CharField("expected result", max_length=2_000, help_text=EXPECTED_HELP)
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


# -- usage statistics by minute and hour, with the fields of txstore/protocol/workload.py

MINUTE = 60
HOUR = 3_600
USAGE_RETENTION = {MINUTE: timedelta(days=1), HOUR: timedelta(days=14)}


class UsageRow(models.Model):
    """The base of the tables of usage statistics.

    A row covers `span_s` seconds from `at`. `KEY_FIELDS` lists the fields that say what it counts.
    """

    KEY_FIELDS: tuple[str, ...]

    span_s = models.PositiveIntegerField()
    at = models.DateTimeField()

    class Meta:
        abstract = True
        default_permissions = ()
        indexes = [models.Index(fields=["span_s", "at"])]


class StatementUsage(UsageRow):
    """Counts the calls of one SQL text by one sender in a period, with their rows, aborts and times.

    JSON has turned the bins of `latencies` into strings, and each of the `slow_calls` into a list.
    """

    KEY_FIELDS = ("text", "database", "namespace", "application", "role", "is_own")

    text = models.TextField()
    database = models.TextField(default="")
    namespace = models.TextField(default=UNKNOWN_NAMESPACE)
    application = models.TextField(default="")
    role = models.TextField(default="")
    is_own = models.BooleanField(default=False)
    calls = models.BigIntegerField(default=0)
    rows = models.BigIntegerField(default=0)
    aborts = models.BigIntegerField(default=0)
    total_s = models.FloatField(default=0)
    longest_s = models.FloatField(default=0)
    lock_wait_s = models.FloatField(default=0)
    plan = models.TextField(default="")
    rows_read = models.BigIntegerField(default=0)
    latencies = models.JSONField(default=dict)
    slow_calls = models.JSONField(default=list)
    plans = models.BigIntegerField(default=0)
    planning_s = models.FloatField(default=0)
    evaluators = models.JSONField(default=dict)


class ShardUsage(UsageRow):
    """Counts the reads and writes of one table on one shard in a period."""

    KEY_FIELDS = ("table", "shard")

    table = models.TextField()
    shard = models.TextField()
    reads = models.BigIntegerField(default=0)
    writes = models.BigIntegerField(default=0)


class KeyUsage(UsageRow):
    """Counts the calls that used one key of a table in a period, to show the hottest keys."""

    KEY_FIELDS = ("table", "key")

    table = models.TextField()
    key = models.TextField()
    calls = models.BigIntegerField(default=0)


class TableTotals(models.Model):
    """Adds up all `TableCounts` of a table or an index, for pg_stat_user_tables."""

    COUNTERS = ("scans", "rows_scanned", "searches", "inserted", "updated", "deleted")

    first_id = models.BigIntegerField(primary_key=True)
    used_at = models.DateTimeField()
    scans = models.BigIntegerField(default=0)
    rows_scanned = models.BigIntegerField(default=0)
    searches = models.BigIntegerField(default=0)
    inserted = models.BigIntegerField(default=0)
    updated = models.BigIntegerField(default=0)
    deleted = models.BigIntegerField(default=0)

    class Meta:
        default_permissions = ()


class ScanUsage(UsageRow):
    """Counts the calls in a period in which a statement has read many rows of a table that lacks an index."""

    KEY_FIELDS = ("text", "database", "namespace", "table", "version", "columns", "ddl")

    text = models.TextField()
    database = models.TextField()
    namespace = models.TextField(default=UNKNOWN_NAMESPACE)
    table = models.TextField()
    version = models.BigIntegerField()
    columns = models.JSONField()  # a list with the index's keys, in their order
    ddl = models.TextField()
    calls = models.BigIntegerField(default=0)
    rows = models.BigIntegerField(default=0)
    rows_read = models.BigIntegerField(default=0)


class LoopUsage(UsageRow):
    """Counts the N+1 loops of one statement in a period."""

    KEY_FIELDS = ("text", "database", "namespace", "before", "view")

    text = models.TextField()
    database = models.TextField()
    namespace = models.TextField(default=UNKNOWN_NAMESPACE)
    before = models.TextField()
    view = models.TextField()
    loops = models.BigIntegerField(default=0)
    calls = models.BigIntegerField(default=0)
    total_s = models.FloatField(default=0)


class UsageCursor(models.Model):
    """Remembers how far the nodes' statistics have been copied (workload/usage.py).

    In its only row, `periods` maps each node to the number of the last period that was copied from it. `version` counts
    the row's changes.
    """

    periods = models.JSONField(default=dict)
    version = models.BigIntegerField(default=0)

    class Meta:
        default_permissions = ()
