"""Reports the news of alerts (news.py) to the webhook in TXSTORE_NOTIFY_URL, as one POST of JSON.

The receiver may get a POST twice, as after a crash. It then has the same `id`.
"""

import hashlib
from collections.abc import Sequence
from datetime import datetime
from typing import Any

import msgspec
from django.conf import settings

from monitoring.alerts import news
from monitoring.alerts.catalog import links
from monitoring.alerts.muting import Muter
from monitoring.alerts.news import News, Recipient
from monitoring.checks.states import HealthState, is_bad
from monitoring.models import Alert, HealthEvent
from txstore.http_client import post_json
from txstore.protocol.ids import node_name

TIMEOUT_S = 5.0
ID_BYTES = 6  # JavaScript can read a number of this size exactly.


class DeliveryError(Exception):
    """The receiver did not accept the notification, which can be retried."""


def unsent(muter: Muter, now: datetime) -> News:
    return news.for_receiver(Recipient.WEBHOOK, muter, now)


def send(alerts: Sequence[Alert], now: datetime) -> None:
    """Posts the first alert, with the others as `related`. Raises DeliveryError if the POST is not accepted."""
    first, *related = changes = [_change(alert) for alert in alerts]
    # The id follows from the news alone, so it is the same in a retry and on another host.
    digest = hashlib.sha256(" ".join(sorted(alert.news_key for alert in alerts)).encode()).digest()
    post(settings.NOTIFY_URL, {"id": int.from_bytes(digest[:ID_BYTES]), **first, "related": related})
    Recipient.WEBHOOK.record(alerts, now)
    for change in changes:
        events = HealthEvent.objects.filter(check_name=change["check"], subject=change["subject"])
        events.filter(pk__in=events.values("pk")[:1], after=change["after"]).update(notified_at=now)


def _change(alert: Alert) -> dict[str, Any]:
    """Describes an alert's change since the webhook last heard of it. `at` is encoded as ISO 8601 in UTC."""
    if alert.resolved_at:
        # If the webhook has missed the whole alert, `before` says how bad it was.
        before = alert.posted if is_bad(alert.posted) else alert.severity
        outcome = {"before": before, "after": HealthState.OK, "cause": alert.resolution, "advice": ""}
    else:
        before = alert.posted if is_bad(alert.posted) else HealthState.OK
        outcome = {"before": before, "after": alert.severity, "cause": alert.message, "advice": alert.advice}
    return {
        "alert": alert.pk,
        **({"host": node_name(alert.host)} if alert.host else {}),
        "check": alert.check_name,
        "subject": alert.subject,
        "at": alert.changed_at,
        **outcome,
        **links(alert.check_name, settings.PUBLIC_URL),
    }


def post(url: str, body: object) -> None:
    """Posts `body` as JSON. Raises DeliveryError unless the receiver answers 2xx within TIMEOUT_S."""
    try:
        post_json(url, msgspec.json.encode(body), TIMEOUT_S, {})
    except OSError as error:
        raise DeliveryError(str(error)) from error
