"""Defines the messages on a *link*, over which an SQL server relays its clients' bytes to their sessions in a node.

A link is a client's connection that carries only batches of these (docs/architecture/15-postgresql-protocol.md).
A session is known by its `pid`. In each direction, it may have WINDOW_BYTES under way that the other end has not
`taken`.
"""

from __future__ import annotations

from enum import Enum
from typing import Any

import msgspec

from txstore.errors import ErrorInfo
from txstore.protocol.requests import Request

WINDOW_BYTES = 256 << 10
ACKNOWLEDGE_BYTES = WINDOW_BYTES // 4
BATCH_BYTES = 1 << 20  # a batch with more data is sent at once
HEARTBEAT_S = 0.5
RECHECK_INTERVAL_S = 5.0  # a node asks for an account again after this time
ADMIN_COMMAND = "terminating connection due to administrator command"


class Account(msgspec.Struct, array_like=True, frozen=True):
    """Describes one of Django's users. `settings` come from ALTER ROLE … SET. `granted` lists what only its privileges
    admit it to."""

    id: int
    name: str
    role_name: str
    may_read: bool
    may_write: bool
    settings: tuple[tuple[str, str], ...] = ()
    granted: tuple[str, ...] = ()
    may_hold_locks: bool = False
    is_superuser: bool = False


class Item(msgspec.Struct, array_like=True, tag=True):
    """Is a part of a batch."""


# -- from the SQL server


class Heartbeat(Item):
    """Is the first item on each connection, which thereby takes over the link with that id. The answer is NodeState."""

    link: bytes


class Detach(Item):
    """Is the last item in each direction before a link moves to a connection with a renewed certificate."""


class Open(Item):
    """Begins the session of a client that has logged in. The answer is Opened, or the Output of a fatal error."""

    pid: int
    account: Account
    database: str
    settings: dict[str, str]
    cancel_key: bytes


class Input(Item, gc=False):
    pid: int
    data: bytes
    taken: int


class Cancel(Item):
    pid: int


class Terminate(Item):
    pid: int


class Disconnect(Item):
    pid: int


class ListSessions(Item):
    pass


class Answer(Item):
    call: int
    value: Any = None
    error: ErrorInfo | None = None


# -- from the node


class NodeState(Item):
    """A node that `is_ready` can open sessions. If it `has_leader`, it is in touch with a majority."""

    is_ready: bool = False
    has_leader: bool = False
    leads_oracle: bool = False


class Opened(Item):
    pid: int
    namespace: str


class Phase(Enum):
    IDLE = 0  # it has answered all that it has taken
    BUSY = 1
    WITHIN_MESSAGE = 2
    CLOSED = 3


class Output(Item, gc=False):
    """`txn` is the id of the transaction that may commit next. Unless it `is_last_attempt`, another id may follow
    without a message from the client."""

    pid: int
    data: bytes
    taken: int
    phase: Phase
    txn: str = ""
    is_last_attempt: bool = False


class SessionState(msgspec.Struct, array_like=True, frozen=True):
    """See `Connection` in txstore/server/pgwire/admin_client.py."""

    state: str
    state_ms: int = 0
    application: str = ""
    statement: str = ""
    transaction: str = ""


class SessionList(Item):
    states: dict[int, SessionState]


class CheckAccount(Item):
    """Its value is the present Account."""

    account: Account


class EditRoles(Item):
    """Runs a statement about roles, which begins at `start` in the client's text. Its value is a list of notices."""

    account: Account
    role: str  # as after SET ROLE
    sql: str
    start: int


class SignalBackend(Item):
    """Its value says whether any SQL server had such a session."""

    pid: int
    terminates: bool
    user: int
    is_administrator: bool


class FindSessions(Item):
    """Its value is the number of sessions in the database with this namespace."""

    namespace: str
    terminates: bool


class ReadCatalogs(Item):
    """Its value is the Reply of the first node that answers. Each node has its own object ids, and tools take these
    from one connection to another."""

    user: int
    request: Request


Question = ReadCatalogs | CheckAccount | EditRoles | SignalBackend | FindSessions


class Call(Item):
    """Asks for what needs Django, or the sessions on other nodes. The Answer has the same `number`."""

    number: int
    question: Question


class Withdraw(Item):
    """Cancels a call."""

    number: int


ToNode = Heartbeat | Detach | Open | Input | Cancel | Terminate | Disconnect | ListSessions | Answer
FromNode = NodeState | Detach | Opened | Output | SessionList | Call | Withdraw
