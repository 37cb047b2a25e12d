"""Opens, fires and resolves alerts. It evaluates nothing: an alert follows the state that its check has recorded.

    pending    the last sample was bad, and more bad samples must confirm it
    firing     the subject is `warn` or `fail`, or has been `unknown` since
    resolved   the subject is `ok` again, or is not checked any more

A pending alert that is not confirmed is deleted. One that is confirmed soon after the subject's previous alert has
ended makes that alert fire again.

All hosts have the same alerts (monitoring/shared_log.py), but each runs its own checks, and they may disagree. So a
firing alert follows the checks of one host, its *reporter*. That is the host that has raised it, until another one sees
something worse, or until it stops confirming the alert.
"""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta

from django.db import transaction

from monitoring import shared_log
from monitoring.checks.rules import ABOUT_OWN_HOST, SELF_CHECK, is_anomaly
from monitoring.checks.states import HealthState, SubjectState, is_bad
from monitoring.models import (
    RELAPSE_WINDOW,
    Alert,
    AlertQuerySet,
    AlertState,
    CheckState,
    HealthEvent,
    Silence,
    this_host,
)

RETENTION = timedelta(days=365)
SWITCHED_OFF = "its check is switched off"
MANUAL_WARNING = timedelta(minutes=10)
CONFIRM_INTERVAL = timedelta(minutes=1)
REPORTER_TIMEOUT = 3 * CONFIRM_INTERVAL


def update(check: str, subject_states: Mapping[str, SubjectState], at: datetime) -> None:
    """Updates the alerts of a check, in the transaction that has recorded its `subject_states`."""
    alerts: dict[str, Alert] = {}
    # "firing" sorts before "pending". A second alert of a subject was open here when another host's arrived.
    for open_alert in _alerts_of(check).open().order_by("state", "id"):
        if alerts.setdefault(open_alert.subject, open_alert) is not open_alert:
            resolve(open_alert, "another alert continues it", at)
    for subject, current in subject_states.items():
        alert = alerts.pop(subject, None)
        # This is the state of the newest sample. `current.state` follows it only when enough samples agree.
        latest = current.recent[-1]
        if alert and alert.state == AlertState.FIRING:
            _follow(alert, current, at)
        elif is_bad(latest):
            alert = alert or Alert(check_name=check, subject=subject, since=at, state=AlertState.PENDING)
            _raise(alert, current, at)
        elif alert:
            alert.delete()
    # The alerts that remain belong to subjects that the check has dropped, or that only their reporter knows.
    for alert in alerts.values():
        if alert.host == this_host():
            resolve(alert, f"{alert.subject} is not checked any more", at)


def _alerts_of(check: str) -> AlertQuerySet:
    """Returns the alerts that this host's runs of the check say something about."""
    alerts = Alert.objects.internal().filter(check_name=check)
    return alerts.filter(host=this_host()) if check in ABOUT_OWN_HOST else alerts


def _reported_now(at: datetime) -> dict[str, object]:
    """Returns the fields by which this host confirms an alert, and becomes its reporter."""
    return {"host": this_host(), "confirmed_at": at, "heard_at": at}


def _raise(pending: Alert, current: SubjectState, at: datetime) -> None:
    """Saves a pending alert after a bad sample, and fires it if the subject's state is bad too."""
    pending.message = current.message
    pending.severity = current.recent[-1]
    pending.changed_at = at
    pending.save()
    if not is_bad(current.state):
        return
    firing = {"state": AlertState.FIRING, "severity": current.state, "changed_at": at, **_reported_now(at)}
    ended = _alerts_of(pending.check_name).filter(subject=pending.subject, resolved_at__gt=at - RELAPSE_WINDOW).first()
    if ended is None:
        pending.change(**firing, fired_at=at)
    else:
        ended.change(
            **firing, **_after_worsening(ended, current), message=current.message, resolved_at=None, resolution=""
        )
        pending.delete()


def _follow(alert: Alert, current: SubjectState, at: datetime) -> None:
    """Updates a firing alert from this host's state of its subject."""
    latest = current.recent[-1]
    # The newest sample must agree, because this host may just be slower than the reporter to see an improvement.
    is_worse = alert.severity == HealthState.WARN and current.state == latest == HealthState.FAIL
    if is_worse:
        worse = {"severity": current.state, "message": current.message, "changed_at": at}
        alert.change(**worse, **_after_worsening(alert, current), **_reported_now(at))
    elif alert.host != this_host():
        return
    elif current.state == HealthState.OK and not is_bad(latest):
        resolve(alert, current.message, at)
    elif alert.severity == HealthState.FAIL and current.state == HealthState.WARN:
        alert.change(severity=current.state, message=current.message, changed_at=at, recoveries=alert.recoveries + 1)
    elif is_bad(latest):
        # An alert keeps the message of its last bad sample, so that it still describes the problem during the recovery.
        # Most samples have a new one, which is not worth a write to the store. It goes with the next confirmation.
        Alert.objects.filter(pk=alert.pk).update(message=current.message)


def _after_worsening(alert: Alert, current: SubjectState) -> dict[str, None]:
    """Returns the change that ends the acknowledgement of a warning which has become a failure."""
    return {"acknowledged_until": None} if current.state == HealthState.FAIL != alert.severity else {}


def resolve(alert: Alert, resolution: str, at: datetime) -> None:
    """Ends an open alert, or deletes it if it has never fired. `resolution` says why it ends."""
    if alert.state == AlertState.PENDING:
        Alert.objects.filter(pk=alert.pk, state=AlertState.PENDING).delete()
        return
    recoveries = alert.recoveries + 1
    alert.change(state=AlertState.RESOLVED, resolution=resolution, resolved_at=at, changed_at=at, recoveries=recoveries)


def confirm(now: datetime) -> None:
    """Confirms the alerts that this host reports, and takes over or resolves those whose reporter has fallen silent."""
    firing = Alert.objects.internal().filter(state=AlertState.FIRING)
    if not firing.exclude(heard_at__range=(now - CONFIRM_INTERVAL, now + CONFIRM_INTERVAL)).exists():
        return
    # Without the store, it is this host that cannot hear. After an outage, the reporters need time to deliver.
    can_hear = not shared_log.has_failed_within(CONFIRM_INTERVAL, now)
    with transaction.atomic():
        alerts = list(firing)
        ours = [alert for alert in alerts if alert.host == this_host()]
        # They are confirmed together, which takes one write to the store.
        if any(abs(now - alert.heard_at) >= CONFIRM_INTERVAL for alert in ours):
            for alert in ours:
                alert.change(**_reported_now(now))
        for alert in alerts:
            if can_hear and alert not in ours and now - alert.heard_at >= REPORTER_TIMEOUT:
                _take_over(alert, now)


def _take_over(alert: Alert, now: datetime) -> None:
    """Makes this host the reporter if it checks the subject too, so that its next run decides. Else the alert ends."""
    is_checked_here = CheckState.objects.filter(check_name=alert.check_name, subject=alert.subject).exists()
    if is_anomaly(alert.check_name, alert.severity) or (is_checked_here and alert.check_name not in ABOUT_OWN_HOST):
        alert.change(**_reported_now(now))
    else:
        resolve(alert, f"the host of n{alert.host} has stopped reporting it", now)


def resolve_disabled(enabled: Collection[str], now: datetime) -> None:
    """Resolves the alerts of checks that are switched off.

    The alert for an anomaly that a self-check has found stays, because only a clean self-check may end it. A self-check
    also runs by hand while its task is off, so its warning stays for MANUAL_WARNING, in which the receivers hear of it.
    """
    for alert in Alert.objects.internal().open().exclude(check_name__in=enabled):
        is_recent_self_check = alert.check_name == SELF_CHECK and abs(now - alert.changed_at) < MANUAL_WARNING
        if not (is_recent_self_check or is_anomaly(alert.check_name, alert.severity)):
            _drop_subject(alert, now)


@transaction.atomic
def _drop_subject(alert: Alert, now: datetime) -> None:
    """Resolves an alert and deletes the state of its subject, with a health event if that state was bad."""
    resolve(alert, SWITCHED_OFF, now)
    subject = {"check_name": alert.check_name, "subject": alert.subject}
    last = CheckState.objects.filter(**subject).first()
    if last is None:  # Another process was quicker.
        return
    last.delete()
    if is_bad(last.state):
        HealthEvent.objects.create(**subject, at=now, before=last.state, after=HealthState.OK, cause=SWITCHED_OFF)


def prune(now: datetime) -> None:
    """Deletes the alerts and silences that ended more than a year ago, and outdated entries of alerts in the store.

    Raises StoreError.
    """
    Alert.objects.filter(state=AlertState.RESOLVED, changed_at__lt=now - RETENTION).delete()
    Silence.objects.filter(until__lt=now - RETENTION).delete()
    shared_log.prune(Alert, RETENTION, now)
