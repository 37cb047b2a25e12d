"""Shows alerts to all staff. Operators may silence and acknowledge them, which the log of operations records.

A *silence* mutes all notifications of matching alerts. An *acknowledgement* only pauses one alert's repeated mails.
"""

from datetime import datetime, timedelta
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path
from django.utils import timezone
from django.views.decorators.http import require_http_methods

from monitoring import shared_log
from monitoring.checks.rules import TITLES
from monitoring.models import Alert, AlertState, Silence
from monitoring.pages import alert_pages
from monitoring.pages.views import render_page, staff_fragment
from monitoring.server.models import OPERATE, Operation, Via
from txstore.errors import TxnOutcome

DURATIONS = {15: "15 minutes", 60: "1 hour", 240: "4 hours", 720: "12 hours", 1440: "1 day", 10080: "1 week"}
MAX_SILENCES = 200


class ReasonForm(forms.Form):
    """Asks why and for how long an alert is acknowledged or silenced."""

    reason = forms.CharField(max_length=200)
    minutes = forms.TypedChoiceField(label="Duration", choices=DURATIONS, coerce=int, initial=60)

    def until(self) -> datetime:
        return timezone.now() + timedelta(minutes=self.cleaned_data["minutes"])


class SilenceForm(ReasonForm):
    """Creates a silence for any check and subject, whether or not they have an alert."""

    field_order = ["check", "subject"]
    check = forms.ChoiceField(choices={"": "All checks", **TITLES}, required=False)
    subject = forms.CharField(
        max_length=80, required=False, widget=forms.TextInput({"placeholder": "n2, or empty for all"})
    )


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def alerts(request: HttpRequest) -> HttpResponse:
    """GET lists alerts and silences. POST creates a silence."""
    form = SilenceForm(_operator_post_data(request))
    if form.is_valid():
        _silence(request, form, form.cleaned_data["check"], form.cleaned_data["subject"])
        return redirect("alerts")
    shared_log.catch_up()
    context = alert_pages.list_context() | {"form": form}
    return render_page(request, "txstore/alerts", "Alerts", context, 400 if form.errors else 200)


@staff_fragment
def alerts_live(request: HttpRequest) -> HttpResponse:
    return render(request, "txstore/_alerts.html", alert_pages.list_context())


@require_http_methods(["GET", "HEAD", "POST"])
@admin.site.admin_view
def alert(request: HttpRequest, id: int) -> HttpResponse:
    """GET shows an alert. POST acknowledges or silences it."""
    form = ReasonForm(_operator_post_data(request))
    shared_log.catch_up()
    if (shown_alert := Alert.objects.filter(pk=id).first()) is None:
        # A notification that was sent without the store may link to an alert that has since joined another host's.
        messages.warning(request, "This host has no alert with that number. Nothing was changed; look for it here.")
        return redirect("alerts")
    if not form.is_valid():
        context = alert_pages.detail_context(shown_alert) | {"form": form}
        return render_page(request, "txstore/alert", "Alert", context, 400 if form.errors else 200)
    if shown_alert.fingerprint or shown_alert.state == AlertState.RESOLVED:
        messages.error(request, "Nothing was changed, because the alert is resolved or belongs to Alertmanager.")
    elif "silence" in request.POST:
        _silence(request, form, shown_alert.check_name, shown_alert.subject)
    else:
        _acknowledge(request, form, shown_alert)
    return redirect("alert", id)


@require_http_methods(["POST"])
@admin.site.admin_view
def end_silence(request: HttpRequest, id: int) -> HttpResponse:
    """Ends a silence now. Its row is kept."""
    _operator_post_data(request)  # This checks the permission.
    silence = get_object_or_404(Silence, pk=id)
    now = timezone.now()
    with transaction.atomic():
        if Silence.objects.filter(pk=id, until__gt=now).update(until=now):
            _log(request, f"end-silence {silence}", "The silence has ended.")
    return redirect("alerts")


def _operator_post_data(request: HttpRequest) -> Any:
    """Returns the fields of a POST, which only operators may send, or None for other methods."""
    if request.method != "POST":
        return None
    if not request.user.has_perm(OPERATE):
        raise PermissionDenied
    return request.POST


@transaction.atomic
def _silence(request: HttpRequest, form: ReasonForm, check: str, subject: str) -> None:
    if Silence.objects.filter(until__gt=timezone.now()).count() >= MAX_SILENCES:
        messages.error(request, f"Nothing was silenced, because there are {MAX_SILENCES} silences. End one first.")
        return
    by = request.user.get_username()
    reason = form.cleaned_data["reason"]
    until = form.until()
    silence = Silence.objects.create(check_name=check, subject=subject, reason=reason, by=by, until=until)
    _log(request, f"silence {silence}", f"The silence lasts until {until:%Y-%m-%d %H:%M} UTC: {reason}")


def _acknowledge(request: HttpRequest, form: ReasonForm, firing_alert: Alert) -> None:
    by = request.user.get_username()
    reason = form.cleaned_data["reason"]
    until = form.until()
    firing_alert.change(acknowledged_by=by, acknowledged_reason=reason, acknowledged_until=until)
    _log(
        request, f"acknowledge {firing_alert}", f"The alert is acknowledged until {until:%Y-%m-%d %H:%M} UTC: {reason}"
    )


def _log(request: HttpRequest, what: str, message: str) -> None:
    """Records an action in the log of operations, and shows its message to the user."""
    Operation.objects.create(
        by=request.user.get_username(), via=Via.ADMIN, what=what, outcome=TxnOutcome.HAPPENED, message=message
    )
    transaction.on_commit(shared_log.catch_up, robust=True)
    messages.success(request, message)


urlpatterns = [
    path("", alerts, name="alerts"),
    path("live/", alerts_live, name="alerts-live"),
    path("<int:id>/", alert, name="alert"),
    path("silences/<int:id>/end/", end_silence, name="silence-end"),
]
