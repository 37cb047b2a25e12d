"""Sends our alerts to the API of Alertmanager, and stores the alerts that its webhook reports.

*Invariant*: no alert travels in a circle. Ours carry the label `origin="txstore"` and are ignored when they come back.
Those from Alertmanager are only shown: they notify nobody, and the verdict on health does not count them.
"""

import hashlib
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Annotated, Any, Literal

from django.conf import settings
from django.db import transaction
from msgspec import Meta, Struct

from monitoring.alerts import lifecycle, webhooks
from monitoring.alerts.catalog import SEVERITIES, alert_name, links
from monitoring.alerts.muting import Muter
from monitoring.checks.base import CLUSTER
from monitoring.checks.states import HealthState
from monitoring.models import Alert, AlertState

ORIGIN = "txstore"
ALERT_TTL = timedelta(minutes=2)  # Alertmanager resolves an alert that is not sent again within this time.
RESOLVE_TIMEOUT = timedelta(hours=13)  # Its webhook repeats a firing alert every four hours by default.
MAX_RECEIVED = 1_000
TRUNCATED = "AlertsLeftOut"  # the name of the alert that stands for those which the webhook has left out


def due(muter: Muter, now: datetime) -> list[Alert]:
    """Returns the alerts that fire or have just been resolved, and are not muted.

    It includes those that were sent before, because Alertmanager expects repeats (ALERT_TTL).
    """
    alerts = Alert.objects.internal()
    current = alerts.filter(state=AlertState.FIRING) | alerts.filter(
        state=AlertState.RESOLVED, changed_at__range=(now - ALERT_TTL, now)
    )
    # Several alerts may have the same labels, as on several hosts. Only a firing one, or else the newest, is sent.
    newest = {(alert.check_name, alert.subject): alert for alert in current.order_by("-state", "id")}
    return [alert for alert in newest.values() if not muter.reason_for(alert)]


def send(alerts: Sequence[Alert], now: datetime) -> None:
    """Posts the alerts in one request. Raises DeliveryError if Alertmanager does not accept them."""
    webhooks.post(f"{settings.ALERTMANAGER_URL}/api/v2/alerts", [_payload(alert, now) for alert in alerts])


def _payload(alert: Alert, now: datetime) -> dict[str, Any]:
    check = alert.check_name
    ends_at = alert.resolved_at or now + ALERT_TTL
    labels = {"alertname": alert_name(check), "check": check, "subject": alert.subject}
    return {
        "labels": labels | {"severity": SEVERITIES[HealthState(alert.severity)], "origin": ORIGIN},
        "annotations": {"summary": alert.message, "description": alert.advice, **links(check, settings.PUBLIC_URL)},
        "startsAt": min(alert.since, ends_at),
        "endsAt": ends_at,
        "generatorURL": f"{settings.PUBLIC_URL}/admin/alerts/{alert.pk}/",
    }


class WebhookAlert(Struct, rename="camel"):
    """One alert in the body of Alertmanager's webhook, version 4."""

    status: Literal["firing", "resolved"]
    fingerprint: Annotated[str, Meta(pattern=r"^[0-9a-f]{1,64}\Z")]
    starts_at: Annotated[datetime, Meta(tz=True)]
    labels: dict[str, str]
    annotations: dict[str, str] = {}


class WebhookPayload(Struct, rename="camel"):
    """The body of Alertmanager's webhook, version 4, which describes one group of alerts.

    `truncated_alerts` counts those that it leaves out because of the webhook's `max_alerts`. `status` is "resolved" if
    all alerts of the group are.
    """

    alerts: list[WebhookAlert]
    truncated_alerts: Annotated[int, Meta(ge=0)] = 0
    group_key: str = ""
    status: Literal["firing", "resolved"] = "firing"


def receive(report: WebhookPayload, now: datetime) -> None:
    """Stores the alerts that Alertmanager's webhook reports, except our own.

    A repeated alert keeps its row, and only gets a new message and `changed_at`. Above MAX_RECEIVED rows, the resolved
    alerts are deleted first, and then the oldest ones that fire.
    """
    with transaction.atomic():
        for reported in [*report.alerts, _left_out(report, now)]:
            if reported.labels.get("origin") != ORIGIN:
                _store(reported, now)
        _delete_surplus()


def _left_out(report: WebhookPayload, now: datetime) -> WebhookAlert:
    """Returns an alert that fires while the reports of this group leave out alerts that may be firing."""
    summary = (
        f"Alertmanager has left out {report.truncated_alerts} alerts of a group, so this list is incomplete and may be"
        " out of date. See them there, and give its route to txstore `group_by: ['...']`."
    )
    fingerprint = hashlib.sha256(report.group_key.encode()).hexdigest()
    status = report.status if report.truncated_alerts else "resolved"
    return WebhookAlert(status, fingerprint, now, {"alertname": TRUNCATED}, {"summary": summary})


def _delete_surplus() -> None:
    # "firing" sorts before "resolved", so the resolved alerts are deleted first.
    surplus = Alert.objects.exclude(fingerprint="").order_by("state", "-id")[MAX_RECEIVED:]
    if ids := list(surplus.values_list("pk", flat=True)):
        Alert.objects.filter(pk__in=ids).delete()


def _store(reported: WebhookAlert, now: datetime) -> None:
    """Resolves, updates or creates the row of one alert from Alertmanager."""
    existing = Alert.objects.open().filter(fingerprint=reported.fingerprint)
    labels = reported.labels
    message = _text(reported.annotations.get("summary") or reported.annotations.get("description", ""), 1_000)
    if reported.status == "resolved":
        for alert in existing:
            lifecycle.resolve(alert, "Alertmanager has reported its end", now)
    elif not existing.update(message=message, changed_at=now, is_logged=False):
        Alert.objects.create(
            check_name=_text(labels.get("check") or labels.get("alertname") or "unnamed", 80),
            subject=_text(labels.get("subject") or labels.get("instance") or CLUSTER, 80),
            fingerprint=reported.fingerprint,
            state=AlertState.FIRING,
            severity=HealthState.FAIL if labels.get("severity") == SEVERITIES[HealthState.FAIL] else HealthState.WARN,
            message=message,
            since=min(now, max(reported.starts_at, now - lifecycle.RETENTION)),
            fired_at=now,
            changed_at=now,
        )


def _text(text: str, length: int) -> str:
    """Returns the text without NUL characters, cut to `length` characters."""
    return text.replace("\0", "")[:length]


def resolve_unconfirmed(now: datetime) -> None:
    """Resolves the alerts that Alertmanager has stopped repeating, because the report of their end may be lost.

    It resolves none while Alertmanager leaves alerts out, because they may be among those.
    """
    received = Alert.objects.open().exclude(fingerprint="")
    is_incomplete = received.filter(check_name=TRUNCATED, changed_at__gte=now - RESOLVE_TIMEOUT).exists()
    for alert in () if is_incomplete else received.filter(changed_at__lt=now - RESOLVE_TIMEOUT):
        lifecycle.resolve(alert, "Alertmanager has stopped reporting it", now)
    _delete_surplus()  # Other hosts may have received them.
