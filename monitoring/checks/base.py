"""Defines what all checks have in common. A check is also the rule of its alerts, in Celery and in Prometheus."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, ClassVar

from monitoring.checks.states import OK, UNKNOWN, CheckSample, SubjectState
from txstore.protocol.ids import node_name

CLUSTER = "cluster"
MIB = 1 << 20
MAX_CONSECUTIVE = 100

SubjectStates = Mapping[str, SubjectState]
Status = dict[str, Any]


@dataclass(frozen=True)
class StatusPoll:
    """Holds the cluster's status (nodes/reports/status.py), or an `error` if there is none. `silent_s` is the time
    since this process last got an answer, and `last` is that answer."""

    status: Status | None
    error: str = ""
    silent_s: float = 0.0
    last: Status | None = None


@dataclass(frozen=True, kw_only=True)
class Check:
    """The fields of a check are its thresholds. `patience` is the number of samples in a row that change a state.

    `every_s` is the interval in a new cluster. `label` is the label that names the subject in the results of
    `promql`."""

    name: ClassVar[str]
    title: ClassVar[str]
    source: ClassVar[str]
    advice: ClassVar[str]
    every_s: ClassVar[int] = 5
    label: ClassVar[str] = ""

    patience: int = 2

    def __post_init__(self) -> None:
        if type(self.patience) is not int or not 1 <= self.patience <= MAX_CONSECUTIVE:
            raise ValueError(f"patience must be a whole number from 1 to {MAX_CONSECUTIVE}, not {self.patience!r}")
        for name, value in self.thresholds().items():
            if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
                raise ValueError(f"{name} must be a number that is not negative, not {value!r}")

    def thresholds(self) -> dict[str, Any]:
        return {each.name: getattr(self, each.name) for each in fields(self)}

    def promql(self) -> dict[str, str]:
        """Returns the condition for `warn`, for `fail`, or both. It is empty if only txstore can run the check."""
        return {}

    def evaluate(self, facts: Any, previous: SubjectStates) -> list[CheckSample]:
        """Returns one sample per subject."""
        raise NotImplementedError


def uniform_samples(previous: SubjectStates, state: str, error: str) -> list[CheckSample]:
    """Gives all known subjects the same state, or the cluster if there are none."""
    values = {subject: subject_state.value for subject, subject_state in previous.items()} or {CLUSTER: None}
    return [CheckSample(subject, state, error, value) for subject, value in values.items()]


def missing_node_sample(node: dict[str, Any]) -> CheckSample:
    """Returns the sample of a node whose facts are missing."""
    error = f"{node['name']} {node['error']}" if not node["up"] else f"{node['name']} did not say"
    return CheckSample(node["name"], UNKNOWN, error)


def removed_node_samples(status: Status, previous: SubjectStates) -> list[CheckSample]:
    """Returns an `ok` sample for each removed node that still has another state."""
    message = "{} was removed from the cluster"
    removed = map(node_name, status["gone"])
    return [
        CheckSample(name, OK, message.format(name))
        for name in removed
        if name in previous and previous[name].state != OK
    ]
