"""Reports each change of an alert to the webhook in TXSTORE_NOTIFY_URL, as one POST of JSON.

An *event* is a HealthEvent: a change of one subject's state. It is reported if it leads to or from `warn` or `fail`.
The receiver may get it twice after a crash, with the same `id`. The event of a muted alert (muting.py) is kept back,
and dispatch.py sends it if the alert still fires when the muting ends.

*Left out*: the retries, which Celery makes (`notify` in monitoring/tasks.py).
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
from monitoring.models import Alert, AlertState, HealthEvent
from txstore.http_client import post_json

TIMEOUT_S = 5.0
MAX_LOOKBACK = 100  # `_is_muted` reads at most this many earlier events of a subject.
ORDERED_WITHIN = timedelta(hours=1)  # An event waits for the unsent events of its subject that are at most this old.

_subject_locks = defaultdict[tuple[str, str], threading.Lock](threading.Lock)


class DeliveryError(Exception):
    """The receiver did not accept the notification, which can be retried."""


def should_notify(before: str, after: str) -> bool:
    """Returns whether a change between these two states is reported."""
    return is_bad(before) or is_bad(after)


def notify(id: int) -> None:
    """Reports the HealthEvent with this id, unless it is muted or has been reported. Raises DeliveryError if that
    fails.
    """
    if not settings.NOTIFY_URL or (event := HealthEvent.objects.filter(pk=id).first()) is None:
        return
    # Earlier events that wait for a retry go first, or else an alert could arrive after its end.
    unsent = _of_subject(event).filter(pk__lte=id, notified_at=None, is_muted=False)
    now = timezone.now()
    with _subject_locks[event.check_name, event.subject]:
        for unsent_event in unsent.filter(at__gt=event.at - ORDERED_WITHIN).order_by("id"):
            if not should_notify(unsent_event.before, unsent_event.after):
                continue
            if _is_muted(unsent_event, now):
                unsent.filter(pk=unsent_event.pk).update(is_muted=True)
            else:
                send([unsent_event], now)


def _is_muted(event: HealthEvent, now: datetime) -> bool:
    """Returns whether the event is kept back.

    The end of an alert is kept back only if all events of that alert were. Otherwise the receiver would never learn
    that an alert which it knows has ended.
    """
    if is_bad(event.after):
        return bool(Muter(now).reason(event.check_name, event.subject))
    # The events come newest first.
    earlier = _of_subject(event).filter(pk__lt=event.pk)
    events_of_alert = list(takewhile(lambda past: is_bad(past.after), earlier[:MAX_LOOKBACK]))
    return 0 < len(events_of_alert) < MAX_LOOKBACK and all(past.is_muted for past in events_of_alert)


def due(muter: Muter, now: datetime) -> list[HealthEvent]:
    """Returns the events that were kept back, of alerts that still fire and are not muted any more."""
    firing = [
        alert for alert in Alert.objects.internal().filter(state=AlertState.FIRING) if not muter.reason_for(alert)
    ]
    latest = [
        HealthEvent.objects.filter(check_name=alert.check_name, subject=alert.subject).first() for alert in firing
    ]
    return [event for event in latest if event and event.is_muted and is_bad(event.after)]


def send(events: Sequence[HealthEvent], now: datetime) -> None:
    """Posts the events one by one. Raises DeliveryError at the first one that is not accepted."""
    for event in events:
        news = _shared_news(event)
        with peers.sending(news) as our_topics:
            if our_topics or not news:
                post(settings.NOTIFY_URL, payload(event))
        HealthEvent.objects.filter(pk=event.pk).update(notified_at=now, is_muted=False)


def _shared_news(event: HealthEvent) -> dict[str, str]:
    """Returns {topic: new state} for `peers.sending`, or {} if this host sends the event regardless of the others.

    It does so for an event about this host, and for an outdated event, whose subject already has a later one. A host
    has those after it was cut off. If it noted one as sent, another host might leave out a new event with the same
    state.
    """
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
    """Posts `body` as JSON. Raises DeliveryError unless the receiver answers 2xx within TIMEOUT_S."""
    try:
        post_json(url, msgspec.json.encode(body), TIMEOUT_S, {})
    except OSError as error:
        raise DeliveryError(str(error)) from error
