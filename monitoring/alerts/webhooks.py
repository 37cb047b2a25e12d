"""Reports each change of an alert to the webhook in TXSTORE_NOTIFY_URL, as one POST of JSON.

An event is reported if it leads to or from `warn` or `fail`. The receiver may get it twice after a crash, with the same
`id`. The event of a muted alert is kept back, and is sent if the alert still fires when the muting ends.

*Left out*: the retries (`monitoring/tasks.py`).
"""

import threading
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import takewhile
from typing import Any

import msgspec
from django.conf import settings
from django.utils import timezone

from monitoring import peers
from monitoring.alerts.catalog import ABOUT_OWN_HOST, links
from monitoring.alerts.muting import Muter
from monitoring.checks.rules import ADVICE
from monitoring.checks.states import is_bad
from monitoring.models import FIRING, Alert, HealthEvent
from txstore.http_client import post_json

TIMEOUT_S = 5.0
MAX_LOOKBACK = 100  # events of one subject
ORDERED_WITHIN = timedelta(hours=1)

_subject_locks = defaultdict[tuple[str, str], threading.Lock](threading.Lock)


class DeliveryError(Exception):
    """The receiver did not accept the notification, which can be retried."""


def should_notify(before: str, after: str) -> bool:
    return is_bad(before) or is_bad(after)


def notify(id: int) -> None:
    """Reports an event, unless it is muted or has been reported. Raises DeliveryError if that fails."""
    if not settings.NOTIFY_URL or (event := HealthEvent.objects.filter(pk=id).first()) is None:
        return
    # Earlier events that wait for a retry go first, or else an alert could arrive after its end.
    unsent = _of_subject(event).filter(pk__lte=id, notified_at=None, is_muted=False)
    now = timezone.now()
    with _subject_locks[event.check_name, event.subject]:
        for each in unsent.filter(at__gt=event.at - ORDERED_WITHIN).order_by("id"):
            if not should_notify(each.before, each.after):
                continue
            if _is_muted(each, now):
                unsent.filter(pk=each.pk).update(is_muted=True)
            else:
                send([each], now)


def _is_muted(event: HealthEvent, now: datetime) -> bool:
    """The end of an alert is muted only if all of the alert was."""
    if is_bad(event.after):
        return bool(Muter(now).reason(event.check_name, event.subject))
    earlier = _of_subject(event).filter(pk__lt=event.pk)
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
        news = _shared_news(event)
        with peers.sending(news) as ours:
            if ours or not news:
                post(settings.NOTIFY_URL, payload(event))
        HealthEvent.objects.filter(pk=event.pk).update(notified_at=now, is_muted=False)


def _shared_news(event: HealthEvent) -> dict[str, str]:
    """An outdated event, as after a cut, must not stand in for a new one elsewhere."""
    if event.check_name in ABOUT_OWN_HOST or _of_subject(event).filter(pk__gt=event.pk).exists():
        return {}
    return {f"webhook {event.check_name} {event.subject}": event.after}


def _of_subject(event: HealthEvent) -> Any:
    return HealthEvent.objects.filter(check_name=event.check_name, subject=event.subject)


def payload(event: HealthEvent) -> dict[str, Any]:
    """Returns the webhook's body. `at` is encoded as ISO 8601 in UTC."""
    return {
        "id": event.pk,
        **({"host": f"n{settings.HOST_NODE}"} if settings.HOST_NODE else {}),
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
