"""Defines the dashboards for Grafana. A panel's description is the help text of the first metric that it queries."""

import json
import re
from typing import Any, NamedTuple

from nodes.metrics.definitions import METRICS

SOURCE = {"type": "prometheus", "uid": "${source}"}
# A row has COLUMNS panels. WIDTH and HEIGHT are in the units of Grafana's grid, which is 24 wide.
COLUMNS = 3
WIDTH = 8
HEIGHT = 8


class Panel(NamedTuple):
    """One time series chart of a dashboard.

    `unit` is the id of one of Grafana's units, and `query` is PromQL. The legend shows the labels that the query groups
    by.
    """

    title: str
    unit: str
    query: str


def _max(name: str, by: str = "node") -> str:
    return f"max by ({by}) ({name})"


def _rate(name: str, by: str = "node") -> str:
    return f"sum by ({by}) (rate({name}[$__rate_interval]))"


def _quantile(q: float, name: str, by: str = "node") -> str:
    return f"histogram_quantile({q}, {_rate(f'{name}_bucket', f'le, {by}')})"


def _statements(field: str) -> str:
    return _max(f"txstore_statement_{field}", "fingerprint")


def _of_nodes(name: str) -> str:
    """Restricts a query to our nodes, because every other exporter has the same `process_` metrics."""
    return f"{name} and on (instance, node) txstore_node_ready"


DASHBOARDS = {
    "Cluster": (
        Panel("Health (0 ok, 1 unknown, 2 warn, 3 fail)", "none", _max("txstore_health_check_state", "check")),
        Panel("Firing alerts", "none", _max("txstore_alerts_firing", "severity")),
        Panel("Nodes that answer", "none", _max("txstore_node_up")),
        Panel("CPU", "percentunit", _max(_of_nodes("rate(process_cpu_seconds_total[$__rate_interval])"))),
        Panel("Memory", "bytes", _max(_of_nodes("process_resident_memory_bytes"))),
        Panel("Event loop delay, p99", "s", _quantile(0.99, "txstore_event_loop_delay_seconds")),
        Panel("Network, sent", "Bps", _rate("txstore_network_sent_bytes_total")),
        Panel("Client connections", "none", _max("txstore_client_connections")),
        Panel("Clock offset", "s", _max("txstore_clock_offset_seconds")),
        Panel("HTTP requests", "reqps", _rate("txstore_http_requests_total", "code")),
        Panel("HTTP latency, p99", "s", _quantile(0.99, "txstore_http_request_duration_seconds", "instance")),
        Panel("Celery's last sign of life", "s", _max("txstore_celery_silent_seconds", "program")),
    ),
    "Transactions": (
        Panel("Throughput", "ops", _rate('txstore_transactions_total{outcome="committed"}', "kind")),
        Panel("Latency, p50", "s", _quantile(0.5, "txstore_transaction_duration_seconds", "kind")),
        Panel("Latency, p99", "s", _quantile(0.99, "txstore_transaction_duration_seconds", "kind")),
        Panel("Failed requests", "ops", _rate('txstore_transactions_total{outcome!="committed"}', "outcome")),
        Panel("Aborted attempts", "ops", _rate("txstore_aborts_total", "cause")),
        Panel("Open transactions", "none", "sum by (kind) (txstore_transactions_open)"),
        Panel("Lock waits", "ops", _rate("txstore_lock_wait_seconds_count")),
        Panel("Lock wait, p99", "s", _quantile(0.99, "txstore_lock_wait_seconds")),
        Panel("Longest blocking", "s", _max("txstore_lock_blocking_seconds", "node, table")),
        Panel("Transactions in doubt", "none", _max("txstore_in_doubt_transactions")),
        Panel("Oldest in doubt", "s", _max("txstore_in_doubt_oldest_seconds")),
        Panel("Locks held", "none", _max("txstore_locks_held")),
    ),
    "Groups and storage": (
        Panel("Groups led", "none", "sum by (node) (txstore_replica_is_leader)"),
        Panel("Voters that answer", "none", _max("txstore_group_voters_up", "group")),
        Panel("Elections in 5 minutes", "none", "sum by (group) (increase(txstore_replica_elections_won_total[5m]))"),
        Panel("Replica lag", "none", _max("txstore_replica_lag_entries")),
        Panel("Applied entries", "ops", _max("deriv(txstore_log_applied_slot[$__rate_interval])", "group")),
        Panel("Log entries kept", "none", _max("txstore_log_entries", "group")),
        Panel("Journal sync, p99", "s", _quantile(0.99, "txstore_journal_sync_duration_seconds")),
        Panel("Journal writes", "Bps", _rate("txstore_journal_written_bytes_total")),
        Panel("Journal size", "bytes", _max("txstore_journal_bytes")),
        Panel("Store size", "bytes", _max("txstore_store_bytes", "group")),
        Panel("Free disk space", "bytes", _max("txstore_disk_free_bytes")),
        Panel("Stopped replicas", "none", "sum by (node) (txstore_replica_is_stopped)"),
    ),
    "Statements": (
        Panel("Time per second", "s", _statements("busy_ratio")),
        Panel("Calls", "ops", _statements("calls_per_second")),
        Panel("Mean time", "s", f"{_statements('busy_ratio')} / ({_statements('calls_per_second')} > 0)"),
        Panel("Rows", "rowsps", _statements("rows_per_second")),
        Panel("Aborts", "ops", _statements("aborts_per_second")),
        Panel("Lock waits per second", "s", _statements("lock_wait_ratio")),
        Panel("Load by table", "ops", _max("txstore_table_accesses_per_second", "table, kind")),
        Panel("Plan cache misses", "ops", _rate("txstore_sql_plans_total")),
        Panel("Long statements that run", "none", _max("txstore_helpers_busy")),
        Panel("Long statements that wait", "none", _max("txstore_helper_tasks_waiting")),
    ),
}


def slug(title: str) -> str:
    """Returns the name of a dashboard's file, without its suffix."""
    return title.lower().replace(" ", "-")


def dashboard(title: str) -> str:
    """Returns one of DASHBOARDS as JSON."""
    content = {
        "uid": f"txstore-{slug(title)}",
        "title": f"txstore: {title}",
        "tags": ["txstore"],
        "schemaVersion": 39,
        "refresh": "10s",
        "graphTooltip": 1,
        "time": {"from": "now-1h", "to": "now"},
        "links": [{"type": "dashboards", "tags": ["txstore"], "keepTime": True}],
        "templating": {"list": [{"name": "source", "type": "datasource", "query": "prometheus"}]},
        "panels": [_panel(number, panel) for number, panel in enumerate(DASHBOARDS[title])],
    }
    return json.dumps(content, indent=1) + "\n"


def _panel(number: int, panel: Panel) -> dict[str, Any]:
    """Returns Grafana's JSON model of the panel at the position `number`, which counts from 0."""
    name = re.findall(r"(?:txstore|process)_\w+", panel.query)[0]
    labels = re.findall(r"by \((?:le, )?(.*?)\)", panel.query)[0].split(", ")
    legend = " ".join(f"{{{{{label}}}}}" for label in labels)  # such as "{{node}} {{table}}"
    # A histogram is defined without the suffix `_bucket` or `_count` that its series have.
    metric = METRICS.get(name) or METRICS[name.rpartition("_")[0]]
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": panel.title,
        "description": metric.help,
        "datasource": SOURCE,
        "gridPos": {"x": number % COLUMNS * WIDTH, "y": number // COLUMNS * HEIGHT, "w": WIDTH, "h": HEIGHT},
        "fieldConfig": {"defaults": {"unit": panel.unit}, "overrides": []},
        "targets": [{"refId": "A", "expr": panel.query, "legendFormat": legend}],
    }
