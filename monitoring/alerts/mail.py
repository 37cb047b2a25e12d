"""Groups all alerts that have changed into one mail.

A firing alert is repeated after REPEAT_INTERVAL unless somebody has acknowledged it.

`Alert.mailed` remembers the alert's `status` in the last mail: its severity, or "resolved". It is "" before the first.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta

from django.conf import settings
from django.core.mail import send_mail

from monitoring import peers
from monitoring.alerts.catalog import ABOUT_OWN_HOST, links
from monitoring.alerts.muting import Muter
from monitoring.alerts.webhooks import DeliveryError
from monitoring.checks.states import HealthState
from monitoring.models import Alert, AlertState

GROUP_WAIT = timedelta(seconds=10)  # A mail waits this long, so that the alerts of one fault share it.
GROUP_INTERVAL = timedelta(minutes=1)  # the least time between two mails, which dispatch.py enforces
REPEAT_INTERVAL = timedelta(hours=4)
MAX_AGE = timedelta(days=1)  # The end of an alert is not mailed later than this.
MAX_LISTED = 50


def due(muter: Muter, now: datetime) -> list[Alert]:
    """Returns the alerts for the next mail, the worst first, or [] if it is not time for one.

    It also marks a resolved alert as mailed if its end needs no mail.
    """
    alerts = Alert.objects.internal()
    to_mail = [
        alert
        for alert in alerts.filter(state=AlertState.FIRING)
        if _needs_mail(alert, now) and not muter.reason_for(alert)
    ]
    for alert in alerts.filter(state=AlertState.RESOLVED, changed_at__gt=now - MAX_AGE).exclude(
        mailed=AlertState.RESOLVED
    ):
        if alert.mailed or not muter.reason_for(alert):
            to_mail.append(alert)
        else:  # The alert is muted and nobody has heard of its beginning, so its end needs no mail either.
            alerts.filter(pk=alert.pk).update(mailed=AlertState.RESOLVED)
    # The mail waits until one of its alerts is GROUP_WAIT old. `abs` keeps a clock that was set back from delaying it.
    if all(abs(now - alert.changed_at) < GROUP_WAIT for alert in to_mail):
        return []
    return sorted(
        to_mail, key=lambda alert: (alert.state == AlertState.RESOLVED, alert.severity != HealthState.FAIL, alert.pk)
    )


def _needs_mail(alert: Alert, now: datetime) -> bool:
    """Returns whether a firing alert is new, has changed its severity, or is due for a reminder."""
    if alert.mailed != alert.severity or alert.mailed_at is None:
        return True
    # An alert that was acknowledged since the last mail gets its reminder when the acknowledgement ends.
    if alert.acknowledged_until and alert.acknowledged_until > alert.mailed_at:
        return now >= alert.acknowledged_until
    return abs(now - alert.mailed_at) >= REPEAT_INTERVAL


def send(alerts: Sequence[Alert], now: datetime) -> None:
    """Sends one mail about the alerts that no other host has just reported, and marks all `alerts` as mailed. Raises
    DeliveryError.
    """
    # If several alerts have one topic, the status of the newest one wins in the dictionary.
    newest_last = sorted(alerts, key=lambda alert: alert.pk)
    with peers.sending({_topic(alert): alert.status for alert in newest_last}) as our_topics:
        if our_topics:
            _send_mail([alert for alert in alerts if _topic(alert) in our_topics])
    for status in {alert.status for alert in alerts}:
        ids = [alert.pk for alert in alerts if alert.status == status]
        Alert.objects.filter(pk__in=ids).update(mailed=status, mailed_at=now)


def _topic(alert: Alert) -> str:
    """Returns the name under which the hosts agree on who mails this alert (monitoring/peers.py)."""
    return f"mail {alert.check_name} {alert.subject} {settings.HOST_NODE if alert.check_name in ABOUT_OWN_HOST else ''}"


def _send_mail(alerts: Sequence[Alert]) -> None:
    more = f" (and {len(alerts) - 1} more)" if len(alerts) > 1 else ""
    subject = " ".join(f"[txstore] {alerts[0].status.upper()} {alerts[0]}{more}".split())
    body = "\n\n".join([*map(_paragraph, alerts[:MAX_LISTED]), f"All alerts: {settings.PUBLIC_URL}/admin/alerts/\n"])
    if settings.HOST_NODE:
        body += f"The host of n{settings.HOST_NODE} has sent this mail.\n"
    try:
        send_mail(subject, body, None, settings.MAIL_TO)
    except OSError as error:  # The errors of smtplib are among them.
        raise DeliveryError(f"{settings.EMAIL_HOST}:{settings.EMAIL_PORT} did not accept the mail: {error}") from error


def _paragraph(alert: Alert) -> str:
    lines = [f"{alert.status.upper()} {alert}", f"Since {alert.since:%Y-%m-%d %H:%M:%S} UTC: {alert.message}"]
    if alert.state == AlertState.RESOLVED:
        lines.append(f"Resolved at {alert.resolved_at:%H:%M:%S} UTC: {alert.resolution}")
    else:
        urls = links(alert.check_name, settings.PUBLIC_URL)
        lines += [alert.advice, f"Evidence: {urls['evidence_url']}", f"Documentation: {urls['runbook_url']}"]
    return "\n  ".join([*lines, f"Alert: {settings.PUBLIC_URL}/admin/alerts/{alert.pk}/"])
