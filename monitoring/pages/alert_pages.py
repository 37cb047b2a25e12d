"""Gathers what the pages of alerts show."""

from typing import Any

from django.utils import timezone

from monitoring.alerts import dispatch, mail
from monitoring.alerts.catalog import links
from monitoring.alerts.muting import Muter
from monitoring.checks.rules import TITLES
from monitoring.checks.states import HealthState
from monitoring.health import overall
from monitoring.history import anomalies
from monitoring.models import Alert, AlertState, Receiver
from monitoring.pages import dashboard

CSS_CLASSES: dict[str, str] = {
    HealthState.FAIL: "bad",
    HealthState.WARN: "busy",
    AlertState.PENDING: "none",
    AlertState.RESOLVED: "good",
}
MAX_OPEN = 200
MAX_RESOLVED = 30
# The page of an alert lists the unusual values from BEFORE_S before its beginning to AFTER_S after it.
BEFORE_S = 30 * 60
AFTER_S = 5 * 60


def list_context() -> dict[str, Any]:
    """Returns the verdict, the alerts in sections with the worst first, the silences, and the receivers."""
    muter = Muter(timezone.now())
    # The severity "fail" sorts before "warn".
    active = Alert.objects.open().order_by("severity", "id")
    sections = {
        "Firing": active.internal().filter(state=AlertState.FIRING)[:MAX_OPEN],
        "Pending": active.filter(state=AlertState.PENDING)[:MAX_OPEN],
        "Reported by Alertmanager": active.exclude(fingerprint="")[:MAX_OPEN],
        "Recently resolved": Alert.objects.filter(state=AlertState.RESOLVED).order_by("-changed_at")[:MAX_RESOLVED],
    }
    receivers = list(dispatch.configured())
    return {
        "verdict": dashboard.verdict(overall.verdict()),
        "sections": {title: [describe(alert, muter) for alert in alerts] for title, alerts in sections.items()},
        "silences": muter.silences,
        "receivers": receivers,
        "failing": Receiver.objects.filter(name__in=receivers, failures__gt=0),
        "rejections": mail.rejections(),
    }


def detail_context(alert: Alert) -> dict[str, Any]:
    """Returns an alert with what became unusual around its beginning."""
    since_s = int(alert.since.timestamp())
    unusual = anomalies.list_context(since_s - BEFORE_S, since_s + AFTER_S)
    return describe(alert, Muter(timezone.now())) | {"unusual": unusual}


def describe(alert: Alert, muter: Muter) -> dict[str, Any]:
    """Returns an alert with its links, and with sentences on its muting and acknowledgement, which may be ""."""
    is_open = alert.state != AlertState.RESOLVED
    until = alert.acknowledged_until
    acknowledged = ""
    if is_open and until and until > timezone.now():
        acknowledged = f"acknowledged by {alert.acknowledged_by} until {until:%Y-%m-%d %H:%M} UTC"
    return {
        "alert": alert,
        "kind": CSS_CLASSES[alert.status],
        "muted": muter.reason_for(alert) if is_open else "",
        "acknowledged": acknowledged and f"{acknowledged}: {alert.acknowledged_reason}",
        **(links(alert.check_name) if alert.check_name in TITLES else {}),
    }
