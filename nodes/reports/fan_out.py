"""Asks all nodes for their status, metrics, workload or transactions on behalf of a client, and merges the answers.

A fan-out waits up to WAIT_S for each connected node, and reports which nodes were silent. Later fan-outs still ask a
silent node but do not wait for it until it answers again, so that one hanging node does not delay every report.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from msgspec.structs import replace

from nodes import messages
from nodes.core.membership import Members, NodeDescriptor
from nodes.recorders.trace import STEPS_KEPT
from nodes.replicas.driver import Driver
from nodes.reports import commits, in_doubt, status, transactions
from nodes.reports.workload import WorkloadReport, merged
from txstore.errors import NotFound, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import CommitsRequest, TransactionSearchRequest, WorkloadRequest, WorkloadResponse
from txstore.protocol.requests import CommitsPage, Trace, TxnFilter, TxnStatus, TxnSummaryPage
from txstore.protocol.samples import Sample
from txstore.protocol.visibility import EVERYTHING, Visibility
from txstore.protocol.workload import TxnSearch, Workload

PageCallback = Callable[[TxnSummaryPage | StoreError], None]

WAIT_S = 0.75  # below a client's PROBE_INTERVAL_S (txstore/client/exchange.py), after which it doubts this node
# While a group is in transition, a status asks again every ASK_AGAIN_S for up to TRANSITION_S, to avoid a false alarm.
TRANSITION_S = 0.6
ASK_AGAIN_S = 0.15
# Fetching the steps of a slow or aborted attempt makes every node scan its ring buffer. So a node pauses for this many
# ticks times the number of nodes after each fetch (`tick`), which keeps the cluster's total rate the same at any size.
NOTABLE_TICKS = 7
# A node that has missed a deadline gets a status request with this id, which no fan-out has. If it answers, it counts
# as responsive again, so the next fan-out waits for it.
PROBE = 0
STATUS_WAIT_MS = 1_000  # a trace waits this long for its transaction's status
CATALOG_TICKS = 40  # a search waits this long for the catalog to catch up
RESPONSES = (
    messages.NodeStatusResponse,
    messages.NodeTransactionsResponse,
    messages.NodeTraceResponse,
    messages.NodeInDoubtResponse,
    messages.NodeCommitsResponse,
    messages.NodeMetricsResponse,
    WorkloadResponse,
)

Responses = dict[int, Any]  # the response messages by node, including this one's


class FanOutHost(Protocol):
    """Defines what the fan-out needs from its node."""

    node_id: int
    addresses: dict[int, tuple[str, int]]

    def members(self) -> dict[str, Members]: ...

    def send_to_node(self, peer: int, message: Any) -> None:
        """Sends a message, or drops it if the peer is not connected."""

    def is_connected(self, peer: int) -> bool: ...

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None: ...

    def clock_ms(self) -> int: ...

    def local_metrics(self) -> list[Sample]: ...

    def local_status(self, wide: bool) -> dict[str, Any]: ...


class FanOut:
    """Sends a client's request for a report to all nodes, and answers such requests from other nodes.

    Each result goes to a callback. `driver()` is None until the cluster is bootstrapped. `time()` returns monotonic
    seconds.
    """

    def __init__(self, host: FanOutHost, driver: Callable[[], Driver | None], time: Callable[[], float]) -> None:
        self._host = host
        self._time = time
        self._driver = driver
        # The running fan-outs by request id: (responses so far, callback, wall time of the send in ms, asked peers).
        self._pending: dict[int, tuple[Responses, Callable[[Responses], None], int, list[int]]] = {}
        self._workload = WorkloadReport()
        self._request_count = 0
        self._ticks_until_fetch = 0
        self._began_at = self._time()
        self._connected_at: dict[int, float] = {}
        self._last_contact: dict[int, float] = {}
        self._unresponsive: set[int] = set()  # connected nodes that missed a deadline; they may only be slow

    # -- requests of clients

    def status(self, wide: bool, callback: Callable[[dict[str, Any] | StoreError], None]) -> None:
        """Reports this node's status, or with `wide` the merged status of all nodes."""
        if wide and self._driver() is None and self._host.node_id not in self._host.addresses:
            callback(Unavailable("this node asks to be let in, and knows nothing of the cluster yet"))
        elif wide:
            self._wide_status(self._time() + TRANSITION_S, callback)
        else:
            callback(self._host.local_status(False))

    def _wide_status(self, deadline: float, callback: Callable[[dict[str, Any]], None]) -> None:
        local = self._host.local_status(True)

        def on_gathered(responses: Responses) -> None:
            statuses = {node: response.status for node, response in responses.items()}
            since_ms = self._since(statuses)
            wide = local | status.merged(statuses, self._host.addresses, since_ms, self._host.members())
            if self._time() < deadline and status.is_in_transition(wide):
                self._host.call_later(ASK_AGAIN_S, lambda: self._wide_status(deadline, callback))
            else:
                callback(wide)

        self._broadcast(messages.NodeStatusRequest, messages.NodeStatusResponse(0, local), on_gathered)

    def metrics(self, callback: Callable[[list[Sample]], None]) -> None:
        """Collects the samples of all nodes that answer."""

        def merge(responses: Responses) -> None:
            callback([sample for node in sorted(responses) for sample in responses[node].samples])

        self._broadcast(messages.NodeMetricsRequest, messages.NodeMetricsResponse(0, self._host.local_metrics()), merge)

    def workload(self, query: WorkloadRequest, callback: Callable[[Workload], None]) -> None:
        """Passes the request on to all nodes, and merges their answers."""

        def merge(responses: Responses) -> None:
            unreachable = [node for node in self._nodes() if node not in responses]
            callback(merged([responses[node].workload for node in sorted(responses)], unreachable))

        self._broadcast(lambda request_id: replace(query, request_id=request_id), self._local_workload(query), merge)

    def _local_workload(self, query: WorkloadRequest) -> WorkloadResponse:
        driver = self._driver()
        return WorkloadResponse(
            query.request_id, Workload() if driver is None else self._workload.respond(driver, query)
        )

    def joining_node(self, node: int, callback: Callable[[NodeDescriptor | None], None]) -> None:
        """Finds the descriptor of a joining node, whichever node it has contacted."""
        local = messages.NodeStatusResponse(0, self._host.local_status(True))
        self._broadcast(
            messages.NodeStatusRequest,
            local,
            lambda responses: callback(status.joining_node((response.status for response in responses.values()), node)),
        )

    def search(
        self, request: TransactionSearchRequest, callback: PageCallback, visibility: Visibility = EVERYTHING
    ) -> None:
        """Reports a page of matches. An unknown table may be new, so this node first updates its catalog."""

        def run_search(error: StoreError | None) -> None:
            if error is None:
                self.transactions(request.filter, request.limit, request.after, callback, request.search, visibility)
            else:
                callback(error)

        driver = self._driver()
        table = request.search.table
        if driver is not None and table and driver.catalog.table(table) is None:
            driver.gateway.rpc.refresh_catalog(driver.now + CATALOG_TICKS, run_search)
        else:
            run_search(None)

    def transactions(
        self,
        category: str,
        limit: int,
        after: str,
        callback: PageCallback,
        search: TxnSearch | None = None,
        visibility: Visibility = EVERYTHING,
    ) -> None:
        """Reports a page merged from all nodes, or BadRequest for an invalid filter, limit or cursor."""
        driver = self._driver()
        try:
            transactions.check(category, limit, after)
            if driver is None:
                raise not_bootstrapped()
            if search is not None:
                transactions.matcher(driver, category, search)
        except StoreError as error:
            callback(error)
            return

        def on_gathered(page: TxnSummaryPage) -> None:
            if category == TxnFilter.IN_DOUBT and page.transactions:
                self._complete(driver, page, callback)
            else:
                callback(page)

        self._broadcast(
            lambda request_id: messages.NodeTransactionsRequest(request_id, category, limit, after, search, visibility),
            _transactions(driver, messages.NodeTransactionsRequest(0, category, limit, after, search, visibility)),
            lambda responses: on_gathered(transactions.merged(responses, self._nodes(), category, limit, after)),
        )

    def _complete(self, driver: Driver, page: TxnSummaryPage, callback: PageCallback) -> None:
        """Adds what gateways and commit groups know about the transactions in doubt."""
        txns = [ids.from_text(summary.id) for summary in page.transactions]

        def on_gathered(responses: Responses) -> None:
            in_doubt.complete(page.transactions, responses)
            page.unreachable = sorted({*page.unreachable, *(node for node in self._nodes() if node not in responses)})
            callback(page)

        local = _in_doubt(driver, messages.NodeInDoubtRequest(0, txns))
        self._broadcast(lambda request_id: messages.NodeInDoubtRequest(request_id, txns), local, on_gathered)

    def trace(self, text: str, callback: Callable[[Trace | StoreError], None]) -> None:
        """Reports the steps from all nodes and the status, or NotFound for an id that is not from this cluster."""
        driver = self._driver()
        if driver is None:
            callback(not_bootstrapped())
            return
        try:
            txn = ids.from_text(text)
        except ValueError as error:  # an idempotency key also ends here, because only a transaction has steps
            callback(NotFound(f"no such transaction: {error}"))
            return

        def on_status(txn_status: TxnStatus | StoreError) -> None:
            if isinstance(txn_status, NotFound):
                callback(txn_status)
                return
            known_status = txn_status if isinstance(txn_status, TxnStatus) else None
            self._broadcast(
                lambda request_id: messages.NodeTraceRequest(request_id, txn),
                _trace(driver, messages.NodeTraceRequest(0, txn)),
                lambda responses: callback(transactions.merged_trace(text, known_status, responses, self._nodes())),
            )

        driver.gateway.rpc.txn_status(text, fence=False, timeout_ms=STATUS_WAIT_MS, callback=on_status)

    def list_commits(self, request: CommitsRequest, callback: Callable[[CommitsPage | StoreError], None]) -> None:
        """Reports one page of a commit group's commits, NotFound for an unknown group, or BadRequest."""
        driver = self._driver()
        try:
            cursor = commits.cursor_of(request)
            if driver is None:
                raise not_bootstrapped()
            if request.commit_group not in self._host.members():
                raise NotFound(f"there is no group {request.commit_group[:80]!r}")
        except StoreError as error:
            callback(error)
            return

        def query(request_id: int) -> messages.NodeCommitsRequest:
            return messages.NodeCommitsRequest(
                request_id, request.commit_group, request.first_ts, request.last_ts, cursor
            )

        local = commits.of_node(driver, query(0))
        self._broadcast(
            query, local, lambda responses: callback(commits.of_leader(request.commit_group, responses.values()))
        )

    # -- messages and time

    def receive(self, peer: int, message: Any) -> bool:
        """Answers a peer's request, or takes its response. Returns False if the message is not for the fan-out."""
        driver = self._driver()
        if isinstance(message, messages.NodeStatusRequest):
            self._host.send_to_node(
                peer, messages.NodeStatusResponse(message.request_id, self._host.local_status(True))
            )
        elif isinstance(message, messages.NodeMetricsRequest):
            self._host.send_to_node(peer, messages.NodeMetricsResponse(message.request_id, self._host.local_metrics()))
        elif isinstance(message, WorkloadRequest):
            self._host.send_to_node(peer, self._local_workload(message))
        elif isinstance(message, messages.NodeTransactionsRequest):
            if driver is not None:
                self._host.send_to_node(peer, _transactions(driver, message))
        elif isinstance(message, messages.NodeTraceRequest):
            if driver is not None:
                self._host.send_to_node(peer, _trace(driver, message))
        elif isinstance(message, messages.NodeCommitsRequest):
            if driver is not None:
                self._host.send_to_node(peer, commits.of_node(driver, message))
        elif isinstance(message, messages.NodeInDoubtRequest):
            if driver is not None:
                self._host.send_to_node(peer, _in_doubt(driver, message))
        elif isinstance(message, RESPONSES):
            self._on_response(peer, message)
        else:
            return False
        return True

    def on_peer_up(self, peer: int) -> None:
        self._unresponsive.discard(peer)
        self._connected_at[peer] = self._time()

    def on_peer_lost(self, peer: int) -> None:
        self._unresponsive.discard(peer)

    def record_contact(self, peer: int) -> None:
        """Records that any message has arrived from the peer, unless this node cannot reach it.

        A peer whose messages pass in only one direction is of no use, so it must not count as merely slow.
        """
        if self._host.is_connected(peer):
            self._last_contact[peer] = self._time()

    def tick(self) -> None:
        """Periodically fetches the steps of a slow or aborted attempt, before the ring buffers overwrite them."""
        self._ticks_until_fetch -= 1
        driver = self._driver()
        record = driver.trace.take_notable() if driver and self._ticks_until_fetch <= 0 else None
        if driver is None or record is None:
            return

        def keep(responses: Responses) -> None:
            # Steps without a group are the gateway's own, which the record has already.
            record.remote_steps = [step for step in transactions.merged_steps(responses) if step.group][:STEPS_KEPT]

        self._ticks_until_fetch = NOTABLE_TICKS * len(self._host.addresses)
        txn = record.txn
        local = _trace(driver, messages.NodeTraceRequest(0, txn))
        self._broadcast(lambda request_id: messages.NodeTraceRequest(request_id, txn), local, keep)

    # -- gathering

    def _broadcast(self, query: Callable[[int], Any], local: Any, callback: Callable[[Responses], None]) -> None:
        """Sends `query(request_id)` to all peers, and calls `callback` once with their responses and this node's
        `local` one.
        """
        self._request_count += 1
        request_id = self._request_count
        message = query(request_id)
        me = self._host.node_id
        peers = [node for node in self._nodes() if node != me]
        self._pending[request_id] = ({me: local}, callback, self._host.clock_ms(), peers)
        for node in peers:
            self._host.send_to_node(node, message)
        self._host.call_later(WAIT_S, lambda: self._on_timeout(request_id))
        self._finish_if_complete(request_id)

    def _on_response(self, peer: int, message: Any) -> None:
        self._unresponsive.discard(peer)
        now_ms = self._host.clock_ms()
        request = self._pending.get(message.request_id)
        if request is not None:
            responses, _, sent_ms, _ = request
            responses[peer] = message
            if isinstance(message, messages.NodeStatusResponse):
                offset_ms = status.clock_ahead_ms(sent_ms, message.status["clock_ms"], now_ms)
                message.status["clock_ahead_ms"] = offset_ms
            self._finish_if_complete(message.request_id)

    def _finish_if_complete(self, request_id: int) -> None:
        if self._unresponsive.issuperset(self._missing(request_id)):
            self._finish(request_id)

    def _on_timeout(self, request_id: int) -> None:
        if request_id in self._pending:
            for node in self._missing(request_id):
                self._unresponsive.add(node)
                self._host.send_to_node(node, messages.NodeStatusRequest(PROBE))
            self._finish(request_id)

    def _missing(self, request_id: int) -> list[int]:
        """Returns the connected nodes that have not answered."""
        responses, _, _, peers = self._pending[request_id]
        return [node for node in peers if node not in responses and self._host.is_connected(node)]

    def _finish(self, request_id: int) -> None:
        responses, callback, _, _ = self._pending.pop(request_id)
        callback(responses)

    def _nodes(self) -> list[int]:
        return sorted(self._host.addresses)

    def _since(self, answered: dict[int, Any]) -> dict[int, int]:
        """Returns when each answering node connected, and when each other node was last heard. The times count back
        from now, because the wall clock may have been set since."""
        now_ms = self._host.clock_ms()
        now = self._time()
        times_of = {node: self._connected_at if node in answered else self._last_contact for node in self._nodes()}
        return {
            node: now_ms - round(1_000 * (now - times.get(node, self._began_at))) for node, times in times_of.items()
        }


def _transactions(driver: Driver, request: messages.NodeTransactionsRequest) -> messages.NodeTransactionsResponse:
    page = transactions.of_node(
        driver, request.filter, request.limit, request.after, request.search, request.visibility
    )
    return messages.NodeTransactionsResponse(request.request_id, page, driver.trace.since_us)


def _trace(driver: Driver, request: messages.NodeTraceRequest) -> messages.NodeTraceResponse:
    transaction, steps = driver.trace.find(request.txn)
    return messages.NodeTraceResponse(request.request_id, transaction, steps, driver.trace.since_us)


def _in_doubt(driver: Driver, request: messages.NodeInDoubtRequest) -> messages.NodeInDoubtResponse:
    return messages.NodeInDoubtResponse(request.request_id, in_doubt.details_of(driver, request.txns))


def not_bootstrapped() -> Unavailable:
    return Unavailable("this node is not part of a running cluster yet; nothing happened")
