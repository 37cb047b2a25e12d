"""Collects the samples of the whole cluster: those that the nodes measure, and those that need a view of all nodes.

The web server's `/metrics` and the stored scrapes both use them. Here a *sample* is one value of a metric.

The busiest statements and tables are labelled by fingerprint and name, never by text. They are gauges of the last
complete minute, because counters would break whenever a statement enters or leaves the ranking.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from statistics import median_low
from typing import Any

from django.db import DatabaseError, InterfaceError
from django.utils import timezone

from monitoring import collect
from monitoring.alerts.catalog import SEVERITIES
from monitoring.checks.base import CLUSTER, StatusPoll
from monitoring.checks.rules import must_keep_up
from monitoring.checks.states import SEVERITY
from monitoring.health import overall
from monitoring.models import MINUTE, Alert, AlertState, Heartbeat
from monitoring.workload import statements, usage
from monitoring.workload.usage import start_of
from txstore.protocol.ids import node_name
from txstore.protocol.samples import Sample, sample

TOP_N = 20
# A minute counts as complete this long after its end, because the nodes' statistics are copied periodically.
COPY_DELAY = timedelta(seconds=25)
# Each metric is a field of `statements.totals`, divided by the seconds of a minute.
STATEMENT_METRICS = {
    "txstore_statement_calls_per_second": "calls",
    "txstore_statement_rows_per_second": "rows",
    "txstore_statement_aborts_per_second": "aborts",
    "txstore_statement_busy_ratio": "total_s",
    "txstore_statement_lock_wait_ratio": "lock_wait_s",
}


def cluster_samples() -> list[Sample]:
    """Returns every sample except those about a web server's own requests, which monitoring/server/web/metrics.py adds.

    A node that does not answer has only `txstore_node_up`.
    """
    return [*collect.node_samples(), *web_samples()]


def web_samples() -> list[Sample]:
    """Returns the samples that no single node has, for `/metrics?only=web` and for `cluster_samples`.

    Those from Django's database are missing while it is down.
    """
    poll = collect.status()
    samples = list(status_samples(poll))
    with suppress(DatabaseError, InterfaceError):
        samples += _health_samples(poll)
        samples += workload_samples(timezone.now())
    return samples


def status_samples(poll: StatusPoll) -> Iterator[Sample]:
    """Yields the samples that follow from the status of the cluster."""
    yield sample("txstore_cluster_up", poll.status is not None)
    if poll.status is None:
        # No node answers, so all that the last status listed are reported as down.
        for node in poll.last["nodes"] if poll.last else ():
            yield sample("txstore_node_up", 0, node=node["name"])
        return
    nodes = poll.status["nodes"]
    clocks = {node["name"]: node["clock_ahead_ms"] for node in nodes if node["up"]}
    for node in nodes:
        yield sample("txstore_node_up", node["up"], node=node["name"])
    for name, ahead_ms in clocks.items():
        yield sample("txstore_clock_offset_seconds", (ahead_ms - median_low(clocks.values())) / 1_000, node=name)
    for group in poll.status["groups"]:
        yield from _group_samples(group)


def _group_samples(group: dict[str, Any]) -> Iterator[Sample]:
    name = group["group"]
    voters = [replica for replica in group["replicas"] if replica["node"] in group["members"]]
    yield sample("txstore_group_has_leader", group["leader"] is not None, group=name)
    yield sample("txstore_group_voters", len(group["members"]), group=name)
    yield sample("txstore_group_voters_up", sum(not replica["stopped"] for replica in voters), group=name)
    if group.get("compared_ago_ms") is not None:
        yield sample("txstore_group_compared_seconds", group["compared_ago_ms"] / 1_000, group=name)
    for replica in voters:
        if must_keep_up(group, replica):
            yield sample("txstore_replica_lag_entries", replica["lag"], group=name, node=node_name(replica["node"]))


def _health_samples(poll: StatusPoll) -> Iterator[Sample]:
    """Yields the samples of the health verdict, of Celery's heartbeats and of the firing alerts."""
    verdict = overall.verdict(poll)
    yield sample("txstore_health_state", SEVERITY[verdict.state])
    for check, check_health in verdict.checks.items():
        # A disabled check reports only the findings that still count in the verdict.
        for finding in check_health.findings if check_health.is_enabled else check_health.reasons():
            yield sample("txstore_health_check_state", SEVERITY[finding.state], check=check, subject=finding.subject)
            if check == "databases" and finding.subject != CLUSTER:
                yield sample("txstore_database_oldest_prepared_seconds", finding.value or 0, database=finding.subject)
            if check == "canary" and finding.value is not None:
                yield sample("txstore_canary_duration_seconds", finding.value / 1_000)
    for program, at in Heartbeat.objects.values_list("program", "at"):
        silent_s = overall.ages.age_s(program, at, (timezone.now() - at).total_seconds())
        yield sample("txstore_celery_silent_seconds", silent_s, program=program)
    firing = list(Alert.objects.internal().filter(state=AlertState.FIRING).values_list("severity", flat=True))
    for state, severity in SEVERITIES.items():
        yield sample("txstore_alerts_firing", firing.count(state), severity=severity)


def workload_samples(now: datetime) -> Iterator[Sample]:
    """Yields the samples of the TOP_N statements with the highest total time, and of the TOP_N busiest tables."""
    until = start_of(now - COPY_DELAY, MINUTE)
    minute = usage.Interval(until - timedelta(seconds=MINUTE), until, MINUTE)
    busiest = statements.ranked(statements.totals(statements.Selection(minute), by=("text",)), "total_s")[:TOP_N]
    # The dictionary keeps one statement for each fingerprint, because two texts can have the same short hash.
    for row in {statement["fingerprint"]: statement for statement in busiest}.values():
        for name, field in STATEMENT_METRICS.items():
            yield sample(name, row[field] / MINUTE, fingerprint=row["fingerprint"])
    for table in usage.tables(minute, sizes=[])[:TOP_N]:
        for kind in ("read", "write"):
            rate = table["total"][f"{kind}s"] / MINUTE
            yield sample("txstore_table_accesses_per_second", rate, table=table["name"], kind=kind)
