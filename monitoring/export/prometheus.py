"""Writes the checks as alerting rules of Prometheus, and their inhibitions as a configuration of Alertmanager."""

from collections.abc import Iterable, Iterator
from typing import Any

import yaml

from monitoring.alerts.catalog import INHIBITIONS, SEVERITIES, alert_name, links
from monitoring.checks.base import CLUSTER, Check
from monitoring.checks.rules import ADVICE, ALERT_TITLES, SELF_CHECK, WATCHDOG
from monitoring.checks.states import SEVERITY, HealthState

BASE_URL = "{{ $externalLabels.txstore_url }}"  # Prometheus fills in this template from its own configuration.
WEB_SERVER_DOWN = {
    "alert": "TxstoreWebServerDown",
    "expr": "absent(txstore_health_state)",
    "for": "1m",
    "labels": {"check": WATCHDOG, "subject": "web", "severity": SEVERITIES[HealthState.FAIL]},
    "annotations": {
        "summary": "No web server of txstore reports the health of the cluster.",
        "description": "See whether the web server runs and reaches Django's database. Most other rules need it.",
        **links(WATCHDOG, BASE_URL),
    },
}


def rules(checks: Iterable[Check]) -> str:
    """Returns a rule file with the thresholds of these checks. The age of transactions in doubt comes first."""
    ordered = sorted(checks, key=lambda check: check.name != "in_doubt_age")
    alert_rules = [
        rule
        for check in ordered
        for rule in (_promql_rules(check) if check.promql() else _passthrough_rules(check.name))
    ]
    alert_rules += [*_passthrough_rules(SELF_CHECK), *_passthrough_rules(WATCHDOG), WEB_SERVER_DOWN]
    return _yaml({"groups": [{"name": "txstore", "interval": "5s", "rules": alert_rules}]})


def _promql_rules(check: Check) -> Iterator[dict[str, Any]]:
    """Yields a rule for each condition of a check that Prometheus can evaluate itself."""
    # This is the time from the first to the last of the samples that must agree, both to fire and to resolve.
    duration = f"{(check.patience - 1) * check.every_s}s"
    for state, promql in check.promql().items():
        yield _rule(check.name, state, promql, check.label) | {"for": duration, "keep_firing_for": duration}


def _passthrough_rules(check: str) -> Iterator[dict[str, Any]]:
    """Yields rules that pass on our own verdict, for a check that Prometheus cannot repeat."""
    for state in SEVERITIES:
        promql = f'max by (subject) (txstore_health_check_state{{check="{check}"}}) == {SEVERITY[state]}'
        yield _rule(check, state, promql, "subject")


def _rule(check: str, state: HealthState, promql: str, label: str) -> dict[str, Any]:
    """Returns one alerting rule. `label` names the subject in the results of `promql`, or is "" for the cluster."""
    subject = f"{{{{ $labels.{label} }}}}" if label else CLUSTER
    summary = f"{ALERT_TITLES[check]}: {subject}" if label else ALERT_TITLES[check]
    return {
        "alert": alert_name(check),
        "expr": promql,
        "labels": {"check": check, "subject": subject, "severity": SEVERITIES[state]},
        "annotations": {"summary": summary, "description": ADVICE[check], **links(check, BASE_URL)},
    }


def inhibit_rules() -> str:
    """Returns the section `inhibit_rules` of Alertmanager's configuration."""
    # Each has the matcher of the cause, that of the symptoms, and the labels that must be equal in both. The first one
    # lets a critical alert mute the warning of the same check and subject, because both of their rules fire.
    inhibitions = [("severity = critical", "severity = warning", ["alertname", "subject"])]
    for cause, symptoms, same_subject in INHIBITIONS:
        inhibitions.append(
            (f"check = {cause}", f'check =~ "{"|".join(symptoms)}"', ["subject"] if same_subject else [])
        )
    listed = [
        {"source_matchers": [source], "target_matchers": [target], "equal": ["txstore_url", *equal]}
        for source, target, equal in inhibitions
    ]
    return _yaml({"inhibit_rules": listed})


def _yaml(content: dict[str, Any]) -> str:
    return yaml.safe_dump(content, sort_keys=False, width=110)
