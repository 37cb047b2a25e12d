"""Mails the news of alerts (news.py), and repeats a firing alert after REPEAT_INTERVAL unless it is acknowledged."""

from collections.abc import Sequence
from datetime import datetime, timedelta

from django.conf import settings
from django.core.mail import send_mail

from monitoring.alerts import news
from monitoring.alerts.catalog import links
from monitoring.alerts.muting import Muter
from monitoring.alerts.news import News, Recipient
from monitoring.alerts.webhooks import DeliveryError
from monitoring.models import Alert, AlertState

GROUP_WAIT = timedelta(seconds=10)  # A mail waits this long, so that the alerts of one fault share it.
GROUP_INTERVAL = timedelta(minutes=1)  # the least time between two mails of a host, which dispatch.py enforces
REPEAT_INTERVAL = timedelta(hours=4)
MAX_LISTED = 50


def unsent(muter: Muter, now: datetime) -> News:
    """Returns the news and the reminders for the next mail, or nothing if it is too early for one."""
    to_mail = news.for_receiver(Recipient.MAIL, muter, now)
    firing = Alert.objects.internal().filter(state=AlertState.FIRING)
    to_mail.urgent += [alert for alert in firing if _needs_reminder(alert, now) and not muter.reason_for(alert)]
    # The mail waits until one of its alerts is GROUP_WAIT old. `abs` keeps a clock that was set back from delaying it.
    if all(abs(now - alert.changed_at) < GROUP_WAIT for alert in to_mail.due):
        return News()
    return to_mail


def _needs_reminder(alert: Alert, now: datetime) -> bool:
    if alert.mailed != alert.severity or alert.mailed_at is None:
        return False
    # An alert that was acknowledged since the last mail gets its reminder when the acknowledgement ends.
    if alert.acknowledged_until and alert.acknowledged_until > alert.mailed_at:
        return now >= alert.acknowledged_until
    return abs(now - alert.mailed_at) >= REPEAT_INTERVAL


def send(alerts: Sequence[Alert], now: datetime) -> None:
    """Sends one mail about the alerts, and marks them as mailed. Raises DeliveryError."""
    more = f" (and {len(alerts) - 1} more)" if len(alerts) > 1 else ""
    subject = " ".join(f"[txstore] {alerts[0].status.upper()} {alerts[0]}{more}".split())
    body = "\n\n".join([*map(_paragraph, alerts[:MAX_LISTED]), f"All alerts: {settings.PUBLIC_URL}/admin/alerts/\n"])
    if settings.HOST_NODE:
        body += f"The host of n{settings.HOST_NODE} has sent this mail.\n"
    try:
        send_mail(subject, body, None, settings.MAIL_TO)
    except OSError as error:  # The errors of smtplib are among them.
        raise DeliveryError(f"{settings.EMAIL_HOST}:{settings.EMAIL_PORT} did not accept the mail: {error}") from error
    Recipient.MAIL.record(alerts, now)


def _paragraph(alert: Alert) -> str:
    lines = [f"{alert.status.upper()} {alert}", f"Since {alert.since:%Y-%m-%d %H:%M:%S} UTC: {alert.message}"]
    if alert.state == AlertState.RESOLVED:
        lines.append(f"Resolved at {alert.resolved_at:%H:%M:%S} UTC: {alert.resolution}")
    else:
        urls = links(alert.check_name, settings.PUBLIC_URL)
        lines += [alert.advice, f"Evidence: {urls['evidence_url']}", f"Documentation: {urls['runbook_url']}"]
    return "\n  ".join([*lines, f"Alert: {settings.PUBLIC_URL}/admin/alerts/{alert.pk}/"])
