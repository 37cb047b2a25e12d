"""Defines the types of the fields that allow only certain values.

Each is a Literal of values that are defined elsewhere, so validation and the OpenAPI document follow their definition.
mypy cannot compute a Literal, so it sees the type of the values instead.
"""

from typing import TYPE_CHECKING, Literal

from monitoring.checks import rules, states
from monitoring.models import FIRING, PENDING, RESOLVED
from txstore.client.bulk.layout import FORMATS
from txstore.errors import DID_NOT_HAPPEN, HAPPENED, UNKNOWN
from txstore.problems import PROBLEM_TYPES
from txstore.protocol.requests import ABORTED, ACTIVE, COMMITTED, EXPIRED, FILTERS, UNDECIDED
from txstore.server.operations import members

ERROR_STATUSES = tuple(sorted({row.status for row in PROBLEM_TYPES.values()}))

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
    Outcome = Literal[HAPPENED, DID_NOT_HAPPEN, UNKNOWN]
    Active = Literal[ACTIVE]
    Committed = Literal[COMMITTED]
    Aborted = Literal[ABORTED]
    RecentTxnState = Literal[ACTIVE, UNDECIDED, COMMITTED, ABORTED]
    TxnState = Literal[ACTIVE, UNDECIDED, COMMITTED, ABORTED, EXPIRED]
    TxnFilter = Literal[FILTERS]
    FileFormat = Literal[FORMATS]
    NodeState = Literal[members.STATES]
    HealthState = Literal[states.STATES]
    CheckName = Literal[tuple(rules.TITLES)]
    AlertState = Literal[PENDING, FIRING, RESOLVED]
