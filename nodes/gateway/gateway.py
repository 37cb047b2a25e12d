"""The gateway admits the requests of clients, and hands each message to the part that waits for it.

Every node has one. The node passes it requests (`submit`), messages (`receive`) and the time (`tick`). one_shot.py runs
a *one-shot* request, which is a whole transaction in one message. interactive.py holds the transactions that a client
keeps open over several calls (docs/architecture/overview.md#the-life-of-a-write).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from nodes.core.host import GATEWAY
from nodes.core.txn.gateway.attempt import CLIENT_DISCONNECTED
from nodes.core.txn.messages import (
    Deadlock,
    InDoubt,
    InDoubtResponse,
    Refused,
    SchemaChangeHeartbeat,
    SkipQueue,
    StepResponse,
    WaitGraphRequest,
)
from nodes.core.txn.pacing import ScanPacer
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.copy_requests import copy_out
from nodes.gateway.deadlocks import DeadlockHandler
from nodes.gateway.dispatch.attempts import HANDLERS, AttemptRegistry
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.dispatch.retries import send_fence
from nodes.gateway.dispatch.rpc import RESPONSES, RpcClient
from nodes.gateway.execution.ddl.conversion import CatalogConverter
from nodes.gateway.execution.ddl.online import StagedEntrySweeper
from nodes.gateway.execution.known_statements import KnownStatements
from nodes.gateway.execution.sequences import SequenceAllocator
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.spool import Spool
from nodes.gateway.execution.statements import StatementProcessor
from nodes.gateway.execution.table_cache import TableCache
from nodes.gateway.execution.table_statistics import StatisticsCache
from nodes.gateway.feeds import FeedServer
from nodes.gateway.heartbeats import HeartbeatSender
from nodes.gateway.host import GatewayHost
from nodes.gateway.interactive import InteractiveTxns
from nodes.gateway.one_shot import OneShotRequest
from nodes.gateway.remote_requests import answer, one_shot_of
from nodes.gateway.snapshots import SnapshotRegistry
from nodes.gateway.tasks import Canceller, Deadlines, Task
from nodes.gateway.temporary import TemporarySweeper
from nodes.messages import (
    AnalyzedRequest,
    ForwardRequest,
    ForwardResponse,
    GatewayStatusRequest,
    GatewayStatusResponse,
    LockWaited,
    SpoolRequest,
)
from nodes.recorders.activity import RequestKind, outcome_of
from nodes.sql.interruptions import SelectWrites, stopped_statement
from txstore.errors import (
    BadRequest,
    StoreError,
    TooLarge,
    TransactionAborted,
    Unavailable,
    internal_error,
)
from txstore.protocol import ids
from txstore.protocol.requests import MAX_TIMEOUT_MS, Reply, Request, Statement, TxnState
from txstore.protocol.workload import SYSTEM_PREFIX

MAX_STATEMENTS = 1_000  # in one request
MAX_TEXT = 1_000_000  # the characters in a request of several statements; equal texts count once
# These limit the one-shot requests that come as messages, which clients repeat until their deadlines. An SQL session or
# an open transaction makes one call at a time, and is never refused.
MAX_IN_FLIGHT = 4_096
MAX_IN_FLIGHT_PER_USER = 3_072  # user 0, a program that holds the cluster secret, has no limit of its own
MAX_LARGE_WRITES = 256


class Gateway(Services):
    """Creates and connects all parts of a node's gateway, and tracks its running one-shot requests.

    `host` is the node, and `catalog` is the node's view of the tables.
    """

    def __init__(self, host: GatewayHost, catalog: Catalog) -> None:
        self.host = host
        self.catalog = catalog
        # These are the requests whose clients still wait, each with the callback for its answer.
        self.requests: dict[OneShotRequest, Callable[[Reply | StoreError], None]] = {}
        self.deadlines = Deadlines(host)
        self._in_flight: Counter[int] = Counter()  # the number of remote clients' `requests`, by user
        self._request_count = 0
        self.attempts = attempts = AttemptRegistry(host, catalog, self.deadlines)
        self.reads = ReadRouter(host, self._next_request_id, lambda: attempts.newest_ts, attempts.observe)
        self.rpc = RpcClient(host, catalog, self._next_request_id, self.reads)
        self.statements = StatementProcessor(host, catalog, self.rpc, self.reads, attempts, self.deadlines)
        self.statistics = self.statements.statistics
        self.sequences = SequenceAllocator(host, attempts, self.deadlines, self.rpc)
        self.snapshots = SnapshotRegistry(host, catalog)
        self.execution_profiles = {}
        self.large_writes = deque(maxlen=MAX_LARGE_WRITES)
        self.spool = Spool(host, self.rpc, self.statements)
        self.table_cache = TableCache(host, catalog, self.reads, self.statements, self.snapshots)
        self.table_statistics = StatisticsCache(host, catalog, self.reads, self.rpc, self.statements)
        self.statements.table_statistics = self.table_statistics
        self.interactive = InteractiveTxns(self)
        self.known_statements = KnownStatements(self)
        self.feeds = FeedServer(self)
        self._deadlocks = DeadlockHandler(self, self.interactive, self.requests)
        self._sweeper = StagedEntrySweeper(self)
        self._temp_sweeper = TemporarySweeper(self)
        self._converter = CatalogConverter(self)
        self._pacer = ScanPacer()
        self._heartbeats = HeartbeatSender(self)
        self.handlers: dict[type, Callable[[int, Any], None]] = {
            **dict.fromkeys(HANDLERS, attempts.receive),
            **dict.fromkeys(RESPONSES, self.rpc.receive),
            **self.reads.handlers,
            Refused: self._on_refused,
            StepResponse: self._on_step_response,
            ForwardRequest: lambda sender, message: self.interactive.forwarder.on_request(message),
            ForwardResponse: lambda sender, message: self.interactive.forwarder.on_response(message),
            LockWaited: self._on_lock_waited,
            SpoolRequest: self.spool.on_request,
            AnalyzedRequest: self.table_statistics.on_analyzed,
            SchemaChangeHeartbeat: lambda sender, message: self._sweeper.on_heartbeat(message.job_ids),
            Deadlock: self._deadlocks.on_deadlock,
            SkipQueue: self._deadlocks.on_skip_queue,
            WaitGraphRequest: lambda sender, message: self._deadlocks.report(message.round),
            InDoubt: self._on_in_doubt,
            GatewayStatusRequest: self._on_status_request,
        }

    # -- requests of clients

    def submit(
        self,
        request: Request,
        user: int,
        single_attempt: bool,
        priority: bytes,
        on_started: Callable[[str], None],
        on_end: Callable[[Reply | StoreError], None],
    ) -> Canceller:
        """Runs a one-shot request and calls `on_end` once. Returns the function to call if the client goes away.

        `priority` is that of the client's earlier try, or b"". With `single_attempt`, the client does the retrying, and
        `on_started` gets the attempt's id before anything is sent to the shards.
        """
        if len(request.statements) == 1 and request.statements[0].is_copy and request.read_only:
            task = Task(copy_out(self, request, user), on_end)
            return partial(task.cancel, TransactionAborted(CLIENT_DISCONNECTED, sqlstate="57014"))
        try:
            one_shot = one_shot_of(self, request, user)
        except Exception as error:
            # The request is malformed. Its idempotency key need not be looked up, because an earlier copy of the
            # request would have failed here, too.
            on_end(error if isinstance(error, StoreError) else internal_error(error))
            return lambda: None
        one_shot.priority = priority
        one_shot.on_started = on_started if single_attempt else None
        self.start(one_shot, answer(self, one_shot), on_end)
        return partial(self.abandon, one_shot)

    def start(
        self,
        one_shot: OneShotRequest,
        running: Coroutine[Any, Any, Reply],
        on_end: Callable[[Reply | StoreError], None],
    ) -> None:
        """Starts the coroutine that runs a request, and calls `on_end` once, unless the request is abandoned."""
        self._in_flight[one_shot.user] += not one_shot.is_local
        self.requests[one_shot] = on_end
        one_shot.task = Task(running, partial(self._respond, one_shot))

    def admit(self, statements: list[Statement], timeout_ms: int, user: int | None = None) -> None:
        """Raises a StoreError if a call is malformed or too large.

        With a `user`, it is a remote client's request that has been started, and so is already counted. That is also
        refused if the user or the node is at its limit.
        """
        if not statements:
            raise BadRequest("a request needs at least one statement", sqlstate="42601")
        if len(statements) > MAX_STATEMENTS:
            raise TooLarge(f"{len(statements)} statements; at most {MAX_STATEMENTS} are allowed: split it")
        if len(statements) > 1 and sum(map(len, {statement.sql for statement in statements})) > MAX_TEXT:
            message = f"the statements' texts are over {MAX_TEXT} characters; equal ones, with parameters, count once"
            raise TooLarge(message)
        if not 1 <= timeout_ms <= MAX_TIMEOUT_MS:
            raise BadRequest(f"timeout_ms must lie between 1 and {MAX_TIMEOUT_MS}")
        # An operator must still reach the system tables, to revoke the credential that causes the load.
        if user is None or (user == 0 and SYSTEM_PREFIX in statements[0].sql):
            return
        if self._in_flight.total() > MAX_IN_FLIGHT or (user and self._in_flight[user] > MAX_IN_FLIGHT_PER_USER):
            raise Unavailable(f"n{self.host.node} has too many requests under way; nothing happened")

    def backlog_of(self, user: int) -> int:
        """Returns how many reads and workers' tasks the user has under way, apart from reads that wait for a lock."""
        return self.reads.count_working(user) + self.host.count_tasks(user)

    def _respond(self, one_shot: OneShotRequest, result: Reply | StoreError) -> None:
        """Counts a finished request, and answers its client if that still waits."""
        seconds = (self.host.env.clock_us() - one_shot.begun_us) / 1e6
        outcome = outcome_of(result.info) if isinstance(result, StoreError) else result.state
        # A request is not counted if its session will send it again: as a write, or with what it has stopped for.
        is_restarted = isinstance(result, SelectWrites) and not one_shot.snapshot.read_only
        if isinstance(result, Reply) or not (is_restarted or stopped_statement(result.info)):
            kind = one_shot.kind
            states = one_shot.states
            if kind != RequestKind.READ or not one_shot.is_on_system_table():
                self.host.counts.finished(kind, outcome, seconds, one_shot.is_bulk())
            self.statistics.record_run(
                states, one_shot.user, one_shot.id, seconds, isinstance(result, StoreError), one_shot.loops
            )
            if states and not one_shot.statements[0].session:
                error = result if isinstance(result, StoreError) else None
                self.statistics.record_end(states[0].bound, one_shot.user, error)
        if (on_end := self.requests.pop(one_shot, None)) is not None:
            self._in_flight[one_shot.user] -= not one_shot.is_local
            on_end(result)

    def abandon(self, one_shot: OneShotRequest, error: StoreError | None = None) -> None:
        """Stops a request whose answer nobody wants any more: because of an `error`, or else as its client has gone."""
        if self.requests.pop(one_shot, None) is not None:
            self._in_flight[one_shot.user] -= not one_shot.is_local
            one_shot.cancel(error or TransactionAborted(CLIENT_DISCONNECTED, sqlstate="57014"), is_awaited=False)

    def interrupt(self, one_shot: OneShotRequest, error: StoreError) -> None:
        """Stops a request whose client still waits. Its answer is `error` only if it certainly did not happen.

        An attempt may commit at any moment, so it is fenced, and its commit group decides whether that came in time.
        """
        if (on_end := self.requests.get(one_shot)) is None:
            return
        if not one_shot.id and one_shot.key is None:  # there is no attempt that could commit
            self.abandon(one_shot, error)
            on_end(error)
            return
        one_shot.cancel(error, is_awaited=True)
        if one_shot.id and one_shot in self.requests:
            send_fence(self.rpc, one_shot.id, one_shot.user)

    def _next_request_id(self) -> int:
        """Returns an id for a request or a read. It is unique across restarts of this node."""
        self._request_count += 1
        return self.host.boot << 40 | self._request_count

    # -- messages and time

    def receive(self, sender: int, message: Any) -> None:
        """Passes a message from the node `sender` to its handler. Ignores a message of any other type."""
        handler = self.handlers.get(type(message))
        if handler is not None:
            handler(sender, message)

    def tick(self) -> None:
        """Lets every part resend its messages and check its deadlines. The node calls it once per tick."""
        attempts = self.attempts
        if self._pacer.is_due(len(attempts.running) + len(attempts.sessions) + len(self.interactive.open)):
            attempts.tick()
            self.interactive.tick()
            self._deadlocks.report()
        self.reads.tick()
        self.rpc.tick()
        self.deadlines.tick()
        self._sweeper.tick()
        self._temp_sweeper.tick()
        self._converter.tick()
        self.spool.tick()
        self.table_cache.tick()
        self.table_statistics.tick()
        self._heartbeats.tick(self.requests, self.interactive.open)
        self.statistics.tick(self.host.now)

    def _on_refused(self, sender: int, message: Refused) -> None:
        self.attempts.receive(sender, message)
        if (session := self.interactive.session_of(message.txn)) is not None:
            session.on_refused(sender, message)

    def _on_step_response(self, sender: int, message: StepResponse) -> None:
        if (session := self.interactive.session_of(message.txn)) is not None:
            session.on_step_response(sender, message)

    def _on_lock_waited(self, sender: int, message: LockWaited) -> None:
        self.statistics.record_wait(message)
        self.host.trace.add_lock_wait(message.txn, message.waited_ms)

    def _on_in_doubt(self, sender: int, message: InDoubt) -> None:
        """Answers a prepared shard that has not heard the outcome.

        If the transaction is still here, it answers itself. Otherwise the shard is told that this gateway does not have
        it.
        """
        if message.txn in self.attempts.running:
            self.attempts.running[message.txn].on_in_doubt(message)
        elif (session := self.interactive.session_of(message.txn)) is not None:
            session.on_in_doubt(message)
        else:
            self.host.send(message.node, message.shard, InDoubtResponse(message.txn, message.shard, False))

    def _on_status_request(self, sender: int, message: GatewayStatusRequest) -> None:
        """Tells another node what this gateway knows of one of its transactions, after fencing it if that is asked."""
        if message.fenced:
            self.interactive.on_fenced(message.txn)
        gateway_status = self._state_of(message.txn)
        gateway_status.request_id = message.request_id
        self.host.send(message.node, GATEWAY, gateway_status)

    def _state_of(self, txn: bytes) -> GatewayStatusResponse:
        """Returns the state of a transaction whose id this gateway has generated. The caller sets the request id."""
        local_node = ids.node_name(self.host.node)
        if (gateway_status := self.interactive.state_of(txn)) is not None:
            return gateway_status
        if txn in self.attempts.running or txn in self.attempts.sessions:
            return GatewayStatusResponse(0, TxnState.ACTIVE, f"it is under way at {local_node}")
        if txn in self.attempts.outcomes:
            return GatewayStatusResponse(0, *self.attempts.outcomes[txn])
        reason = f"no decision is known, and {local_node}, which issued the id, knows nothing more"
        return GatewayStatusResponse(0, TxnState.UNDECIDED, reason)
