"""Asks all nodes for their status, metrics, workload or transactions on behalf of a client, and merges the answers.

A survey waits up to WAIT_S for each connected node, and reports which nodes were silent. Later surveys still ask a
silent node but do not wait for it until it answers again, so that one hanging node does not delay every report.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from msgspec.structs import replace

from nodes.core.membership import Members, NodeFacts
from nodes.replicas.driver import Driver
from nodes.reports import commits, doubts, status, transactions
from nodes.reports.trace import STEPS_KEPT
from nodes.reports.workload import WorkloadReport, merged
from nodes.runtime.messages import (
    AskNodeCommits,
    AskNodeDoubts,
    AskNodeMetrics,
    AskNodeStatus,
    AskNodeTrace,
    AskNodeTransactions,
    NodeCommitsAre,
    NodeDoubtsAre,
    NodeMetricsAre,
    NodeStatusIs,
    NodeTraceIs,
    NodeTransactionsAre,
)
from txstore.errors import NotFound, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import AskCommits, SearchTransactions, WorkloadIs, WorkloadQuestion
from txstore.protocol.requests import IN_DOUBT, Commits, Fate, Trace, Transactions
from txstore.protocol.samples import Sample
from txstore.protocol.workload import Search, Workload

WAIT_S = 0.75  # well below SILENCE_S, after which a client turns to another node
REMARKABLE_TICKS = 20  # fetches one trace a second, because each makes every node scan its ring buffer
PROBE = 0  # no survey has this number; the answer ends a node's silence before the next survey would leave it out
FATE_WAIT_MS, CATALOG_TICKS = 1_000, 40
ANSWERS = (NodeStatusIs, NodeTransactionsAre, NodeTraceIs, NodeDoubtsAre, NodeCommitsAre, NodeMetricsAre, WorkloadIs)

Answers = dict[int, Any]


class Around(Protocol):
    """Defines what the survey needs from its node."""

    number: int
    addresses: dict[int, tuple[str, int]]

    def members(self) -> dict[str, Members]: ...

    def tell(self, peer: int, message: Any) -> None:
        """Sends a message, or drops it if the peer is not connected."""

    def is_connected(self, peer: int) -> bool: ...

    def can_answer(self, peer: int, question: Any) -> bool:
        """Returns False if the peer runs a version that does not know the question."""

    def later(self, seconds: float, then: Callable[[], None]) -> None: ...

    def clock_ms(self) -> int: ...

    def own_metrics(self) -> list[Sample]: ...

    def own_status(self, wide: bool) -> dict[str, Any]: ...


class Survey:
    """`driver()` is None until the cluster is founded. `time()` returns monotonic seconds."""

    def __init__(self, around: Around, driver: Callable[[], Driver | None], time: Callable[[], float]) -> None:
        self._around, self._time = around, time
        self._driver = driver
        self._asked: dict[int, tuple[Answers, Callable[[Answers], None], int, list[int]]] = {}
        self._workload = WorkloadReport()
        self._numbers = 0
        self._ticks = 0
        self._began_at = self._time()
        self._came_at: dict[int, float] = {}
        self._heard_at: dict[int, float] = {}
        self._silent: set[int] = set()  # connected nodes that missed a deadline; they may only be slow

    # -- questions of clients

    def status(self, wide: bool, then: Callable[[dict[str, Any] | StoreError], None]) -> None:
        own = self._around.own_status(wide)
        if wide and self._driver() is None and self._around.number not in self._around.addresses:
            then(Unavailable("this node asks to be let in, and knows nothing of the cluster yet"))
            return
        if not wide:
            then(own)
            return

        def gathered(answers: Answers) -> None:
            statuses = {node: answer.status for node, answer in answers.items()}
            since_ms = self._since(statuses)
            then(own | status.merged(statuses, self._around.addresses, since_ms, self._around.members()))

        self._ask(AskNodeStatus, NodeStatusIs(0, own), gathered)

    def metrics(self, then: Callable[[list[Sample]], None]) -> None:
        """Collects the samples of all nodes that answer."""

        def merge(answers: Answers) -> None:
            then([each for node in sorted(answers) for each in answers[node].samples])

        self._ask(AskNodeMetrics, NodeMetricsAre(0, self._around.own_metrics()), merge)

    def workload(self, question: WorkloadQuestion, then: Callable[[Workload], None]) -> None:
        """Passes the question on to all nodes, and merges their answers."""

        def merge(answers: Answers) -> None:
            silent = [node for node in self._nodes() if node not in answers]
            then(merged([answers[node].workload for node in sorted(answers)], silent))

        self._ask(lambda number: replace(question, number=number), self._own_workload(question), merge)

    def _own_workload(self, question: WorkloadQuestion) -> WorkloadIs:
        driver = self._driver()
        return WorkloadIs(question.number, Workload() if driver is None else self._workload.answer(driver, question))

    def newcomer(self, node: int, then: Callable[[NodeFacts | None], None]) -> None:
        """Finds the facts of a joining node, whichever node it has contacted."""
        own = NodeStatusIs(0, self._around.own_status(True))
        self._ask(AskNodeStatus, own, lambda got: then(status.newcomer((each.status for each in got.values()), node)))

    def search(self, asked: SearchTransactions, then: Callable[[Transactions | StoreError], None]) -> None:
        """Reports a page of matches. An unknown table may be new, so this node first updates its catalog."""

        def look(error: StoreError | None) -> None:
            if error is None:
                self.transactions(asked.filter, asked.limit, asked.after, then, asked.search)
            else:
                then(error)

        driver, table = self._driver(), asked.search.table
        if driver is not None and table and driver.catalog.table(table) is None:
            driver.gateway.inquiries.refresh_catalog(driver.now + CATALOG_TICKS, look)
        else:
            look(None)

    def transactions(
        self,
        which: str,
        limit: int,
        after: str,
        then: Callable[[Transactions | StoreError], None],
        search: Search | None = None,
    ) -> None:
        """Reports a page merged from all nodes, or BadRequest for an invalid filter, limit or cursor."""
        driver = self._driver()
        try:
            transactions.check(which, limit, after)
            if driver is None:
                raise not_founded()
            if search is not None:
                transactions.matcher(driver, which, search)
        except StoreError as error:
            then(error)
            return

        def gathered(page: Transactions) -> None:
            if which == IN_DOUBT and page.transactions:
                self._complete(driver, page, then)
            else:
                then(page)

        self._ask(
            lambda number: AskNodeTransactions(number, which, limit, after, search),
            _transactions(driver, AskNodeTransactions(0, which, limit, after, search)),
            lambda answers: gathered(transactions.merged(answers, self._nodes(), which, limit, after)),
        )

    def _complete(self, driver: Driver, page: Transactions, then: Callable[[Transactions | StoreError], None]) -> None:
        """Adds what gateways and homes know about the transactions in doubt."""
        txns = [ids.from_text(each.id) for each in page.transactions]

        def gathered(answers: Answers) -> None:
            doubts.complete(page.transactions, answers)
            page.silent = sorted({*page.silent, *(node for node in self._nodes() if node not in answers)})
            then(page)

        self._ask(lambda number: AskNodeDoubts(number, txns), _doubts(driver, AskNodeDoubts(0, txns)), gathered)

    def trace(self, text: str, then: Callable[[Trace | StoreError], None]) -> None:
        """Reports the steps from all nodes and the fate, or NotFound for an id that is not from this cluster."""
        driver = self._driver()
        if driver is None:
            then(not_founded())
            return
        try:
            txn = ids.from_text(text)
        except ValueError as error:  # a key has a fate, and no steps
            then(NotFound(f"no such transaction: {error}"))
            return

        def on_fate(fate: Fate | StoreError) -> None:
            if isinstance(fate, NotFound):
                then(fate)
                return
            known = fate if isinstance(fate, Fate) else None
            self._ask(
                lambda number: AskNodeTrace(number, txn),
                _trace(driver, AskNodeTrace(0, txn)),
                lambda answers: then(transactions.merged_trace(text, known, answers, self._nodes())),
            )

        driver.gateway.inquiries.ask_fate(text, fence=False, timeout_ms=FATE_WAIT_MS, then=on_fate)

    def list_commits(self, asked: AskCommits, then: Callable[[Commits | StoreError], None]) -> None:
        """Reports one page of a home's commits, NotFound for an unknown group, or BadRequest."""
        driver = self._driver()
        try:
            cursor = commits.cursor_of(asked)
            if driver is None:
                raise not_founded()
            if asked.home not in self._around.members():
                raise NotFound(f"there is no group {asked.home[:80]!r}")
        except StoreError as error:
            then(error)
            return

        def question(number: int) -> AskNodeCommits:
            return AskNodeCommits(number, asked.home, asked.first_ts, asked.last_ts, cursor)

        own = commits.of_node(driver, question(0))
        self._ask(question, own, lambda answers: then(commits.of_leader(asked.home, answers.values())))

    # -- messages and time

    def receive(self, peer: int, message: Any) -> bool:
        """Returns False if the message is not for the survey."""
        driver = self._driver()
        if isinstance(message, AskNodeStatus):
            self._around.tell(peer, NodeStatusIs(message.number, self._around.own_status(True)))
        elif isinstance(message, AskNodeMetrics):
            self._around.tell(peer, NodeMetricsAre(message.number, self._around.own_metrics()))
        elif isinstance(message, WorkloadQuestion):
            self._around.tell(peer, self._own_workload(message))
        elif isinstance(message, AskNodeTransactions):
            if driver is not None:
                self._around.tell(peer, _transactions(driver, message))
        elif isinstance(message, AskNodeTrace):
            if driver is not None:
                self._around.tell(peer, _trace(driver, message))
        elif isinstance(message, AskNodeCommits):
            if driver is not None:
                self._around.tell(peer, commits.of_node(driver, message))
        elif isinstance(message, AskNodeDoubts):
            if driver is not None:
                self._around.tell(peer, _doubts(driver, message))
        elif isinstance(message, ANSWERS):
            self._on_answer(peer, message)
        else:
            return False
        return True

    def on_peer_up(self, peer: int) -> None:
        self._silent.discard(peer)
        self._came_at[peer] = self._time()

    def on_peer_lost(self, peer: int) -> None:
        self._silent.discard(peer)

    def on_heard(self, peer: int) -> None:
        """Records that any message has arrived from the peer."""
        self._heard_at[peer] = self._time()

    def tick(self) -> None:
        """Periodically fetches the steps of a slow or aborted attempt, before the ring buffers overwrite them."""
        self._ticks += 1
        driver = self._driver()
        record = driver.trace.take_remarkable() if driver and self._ticks % REMARKABLE_TICKS == 0 else None
        if driver is None or record is None:
            return

        def keep(answers: Answers) -> None:
            record.elsewhere = [step for step in transactions.merged_steps(answers) if step.group][:STEPS_KEPT]

        txn = record.txn
        self._ask(lambda number: AskNodeTrace(number, txn), _trace(driver, AskNodeTrace(0, txn)), keep)

    # -- gathering

    def _ask(self, question: Callable[[int], Any], own: Any, then: Callable[[Answers], None]) -> None:
        self._numbers += 1
        number = self._numbers
        message, here = question(number), self._around.number
        peers = [node for node in self._nodes() if node != here and self._around.can_answer(node, message)]
        self._asked[number] = ({here: own}, then, self._around.clock_ms(), peers)
        for node in peers:
            self._around.tell(node, message)
        self._around.later(WAIT_S, lambda: self._give_up(number))
        self._finish_if_complete(number)

    def _on_answer(self, peer: int, message: Any) -> None:
        self._silent.discard(peer)
        now_ms = self._around.clock_ms()
        asked = self._asked.get(message.number)
        if asked is not None:
            answers, _, sent_ms, _ = asked
            answers[peer] = message
            if isinstance(message, NodeStatusIs):
                ahead_ms = status.clock_ahead_ms(sent_ms, message.status["clock_ms"], now_ms)
                message.status["clock_ahead_ms"] = ahead_ms
            self._finish_if_complete(message.number)

    def _finish_if_complete(self, number: int) -> None:
        if self._silent.issuperset(self._missing(number)):
            self._finish(number)

    def _give_up(self, number: int) -> None:
        if number in self._asked:
            for node in self._missing(number):
                self._silent.add(node)
                self._around.tell(node, AskNodeStatus(PROBE))
            self._finish(number)

    def _missing(self, number: int) -> list[int]:
        """Returns the connected nodes that have not answered."""
        answers, _, _, peers = self._asked[number]
        return [node for node in peers if node not in answers and self._around.is_connected(node)]

    def _finish(self, number: int) -> None:
        answers, then, _, _ = self._asked.pop(number)
        then(answers)

    def _nodes(self) -> list[int]:
        return sorted(self._around.addresses)

    def _since(self, answered: dict[int, Any]) -> dict[int, int]:
        """Returns when each answering node connected, and when each other node was last heard. The times count back
        from now, because the wall clock may have been set since."""
        now_ms, now = self._around.clock_ms(), self._time()
        known = {node: self._came_at if node in answered else self._heard_at for node in self._nodes()}
        return {node: now_ms - round(1_000 * (now - at.get(node, self._began_at))) for node, at in known.items()}


def _transactions(driver: Driver, asked: AskNodeTransactions) -> NodeTransactionsAre:
    found = transactions.of_node(driver, asked.filter, asked.limit, asked.after, asked.search)
    return NodeTransactionsAre(asked.number, found, driver.trace.since_us)


def _trace(driver: Driver, asked: AskNodeTrace) -> NodeTraceIs:
    transaction, steps = driver.trace.find(asked.txn)
    return NodeTraceIs(asked.number, transaction, steps, driver.trace.since_us)


def _doubts(driver: Driver, asked: AskNodeDoubts) -> NodeDoubtsAre:
    return NodeDoubtsAre(asked.number, doubts.facts_of(driver, asked.txns))


def not_founded() -> Unavailable:
    return Unavailable("this node is not part of a running cluster yet; nothing happened")
