"""Adds read-only lists of check results to the admin, and forms for each check's interval and thresholds."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, ClassVar

from django import forms
from django.contrib import admin
from django.db.models import Case, When
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html, format_html_join
from django_celery_beat import admin as beat
from django_celery_beat.models import ClockedSchedule, CrontabSchedule, IntervalSchedule, PeriodicTask, SolarSchedule
from unfold.decorators import display
from unfold.views import ChangeList
from unfold.widgets import UnfoldAdminSelectWidget, UnfoldAdminTextInputWidget

from monitoring.checks.rules import TITLES, build_check
from monitoring.checks.schedule import CHECK_TASK, SELFCHECK_TASK
from monitoring.checks.states import HealthState
from monitoring.health import overall
from monitoring.health.diagnosis import HealthVerdict
from monitoring.models import STATE_CHOICES, CheckResult, CheckState, HealthEvent, SelfCheck
from monitoring.pages import dashboard
from monitoring.pages.guarded_admin import GuardedAdmin
from monitoring.pages.invariants import InvariantAdmin as InvariantAdmin
from monitoring.selfcheck.run import WORKLOADS, SelfCheckOptions

COLOURS: dict[str, str] = {
    HealthState.OK: "success",
    HealthState.UNKNOWN: "info",
    HealthState.WARN: "warning",
    HealthState.FAIL: "danger",
}
# The HTML of one line in the report of an anomaly. It takes the indentation in characters, and the text.
LINE = (
    '<div style="min-height: 1lh; overflow-wrap: anywhere; padding-left: calc({}ch + 2ch); text-indent: -2ch">{}</div>'
)


def time_column(name: str) -> Callable[[Any], str]:
    """Returns a column that shows the time in field `name` with seconds, which Django's default omits."""

    def column(row: Any) -> str:
        at = getattr(row, name)
        return f"{at:%Y-%m-%d %H:%M:%S}" if at else "-"

    described: Callable[[Any], str] = display(column, description=name.replace("_", " "), ordering=name)
    return described


def state_column(name: str) -> Callable[[Any], str]:
    """Returns a column that shows the state in field `name` as a coloured label."""

    def column(row: Any) -> str:
        return str(getattr(row, name))

    labelled: Callable[[Any], str] = display(column, description=name, ordering=name, label=COLOURS)
    return labelled


class ReadOnlyAdmin(GuardedAdmin):
    """Shows records without allowing changes. Times are UTC."""

    def has_add_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False


class HealthBannerAdmin(GuardedAdmin):
    """Shows the cluster's overall health and its reasons above a list, as on the cluster page."""

    list_before_template = "monitoring/_above_list.html"

    class Media:
        css: ClassVar = {"all": ["monitoring/monitoring.css"]}

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        verdict = dashboard.verdict(overall.verdict())
        return super().changelist_view(request, {**(extra_context or {}), "verdict": verdict})


class CheckFilter(admin.SimpleListFilter):
    """Filters by check, without scanning the table for the choices."""

    title = "check"
    parameter_name = "check_name"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return list(TITLES.items())

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return queryset.filter(check_name=self.value()) if self.value() else queryset


@admin.register(CheckResult)
class CheckResultAdmin(HealthBannerAdmin, ReadOnlyAdmin):
    """Lists the runs of the health checks."""

    list_display = (time_column("at"), "check_name", state_column("state"), "message", "took_ms")
    list_filter = (CheckFilter, "state")
    show_full_result_count = False


class StateFilter(admin.SimpleListFilter):
    """Filters by the state in the current verdict, which may differ from the recorded one."""

    title = "state"
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return STATE_CHOICES

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        if not self.value():
            return queryset
        verdict = overall.verdict()
        return queryset.filter(
            pk__in=[row.pk for row in queryset if with_live_state(row, verdict).state == self.value()]
        )


class LiveStateList(ChangeList):
    """Shows each row with its state in the current verdict."""

    def get_results(self, request: HttpRequest) -> None:
        super().get_results(request)
        verdict = overall.verdict()
        self.result_list = [with_live_state(row, verdict) for row in self.result_list]


def with_live_state(row: CheckState, verdict: HealthVerdict) -> CheckState:
    """Overwrites the row's `state`, `since` and `message` with those in `verdict`, and returns the row without saving
    it.

    The recorded state may be outdated, for example while the worker is down. The *verdict* (health/diagnosis.py) also
    takes the cluster's present status into account.
    """
    for finding in verdict.checks[row.check_name].findings if row.check_name in verdict.checks else ():
        if finding.subject == row.subject:
            row.state = finding.state
            row.since = finding.since
            row.message = finding.message
    return row


@admin.register(CheckState)
class CheckStateAdmin(HealthBannerAdmin, ReadOnlyAdmin):
    """Lists each subject of each health check with its current state."""

    list_display = ("check_name", "subject", state_column("state"), time_column("since"), "message")
    list_filter = (CheckFilter, StateFilter)

    def get_ordering(self, request: HttpRequest) -> list[Any]:
        """Puts the worst problems on top, as the verdict does."""
        reasons = enumerate(overall.verdict().reasons)
        cases = [When(check_name=reason.check, subject=reason.subject, then=index) for index, reason in reasons]
        return [*([Case(*cases, default=len(cases)).asc()] if cases else []), "check_name", "subject"]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return LiveStateList

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> CheckState | None:
        row = super().get_object(request, object_id, from_field)
        return with_live_state(row, overall.verdict()) if row else None


@admin.register(HealthEvent)
class HealthEventAdmin(HealthBannerAdmin, ReadOnlyAdmin):
    """Lists the health events, which are the changes of a subject's state."""

    list_display = (
        time_column("at"), "check_name", "subject", state_column("before"), state_column("after"),
        "cause", time_column("notified_at"),
    )  # fmt: skip
    list_filter = (CheckFilter, "after")
    search_fields = ("subject", "cause")


class WorkloadFilter(admin.SimpleListFilter):
    """Filters by workload, without scanning the table for the choices."""

    title = "workload"
    parameter_name = "workload"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return [(name, name) for name in WORKLOADS]

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return queryset.filter(workload=self.value()) if self.value() else queryset


@admin.register(SelfCheck)
class SelfCheckAdmin(ReadOnlyAdmin):
    """Lists the results of the self-checks, with one row for each workload of a run."""

    list_display = (
        time_column("at"), "workload", state_column("state"), "message", "happened", "did_not_happen", "unknown",
    )  # fmt: skip
    list_filter = (WorkloadFilter, "state")
    # Django's stubs do not know that a read-only field may be a function.
    fields: ClassVar[tuple[Any, ...]] = (
        time_column("at"), "took_ms", "workload", "state", "message",
        "happened", "did_not_happen", "unknown", "cycles",
    )  # fmt: skip
    readonly_fields = fields
    show_full_result_count = False

    @display(description="anomalies")
    def cycles(self, row: SelfCheck) -> str:
        """Returns the report of the anomalies as HTML. It keeps the report's lines and indentation, and wraps long
        lines with a hanging indent.
        """
        if not row.anomalies:
            return "-"
        lines = ((len(line) - len(line.lstrip(" ")), line.lstrip(" ")) for line in row.anomalies.split("\n"))
        return format_html(
            '<div class="text-xs" style="font-family: ui-monospace, monospace">{}</div>',
            format_html_join("", LINE, lines),
        )


class TaskSelectWidget(UnfoldAdminSelectWidget, beat.TaskSelectWidget):
    """Shows the list of tasks in the theme's style."""


class PeriodicTaskForm(beat.PeriodicTaskForm):
    """Edits a periodic task. It validates a check's arguments when they are saved, instead of at its next run."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fields["task"].widget = UnfoldAdminTextInputWidget()
        self.fields["regtask"].widget = TaskSelectWidget()

    def clean(self) -> dict[str, Any]:
        data: dict[str, Any] = super().clean()
        if data.get("task") == CHECK_TASK and "args" in data and "kwargs" in data:
            _validate_check(data["args"], data["kwargs"])
        if data.get("task") == SELFCHECK_TASK and "args" in data and "kwargs" in data:
            _validate_selfcheck(data["args"], data["kwargs"])
        return data


def _validate_check(args: str, kwargs: str) -> None:
    parsed = json.loads(args)
    thresholds = json.loads(kwargs)
    if not isinstance(parsed, list) or len(parsed) != 1 or not isinstance(thresholds, dict):
        message = 'A check has arguments like ["node_answers"] and keyword arguments like {"patience": 2}.'
        raise forms.ValidationError(message)
    try:
        build_check(parsed[0], thresholds)
    except ValueError as error:
        raise forms.ValidationError(f"The check cannot run with these settings: {error}.") from error


def _validate_selfcheck(args: str, kwargs: str) -> None:
    try:
        if json.loads(args):
            raise ValueError('a self-check takes only keyword arguments, like {"seconds": 10, "clients": 3}')
        SelfCheckOptions(**json.loads(kwargs))
    except (TypeError, ValueError) as error:
        raise forms.ValidationError(f"The self-check cannot run with these settings: {error}.") from error


# django-celery-beat has registered its own admins. Three of them are replaced below, and the others stay hidden.
for model in (PeriodicTask, IntervalSchedule, CrontabSchedule, SolarSchedule, ClockedSchedule):
    admin.site.unregister(model)


@admin.register(PeriodicTask)
class PeriodicTaskAdmin(HealthBannerAdmin, beat.PeriodicTaskAdmin, GuardedAdmin):
    """Edits the periodic tasks, which include the checks with their thresholds. The fields that change most often come
    first.
    """

    form = PeriodicTaskForm
    change_form_template = None  # the Content-Security-Policy blocks the inline script of beat's own template
    list_display = ("name", "enabled", "scheduler", "kwargs")
    list_filter = ("enabled", "task")
    date_hierarchy = None
    fieldsets = (
        (None, {"fields": ("name", "enabled", "interval", "kwargs", "expire_seconds", "description")}),
        ("Task", {"fields": ("regtask", "task", "args")}),
        (
            "Other schedules",
            {"fields": ("crontab", "crontab_translation", "solar", "clocked", "start_time", "expires", "one_off")},
        ),
        ("Delivery", {"fields": ("queue", "exchange", "routing_key", "priority", "headers", "last_run_at")}),
    )


@admin.register(IntervalSchedule)
class IntervalScheduleAdmin(GuardedAdmin):
    """Edits the intervals at which periodic tasks run."""


@admin.register(CrontabSchedule)
class CrontabScheduleAdmin(beat.CrontabScheduleAdmin, GuardedAdmin):
    """Edits the crontab schedules of periodic tasks."""
