"""Defines what all health checks have in common.

A check turns *facts*, such as the cluster's status, into one *sample* for each of its *subjects*: a node, a group or
the whole cluster (states.py). A check is also the rule of its alerts, in Celery and in Prometheus. The checks
themselves are in rules.py and metric_rules.py.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from enum import Enum, auto
from typing import Any, ClassVar

from monitoring.checks.states import CheckSample, HealthState, SubjectState
from txstore.protocol.ids import node_name

CLUSTER = "cluster"  # the subject of a sample that is about the whole cluster
MIB = 1 << 20
MAX_CONSECUTIVE = 100  # the largest `patience`
SILENT_MS = 1_500  # twice as long as a status waits for a node

SubjectStates = Mapping[str, SubjectState]
Status = dict[str, Any]


class Source(Enum):
    """A kind of facts that checks evaluate. SOURCES in monitoring/health/runs.py has the function that gathers each."""

    STATUS = auto()
    METRICS = auto()
    CANARY = auto()
    DATABASES = auto()
    INVARIANTS = auto()
    BACKUPS = auto()
    MOVES = auto()
    SERVERS = auto()
    CERTIFICATES = auto()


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
    """The base class of the health checks. The fields of a check are its thresholds, which the admin can change.

    `patience` is the number of samples in a row that change a state. The class variables describe the check:

    - `name` identifies it, `title` is shown to people, and `advice` tells them what to do about an alert.
    - `source` says which facts `evaluate` gets.
    - `every_s` is its interval in a new cluster.
    - `label` is the label that names the subject in the results of `promql`, or "" if the subject is the cluster.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    source: ClassVar[Source]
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
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def promql(self) -> dict[HealthState, str]:
        """Returns the PromQL condition for `warn`, for `fail`, or both, by state. It is empty if only txstore can run
        the check.
        """
        return {}

    def evaluate(self, facts: Any, previous: SubjectStates) -> list[CheckSample]:
        """Returns one sample per subject. `previous` has the states that the earlier runs have recorded."""
        raise NotImplementedError


def uniform_samples(previous: SubjectStates, state: HealthState, error: str) -> list[CheckSample]:
    """Returns a sample with this state and message for each known subject, or for the cluster if there are none.

    It serves a run that got no facts. Each sample repeats its subject's previous value, which the next run may compare.
    """
    values = {subject: subject_state.value for subject, subject_state in previous.items()} or {CLUSTER: None}
    return [CheckSample(subject, state, error, value) for subject, value in values.items()]


def is_slow(status: Status, node: dict[str, Any]) -> bool:
    """Returns whether a node has missed the status, although other messages still arrive from it."""
    return not node["up"] and bool(status["clock_ms"] - node["since_ms"] < SILENT_MS)


def missing_node_sample(node: dict[str, Any]) -> CheckSample:
    """Returns the UNKNOWN sample of a node whose facts are missing. `node` is an element of the status's `nodes`."""
    error = f"{node['name']} {node['error']}" if not node["up"] else f"{node['name']} did not say"
    return CheckSample(node["name"], HealthState.UNKNOWN, error)


def removed_node_samples(status: Status, previous: SubjectStates) -> list[CheckSample]:
    """Returns an `ok` sample for each removed node that still has another state.

    So the end of its alert names the removal. Once the node is `ok`, it gets no sample, which drops it from the check.
    """
    message = "{} was removed from the cluster"
    removed = map(node_name, status["gone"])
    return [
        CheckSample(name, HealthState.OK, message.format(name))
        for name in removed
        if name in previous and previous[name].state != HealthState.OK
    ]
