"""Defines the types of the fields that allow only certain values.

Each is a Literal of values that are defined elsewhere, so validation and the OpenAPI document follow their definition.
mypy cannot compute a Literal, so it sees the type of the values instead.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import TYPE_CHECKING, Literal

from monitoring import models
from monitoring.checks import rules, states
from monitoring.server.operations import members
from txstore.client.bulk import layout
from txstore.errors import TxnOutcome
from txstore.problems import PROBLEM_TYPES
from txstore.protocol import requests

ERROR_STATUSES = tuple(sorted({row.status for row in PROBLEM_TYPES.values()}))


def _values_of(choices: Iterable[str | int]) -> object:
    """Returns a Literal of the choices. Members of an enum count as their values, because the enum itself would become
    a named schema in the OpenAPI document.
    """
    return Literal[tuple(choice.value if isinstance(choice, StrEnum) else choice for choice in choices)]


if TYPE_CHECKING:
    ErrorStatus = int
    ErrorCode = str
    Outcome = str
    Active = str
    Committed = str
    Aborted = str
    RecentTxnState = str
    TxnState = str
    TxnFilter = str
    TimingKind = str
    FileFormat = str
    NodeState = str
    HealthState = str
    CheckName = str
    AlertState = str
else:
    ErrorStatus = _values_of(ERROR_STATUSES)
    ErrorCode = _values_of(PROBLEM_TYPES)
    Outcome = _values_of(TxnOutcome)
    Active = _values_of([requests.TxnState.ACTIVE])
    Committed = _values_of([requests.TxnState.COMMITTED])
    Aborted = _values_of([requests.TxnState.ABORTED])
    RecentTxnState = _values_of(state for state in requests.TxnState if state != requests.TxnState.EXPIRED)
    TxnState = _values_of(requests.TxnState)
    TxnFilter = _values_of(requests.TxnFilter)
    TimingKind = _values_of(requests.TimingKind)
    FileFormat = _values_of(layout.FileFormat)
    NodeState = _values_of(members.Membership)
    HealthState = _values_of(states.HealthState)
    CheckName = _values_of(rules.TITLES)
    AlertState = _values_of(models.AlertState)
