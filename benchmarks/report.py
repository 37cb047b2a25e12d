"""Computes medians, ratios and verdicts from measured points. It is pure, so a saved result can be evaluated again."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from typing import Any

PG_2PC = "postgres-2pc"
PG_REST = "rest-2pc"
PG_HOT = "contended-postgres"
PG_ATOMIC = "atomic-2pc"
PG_READS = "reads-postgres"
MEAN_TARGET = 3.0  # these two are ratios of the shapes to PostgreSQL's time
WORST_TARGET = 10.0


@dataclass(frozen=True)
class RatioTarget:
    """Requires `subject` to be at least `threshold` times as fast as `baseline`, each at its best client count."""

    subject: str
    baseline: str
    threshold: float


@dataclass(frozen=True)
class LimitTarget:
    """Requires `metric` of `subject` to be at most `threshold` in the worst round, or at least if it `is_minimum`."""

    subject: str
    metric: str
    threshold: float
    unit: str
    description: str
    is_minimum: bool = False


RATIO_TARGETS = (
    RatioTarget("txstore-1", PG_2PC, 2.0),
    RatioTarget("txstore-3", PG_2PC, 2.0),
    RatioTarget("rest-txstore", PG_REST, 1.2),
    RatioTarget("contended-1", PG_HOT, 0.5),
    RatioTarget("contended-3", PG_HOT, 0.2),
    RatioTarget("atomic-3", PG_ATOMIC, 0.5),
    RatioTarget("sql-transfers", "standby-transfers", 0.6),
)
LIMIT_TARGETS = (
    LimitTarget("pretix", "repeated_median", 3.0, "x", "pretix's median repeated flow, over PostgreSQL's time"),
    *(
        target
        for name in ("pretix", "wagtail")
        for target in (
            LimitTarget(name, "failed", 0, "flows", f"failures and different responses in {name}"),
            LimitTarget(name, "plan_hits", 99.0, "%", f"{name}'s statements that find their plan", is_minimum=True),
            LimitTarget(name, "rows_within", 98.0, "%", f"{name}'s statements that read few rows", is_minimum=True),
        )
    ),
    LimitTarget("shapes", "mean", MEAN_TARGET, "x", "the shapes' geometric mean, over PostgreSQL's time"),
    LimitTarget("shapes", "worst", WORST_TARGET, "x", "the slowest shape, over PostgreSQL's time"),
    LimitTarget("shapes", "failed", 0, "shapes", "failures and different results in the shapes"),
    LimitTarget("shapes", "rows_within", 100.0, "%", "the shapes that read few rows", is_minimum=True),
    LimitTarget("shop", "latency", 1.9, "x", "the shop's operations, over PostgreSQL's time"),
    LimitTarget("shop", "mix", 0.5, "x", "the shop's mix, over PostgreSQL's rate", is_minimum=True),
    LimitTarget("shop", "select_simple", 0.15, "x", "simple select-only, over PostgreSQL's rate", is_minimum=True),
    LimitTarget("shop", "select_prepared", 0.15, "x", "prepared select-only, over PostgreSQL's rate", is_minimum=True),
    LimitTarget("shop", "tpcb_simple", 0.25, "x", "simple TPC-B, over PostgreSQL's rate", is_minimum=True),
    LimitTarget("shop", "tpcb_failed", 0, "transactions", "failures in pgbench's TPC-B"),
    LimitTarget("nodes", "first_s", 5.0, "s", "all groups are led, at the first start"),
    LimitTarget("nodes", "again_s", 5.0, "s", "all groups are led, at a later start"),
    LimitTarget("up", "nodes_mb", 300.0, "MB", "Pss of the three nodes with their PostgreSQL, idle"),
    LimitTarget("up", "all_mb", 600.0, "MB", "Pss of all of up, idle"),
    LimitTarget("up", "cpu_percent", 5.0, "% of a core", "CPU of the three nodes, idle"),
    LimitTarget("up", "all_cpu_percent", 6.0, "% of a core", "CPU of all of up, idle"),
    LimitTarget("up", "ready_s", 12.0, "s", "make up on an installed data directory, until /readyz is 200"),
    LimitTarget("up", "reported_s", 15.0, "s", "from the death of a node until the health checks have recorded it"),
    LimitTarget("growth", "late_statement", 1.5, "x", "the last writes of a transaction, over its first"),
    LimitTarget("growth", "late_table", 1.5, "x", "the last tables of a migration, over its first"),
    LimitTarget("growth", "disk", 1.5, "x", "one replica of rows of 1.1 KB, over PostgreSQL's table"),
    LimitTarget("loading", "load_s", 5.0, "s", "loading a CSV file, with three replicas"),
    LimitTarget("loading", "revenue_s", 2.0, "s", "revenue per day over four such files"),
    LimitTarget("shop", "report", 3.0, "x", "the shop's repeated report, over PostgreSQL's time"),
    LimitTarget("shop", "bulk_create", 2.0, "x", "bulk_create, over PostgreSQL's time"),
    LimitTarget("shop", "pgbench_init", 8.0, "x", "pgbench -i, over PostgreSQL's time"),
    LimitTarget("large-tables", "first_ratio", 5.0, "x", "a first large query, over PostgreSQL's COPY of its table"),
    LimitTarget("large-tables", "repeated_ratio", 3.0, "x", "a repeated large query, over PostgreSQL's time"),
    LimitTarget("bulk-writes", "stall_s", 1.0, "s", "the longest stall of a short writer beside a bulk write"),
    LimitTarget("connections", "idle_kb", 100.0, "kB", "an idle connection to the SQL server"),
)
BASELINES = {each.subject: each.baseline for each in RATIO_TARGETS} | {
    each.baseline: each.baseline for each in RATIO_TARGETS
}
BASELINES |= {"interactive-1": "txstore-1", "reads-3": PG_READS, "sql-reads": "standby-reads"}  # these have no target

Rates = dict[str, dict[int, float]]


def medians(points: list[dict[str, Any]]) -> Rates:
    """Returns the median transfers per second over all rounds, by subject and number of clients."""
    found: dict[str, dict[int, list[float]]] = {}
    for point in points:
        found.setdefault(point["subject"], {}).setdefault(point["clients"], []).append(point["per_second"])
    return {
        subject: {clients: round(statistics.median(rates), 1) for clients, rates in by_clients.items()}
        for subject, by_clients in found.items()
    }


def best(by_clients: dict[int, float]) -> tuple[int, float]:
    """Returns (clients, transfers per second) for the subject's fastest point."""
    clients = max(by_clients, key=lambda each: by_clients[each])
    return clients, by_clients[clients]


def ratio(pairs: list[tuple[float, float]]) -> tuple[float, float]:
    """Returns the first side's mean rate over the second's, and the standard error of this ratio estimator (Cochran,
    Sampling Techniques, section 6.4)."""
    ours, theirs = (statistics.fmean(pair[side] for pair in pairs) for side in (0, 1))
    if not theirs:
        return 0.0, 0.0
    found = ours / theirs
    squares = sum((our - found * their) ** 2 for our, their in pairs)
    return found, math.sqrt(squares / len(pairs) / max(1, len(pairs) - 1)) / theirs


def verdicts(pairs: list[dict[str, Any]], metrics: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns a description, the value and the verdict for each target that was measured."""
    found = []
    for each in RATIO_TARGETS:
        measured = [pair for pair in pairs if (pair["subject"], pair["peer"]) == (each.subject, each.baseline)]
        if measured:
            found.append(_ratio_verdict(each, measured))
    for target in LIMIT_TARGETS:
        values = [
            each[target.metric] for each in metrics if each["subject"] == target.subject and target.metric in each
        ]
        if values:
            worst, bound = (min(values), "least") if target.is_minimum else (max(values), "most")
            met = worst >= target.threshold if target.is_minimum else worst <= target.threshold
            description = f"{target.description}: {worst:g} {target.unit}, at {bound} {target.threshold:g}"
            found.append(_verdict(target.subject, target.metric, description, worst, target.threshold, met))
    return found


def _ratio_verdict(target: RatioTarget, pairs: list[dict[str, Any]]) -> dict[str, Any]:
    rates = [(pair["per_second"][0], pair["per_second"][1]) for pair in pairs]
    value, error = ratio(rates)
    ours, theirs = (statistics.fmean(rate[side] for rate in rates) for side in (0, 1))
    description = (
        f"{target.subject}: {value:.2f} x {target.baseline}, standard error {error:.2f},"
        f" in {len(rates)} pairs of windows"
        f" ({ours:.0f}/s with {_client_counts(pairs, 0)} clients over {theirs:.0f}/s with {_client_counts(pairs, 1)}),"
        f" at least {target.threshold:g} x"
    )
    return _verdict(
        target.subject, "ratio", description, round(value, 3), target.threshold, value >= target.threshold
    ) | {"error": round(error, 3)}


def _client_counts(pairs: list[dict[str, Any]], side: int) -> str:
    return " or ".join(map(str, sorted({pair["clients"][side] for pair in pairs})))


def _verdict(subject: str, metric: str, description: str, value: float, threshold: float, met: bool) -> dict[str, Any]:
    return {"subject": subject, "figure": metric, "words": description, "value": value, "bar": threshold, "met": met}


def table(points: list[dict[str, Any]], rates: Rates) -> str:
    """Formats one line per subject and number of clients."""
    lines = [f"{'subject':18} {'clients':>7} {'median /s':>10} {'x peer':>7} {'p50 ms':>8} {'p99 ms':>8}  rounds"]
    for subject, by_clients in rates.items():
        baseline = best(rates.get(BASELINES.get(subject, ""), {0: 0.0}))[1]
        for clients, rate in sorted(by_clients.items()):
            same = [point for point in points if (point["subject"], point["clients"]) == (subject, clients)]
            ms = {key: statistics.median([point[key] for point in same]) for key in ("p50_ms", "p99_ms")}
            ratio = f"{rate / baseline:.2f}" if baseline else "-"
            rounds = " ".join(f"{point['per_second']:.0f}" for point in same)
            lines.append(
                f"{subject:18} {clients:>7} {rate:>10.1f} {ratio:>7} {ms['p50_ms']:>8.2f} {ms['p99_ms']:>8.2f}"
                f"  {rounds}"
            )
    return "\n".join(lines)
