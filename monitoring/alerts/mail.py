"""Mails the news of alerts (news.py), and repeats a firing alert after REPEAT_INTERVAL unless it is acknowledged.

An alert counts as mailed once the server has accepted it for one address. It is then *owed* to those that were refused.
They get it with the next attempt, as it is by then, and the others do not get it again. After a permanent
refusal, an address is tried only with the next news or after REPEAT_INTERVAL, and the page Alerts names it.
"""

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

import msgspec
from django.conf import settings

from monitoring.alerts import news, smtp
from monitoring.alerts.catalog import links
from monitoring.alerts.muting import Muter
from monitoring.alerts.news import News, Recipient
from monitoring.alerts.webhooks import DeliveryError
from monitoring.models import Alert, AlertState, Receiver

RECEIVER = "mail"  # the name of its row
GROUP_WAIT = timedelta(seconds=10)  # A mail waits this long, so that the alerts of one fault share it.
GROUP_INTERVAL = timedelta(minutes=1)  # the least time between two mails of a host, which dispatch.py enforces
REPEAT_INTERVAL = timedelta(hours=4)
MAX_LISTED = 50

logger = logging.getLogger(__name__)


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


class Rejection(msgspec.Struct):
    """The server has refused an address permanently, for a mail with the alerts of these `news_keys`."""

    reason: str
    at: datetime
    news_keys: list[str]

    def covers(self, alerts: Sequence[Alert], now: datetime) -> bool:
        """Returns whether a mail with these alerts would only repeat the rejected one."""
        return abs(now - self.at) < REPEAT_INTERVAL and all(alert.news_key in self.news_keys for alert in alerts)


def rejections() -> dict[str, Rejection]:
    """Returns the permanent refusals of the configured addresses that have accepted no mail since."""
    stored = Receiver.objects.filter(name=RECEIVER).values_list("rejected", flat=True).first() or {}
    return {address: msgspec.convert(stored[address], Rejection) for address in settings.MAIL_TO if address in stored}


def send(alerts: Sequence[Alert], now: datetime) -> None:
    """Mails the alerts and what is owed, and marks them as mailed. Raises DeliveryError if that must be repeated."""
    receiver = Receiver.objects.filter(name=RECEIVER)
    owed = receiver.values_list("owed", flat=True).first() or {}
    rejected = rejections()
    repeats = {address for address, rejection in rejected.items() if rejection.covers(alerts, now)} - owed.keys()
    addresses = [address for address in settings.MAIL_TO if address not in repeats]
    missed = {address: _still_of_interest(owed.get(address, []), now) for address in addresses}
    due = {address: tuple(dict.fromkeys([*alerts, *earlier])) for address, earlier in missed.items()}
    due = {address: listed for address, listed in due.items() if listed}
    refused = _deliver(due)
    deferred = {address: refusal.reason for address, refusal in refused.items() if not refusal.is_permanent}
    for address in due.keys() - deferred.keys():
        rejected.pop(address, None)
        if address in refused:
            rejected[address] = Rejection(refused[address].reason, now, [alert.news_key for alert in due[address]])
            logger.warning(
                "%s gets no alerts, because the mail server rejects it: %s", address, refused[address].reason
            )
    is_mailed = refused.keys() != due.keys()
    left = due if is_mailed else missed
    receiver.update(
        owed={address: [alert.pk for alert in left[address]] for address in deferred if left[address]},
        rejected=msgspec.to_builtins(rejected),
    )
    if is_mailed:
        Recipient.MAIL.record(alerts, now)
    if deferred:
        reasons = "; ".join(f"{address}: {reason}" for address, reason in deferred.items())
        raise DeliveryError(f"{settings.EMAIL_HOST}:{settings.EMAIL_PORT} did not accept the mail for {reasons}")


def _still_of_interest(ids: Sequence[int], now: datetime) -> list[Alert]:
    return news.in_order(Alert.objects.filter(pk__in=ids).exclude(resolved_at__lt=now - news.MAX_AGE))


def _deliver(due: Mapping[str, tuple[Alert, ...]]) -> dict[str, smtp.Refusal]:
    """Sends each address its alerts, in one mail for all that get the same. Returns the refusals."""
    addresses = defaultdict[tuple[Alert, ...], list[str]](list)
    for address, alerts in due.items():
        addresses[alerts].append(address)
    refused: dict[str, smtp.Refusal] = {}
    for alerts, recipients in addresses.items():
        refused |= smtp.deliver(_subject(alerts), _body(alerts), recipients)
    return refused


def _subject(alerts: Sequence[Alert]) -> str:
    more = f" (and {len(alerts) - 1} more)" if len(alerts) > 1 else ""
    return " ".join(f"[txstore] {alerts[0].status.upper()} {alerts[0]}{more}".split())


def _body(alerts: Sequence[Alert]) -> str:
    body = "\n\n".join([*map(_paragraph, alerts[:MAX_LISTED]), f"All alerts: {settings.PUBLIC_URL}/admin/alerts/\n"])
    if settings.HOST_NODE:
        body += f"The host of n{settings.HOST_NODE} has sent this mail.\n"
    return body


def _paragraph(alert: Alert) -> str:
    lines = [f"{alert.status.upper()} {alert}", f"Since {alert.since:%Y-%m-%d %H:%M:%S} UTC: {alert.message}"]
    if alert.state == AlertState.RESOLVED:
        lines.append(f"Resolved at {alert.resolved_at:%H:%M:%S} UTC: {alert.resolution}")
    else:
        urls = links(alert.check_name, settings.PUBLIC_URL)
        lines += [alert.advice, f"Evidence: {urls['evidence_url']}", f"Documentation: {urls['runbook_url']}"]
    return "\n  ".join([*lines, f"Alert: {settings.PUBLIC_URL}/admin/alerts/{alert.pk}/"])
