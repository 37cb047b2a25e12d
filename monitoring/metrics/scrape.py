"""Collects the samples of the whole cluster: those that the nodes measure, and those that need a view of all nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from statistics import median_low
from typing import Any

from django.db import DatabaseError, InterfaceError
from django.utils import timezone

from monitoring.alerts.catalog import SEVERITIES
from monitoring.alerts.models import FIRING, Alert
from monitoring.checks import collect, health
from monitoring.checks.rules import CLUSTER, Sight
from monitoring.checks.verdicts import SEVERITY
from monitoring.models import SignOfLife
from monitoring.workload import metrics as workload
from txstore.protocol.ids import node_name
from txstore.protocol.samples import Sample, sample


def of_cluster() -> list[Sample]:
    """Returns every sample except those of HTTP. A node that does not answer has only `txstore_node_up`."""
    return [*collect.node_samples(), *of_web()]


def of_web() -> list[Sample]:
    """Returns the samples that no single node has. Those from Django's database are missing while it is down."""
    sight = collect.status()
    found = list(of_status(sight))
    with suppress(DatabaseError, InterfaceError):
        found += _of_health(sight)
        found += workload.samples(timezone.now())
    return found


def of_status(sight: Sight) -> Iterator[Sample]:
    """Yields the samples that follow from the status of the cluster."""
    yield sample("txstore_cluster_up", sight.status is not None)
    if sight.status is None:
        for node in sight.last["nodes"] if sight.last else ():
            yield sample("txstore_node_up", 0, node=node["name"])
        return
    nodes = sight.status["nodes"]
    clocks = {node["name"]: node["clock_ahead_ms"] for node in nodes if node["up"]}
    for node in nodes:
        yield sample("txstore_node_up", node["up"], node=node["name"])
    for name, ahead_ms in clocks.items():
        yield sample("txstore_clock_offset_seconds", (ahead_ms - median_low(clocks.values())) / 1_000, node=name)
    for group in sight.status["groups"]:
        yield from _of_group(group)


def _of_group(group: dict[str, Any]) -> Iterator[Sample]:
    name = group["group"]
    voters = [replica for replica in group["replicas"] if replica["node"] not in group["learners"]]
    yield sample("txstore_group_has_leader", group["leader"] is not None, group=name)
    yield sample("txstore_group_voters", len(group["members"]), group=name)
    yield sample("txstore_group_voters_up", sum(not replica["stopped"] for replica in voters), group=name)
    if group.get("compared_ago_ms") is not None:
        yield sample("txstore_group_compared_seconds", group["compared_ago_ms"] / 1_000, group=name)
    for replica in voters:
        yield sample("txstore_replica_lag_entries", replica["lag"], group=name, node=node_name(replica["node"]))


def _of_health(sight: Sight) -> Iterator[Sample]:
    verdict = health.verdict(sight)
    yield sample("txstore_health_state", SEVERITY[verdict.state])
    for check, judged in verdict.checks.items():
        for each in judged.findings if judged.is_on else judged.reasons():
            yield sample("txstore_health_check_state", SEVERITY[each.state], check=check, subject=each.subject)
            if check == "databases" and each.subject != CLUSTER:
                yield sample("txstore_database_oldest_prepared_seconds", each.value or 0, database=each.subject)
            if check == "canary" and each.value is not None:
                yield sample("txstore_canary_duration_seconds", each.value / 1_000)
    for program, at in SignOfLife.objects.values_list("program", "at"):
        silent_s = health.ages.age_s(program, at, (timezone.now() - at).total_seconds())
        yield sample("txstore_celery_silent_seconds", silent_s, program=program)
    firing = list(Alert.objects.own().filter(state=FIRING).values_list("severity", flat=True))
    for state, severity in SEVERITIES.items():
        yield sample("txstore_alerts_firing", firing.count(state), severity=severity)
