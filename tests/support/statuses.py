"""Builds fake cluster statuses in the form of nodes/reports/status.py."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from monitoring import collect, scrapes
from monitoring.health import overall
from monitoring.health.overall import AgeTracker

GIB = 1 << 30
CLOCK_MS = 1_700_000_000_000


def reset_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resets what this process knows about the cluster, and disables caching."""
    monkeypatch.setattr(collect, "FRESH_S", -1.0)
    monkeypatch.setattr(collect, "_last", None)
    monkeypatch.setattr(scrapes, "_last_runs", {})
    monkeypatch.setattr(overall, "ages", AgeTracker())


def node(number: int, *, up: bool = True, **fields: Any) -> dict[str, Any]:
    """Returns one node. A node that is down reports no facts."""
    reported = {"boot": 1, "free_bytes": 50 * GIB, "clock_ahead_ms": 0}
    reported |= {"postgres": {"icu": "153.128", "libc": "2.36", "extensions": "citext pgcrypto"}}
    since_ms = CLOCK_MS - 14_000
    if not up:
        reported = dict.fromkeys(reported)
    address = f"127.0.0.1:{7100 + number}"
    error = "" if up else "did not answer"
    return {
        "node": number,
        "name": f"n{number}",
        "address": address,
        "up": up,
        "error": error,
        "since_ms": since_ms,
        **reported,
        **fields,
    }


def group(
    name: str,
    leader: int | None = 1,
    nodes: Sequence[int] = (1, 2, 3),
    lags: Mapping[int, int] | None = None,
    stopped: Mapping[int, str] | None = None,
    learners: Sequence[int] = (),
) -> dict[str, Any]:
    """Returns a group with a replica on each of `nodes`. The `learners` among them do not vote."""
    lags = lags or {}
    stopped = stopped or {}
    replicas = [{"node": each, "lag": lags.get(each, 0), "stopped": stopped.get(each, "")} for each in nodes]
    members = [each for each in nodes if each not in learners]
    return {"group": name, "leader": leader, "members": members, "learners": list(learners), "replicas": replicas}


def status(
    nodes: Sequence[dict[str, Any]] | None = None,
    groups: Sequence[dict[str, Any]] | None = None,
    in_doubt: dict[str, int] | None = None,
    gone: Sequence[int] = (),
) -> dict[str, Any]:
    """Returns a healthy cluster of three nodes, except for the given parts."""
    return {
        "clock_ms": CLOCK_MS,
        "gone": list(gone),
        "nodes": list(nodes or [node(1), node(2), node(3)]),
        "groups": list(groups or [group("c1"), group("s0"), group("s1")]),
        "in_doubt": in_doubt or {"count": 0, "oldest_ms": 0},
        "changes": [],
    }
