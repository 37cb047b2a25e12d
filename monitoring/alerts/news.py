"""Decides what people are told of the alerts, and when. The webhook and mail both follow it.

An alert remembers the `status` that each receiver last heard of it. *News* is an alert whose status differs from that.
So changes that cancel each other before they are sent are never sent. One notification has all news. It is sent when
some of it is *urgent*, and otherwise when the previous one is DIGEST_INTERVAL old. All news is urgent, except:

- The recovery of an alert that *flaps* is no news until it has lasted (HOLDS).
- While the cluster is *overloaded*, which the receiver already knows, the further effects of that can wait. A
  failure waits only until it has lasted for LASTING, because the effects of an overload come and go.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum

from django.db.models import Max

from monitoring.alerts.catalog import SIGNS_OF_OVERLOAD, SLOW_DISK, is_effect_of_overload
from monitoring.alerts.muting import Muter
from monitoring.checks.rules import TITLES
from monitoring.checks.states import HealthState, is_bad
from monitoring.models import Alert, AlertState

# An alert's first, second and any later recovery must last this long before people are told of it.
HOLDS = (timedelta(), timedelta(minutes=1), timedelta(minutes=5))
DIGEST_INTERVAL = timedelta(minutes=10)
LASTING = timedelta(minutes=1)
MAX_AGE = timedelta(days=1)  # The end of an alert is not told later than this.

_RANKS: dict[str, int] = {HealthState.WARN: 1, HealthState.FAIL: 2}  # any other status has the rank 0
_CHECK_ORDER = {check: index for index, check in enumerate(TITLES)}


class Recipient(StrEnum):
    """Names a receiver by the field of Alert that has the status which it last heard, or "" before the first time."""

    WEBHOOK = "posted"
    MAIL = "mailed"

    @property
    def time_field(self) -> str:
        return f"{self}_at"

    def status_of(self, alert: Alert) -> str:
        return str(getattr(alert, self))

    def record(self, alerts: Collection[Alert], now: datetime) -> None:
        """Records that the receiver has accepted the alerts, with the status that these objects have."""
        for alert in alerts:
            alert.change(**{self.value: alert.status, self.time_field: now})


@dataclass
class News:
    """Holds the alerts whose status one receiver has not heard yet.

    Without `urgent` alerts, the `others` are sent only if `is_digest_due`.
    """

    urgent: list[Alert] = field(default_factory=list)
    others: list[Alert] = field(default_factory=list)
    is_digest_due: bool = False

    @property
    def due(self) -> list[Alert]:
        """Returns the alerts that call for a notification now."""
        return self.urgent + self.others if self.is_digest_due else self.urgent


def for_receiver(recipient: Recipient, muter: Muter, now: datetime) -> News:
    """Returns the news for a receiver. It also marks the ends of alerts as told that need no notification."""
    internal = Alert.objects.internal()
    ended = internal.filter(state=AlertState.RESOLVED, changed_at__gt=now - MAX_AGE)
    firing = list(internal.filter(state=AlertState.FIRING))
    alerts = [*firing, *ended.exclude(**{recipient.value: AlertState.RESOLVED})]
    known = [alert for alert in alerts if is_bad(recipient.status_of(alert))]
    is_overloaded = any(_shows_overload(alert, now) for alert in known)
    continued = {alert.topic for alert in firing if not muter.reason_for(alert)}

    news = News()
    for alert in alerts:
        heard = recipient.status_of(alert)
        if heard == alert.status:
            continue
        is_effect = is_overloaded and is_effect_of_overload(alert.check_name, alert.subject)
        if _RANKS.get(alert.status, 0) > _RANKS.get(heard, 0):
            if not muter.reason_for(alert):
                can_wait = (
                    is_effect and not _is_new_kind(alert, known, recipient) and not _is_lasting_failure(alert, now)
                )
                (news.others if can_wait else news.urgent).append(alert)
        elif alert.state == AlertState.RESOLVED and (
            alert.topic in continued or (not heard and muter.reason_for(alert))
        ):
            # Either a newer alert has taken its place, or nobody was meant to hear of it.
            alert.change(**{recipient.value: AlertState.RESOLVED})
        else:
            hold = HOLDS[-1] if is_effect else _hold(alert)
            if _age(alert, now) >= hold:
                (news.urgent if heard and hold < HOLDS[-1] else news.others).append(alert)

    news.is_digest_due = bool(news.others) and _is_digest_due(recipient, now)
    return news


def in_order(alerts: Collection[Alert]) -> list[Alert]:
    """Returns the worst alerts first. Among equally bad ones, causes such as a dead node come before their effects."""
    return sorted(
        alerts, key=lambda alert: (-_RANKS.get(alert.status, 0), _CHECK_ORDER.get(alert.check_name, 0), alert.pk)
    )


def _age(alert: Alert, now: datetime) -> timedelta:
    """Returns the time since the alert's last change. `abs` keeps a clock that was set back from delaying anything."""
    return abs(now - alert.changed_at)


def _hold(alert: Alert) -> timedelta:
    return HOLDS[min(max(alert.recoveries, 1), len(HOLDS)) - 1]


def _shows_overload(alert: Alert, now: datetime) -> bool:
    """Returns whether the alert is a sign of overload that fires, or that flaps and has only just ended."""
    if alert.check_name not in SIGNS_OF_OVERLOAD:
        return False
    return alert.state == AlertState.FIRING or _age(alert, now) < min(_hold(alert), HOLDS[1])


def _is_new_kind(alert: Alert, known: Collection[Alert], recipient: Recipient) -> bool:
    """Returns whether an effect of overload may be a fault of its own, unlike any that the receiver knows.

    That is so for the first failure among the effects that its check reports, and for the first slow disk.
    """
    if alert.severity != HealthState.FAIL and alert.check_name != SLOW_DISK:
        return False
    effects = [other for other in known if is_effect_of_overload(other.check_name, other.subject)]
    return not any(
        other.check_name == alert.check_name and recipient.status_of(other) == alert.severity for other in effects
    )


def _is_lasting_failure(alert: Alert, now: datetime) -> bool:
    return alert.severity == HealthState.FAIL and _age(alert, now) >= LASTING


def _is_digest_due(recipient: Recipient, now: datetime) -> bool:
    last_at: datetime | None = Alert.objects.aggregate(last=Max(recipient.time_field))["last"]
    return last_at is None or abs(now - last_at) >= DIGEST_INTERVAL
