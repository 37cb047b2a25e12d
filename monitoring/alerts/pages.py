"""Gathers what the pages of alerts show."""

from __future__ import annotations

from typing import Any

from django.utils import timezone

from monitoring import dashboard
from monitoring.alerts import dispatch
from monitoring.alerts.catalog import links
from monitoring.alerts.models import FIRING, PENDING, RESOLVED, Alert, Receiver
from monitoring.alerts.muting import Muting
from monitoring.checks import health
from monitoring.checks.rules import TITLES
from monitoring.checks.verdicts import FAIL, WARN
from monitoring.history import anomalies

KINDS = {FAIL: "bad", WARN: "busy", PENDING: "none", RESOLVED: "good"}
MAX_OPEN, MAX_RESOLVED = 200, 30
BEFORE_S, AFTER_S = 30 * 60, 5 * 60  # around the beginning of an alert, in which unusual values are listed


def overview() -> dict[str, Any]:
    """Returns the verdict, the alerts in sections with the worst first, the silences, and the receivers."""
    muting, active = Muting(timezone.now()), Alert.objects.open().order_by("severity", "id")
    sections = {
        "Firing": active.own().filter(state=FIRING)[:MAX_OPEN],
        "Pending": active.filter(state=PENDING)[:MAX_OPEN],
        "Reported by Alertmanager": active.exclude(fingerprint="")[:MAX_OPEN],
        "Recently resolved": Alert.objects.filter(state=RESOLVED).order_by("-changed_at")[:MAX_RESOLVED],
    }
    receivers = list(dispatch.configured())
    return {
        "verdict": dashboard.verdict(health.verdict()),
        "sections": {title: [described(each, muting) for each in alerts] for title, alerts in sections.items()},
        "silences": muting.silences,
        "receivers": receivers,
        "failing": Receiver.objects.filter(name__in=receivers, failures__gt=0),
    }


def one(alert: Alert) -> dict[str, Any]:
    """Returns an alert with what became unusual around its beginning."""
    since_s = int(alert.since.timestamp())
    unusual = anomalies.listed(since_s - BEFORE_S, since_s + AFTER_S)
    return described(alert, Muting(timezone.now())) | {"unusual": unusual}


def described(alert: Alert, muting: Muting) -> dict[str, Any]:
    """Returns an alert with its links, and with sentences on its muting and acknowledgement, which may be ""."""
    is_open, until, acknowledged = alert.state != RESOLVED, alert.acknowledged_until, ""
    if is_open and until and until > timezone.now():
        acknowledged = f"acknowledged by {alert.acknowledged_by} until {until:%Y-%m-%d %H:%M} UTC"
    return {
        "alert": alert,
        "kind": KINDS[alert.status],
        "muted": muting.of(alert) if is_open else "",
        "acknowledged": acknowledged and f"{acknowledged}: {alert.acknowledged_reason}",
        **(links(alert.check_name) if alert.check_name in TITLES else {}),
    }
