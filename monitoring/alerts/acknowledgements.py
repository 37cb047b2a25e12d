"""Acknowledges alerts: an operator says that an alert is known, which pauses its repeated mails until a given time.

Each host has its own row of an alert, so it copies what was acknowledged on the others (monitoring/peers.py).
"""

from datetime import datetime, timedelta

import msgspec

from monitoring import peers
from monitoring.models import Alert, AlertState


def acknowledge(alert: Alert, by: str, reason: str, until: datetime) -> None:
    """Records that the user `by` has acknowledged the alert, and tells the other hosts.

    It takes effect on this host even while the store is down.
    """
    _save(alert, by, reason, until)
    peers.tell(_topic(alert), msgspec.json.encode([by, reason, until]).decode())


def copy_from_peers(now: datetime) -> None:
    """Applies the acknowledgements that other hosts have noted to the alerts that fire on this host."""
    for alert in Alert.objects.internal().filter(state=AlertState.FIRING):
        # A note from before the alert began is about an earlier alert of the same subject.
        if (note := peers.read(_topic(alert))) and now - timedelta(seconds=note.age_s) > alert.since:
            by, reason, until = msgspec.json.decode(note.text, type=tuple[str, str, datetime])
            # The note counts only if it lasts longer than this host's acknowledgement or, without one, has not ended.
            if until > (alert.acknowledged_until or now):
                _save(alert, by, reason, until)


def _topic(alert: Alert) -> str:
    """Returns the name of the alert's note. It leaves out the alert's id, because that differs between hosts."""
    return f"acknowledged {alert.check_name} {alert.subject} {alert.severity}"


def _save(alert: Alert, by: str, reason: str, until: datetime) -> None:
    Alert.objects.filter(pk=alert.pk).update(acknowledged_by=by, acknowledged_reason=reason, acknowledged_until=until)
