"""Says for the alerts of each check what they are called, where their evidence is, and which other alerts they explain.

The built-in receivers and the files for Prometheus and Alertmanager both follow these tables.
"""

from typing import NamedTuple

from monitoring.checks.rules import ALERT_TITLES
from monitoring.checks.states import HealthState

# Each bad health state has this value of the label `severity` in Prometheus.
SEVERITIES = {HealthState.WARN: "warning", HealthState.FAIL: "critical"}
# What these checks report is specific to the host that runs them, so no other host can report the same.
ABOUT_OWN_HOST = ("watch", "server_answers")
# The page of the admin that shows the details of each check's alerts. The default is the cluster page.
EVIDENCE = {
    "in_doubt_age": "/admin/in-doubt/",
    "databases": "/admin/in-doubt/",
    "lock_blocking": "/admin/running/",
    "reads_refused": "/admin/running/",
    "aborts": "/admin/transactions/?filter=aborted",
    "commit_latency": "/admin/transactions/?filter=slow",
    "fsync_latency": "/admin/history/",
    "canary": "/admin/monitoring/checkresult/?check_name=canary",
    "invariants": "/admin/monitoring/invariant/",
    "self_check": "/admin/monitoring/selfcheck/",
    "watch": "/admin/monitoring/checkresult/",
}


class Inhibition(NamedTuple):
    """A rule that mutes alerts which another alert explains.

    While the check `cause` has an alert, nobody is notified of the checks in `symptoms`. With `same_subject`, this
    holds only for alerts about the same node. For example, while n2 is down, its replica lag needs no mail of its own.
    """

    cause: str
    symptoms: tuple[str, ...]
    same_subject: bool = False


_SLOW = ("commit_latency", "aborts", "reads_refused")
INHIBITIONS = (
    Inhibition("node_answers", ("replica_lag", "fsync_latency", "clock_difference"), same_subject=True),
    Inhibition("node_answers", ("leader_changes", *_SLOW)),
    Inhibition("group_leader", ("canary", "server_answers", "leader_changes", "lock_blocking", *_SLOW)),
    Inhibition("in_doubt_age", ("lock_blocking", *_SLOW)),
    Inhibition("lock_blocking", ("commit_latency", "aborts")),
    Inhibition("fsync_latency", ("replica_lag", "journal_size"), same_subject=True),
    Inhibition("fsync_latency", ("commit_latency", "aborts")),
)


def alert_name(check: str) -> str:
    """Returns the name in Prometheus' style: the alerts of `node_answers` are `TxstoreNodeDown`."""
    return "Txstore" + "".join(filter(str.isalpha, ALERT_TITLES[check].title()))


def links(check: str, base_url: str = "") -> dict[str, str]:
    """Returns the addresses of a check's documentation and of its evidence."""
    return {
        "runbook_url": f"{base_url}/docs/monitoring#{check}",
        "evidence_url": base_url + EVIDENCE.get(check, "/admin/cluster/"),
    }
