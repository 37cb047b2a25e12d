"""Decides whether people are notified of an alert.

An alert is *muted* if an operator's silence matches it, or if another alert explains it (an *inhibition*, catalog.py).
A muted alert still counts in the verdict on health.
"""

from datetime import datetime, timedelta

from monitoring.alerts.catalog import INHIBITIONS
from monitoring.models import Alert, Silence

GRACE_PERIOD = timedelta(seconds=20)


class Muter:
    """Says which alerts are muted at one moment. It reads the silences and the possible causes once, when it is
    created.

    A symptom may be confirmed before its cause, and may end after it. So a cause inhibits while it is pending, and for
    GRACE_PERIOD after it was resolved.
    """

    def __init__(self, now: datetime) -> None:
        alerts = Alert.objects.internal()
        self.silences = list(Silence.objects.filter(until__gt=now))
        self._causes = list(alerts.open() | alerts.filter(changed_at__range=(now - GRACE_PERIOD, now)))

    def reason(self, check: str, subject: str) -> str:
        """Returns why nobody is notified of this subject, or "" if people are notified."""
        for silence in self.silences:
            if silence.check_name in ("", check) and silence.subject in ("", subject):
                return f"silenced by {silence.by} until {silence.until:%Y-%m-%d %H:%M} UTC: {silence.reason}"
        for rule in INHIBITIONS:
            for cause in self._causes if check in rule.symptoms else ():
                if cause.check_name == rule.cause and (cause.subject == subject or not rule.same_subject):
                    return f'inhibited by the alert "{cause}"'
        return ""

    def reason_for(self, alert: Alert) -> str:
        """Returns why nobody is notified of this alert, or "".

        An alert from Alertmanager, which has a fingerprint, always gives "", because Alertmanager mutes its own alerts.
        """
        return "" if alert.fingerprint else self.reason(alert.check_name, alert.subject)
