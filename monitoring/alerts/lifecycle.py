"""Opens, fires and resolves alerts. It evaluates nothing: an alert follows the state that its check has recorded.

    pending    the last sample was bad, and more bad samples must confirm it
    firing     the subject is `warn` or `fail`, or has been `unknown` since
    resolved   the subject is `ok` again, or is not checked any more

A pending alert that is not confirmed is deleted.
"""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta

from django.db import transaction

from monitoring.checks.rules import is_anomaly
from monitoring.checks.states import HealthState, SubjectState, is_bad
from monitoring.models import Alert, AlertState, CheckState, HealthEvent, Silence

RETENTION = timedelta(days=365)
SWITCHED_OFF = "its check is switched off"


def update(check: str, subject_states: Mapping[str, SubjectState], at: datetime) -> None:
    """Updates the alerts of a check, in the transaction that has recorded its `subject_states`."""
    alerts = {alert.subject: alert for alert in Alert.objects.internal().open().filter(check_name=check)}
    for subject, current in subject_states.items():
        alert = alerts.pop(subject, None)
        # This is the state of the newest sample. `current.state` follows it only when enough samples agree.
        latest = current.recent[-1]
        if is_bad(current.state):
            _upsert(alert, check, subject, current, AlertState.FIRING, at)
        elif alert and alert.state == AlertState.FIRING and current.state != HealthState.OK:
            continue  # The subject is `unknown`, which does not end an alert.
        elif is_bad(latest):
            _upsert(alert, check, subject, current, AlertState.PENDING, at)
        elif alert:
            resolve(alert, current.message, at)
    # The alerts that remain belong to subjects that the check has dropped.
    for alert in alerts.values():
        resolve(alert, f"{alert.subject} is not checked any more", at)


def _upsert(
    alert: Alert | None, check: str, subject: str, current: SubjectState, state: AlertState, at: datetime
) -> None:
    """Creates the subject's alert, or updates its open `alert`. `state` is PENDING or FIRING."""
    severity = current.state if state == AlertState.FIRING else current.recent[-1]
    # An alert keeps the message of its last bad sample, so that it still describes the problem during the recovery.
    fields: dict[str, object] = {"message": current.message} if alert is None or is_bad(current.recent[-1]) else {}
    if alert is None or (alert.state, alert.severity) != (state, severity):
        fields |= {"state": state, "severity": severity, "changed_at": at}
    if state == AlertState.FIRING and (alert is None or alert.fired_at is None):
        fields["fired_at"] = at
    if alert is None:
        Alert.objects.bulk_create([Alert(check_name=check, subject=subject, since=at, **fields)], ignore_conflicts=True)
        return
    if severity == HealthState.FAIL != alert.severity:  # Nobody has acknowledged that it became worse.
        fields["acknowledged_until"] = None
    Alert.objects.open().filter(pk=alert.pk).update(**fields)


def resolve(alert: Alert, resolution: str, at: datetime) -> None:
    """Ends an open alert, or deletes it if it has never fired. `resolution` says why it ends."""
    row = Alert.objects.open().filter(pk=alert.pk)
    if alert.state == AlertState.PENDING:
        row.delete()
    else:
        row.update(state=AlertState.RESOLVED, resolution=resolution, resolved_at=at, changed_at=at)


def resolve_disabled(enabled: Collection[str], now: datetime) -> list[HealthEvent]:
    """Resolves the alerts of checks that are switched off, and returns the events that tell the webhook so.

    The alert for an anomaly that a self-check has found stays, because only a clean self-check may end it.
    """
    alerts = Alert.objects.internal().open().exclude(check_name__in=enabled)
    events = [_drop_subject(alert, now) for alert in alerts if not is_anomaly(alert.check_name, alert.severity)]
    return [event for event in events if event is not None]


@transaction.atomic
def _drop_subject(alert: Alert, now: datetime) -> HealthEvent | None:
    """Resolves an alert and deletes the state of its subject. Returns the saved event if that state was bad.

    If the state stayed, the alert would fire again without an event when the check is switched on.
    """
    resolve(alert, SWITCHED_OFF, now)
    subject = {"check_name": alert.check_name, "subject": alert.subject}
    last = CheckState.objects.filter(**subject).first()
    if last is None:  # Another process was quicker.
        return None
    last.delete()
    if not is_bad(last.state):
        return None
    return HealthEvent.objects.create(**subject, at=now, before=last.state, after=HealthState.OK, cause=SWITCHED_OFF)


def prune(now: datetime) -> None:
    """Deletes the alerts and silences that ended more than a year ago."""
    Alert.objects.filter(state=AlertState.RESOLVED, changed_at__lt=now - RETENTION).delete()
    Silence.objects.filter(until__lt=now - RETENTION).delete()
