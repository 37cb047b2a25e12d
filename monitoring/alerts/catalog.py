"""Says for the alerts of each check what they are called, where their evidence is, and which other alerts they explain.

The built-in receivers and the files for Prometheus and Alertmanager both follow these tables.
"""

from typing import NamedTuple

from monitoring.checks.rules import ALERT_TITLES, OVERDUE, PROGRAMS, WATCHDOG
from monitoring.checks.states import HealthState

# Each bad health state has this value of the label `severity` in Prometheus.
SEVERITIES = {HealthState.WARN: "warning", HealthState.FAIL: "critical"}
# The page of the admin that shows the details of each check's alerts. The default is the cluster page.
EVIDENCE = {
    "in_doubt_age": "/admin/in-doubt/",
    "databases": "/admin/in-doubt/",
    "lock_blocking": "/admin/running/",
    "reads_refused": "/admin/running/",
    "splits": "/admin/running/",
    "aborts": "/admin/transactions/?filter=aborted",
    "transactions_failed": "/admin/transactions/?filter=aborted",
    "commit_latency": "/admin/transactions/?filter=slow",
    "fsync_latency": "/admin/history/",
    "canary": "/admin/monitoring/checkresult/?check_name=canary",
    "invariants": "/admin/monitoring/invariant/",
    "moves": "/admin/moves/",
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


_SLOW = ("commit_latency", "aborts", "reads_refused", "transactions_failed")
INHIBITIONS = (
    Inhibition("node_answers", ("replica_lag", "fsync_latency", "clock_difference"), same_subject=True),
    Inhibition("node_answers", ("leader_changes", *_SLOW)),
    Inhibition("group_leader", ("canary", "server_answers", "leader_changes", "lock_blocking", *_SLOW)),
    Inhibition("group_leader", ("in_doubt_age", "backup_age")),
    Inhibition("in_doubt_age", ("lock_blocking", *_SLOW)),
    Inhibition("lock_blocking", ("commit_latency", "aborts", "transactions_failed")),
    Inhibition("fsync_latency", ("replica_lag", "journal_size"), same_subject=True),
    Inhibition("fsync_latency", ("commit_latency", "aborts", "transactions_failed")),
)

# Overload has no check of its own that could inhibit the others. It shows in any of the signs, in any order, and makes
# many more checks come and go. While people know of a sign, the news of these effects is collected (news.py).
SLOW_DISK = "fsync_latency"
SIGNS_OF_OVERLOAD = ("canary", "commit_latency", "reads_refused", "leader_changes", "group_leader")
EFFECTS_OF_OVERLOAD = (
    *SIGNS_OF_OVERLOAD, SLOW_DISK, "aborts", "lock_blocking", "in_doubt_age", "replica_lag", "journal_size",
    "clock_difference", "backup_age", "server_answers", "transactions_failed",
)  # fmt: skip


def is_effect_of_overload(check: str, subject: str) -> bool:
    """Returns whether overload can raise this alert. It also makes heartbeats and the checks themselves late."""
    return check in EFFECTS_OF_OVERLOAD or (check == WATCHDOG and subject in (*PROGRAMS, OVERDUE))


def alert_name(check: str) -> str:
    """Returns the name in Prometheus' style: the alerts of `node_answers` are `TxstoreNodeDown`."""
    return "Txstore" + "".join(filter(str.isalpha, ALERT_TITLES[check].title()))


def links(check: str, base_url: str = "") -> dict[str, str]:
    """Returns the addresses of a check's documentation and of its evidence."""
    return {
        "runbook_url": f"{base_url}/docs/monitoring#{check}",
        "evidence_url": base_url + EVIDENCE.get(check, "/admin/cluster/"),
    }
