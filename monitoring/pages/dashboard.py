"""Builds the contexts of the cluster page and the transaction pages, as one plain dict per page.

`cluster`, `load_of`, `transactions` and `transaction` query the cluster, and the other functions only format. If no
node answers, the cluster page shows the last known status. The history stores the result of `cluster` and shows it
weeks later (history/rollup.py), so its keys must not change.

In these dicts, `kind` selects a CSS class, and `words` is a text for people. nodes/reports/status.py explains the keys
of a `status`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

from django.conf import settings
from django.utils import timezone

from monitoring import collect, scrapes
from monitoring.checks.states import HealthState
from monitoring.health import overall
from monitoring.health.diagnosis import HealthVerdict
from monitoring.history import series, store
from monitoring.pages import charts
from monitoring.pages.redaction import redact
from monitoring.pages.transactions import detail_context, list_context
from txstore.errors import BadRequest, Forbidden, NotFound, StoreError
from txstore.protocol.ids import node_name
from txstore.protocol.requests import FILTERS, TxnFilter
from txstore.protocol.workload import TxnSearch

STATUS_TIMEOUT_S = 3.0
CSS_CLASSES = {HealthState.OK: "good", HealthState.UNKNOWN: "none", HealthState.WARN: "busy", HealthState.FAIL: "bad"}
LOAD_S = 60  # the window over which a node's latency and CPU are shown
LATENCY_S = 300  # the period of the chart of latency
PAGE_SIZE = 25
LAG_HIGHLIGHTED = 100  # log entries
CHANGES_SHOWN = 14
MAX_NODE_COLUMNS = 6  # with more nodes, each group lists only its replicas

CHANGE_MESSAGES = {
    "started": "{node} started ({message})",
    "leads": "{node} leads {group}",
    "leads no more": "{node} no longer leads {group}",
    "replica stopped": "the replica of {group} on {node} stopped: {message}",
    "replica renewed": "the replica of {group} on {node} has an intact store again",
    "reached": "{node} is connected",
    "lost": "the connection to {node} is lost",
    "disk low": "{node} runs low on disk space",
    "disk ok": "{node} has disk space again",
    "clock set": "the clock of {node} was set {message}",
}
BAD_CHANGES = frozenset({"replica stopped", "lost", "disk low", "clock set"})


def cluster() -> dict[str, Any]:
    """Returns the context of the cluster page. `is_old` means that no node answers, so it shows the last status."""
    poll = collect.status()
    context = format_status(poll.last, poll.last["clock_ms"] if poll.last else 0)
    load = load_of([node["name"] for node in context["nodes"] if node["up"]])
    for node in context["nodes"]:
        node["load"] = load.get(node["name"], [])
    return context | {"verdict": verdict(overall.verdict(poll)), "is_old": poll.status is None}


def latency(now_s: int) -> list[list[float | None]]:
    """Returns the lists [seconds, p50, p99] for the chart of latency, from the steps of the history.

    Each percentile is in milliseconds, and is the highest of any node. It is None for a step without a commit.
    """
    steps = store.read(store.STEP, now_s - LATENCY_S, now_s + 1)
    percentiles = [[_highest_ms(chart, step.values) for step in steps.values()] for chart in ("p50", "p99")]
    return [list(steps), *percentiles]


def _highest_ms(chart: str, values: series.Values) -> float | None:
    of_nodes = [round(seconds * 1_000, 1) for name, seconds in values.items() if name.startswith(f"{chart}:")]
    return max(of_nodes, default=None)


def load_of(nodes: list[str]) -> dict[str, list[tuple[str, str]]]:
    """Returns (title, text) for each node's latency, CPU and memory.

    A node has a latency only if it has recently been the gateway of a request.
    """
    values = series.values_of(scrapes.window(LOAD_S, collect.node_samples())) if nodes else {}
    return {node: _load(node, values) for node in nodes}


def _load(node: str, values: series.Values) -> list[tuple[str, str]]:
    names = [f"{chart}:{node}" for chart in ("p50", "p99", "cpu", "memory")]
    return [
        (series.chart_of(name).title, series.format_value(name, values[name]) if name in values else "no data")
        for name in names
    ]


def verdict(health: HealthVerdict) -> dict[str, Any]:
    """Formats the health verdict, which appears at the top of the monitoring pages."""
    now = timezone.now()

    def since(at: datetime) -> dict[str, str]:
        return {"since": format_time(_ms(at)), "age": charts.format_age(_ms(now) - _ms(at))}

    reasons = [
        since(reason.since)
        | {"check": reason.check}
        | {
            "kind": CSS_CLASSES[reason.state],
            "headline": reason.headline,
            "advice": reason.advice,
            "words": reason.message,
        }
        for reason in health.reasons
    ]
    return since(health.since) | {"state": health.state, "kind": CSS_CLASSES[health.state], "reasons": reasons}


def transactions(query: Mapping[str, str], reader: int | None) -> dict[str, Any]:
    """Returns one page of the list of transactions, for the parameters of a URL.

    An unknown filter shows the newest, and an invalid cursor gives an error. `reader` is the id of a user who may
    read the store, and so sees and searches the transactions of the databases that it may connect to. Without one, the
    list has all transactions, but no contents.
    """
    may_read = reader is not None
    filter_name = query.get("filter", TxnFilter.NEWEST)
    filter_name = filter_name if filter_name in FILTERS else TxnFilter.NEWEST
    after = query.get("after", "")
    terms = {name: query[name].strip() for name in TxnSearch.__struct_fields__ if may_read and query.get(name)}
    # `query` and `search` repeat this page's parameters, with and without the filter, for the links in the template.
    frame = {"filter": filter_name, "is_first": not after, "query": urlencode({"filter": filter_name, **terms})}
    frame |= {"terms": terms, "search": urlencode(terms)}
    try:
        cluster = collect.cluster().on_behalf_of(reader or 0)
        page = cluster.transactions(filter_name, PAGE_SIZE, after, search=TxnSearch(**terms))
    except BadRequest as error:
        return frame | {"error": str(error), "is_refused": True, "rows": []}
    except StoreError as error:
        return frame | {"error": str(error), "rows": []}
    return frame | list_context(page if may_read else redact(page), filter_name, time.time_ns() // 1_000)


def transaction(id: str, reader: int) -> dict[str, Any]:
    """Returns the page of one transaction for a user who may read the store, or `refused` if it lacks CONNECT.

    `found` is False if the id is malformed or from another cluster. It stays True if the cluster does not answer.
    """
    try:
        trace = collect.cluster().on_behalf_of(reader).trace(id)
    except Forbidden:
        return {"refused": True}
    except (NotFound, BadRequest) as error:
        return {"found": False, "id": id[:80], "error": str(error)}
    except StoreError as error:
        return {"found": True, "id": id, "error": str(error)}
    return {"found": True, "id": id, **detail_context(trace, settings.TRACE_URL)}


def format_status(status: dict[str, Any] | None, now_ms: int) -> dict[str, Any]:
    """Formats a status (docs/reference/status.md) for the cluster page. Without one, the page is empty."""
    if status is None:
        nothing: dict[str, Any] = {name: [] for name in ("nodes", "groups", "tiles", "changes", "waiting")}
        return nothing | {"series": charts.columns([])}
    nodes = [_node(node, status, now_ms) for node in status["nodes"]]
    return {
        "nodes": nodes,
        "waiting": [f"{node_name(node)} ({address})" for node, address, _ in status["waiting"]],
        "groups": [_group(group, status["nodes"]) for group in status["groups"]],
        "lists_replicas": len(nodes) > MAX_NODE_COLUMNS,
        "tiles": _tiles(status),
        "changes": [_change(change, now_ms) for change in status["changes"][:CHANGES_SHOWN]],
        "series": charts.columns(status["per_second"]),
        "at": format_time(now_ms),
        "told_by": node_name(status["node"]),
    }


def _tiles(status: dict[str, Any]) -> list[dict[str, str]]:
    """Returns the four boxes with the cluster's main figures."""
    committed, read, aborted = charts.rates(status["per_second"])
    in_doubt = status["in_doubt"]
    oldest = "nothing waits for an outcome"
    if in_doubt["count"]:
        oldest_ms = in_doubt["oldest_ms"]
        oldest = f"prepared, the oldest for {charts.format_age(oldest_ms) if oldest_ms >= 1_000 else f'{oldest_ms} ms'}"
    over = f"over {charts.RATE_SECONDS} s"
    return [
        _tile("Transactions a second", f"{committed:.1f}", f"committed, {over}", "committed"),
        _tile("Reads a second", f"{read:.1f}", f"snapshots, {over}", "read"),
        _tile("Aborts a second", f"{aborted:.1f}", f"attempts, {over}{_causes(status)}", "aborted"),
        _tile("In doubt", str(in_doubt["count"]), oldest, "doubt"),
    ]


def _causes(status: dict[str, Any]) -> str:
    """Lists the causes of all aborts since the nodes started, most frequent first."""
    counts = sorted(status.get("aborts", {}).items(), key=lambda item: (-item[1], item[0]))
    causes = ", ".join(f"{count} {cause.replace('_', ' ')}" for cause, count in counts)
    return f"; since the nodes started: {causes}" if causes else ""


def _tile(name: str, value: str, message: str, kind: str) -> dict[str, str]:
    return {"name": name, "value": value, "words": message, "kind": kind}


def _node(node: dict[str, Any], status: dict[str, Any], now_ms: int) -> dict[str, Any]:
    leads = [
        group["group"] for group in status["groups"] if group["leader"] == node["node"] and not group.get("retired")
    ]
    free_bytes = node.get("free_bytes")
    return {
        **node,
        "leads": leads,
        "is_leaving": node["node"] in (leaving for leaving, _ in status["leaving"]),
        "since": format_time(node["since_ms"]),
        "age": charts.format_age(now_ms - node["since_ms"]),
        "free": charts.format_bytes(free_bytes) if free_bytes is not None else "",
        "clock": _clock(node.get("clock_ahead_ms"), node["node"] == status["node"]),
    }


def _clock(ahead_ms: int | None, is_reference: bool) -> str:
    """Describes a node's clock relative to the node that answered, or returns "" if it is unknown. `is_reference` marks
    that node itself.
    """
    if ahead_ms is None:
        return ""
    if is_reference:
        return "reference for the others"
    return f"{abs(ahead_ms)} ms {'ahead' if ahead_ms >= 0 else 'behind'}"


def _group(group: dict[str, Any], nodes: list[dict[str, Any]]) -> dict[str, Any]:
    """Formats one row of the table of groups, with a cell for each node."""
    replicas = {replica["node"]: replica for replica in group["replicas"]}
    if len(nodes) > MAX_NODE_COLUMNS:
        nodes = [node for node in nodes if node["node"] in group["members"] + group["learners"]]
    cells = [_replica(node, group, replicas.get(node["node"])) for node in nodes]
    epoch = group["epoch"]
    is_paxos = group["kind"] == "coordinator"
    return {
        "name": group["group"],
        "kind": "retired shard" if group.get("retired") else group["kind"],
        "leader": node_name(group["leader"]) if group["leader"] else "",
        # A ballot of Paxos has its round in the upper bits, and its node in the lowest byte.
        "epoch": f"ballot {epoch >> 8}.{node_name(epoch & 255)}" if is_paxos else f"term {epoch}",
        "cells": cells,
        "is_bad": not group["leader"] or any(cell["kind"] == "bad" for cell in cells),
    }


def _replica(node: dict[str, Any], group: dict[str, Any], replica: dict[str, Any] | None) -> dict[str, Any]:
    """Formats the cell of one group on one node. `replica` is None if the node has not reported one."""
    cell = {"node": node["name"], "title": "", "kind": "ok", "words": "in step"}
    is_learner = node["node"] in group["learners"]
    if not is_learner and node["node"] not in group["members"]:
        return cell | {"kind": "none", "words": "no replica"}
    if replica is None and is_learner and node["up"]:
        return cell | {"words": "learns"}
    if replica is None:
        return cell | {"kind": "bad", "words": "not reached"}
    cell["title"] = f"slot {replica['applied_slot']} of {replica['applied_slot'] + replica['lag']} applied"
    if replica["stopped"]:
        return cell | {"kind": "bad", "words": "stopped", "title": replica["stopped"]}
    if group["leader"] == node["node"]:
        return cell | {"kind": "leader", "words": "leader"}
    if is_learner:
        return cell | {"words": "learns"}
    if replica["role"] == "building":
        return cell | {"words": "builds its store"}
    if replica["lag"]:
        kind = "behind" if replica["lag"] >= LAG_HIGHLIGHTED else "ok"
        return cell | {"kind": kind, "words": f"{replica['lag']} behind"}
    return cell


def _change(change: dict[str, Any], now_ms: int) -> dict[str, Any]:
    message = CHANGE_MESSAGES.get(change["kind"], "{node}: " + str(change["kind"]))
    seen_by = [node_name(node) for node in change["seen_by"] if node != change["node"]]
    return {
        "at": format_time(change["at_ms"]),
        "age": charts.format_age(now_ms - change["at_ms"]),
        "words": message.format(node=node_name(change["node"]), group=change["group"], message=change["words"]),
        "seen_by": ", ".join(seen_by),
        "is_bad": change["kind"] in BAD_CHANGES,
    }


def _ms(at: datetime) -> int:
    return round(at.timestamp() * 1_000)


def format_time(at_ms: int) -> str:
    """Formats a UTC time as `12:03:05` for today, and as `2026-11-24 12:03:05` otherwise."""
    at = datetime.fromtimestamp(at_ms / 1_000, UTC)
    is_today = at.date() == datetime.now(UTC).date()
    return at.strftime("%H:%M:%S" if is_today else "%Y-%m-%d %H:%M:%S")
