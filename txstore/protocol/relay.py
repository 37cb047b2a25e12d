"""Defines the messages on a *link*, over which an SQL server relays its clients' bytes to their sessions in a node.

A link is a connection from the SQL server to a node that carries only batches of these *items*
(docs/architecture/servers.md#sql-server). A session is known by its `pid`.

In each direction, the sender pauses once a session has WINDOW_BYTES under way that the other end has not acknowledged.
Each Input and Output acknowledges with `taken`: the number of bytes that its sender has accepted since the session
began.
"""

from __future__ import annotations

from enum import Enum
from typing import Any

import msgspec

from txstore.errors import ErrorInfo
from txstore.protocol.requests import Request
from txstore.protocol.statistics_views import RowSet, TableScope
from txstore.protocol.visibility import Visibility

WINDOW_BYTES = 256 << 10
ACKNOWLEDGE_BYTES = WINDOW_BYTES // 4  # this much is acknowledged even if there is no data to send with it
BATCH_BYTES = 1 << 20  # a batch with more data is sent at once
HEARTBEAT_S = 0.5
RECHECK_INTERVAL_S = 3.0  # a node asks for an account again after this time
ADMIN_COMMAND = "terminating connection due to administrator command"


class Account(msgspec.Struct, array_like=True, frozen=True):
    """Describes one of Django's users, as far as a session needs that.

    `settings` come from ALTER ROLE … SET. `granted` lists the actions that only its privileges in the store allow, and
    not its permissions in Django (monitoring/server/roles/admission.py). Unless the user `may_hold_locks`, the
    gateway's idle timeout ends a SERIALIZABLE transaction of that user, so that its locks cannot stop the writers for
    long.

    If it `is_unconfirmed`, the store could not be asked for the privileges, so the user may have more rights than this.
    """

    id: int
    name: str
    role_name: str
    may_read: bool
    may_write: bool
    settings: tuple[tuple[str, str], ...] = ()
    granted: tuple[str, ...] = ()
    may_hold_locks: bool = False
    is_superuser: bool = False
    is_unconfirmed: bool = False

    @property
    def unconfirmed_message(self) -> str:
        """Returns the error for a missing right, if the account `is_unconfirmed`."""
        return f'the privileges of the user "{self.name}" cannot be looked up: try again when the store serves'


class Item(msgspec.Struct, array_like=True, tag=True):
    """The base of all that a batch can hold. The name of the class is its tag on the wire."""


# -- from the SQL server


class Heartbeat(Item):
    """Says that the SQL server is alive. The answer is NodeState.

    It is the first item on each connection, which thereby takes over the link with the id `link`.
    """

    link: bytes


class Detach(Item):
    """Ends a connection's use for a link, which then moves to a connection with a renewed certificate.

    It is the last item in each direction.
    """


class Endpoints(msgspec.Struct, frozen=True):
    """The two ends of a client's connection, for `inet_server_addr()` and the like. An unknown address is ""."""

    client_address: str = ""
    server_address: str = ""
    server_port: int = 0
    server_start_ms: int = 0  # when the SQL server started, since 1970


class Open(Item):
    """Begins the session of a client that has logged in. The answer is its first Output."""

    pid: int
    account: Account
    database: str
    settings: dict[str, str]
    cancel_key: bytes
    endpoints: Endpoints = Endpoints()


class Input(Item, gc=False):
    """Carries bytes from a client to its session. Without `data`, it only acknowledges output."""

    pid: int
    data: bytes
    taken: int


class Cancel(Item):
    """Cancels the running statement of a session."""

    pid: int


class Terminate(Item):
    """Ends a session with a fatal error, as pg_terminate_backend does."""

    pid: int
    reason: str = ADMIN_COMMAND


class Disconnect(Item):
    """Says that the client of a session has gone."""

    pid: int


class ListSessions(Item):
    """Asks for the states of all sessions on this link. The answer is SessionList."""


class Answer(Item):
    """Answers the Call with the number `call`, with a value or an error."""

    call: int
    value: Any = None
    error: ErrorInfo | None = None


# -- from the node


class NodeState(Item):
    """Tells the SQL server how fit the node is for new sessions.

    A node that `is_ready` can open sessions. If it `has_leader`, it is in touch with a majority. If it `leads_oracle`,
    it hands out the cluster's timestamps.
    """

    is_ready: bool = False
    has_leader: bool = False
    leads_oracle: bool = False


class Refused(Item):
    """Says for the SQL server's log why a session was not opened. Its client gets the error as Output."""

    pid: int
    reason: str


class Phase(Enum):
    """The state of a session after an Output. If the node fails, this decides what the client is told."""

    IDLE = 0  # it has answered all input up to `Output.taken`
    BUSY = 1
    WITHIN_MESSAGE = 2  # the data may end in the middle of a message, so that no error can follow it
    CLOSED = 3  # the session has ended


class Output(Item, gc=False):
    """Carries bytes from a session to its client. Without `data`, it only acknowledges input, or updates the other
    fields.

    `txn` *announces* a commit: apart from what the client has its answers for, the session has committed
    nothing but this transaction, and will commit no other one until the SQL server is known to have a later Output. ""
    allows no commit at all, and None allows any. If the node fails, this tells the SQL server the outcome.
    """

    pid: int
    data: bytes
    taken: int
    phase: Phase
    txn: str | None = None


class AdvisoryLock(msgspec.Struct, array_like=True, frozen=True):
    """An advisory lock that a session holds or awaits. `key` is one number, or two with a comma between them."""

    key: str
    is_shared: bool
    is_granted: bool


class SessionState(msgspec.Struct, array_like=True, frozen=True):
    """A report of a session's activity, for the admin. `Connection` in monitoring/server/pgwire/admin_client.py
    explains the fields.
    """

    state: str
    state_ms: int = 0
    application: str = ""
    statement: str = ""
    transaction: str = ""
    last_statement: str = ""
    transaction_start_ms: int = 0
    statement_start_ms: int = 0
    state_change_ms: int = 0
    advisory_locks: list[AdvisoryLock] = []


class SessionList(Item):
    """Answers ListSessions with the state of each session, by pid."""

    states: dict[int, SessionState]


# -- the questions that a node asks in a Call


class ConfirmOutput(Item):
    """Asks nothing. The answer proves that the SQL server has all earlier items, and still holds the link."""


class CheckAccount(Item):
    """Asks whether a user's rights have changed. The answer's value is the present Account."""

    account: Account


class EditRoles(Item):
    """Runs a statement about roles, which begins at `start` in the client's text. The answer's value is a list of
    notices.
    """

    account: Account
    role: str  # as after SET ROLE
    sql: str
    start: int
    pid: int  # of the session
    address: str  # of its client


class SignalBackend(Item):
    """Cancels the statement of the session `pid`, or ends that session if it `terminates`.

    The sender has the privileges of the `roles`, and may be a superuser. The answer's value says whether any SQL server
    had such a session. If the sender may not signal it, the answer is an error.
    """

    pid: int
    terminates: bool
    roles: list[int]
    is_superuser: bool


class ResetStatements(Item):
    """Serves pg_stat_statements_reset. The fields are as in `StatementsReset`."""

    namespace: str | None
    role_id: int
    query_id: int


class ReadCatalogs(Item):
    """Runs a query of the system catalogs. The answer's value is the Reply of the first node that answers.

    All sessions must read the same node's catalogs, because each node has its own object ids, and tools take these from
    one connection to another.
    """

    user: int
    request: Request


class ReadClusterRows(Item):
    """Asks for the rows of a statistics view. The answer's value is ClusterRows, with the `wanted` set among others.

    It has the details only of the `visible_roles`, or of all if that is None. It has texts only as far as `visibility`
    shows their databases.
    """

    wanted: RowSet
    visible_roles: list[int] | None
    visibility: Visibility


class ReadTableRows(Item):
    """Asks for the sizes or the statistics of the tables in a scope. The answer's value is ClusterRows."""

    wanted: RowSet
    scope: TableScope


Question = (
    ReadClusterRows | ReadTableRows | ReadCatalogs | CheckAccount | EditRoles | SignalBackend | ResetStatements
    | ConfirmOutput
)  # fmt: skip


class Call(Item):
    """Asks the SQL server for what needs Django, or the sessions on other nodes. The Answer repeats the `number`."""

    number: int
    question: Question


class Withdraw(Item):
    """Cancels a call."""

    number: int


ToNode = Heartbeat | Detach | Open | Input | Cancel | Terminate | Disconnect | ListSessions | Answer
FromNode = NodeState | Detach | Refused | Output | SessionList | Call | Withdraw
