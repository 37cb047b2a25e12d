"""Opens, fires and resolves alerts. It judges nothing: an alert follows the state that its check has recorded.

    pending    the last sample was bad, and the check's patience is not used up
    firing     the subject is `warn` or `fail`, or has been `unknown` since
    resolved   the subject is `ok` again, or is not checked any more

A pending alert that is not confirmed is deleted.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta

from monitoring.alerts.models import FIRING, PENDING, RESOLVED, Alert, Silence
from monitoring.checks.diagnosis import is_anomaly
from monitoring.checks.verdicts import FAIL, OK, Standing, is_bad

KEPT = timedelta(days=365)


def follow(check: str, standings: Mapping[str, Standing], at: datetime) -> None:
    """Updates the alerts of a check, in the transaction that has recorded its `standings`."""
    alerts = {each.subject: each for each in Alert.objects.own().open().filter(check_name=check)}
    for subject, standing in standings.items():
        alert, latest = alerts.pop(subject, None), standing.recent[-1]
        if is_bad(standing.state):
            _raise(alert, check, subject, standing, FIRING, at)
        elif alert and alert.state == FIRING and standing.state != OK:
            continue
        elif is_bad(latest):
            _raise(alert, check, subject, standing, PENDING, at)
        elif alert:
            resolve(alert, standing.words, at)
    for alert in alerts.values():
        resolve(alert, f"{alert.subject} is not checked any more", at)


def _raise(alert: Alert | None, check: str, subject: str, standing: Standing, state: str, at: datetime) -> None:
    severity = standing.state if state == FIRING else standing.recent[-1]
    fields: dict[str, object] = {"words": standing.words} if alert is None or is_bad(standing.recent[-1]) else {}
    if alert is None or (alert.state, alert.severity) != (state, severity):
        fields |= {"state": state, "severity": severity, "changed_at": at}
    if state == FIRING and (alert is None or alert.fired_at is None):
        fields["fired_at"] = at
    if alert is None:
        Alert.objects.bulk_create([Alert(check_name=check, subject=subject, since=at, **fields)], ignore_conflicts=True)
        return
    if severity == FAIL != alert.severity:  # Nobody has acknowledged that it became worse.
        fields["acknowledged_until"] = None
    Alert.objects.open().filter(pk=alert.pk).update(**fields)


def resolve(alert: Alert, resolution: str, at: datetime) -> None:
    """Ends an open alert. `resolution` says why."""
    row = Alert.objects.open().filter(pk=alert.pk)
    if alert.state == PENDING:
        row.delete()
    else:
        row.update(state=RESOLVED, resolution=resolution, resolved_at=at, changed_at=at)


def resolve_disabled(enabled: Collection[str], now: datetime) -> None:
    """Resolves the alerts of checks that are switched off. As in the verdict, an anomaly of a self-check stays."""
    for alert in Alert.objects.own().open().exclude(check_name__in=enabled):
        if not is_anomaly(alert.check_name, alert.severity):
            resolve(alert, "its check is switched off", now)


def thin(now: datetime) -> None:
    """Deletes the alerts and silences that ended more than a year ago."""
    Alert.objects.filter(state=RESOLVED, changed_at__lt=now - KEPT).delete()
    Silence.objects.filter(until__lt=now - KEPT).delete()
