"""Reports each change of an alert to the webhook in TXSTORE_NOTIFY_URL, as one POST of JSON.

A flip is reported if it leads to or from `warn` or `fail`. The receiver may get it twice after a crash, with the same
`id`. The flip of a muted alert is kept back, and is sent if the alert still fires when the muting ends.

*Left out*: the retries (`monitoring/tasks.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from itertools import takewhile
from typing import Any

import msgspec
from django.conf import settings
from django.utils import timezone

from monitoring.alerts.catalog import links
from monitoring.alerts.models import FIRING, Alert
from monitoring.alerts.muting import Muting
from monitoring.brief_http import post_json
from monitoring.checks.rules import ADVICE
from monitoring.checks.verdicts import is_bad
from monitoring.models import Flip

PATIENCE_S = 5.0
LOOKED_BACK = 100  # flips of one subject


class NotTold(Exception):
    """The receiver did not accept the notification, which can be retried."""


def is_news(before: str, after: str) -> bool:
    return is_bad(before) or is_bad(after)


def tell(id: int) -> None:
    """Reports a flip, unless it is muted or has been reported. Raises NotTold if the receiver does not accept it."""
    unsent, now = Flip.objects.filter(pk=id, told_at=None, is_muted=False), timezone.now()
    if not settings.NOTIFY_URL or (flip := unsent.first()) is None:
        return
    if _is_muted(flip, now):
        unsent.update(is_muted=True)
    else:
        send([flip], now)


def _is_muted(flip: Flip, now: datetime) -> bool:
    """The end of an alert is muted only if all of the alert was."""
    if is_bad(flip.after):
        return bool(Muting(now).reason(flip.check_name, flip.subject))
    earlier = Flip.objects.filter(check_name=flip.check_name, subject=flip.subject, pk__lt=flip.pk)
    period = list(takewhile(lambda each: is_bad(each.after), earlier[:LOOKED_BACK]))
    return 0 < len(period) < LOOKED_BACK and all(each.is_muted for each in period)


def released(muting: Muting, now: datetime) -> list[Flip]:
    """Returns the flips that were kept back, of alerts that still fire and are not muted any more."""
    firing = [each for each in Alert.objects.own().filter(state=FIRING) if not muting.of(each)]
    latest = [Flip.objects.filter(check_name=each.check_name, subject=each.subject).first() for each in firing]
    return [flip for flip in latest if flip and flip.is_muted and is_bad(flip.after)]


def send(flips: Sequence[Flip], now: datetime) -> None:
    """Posts the flips one by one. Raises NotTold at the first one that is not accepted."""
    for flip in flips:
        post(settings.NOTIFY_URL, message(flip))
        Flip.objects.filter(pk=flip.pk).update(told_at=now, is_muted=False)


def message(flip: Flip) -> dict[str, Any]:
    """Returns the webhook's body. `at` is encoded as ISO 8601 in UTC."""
    return {
        "id": flip.pk,
        "check": flip.check_name,
        "subject": flip.subject,
        "at": flip.at,
        "before": flip.before,
        "after": flip.after,
        "cause": flip.cause,
        "advice": ADVICE[flip.check_name] if is_bad(flip.after) else "",
        **links(flip.check_name, settings.PUBLIC_URL),
    }


def post(url: str, body: object) -> None:
    """Raises NotTold unless the receiver answers 2xx within PATIENCE_S."""
    try:
        post_json(url, msgspec.json.encode(body), PATIENCE_S, {})
    except OSError as error:
        raise NotTold(str(error)) from error
