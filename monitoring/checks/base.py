"""Defines what all checks have in common. A check is also the rule of its alerts, in Celery and in Prometheus."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, ClassVar

from monitoring.checks.verdicts import OK, UNKNOWN, Sample, Standing
from txstore.protocol.ids import node_name

CLUSTER = "cluster"
MIB = 1 << 20
PATIENCE_MAX = 100

Known = Mapping[str, Standing]
Status = dict[str, Any]


@dataclass(frozen=True)
class Sight:
    """Holds the cluster's status (nodes/reports/status.py), or `why` there is none. `silent_s` is the time since this
    process last got an answer, and `last` is that answer."""

    status: Status | None
    why: str = ""
    silent_s: float = 0.0
    last: Status | None = None


@dataclass(frozen=True, kw_only=True)
class Check:
    """The fields of a check are its thresholds. `patience` is the number of samples in a row that change a state.

    `every_s` is the interval in a new home. `label` is the label that names the subject in the results of `promql`."""

    name: ClassVar[str]
    title: ClassVar[str]
    source: ClassVar[str]
    advice: ClassVar[str]
    every_s: ClassVar[int] = 5
    label: ClassVar[str] = ""

    patience: int = 2

    def __post_init__(self) -> None:
        if type(self.patience) is not int or not 1 <= self.patience <= PATIENCE_MAX:
            raise ValueError(f"patience must be a whole number from 1 to {PATIENCE_MAX}, not {self.patience!r}")
        for name, value in self.thresholds().items():
            if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
                raise ValueError(f"{name} must be a number that is not negative, not {value!r}")

    def thresholds(self) -> dict[str, Any]:
        return {each.name: getattr(self, each.name) for each in fields(self)}

    def promql(self) -> dict[str, str]:
        """Returns the condition for `warn`, for `fail`, or both. It is empty if only txstore can run the check."""
        return {}

    def judge(self, facts: Any, known: Known) -> list[Sample]:
        """Returns one sample per subject."""
        raise NotImplementedError


def unjudged(known: Known, state: str, why: str) -> list[Sample]:
    """Gives all known subjects the same state, or the cluster if there are none."""
    values = {subject: standing.value for subject, standing in known.items()} or {CLUSTER: None}
    return [Sample(subject, state, why, value) for subject, value in values.items()]


def unseen(node: dict[str, Any]) -> Sample:
    """Returns the sample of a node whose facts are missing."""
    why = f"{node['name']} {node['error']}" if not node["up"] else f"{node['name']} did not say"
    return Sample(node["name"], UNKNOWN, why)


def parted(status: Status, known: Known) -> list[Sample]:
    """Returns an `ok` sample for each removed node that still has another state."""
    words, gone = "{} was removed from the cluster", map(node_name, status["gone"])
    return [Sample(name, OK, words.format(name)) for name in gone if name in known and known[name].state != OK]
