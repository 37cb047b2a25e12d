"""Reports each change of an alert to the webhook in TXSTORE_NOTIFY_URL, as one POST of JSON.

An event is reported if it leads to or from `warn` or `fail`. The receiver may get it twice after a crash, with the same
`id`. The event of a muted alert is kept back, and is sent if the alert still fires when the muting ends.

*Left out*: the retries (`monitoring/tasks.py`).
"""

from collections.abc import Sequence
from datetime import datetime
from itertools import takewhile
from typing import Any

import msgspec
from django.conf import settings
from django.utils import timezone

from monitoring.alerts.catalog import links
from monitoring.alerts.muting import Muter
from monitoring.checks.rules import ADVICE
from monitoring.checks.states import is_bad
from monitoring.models import FIRING, Alert, HealthEvent
from txstore.http_client import post_json

TIMEOUT_S = 5.0
MAX_LOOKBACK = 100  # events of one subject


class DeliveryError(Exception):
    """The receiver did not accept the notification, which can be retried."""


def should_notify(before: str, after: str) -> bool:
    return is_bad(before) or is_bad(after)


def notify(id: int) -> None:
    """Reports an event, unless it is muted or has been reported. Raises DeliveryError if that fails."""
    unsent, now = HealthEvent.objects.filter(pk=id, notified_at=None, is_muted=False), timezone.now()
    if not settings.NOTIFY_URL or (event := unsent.first()) is None:
        return
    if _is_muted(event, now):
        unsent.update(is_muted=True)
    else:
        send([event], now)


def _is_muted(event: HealthEvent, now: datetime) -> bool:
    """The end of an alert is muted only if all of the alert was."""
    if is_bad(event.after):
        return bool(Muter(now).reason(event.check_name, event.subject))
    earlier = HealthEvent.objects.filter(check_name=event.check_name, subject=event.subject, pk__lt=event.pk)
    period = list(takewhile(lambda each: is_bad(each.after), earlier[:MAX_LOOKBACK]))
    return 0 < len(period) < MAX_LOOKBACK and all(each.is_muted for each in period)


def due(muter: Muter, now: datetime) -> list[HealthEvent]:
    """Returns the events that were kept back, of alerts that still fire and are not muted any more."""
    firing = [each for each in Alert.objects.internal().filter(state=FIRING) if not muter.reason_for(each)]
    latest = [HealthEvent.objects.filter(check_name=each.check_name, subject=each.subject).first() for each in firing]
    return [event for event in latest if event and event.is_muted and is_bad(event.after)]


def send(events: Sequence[HealthEvent], now: datetime) -> None:
    """Posts the events one by one. Raises DeliveryError at the first one that is not accepted."""
    for event in events:
        post(settings.NOTIFY_URL, payload(event))
        HealthEvent.objects.filter(pk=event.pk).update(notified_at=now, is_muted=False)


def payload(event: HealthEvent) -> dict[str, Any]:
    """Returns the webhook's body. `at` is encoded as ISO 8601 in UTC."""
    return {
        "id": event.pk,
        "check": event.check_name,
        "subject": event.subject,
        "at": event.at,
        "before": event.before,
        "after": event.after,
        "cause": event.cause,
        "advice": ADVICE[event.check_name] if is_bad(event.after) else "",
        **links(event.check_name, settings.PUBLIC_URL),
    }


def post(url: str, body: object) -> None:
    """Raises DeliveryError unless the receiver answers 2xx within TIMEOUT_S."""
    try:
        post_json(url, msgspec.json.encode(body), TIMEOUT_S, {})
    except OSError as error:
        raise DeliveryError(str(error)) from error
