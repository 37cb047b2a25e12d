"""Defines the types of the fields that allow only certain values.

Each is a Literal of values that are defined elsewhere, so validation and the OpenAPI document follow their definition.
mypy cannot compute a Literal, so it sees the type of the values instead.
"""

from enum import StrEnum
from typing import TYPE_CHECKING, Literal

from monitoring import models
from monitoring.checks import rules, states
from txstore.client.bulk.layout import FORMATS
from txstore.errors import TxnOutcome
from txstore.problems import PROBLEM_TYPES
from txstore.protocol import requests
from txstore.server.operations import members

ERROR_STATUSES = tuple(sorted({row.status for row in PROBLEM_TYPES.values()}))


def _values_of(kind: type[StrEnum]) -> object:
    """Returns a Literal of an enum's values. The enum itself would become a named schema in the OpenAPI document."""
    return Literal[tuple(member.value for member in kind)]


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
    FileFormat = str
    NodeState = str
    HealthState = str
    CheckName = str
    AlertState = str
else:
    ErrorStatus = Literal[ERROR_STATUSES]
    ErrorCode = Literal[tuple(PROBLEM_TYPES)]
    Outcome = Literal[tuple(outcome.value for outcome in TxnOutcome)]
    Active = Literal[requests.TxnState.ACTIVE.value]
    Committed = Literal[requests.TxnState.COMMITTED.value]
    Aborted = Literal[requests.TxnState.ABORTED.value]
    RecentTxnState = Literal[tuple(state.value for state in requests.TxnState if state != requests.TxnState.EXPIRED)]
    TxnState = Literal[tuple(state.value for state in requests.TxnState)]
    TxnFilter = Literal[requests.FILTERS]
    FileFormat = Literal[FORMATS]
    NodeState = _values_of(members.Membership)
    HealthState = _values_of(states.HealthState)
    CheckName = Literal[tuple(rules.TITLES)]
    AlertState = _values_of(models.AlertState)
