"""Delivers the notifications that are due to each receiver: Alertmanager, mail and the webhook.

The worker calls `run` periodically, and the web server does so while the worker may be missing (health/watchdog.py).
For the webhook, this covers only the events that were muted at first. The task `notify` posts the others at once,
without a lease (webhooks.py).

*Invariants*: a process sends only after it has taken a lease on the receiver's row, which keeps this host's other
processes out for LEASE. A delivery is marked after it has succeeded, so a crash may repeat it but cannot lose it. A
receiver that fails does not stop the others.
"""

import logging
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.conf import settings

from monitoring.alerts import acknowledgements, alertmanager, lifecycle, mail, webhooks
from monitoring.alerts.muting import Muter
from monitoring.checks.rules import WATCHDOG
from monitoring.checks.schedule import schedules
from monitoring.models import HealthEvent, Receiver

LEASE = timedelta(minutes=1)
RETRY_S = 5
RETRY_MAX_S = 60

logger = logging.getLogger(__name__)


class Channel(NamedTuple):
    """One way to notify people. It is used if the Django setting with the name `setting` is not empty.

    `due` returns what should be sent now, and `send` delivers it or raises DeliveryError. `pause` is the least time
    between two deliveries.
    """

    setting: str
    due: Callable[[Muter, datetime], Sequence[Any]]
    send: Callable[[Sequence[Any], datetime], None]
    pause: timedelta = timedelta()


CHANNELS = {
    "Alertmanager": Channel("ALERTMANAGER_URL", alertmanager.due, alertmanager.send),
    "mail": Channel("MAIL_TO", mail.due, mail.send, mail.GROUP_INTERVAL),
    "webhook": Channel("NOTIFY_URL", webhooks.due, webhooks.send),
}


def configured() -> dict[str, Channel]:
    """Returns the channels that this process has an address for."""
    return {name: channel for name, channel in CHANNELS.items() if getattr(settings, channel.setting)}


def run(now: datetime) -> list[HealthEvent]:
    """Resolves the alerts of disabled checks and those that Alertmanager has stopped repeating, sends what is due, and
    copies the acknowledgements of other hosts.

    Returns the events of the disabled checks, which the caller must report to the webhook.
    """
    events = lifecycle.resolve_disabled({*schedules(), WATCHDOG}, now)
    alertmanager.resolve_unconfirmed(now)
    for name, channel in configured().items():
        receiver, _ = Receiver.objects.get_or_create(name=name, defaults={"due_at": now})
        due = channel.due(Muter(now), now)
        if due and _take_lease(receiver, now):
            _deliver(receiver, channel, due, now)
    acknowledgements.copy_from_peers(now)
    return events


def _take_lease(receiver: Receiver, now: datetime) -> bool:
    """Reserves the receiver for this process by moving its `due_at` ahead.

    Returns False if the receiver is not due yet, or if another process has taken it since the row was read.
    """
    # A time further ahead than any lease or pause means that a clock was set, so it is ignored.
    if now < receiver.due_at <= now + 2 * LEASE:
        return False
    return bool(Receiver.objects.filter(name=receiver.name, due_at=receiver.due_at).update(due_at=now + LEASE))


def _deliver(receiver: Receiver, channel: Channel, due: Sequence[Any], now: datetime) -> None:
    """Sends what is due, and replaces the lease with the time of the next delivery or retry."""
    try:
        channel.send(due, now)
    except webhooks.DeliveryError as error:
        logger.warning("alerts were not delivered, and will be sent again: %s", error)
        receiver.failures = receiver.failures + 1
        receiver.error = str(error)
        receiver.due_at = now + timedelta(seconds=min(RETRY_MAX_S, RETRY_S * receiver.failures))
    else:
        receiver.failures = 0
        receiver.error = ""
        receiver.due_at = now + channel.pause
    receiver.save()
