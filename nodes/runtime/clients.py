"""Checks each message from a client, passes it to the gateway or the survey, and sends the answer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nodes.core.membership import NodeFacts
from nodes.core.oracle import at_ms
from nodes.core.roster import ADD, Order
from nodes.gateway.attempts import HOME
from nodes.gateway.gateway import Gateway
from nodes.gateway.ownership import EVERYBODY, PROGRAM, may_not_cancel
from nodes.gateway.questions import deadline_after
from nodes.network.connection import Connection
from nodes.reports import listing, notes
from nodes.reports.survey import Survey, not_founded
from nodes.runtime.load import Load
from nodes.runtime.messages import answers
from txstore.errors import BadRequest, ErrorInfo, Forbidden, StoreError, Unavailable, fault
from txstore.protocol import ids
from txstore.protocol.credentials import CLIENT, OPERATOR, Secrets
from txstore.protocol.messages import (
    COMMIT,
    AskChanges,
    AskCommits,
    AskDefinitions,
    AskFate,
    AskMetrics,
    AskShards,
    AskStatus,
    AskTables,
    AskTrace,
    AskTransactions,
    Begin,
    Call,
    Cancel,
    ChangeNodes,
    ChangesAre,
    CommitsAre,
    DefinitionsAre,
    Done,
    Failed,
    FateIs,
    KeepNotes,
    LeadershipIs,
    MetricsAre,
    Named,
    NodesAre,
    NotesKept,
    Opened,
    Ran,
    SearchTransactions,
    ShardsAre,
    StatusIs,
    TablesAre,
    ToClient,
    TraceIs,
    TransactionsAre,
    TransferLeader,
    Within,
    WorkloadIs,
    WorkloadQuestion,
)
from txstore.protocol.priority import Ages
from txstore.protocol.requests import Reply, Statement, are_values

_RUNNING = (Call, Begin, Within)  # these run statements; every other message is a question
_ORDERS = (TransferLeader, ChangeNodes)  # only operators may send these


Stop = Callable[[], None]


class Clients:
    """`gateway()` is None until the cluster is founded. The survey answers questions that concern all nodes."""

    def __init__(
        self,
        secrets: Callable[[], Secrets],
        gateway: Callable[[], Gateway | None],
        survey: Survey,
        load: Load | None = None,
    ) -> None:
        self._gateway = gateway
        self._survey = survey
        self._load = load or Load()
        self._secrets = secrets
        self._working: dict[Connection, dict[int, Stop]] = {}  # by the number of the call

    def receive(self, connection: Connection, message: Any) -> None:
        """Handles one message. An unexpected exception in a question becomes an error reply, because a client that
        retried it would otherwise crash every node. That is safe: a question changes no state machine here, and any
        work that it queues runs in a later turn, where an exception does end the node.

        Messages that run statements get no such guard, because an attempt or session must not be left half changed. The
        gateway itself reports errors that a request, its SQL or its values cause before that point.
        """
        if not 0 <= message.user <= ids.MAX_USER:
            words = f"a user is a number from 0 to {ids.MAX_USER}, not {message.user}; nothing happened"
            _send(connection, Failed(message.number, BadRequest(words).info))
            return
        if connection.role == OPERATOR:
            if isinstance(message, Within | AskFate | Cancel) and message.user == PROGRAM:
                message.user = EVERYBODY
        elif isinstance(message, _ORDERS):
            words = "only operators may ask for this: it needs their credential, not that of clients; nothing happened"
            _send(connection, Failed(message.number, Forbidden(words).info))
            return
        if isinstance(message, _RUNNING):
            self._on_work(connection, message)
            return
        try:
            self._on_question(connection, message)
        except Exception as error:
            _send(connection, Failed(message.number, fault(error).info))

    def on_lost(self, connection: Connection) -> None:
        """Cancels the work of a client that has disconnected."""
        for stop in list(self._working.pop(connection, {}).values()):
            stop()

    def _on_work(self, connection: Connection, message: Call | Begin | Within) -> None:
        gateway = self._gateway()
        if gateway is None:
            _send(connection, Failed(message.number, not_founded().info))
        elif isinstance(message, Call):
            self._on_call(gateway, connection, message)
        elif isinstance(message, Begin):
            self._on_begin(gateway, connection, message)
        else:
            self._on_within(gateway, connection, message)

    def _on_question(self, connection: Connection, message: Any) -> None:
        if isinstance(message, AskStatus):
            self._survey.status(message.wide, self._sender(connection, message.number, StatusIs))
            return
        if isinstance(message, AskMetrics):
            self._survey.metrics(self._sender(connection, message.number, MetricsAre))
            return
        if isinstance(message, AskTransactions | AskTrace):
            self._on_survey(connection, message)
            return
        gateway = self._gateway()
        if gateway is None:
            _send(connection, Failed(message.number, not_founded().info))
        elif isinstance(message, AskTables | AskDefinitions):
            self._on_ask_schema(gateway, connection, message)
        elif isinstance(message, AskChanges):
            self._on_ask_changes(gateway, connection, message)
        elif isinstance(message, AskShards):
            _send(connection, ShardsAre(message.number, listing.shards(gateway.surroundings)))
        elif isinstance(message, TransferLeader):
            then = self._sender(connection, message.number, LeadershipIs)
            gateway.inquiries.transfer_leader(message.group, message.to, message.timeout_ms, then)
        elif isinstance(message, ChangeNodes):
            self._on_change_nodes(gateway, connection, message)
        elif isinstance(message, AskCommits):
            self._survey.list_commits(message, self._sender(connection, message.number, CommitsAre))
        elif isinstance(message, Cancel) and (refusal := may_not_cancel(message.id, message.user)) is not None:
            _send(connection, Failed(message.number, refusal.info))
        elif isinstance(message, WorkloadQuestion):
            self._survey.workload(message, self._sender(connection, message.number, WorkloadIs))
        elif isinstance(message, KeepNotes):
            _on_notes(gateway, connection, message)
        else:
            then = self._sender(connection, message.number, FateIs)
            gateway.inquiries.ask_fate(message.id, message.fence, message.timeout_ms, then, message.since, message.user)

    def _on_survey(self, connection: Connection, message: AskTransactions | AskTrace) -> None:
        if isinstance(message, SearchTransactions):
            self._survey.search(message, self._sender(connection, message.number, TransactionsAre))
        elif isinstance(message, AskTransactions):
            then = self._sender(connection, message.number, TransactionsAre)
            self._survey.transactions(message.filter, message.limit, message.after, then)
        else:
            self._survey.trace(message.id, self._sender(connection, message.number, TraceIs))

    def _on_begin(self, gateway: Gateway, connection: Connection, message: Begin) -> None:
        horizon = gateway.attempts.heard - at_ms(gateway.surroundings.constants.txn_age_max_ms)
        age = self._age(connection, message, horizon)
        if age is not None:
            gateway.sessions.begin(message.user, age, self._sender(connection, message.number, Opened))

    def _on_within(self, gateway: Gateway, connection: Connection, message: Within) -> None:
        if _has_values(connection, message.number, message.statements):
            then = self._sender(connection, message.number, self._done if message.verb == COMMIT else Ran)
            working = self._working.setdefault(connection, {})
            if not message.seq:  # a client that numbers its calls may reconnect and ask for the answer
                working[message.number] = lambda: gateway.sessions.abandon(message)
            gateway.sessions.within(message, then)

    def _on_call(self, gateway: Gateway, connection: Connection, message: Call) -> None:
        age = self._age(connection, message)
        if age is None or not _has_values(connection, message.number, message.request.statements):
            return

        def named(txn: str) -> None:
            if not connection.is_open:
                raise Unavailable("the client has gone, so nothing was begun")
            _send(connection, Named(message.number, txn))

        then = self._sender(connection, message.number, self._done)
        working = self._working.setdefault(connection, {})
        working[message.number] = lambda: None
        stop = gateway.submit(message.request, message.user, message.named, age, named, then)
        if message.number in working:  # it is not over yet
            working[message.number] = stop

    def _on_ask_changes(self, gateway: Gateway, connection: Connection, message: AskChanges) -> None:
        working = self._working.setdefault(connection, {})
        working[message.number] = lambda: None
        stop = gateway.feeds.ask(message, self._sender(connection, message.number, ChangesAre))
        if message.number in working:
            working[message.number] = stop

    def _done(self, number: int, reply: Reply) -> Done:
        """Recommends the home's leader as gateway unless it is busy. It gets timestamps and decisions locally."""
        gateway = self._gateway()
        leader = gateway.surroundings.leader_of(HOME) if gateway is not None else 0
        is_busy = gateway is not None and leader == gateway.surroundings.node and self._load.is_high()
        return Done(number, reply, 0 if is_busy else leader)

    def _on_change_nodes(self, gateway: Gateway, connection: Connection, message: ChangeNodes) -> None:
        """Passes an order to the gateway. The joining node may have contacted another node, so all are asked."""

        def order(facts: NodeFacts | None) -> None:
            ordered = Order(message.action, message.node, message.successor, message.fewer, facts)
            then = self._sender(connection, message.number, NodesAre)
            gateway.inquiries.change_nodes(ordered, message.timeout_ms, then)

        if message.action == ADD:
            self._survey.newcomer(message.node, order)
        else:
            order(None)

    def _on_ask_schema(self, gateway: Gateway, connection: Connection, message: AskTables | AskDefinitions) -> None:
        def then(error: StoreError | None) -> None:
            if error is not None:
                _send(connection, Failed(message.number, error.info))
            elif isinstance(message, AskTables):
                _send(connection, TablesAre(message.number, listing.tables(gateway.catalog, message)))
            else:
                _send(connection, DefinitionsAre(message.number, listing.definitions(gateway.catalog, message.after)))

        gateway.inquiries.refresh_catalog(deadline_after(gateway.surroundings.now, message.timeout_ms), then)

    def _age(self, connection: Connection, message: Call | Begin, horizon: int = 0) -> bytes | None:
        """Returns the message's age, or b"" if it has none. If the age is invalid, sends an error and returns None. An
        age must not precede the timestamp `horizon`. A Call needs none: its age lasts for only one request."""
        if not message.age:
            return b""
        try:
            age = self._ages().from_text(message.age)
        except ValueError:
            words = "the age did not come from an error: send it unchanged, or leave it out"
        else:
            if message.user not in (PROGRAM, ids.owner_of(age)):
                words = "the age belongs to another user: leave it out"
            elif ids.time_of(age) < horizon:
                words = "the age is older than a transaction may become: leave it out"
            else:
                return age
        _send(connection, Failed(message.number, BadRequest(f"{words}; nothing happened", sqlstate="22023").info))
        return None

    def _sender(
        self, connection: Connection, number: int, answer: Callable[[int, Any], ToClient]
    ) -> Callable[[Any], None]:
        """Returns the callback that answers call `number`: with Failed for an error, and otherwise with `answer`."""

        def then(end: Any) -> None:
            self._working.get(connection, {}).pop(number, None)
            is_error = isinstance(end, StoreError)
            _send(connection, Failed(number, self._sealed(end.info)) if is_error else answer(number, end))

        return then

    def _ages(self) -> Ages:
        secrets = self._secrets()
        return Ages(secrets[OPERATOR] + b"\n" + secrets[CLIENT])

    def _sealed(self, info: ErrorInfo) -> ErrorInfo:
        """Seals the age in an error, so that the client can send it back but cannot forge one."""
        if "age" not in info.detail:
            return info
        sealed = self._ages().to_text(bytes.fromhex(info.detail["age"]))
        return replace(info, detail={**info.detail, "age": sealed})


def _on_notes(gateway: Gateway, connection: Connection, message: KeepNotes) -> None:
    around = gateway.surroundings
    try:
        around.trace.keep(notes.steps_of(message.notes, around.cluster_id, message.user))
    except StoreError as error:
        _send(connection, Failed(message.number, error.info))
    else:
        _send(connection, NotesKept(message.number))


def _has_values(connection: Connection, number: int, statements: list[Statement]) -> bool:
    """Sends an error and returns False if a parameter is not a plain value. Nested lists could crash the node that
    encodes them again. Measured: 0.35 µs per statement with parameters, half the cost of decoding it."""
    for place, statement in enumerate(statements):
        params = statement.params
        if params and not are_values(params.values() if isinstance(params, dict) else params):
            words = "a parameter is of a type that no column has; nothing happened"
            _send(connection, Failed(number, BadRequest(words, sqlstate="22P02", statement=place).info))
            return False
    return True


def _send(connection: Connection, message: Any) -> None:
    connection.send(answers.encode(message))
