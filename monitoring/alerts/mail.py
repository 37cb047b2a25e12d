"""Groups all alerts that have changed into one mail.

A firing alert is repeated after REPEAT_INTERVAL unless somebody has acknowledged it.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta

from django.conf import settings
from django.core.mail import send_mail

from monitoring import peers
from monitoring.alerts.catalog import ABOUT_OWN_HOST, links
from monitoring.alerts.muting import Muter
from monitoring.alerts.webhooks import DeliveryError
from monitoring.checks.states import FAIL
from monitoring.models import FIRING, RESOLVED, Alert

GROUP_WAIT = timedelta(seconds=10)  # so that the alerts of one fault share a mail
GROUP_INTERVAL = timedelta(minutes=1)
REPEAT_INTERVAL = timedelta(hours=4)
MAX_AGE = timedelta(days=1)
MAX_LISTED = 50


def due(muter: Muter, now: datetime) -> list[Alert]:
    """Returns the alerts for the next mail, the worst first, or [] if it is not time for one."""
    alerts = Alert.objects.internal()
    found = [each for each in alerts.filter(state=FIRING) if _needs_mail(each, now) and not muter.reason_for(each)]
    for alert in alerts.filter(state=RESOLVED, changed_at__gt=now - MAX_AGE).exclude(mailed=RESOLVED):
        if alert.mailed or not muter.reason_for(alert):
            found.append(alert)
        else:  # Nobody has heard of its beginning.
            alerts.filter(pk=alert.pk).update(mailed=RESOLVED)
    if all(abs(now - each.changed_at) < GROUP_WAIT for each in found):
        return []
    return sorted(found, key=lambda each: (each.state == RESOLVED, each.severity != FAIL, each.pk))


def _needs_mail(alert: Alert, now: datetime) -> bool:
    if alert.mailed != alert.severity:
        return True
    if alert.acknowledged_until and alert.acknowledged_until > alert.mailed_at:
        return now >= alert.acknowledged_until
    return abs(now - alert.mailed_at) >= REPEAT_INTERVAL


def send(alerts: Sequence[Alert], now: datetime) -> None:
    """Sends one mail about the alerts that no other host has just reported. Raises DeliveryError."""
    newest_last = sorted(alerts, key=lambda each: each.pk)
    with peers.sending({_topic(each): each.status for each in newest_last}) as ours:
        if ours:
            _send_mail([each for each in alerts if _topic(each) in ours])
    for status in {each.status for each in alerts}:
        ids = [each.pk for each in alerts if each.status == status]
        Alert.objects.filter(pk__in=ids).update(mailed=status, mailed_at=now)


def _topic(alert: Alert) -> str:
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
    if alert.state == RESOLVED:
        lines.append(f"Resolved at {alert.resolved_at:%H:%M:%S} UTC: {alert.resolution}")
    else:
        urls = links(alert.check_name, settings.PUBLIC_URL)
        lines += [alert.advice, f"Evidence: {urls['evidence_url']}", f"Documentation: {urls['runbook_url']}"]
    return "\n  ".join([*lines, f"Alert: {settings.PUBLIC_URL}/admin/alerts/{alert.pk}/"])
