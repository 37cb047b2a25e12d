"""Delivers the notifications that are due to each receiver: Alertmanager, mail and the webhook.

The worker calls `run` periodically and after each change of a state. The web server does so while the worker may be
missing (health/watchdog.py). news.py decides what is sent, and senders.py by which host.

*Invariants*: a process sends only after it has taken a lease on the receiver's row, which keeps this host's other
processes out, and which it renews while it sends. A delivery is marked after it has succeeded, so a crash may repeat it
but cannot lose it. A receiver that fails does not stop the others.
"""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

from django.conf import settings
from django.db import Error, connections
from django.utils import timezone

from monitoring import shared_log
from monitoring.alerts import alertmanager, lifecycle, mail, news, webhooks
from monitoring.alerts.muting import Muter
from monitoring.alerts.senders import Line
from monitoring.checks.rules import WATCHDOG
from monitoring.checks.schedule import schedules
from monitoring.models import Alert, Receiver

LEASE = timedelta(minutes=1)
RENEW_S = 20.0
RETRY_S = 5
RETRY_MAX_S = 60

logger = logging.getLogger(__name__)


class Channel(NamedTuple):
    """One way to notify people. It is used if the Django setting with the name `setting` is not empty.

    `due` returns the alerts that this host should send now, and `send` delivers them or raises DeliveryError. `pause`
    is the least time between two deliveries.
    """

    setting: str
    due: Callable[[Receiver, datetime], list[Alert]]
    send: Callable[[Sequence[Alert], datetime], None]
    pause: timedelta = timedelta()


def _our_share(unsent: Callable[[Muter, datetime], news.News], receiver: Receiver, now: datetime) -> list[Alert]:
    """Returns the news that this host should send, which is none while it leaves all that is due to other hosts."""
    untold = unsent(Muter(now), now)
    now_s = now.timestamp()
    due_since_s = {alert.news_key: min(now_s, receiver.waiting.get(alert.news_key, now_s)) for alert in untold.due}
    if due_since_s != receiver.waiting:
        Receiver.objects.filter(name=receiver.name).update(waiting=due_since_s)
    if not untold.due:
        return []
    line = Line(now)
    ours = [
        alert
        for alert in untold.due
        if now_s - due_since_s[alert.news_key] >= line.wait_for(alert, is_urgent=alert in untold.urgent).total_seconds()
    ]
    if not ours:
        return []
    urgent = [alert for alert in untold.urgent if alert in ours]
    return news.in_order(urgent) + news.in_order(untold.others)


# The webhook comes first, so that a slow mail server does not delay it.
CHANNELS = {
    "webhook": Channel("NOTIFY_URL", partial(_our_share, webhooks.unsent), webhooks.send),
    # Alertmanager expects repeats, and merges those of all hosts.
    "Alertmanager": Channel("ALERTMANAGER_URL", lambda _, now: alertmanager.due(Muter(now), now), alertmanager.send),
    mail.RECEIVER: Channel("MAIL_TO", partial(_our_share, mail.unsent), mail.send, mail.GROUP_INTERVAL),
}


def configured() -> dict[str, Channel]:
    """Returns the channels that this process has an address for."""
    return {name: channel for name, channel in CHANNELS.items() if getattr(settings, channel.setting)}


def run(now: datetime) -> None:
    """Exchanges alerts and audit entries with the other hosts, ends the alerts that nobody reports any more, and sends
    what is due.
    """
    shared_log.sync()
    lifecycle.resolve_disabled({*schedules(), WATCHDOG}, now)
    lifecycle.confirm(now)
    alertmanager.resolve_unconfirmed(now)
    for name, channel in configured().items():
        receiver, _ = Receiver.objects.get_or_create(name=name, defaults={"due_at": now})
        due = channel.due(receiver, now)
        is_waiting = bool(due or receiver.owed)
        if is_waiting and _take_lease(receiver, now):
            _deliver(receiver, channel, due, now)
            # The next host in line is waiting to hear of it.
            if Alert.undelivered().exists():
                shared_log.catch_up()
        elif not is_waiting and receiver.failures:  # Another host has delivered it.
            Receiver.objects.filter(name=name).update(failures=0, error="")


def _take_lease(receiver: Receiver, now: datetime) -> bool:
    """Reserves the receiver for this process by moving its `due_at` ahead.

    Returns False if the receiver is not due yet, or if another process has taken it since the row was read.
    """
    # A time further ahead than any lease or pause means that a clock was set, so it is ignored.
    if now < receiver.due_at <= now + 2 * LEASE:
        return False
    return bool(Receiver.objects.filter(name=receiver.name, due_at=receiver.due_at).update(due_at=now + LEASE))


@contextmanager
def _renewing_lease(receiver: Receiver) -> Iterator[None]:
    """Renews the lease every RENEW_S during the block, because a mail server may take minutes to answer."""
    has_ended = threading.Event()

    def renew() -> None:
        while not has_ended.wait(RENEW_S):
            try:
                Receiver.objects.filter(name=receiver.name).update(due_at=timezone.now() + LEASE)
            except Error as error:
                logger.warning("alerts may be sent twice, because a lease was not renewed: %s", error)
            finally:
                connections.close_all()

    thread = threading.Thread(target=renew, name="renews a lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _deliver(receiver: Receiver, channel: Channel, due: Sequence[Alert], now: datetime) -> None:
    """Sends what is due, and replaces the lease with the time of the next delivery or retry."""
    try:
        with _renewing_lease(receiver):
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
    receiver.save(update_fields=["failures", "error", "due_at"])
