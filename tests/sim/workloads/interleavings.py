"""Runs two or three concurrent transactions, and checks that some serial order explains their results.

Each transaction has one or two statements. A case has its own random tables (random_sql.py), and runs in several rounds
from the same rows. Each round fixes the order in which the transactions arrive at each shard. For two transactions, the
rounds cover every such order. Outcomes and snapshot reads reach the shards with random delays. Several cases run at the
same time in one cluster.

The answers and the final rows must match a serial execution (serial.py) that respects real-time order.

*Invariants checked*: that serial order, and all that monitor.py checks (docs/architecture/overview.md#invariants).
*Left out*: crashes and lost messages, which the other profiles cover.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations, product
from typing import TYPE_CHECKING, Any

from nodes.core.txn.messages import Execute, Outcome, SnapshotRead
from nodes.core.txn.participant import execution
from nodes.replicas.driver import Driver
from nodes.sql.shard_map import ShardMap
from tests.sim.checks.reference_model import require
from tests.sim.checks.serial import NOTHING, ComparableResult, SerialStore, comparable_error, comparable_rows
from tests.sim.coverage import count
from tests.sim.env.cluster import SimProcess
from tests.sim.env.timeline import MS
from tests.sim.workloads.operations import READS, STATEMENTS, Operation, Steps
from tests.sim.workloads.random_sql import SqlGenerator, draw_table
from txstore.errors import SnapshotTooOld, StoreError, TxnOutcome
from txstore.protocol.requests import Reply, Statement

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

PAIRS = "18 serializable interleavings"
CASES = (6, 9)
ROUNDS = 8  # two transactions can arrive at three shards in eight orders
TIMEOUT_MS = 8_000
MAX_ACTIVE = execution.MAX_ACTIVE

STATEMENTS["sql"] = lambda sql, expect_rows: (sql, [], expect_rows)
READS.add("sql")  # the gateway finds out whether it only reads


Receive = Callable[[int, Any], None]


@dataclass
class Case:
    """One set of transactions. `orders` gives their order of arrival for each round and shard."""

    tables: list[str]
    setup: list[Statement]  # resets the tables to their initial rows
    transactions: list[list[Statement]]
    final_reads: list[Statement]  # reads the final rows
    locked: list[bool]
    orders: list[dict[str, tuple[int, ...]]]
    round: dict[int, Operation] = field(default_factory=dict)  # the current round, by index in `transactions`


class Interleavings:
    """Runs the profile "pairs"."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.rng = simulation.schedule.rng
        self.delays: dict[tuple[int, str], int] = {}  # (operation, shard) -> how long its message waits there
        self._earlier_splits = 0  # before the current round

    def run(self) -> None:
        simulation = self.simulation
        execution.MAX_ACTIVE = MAX_ACTIVE  # no transaction is refused because a shard is busy
        self._run_phases()
        simulation.growth.settle()
        simulation.wait_for_quiescence()
        simulation.snapshots.check_at_end(simulation.advance)
        simulation.check_logs()
        simulation.check_engines()

    def _run_phases(self) -> None:
        simulation = self.simulation
        network_faults = self.simulation.cluster.network_faults
        self.serial = SerialStore(simulation.shards)
        try:
            for node in simulation.cluster.nodes.values():
                assert node.process is not None, "all nodes run"
                self._delay_messages(node.process)
            cases = [self._draw_case(number) for number in range(self.rng.randint(*CASES))]
            network_faults.delay_rate, network_faults.duplicate_rate = (
                self.rng.choice((0, 0, 0.01)),
                self.rng.choice((0, 0, 0.05)),
            )
            simulation.growth.plan(1_500 * MS)
            for number in range(ROUNDS):
                self._run_round(cases, number)
            network_faults.clear()
        finally:
            self.serial.close()

    # -- cases and rounds

    def _draw_case(self, number: int) -> Case:
        rng = self.rng
        shards = self.simulation.shards
        tables = [draw_table(rng, f"case{number}_{index}", shards) for index in range(rng.choice((1, 1, 2)))]
        for table in tables:
            self.serial.create(table.sql)
            self._wait_for([self._submit([Statement(table.sql)])])
        generator = SqlGenerator(rng, tables)
        setup = [*(Statement(f"DELETE FROM {table.name}") for table in tables), *generator.rows()]
        transactions = generator.transactions(rng.choice((2, 2, 3)))
        final_reads = [Statement(f"SELECT * FROM {table.name}") for table in tables]
        default = rng.random() < 0.5
        locked = [default if rng.random() < 0.8 else not default for _ in transactions]
        return Case(
            [table.sql for table in tables], setup, transactions, final_reads, locked, self._orders(len(transactions))
        )

    def _orders(self, count: int) -> list[dict[str, tuple[int, ...]]]:
        """Returns an order of arrival for each round. All orders are used if there are enough rounds."""
        shards = range(1, self.simulation.shards + 1)
        every = list(product(permutations(range(count)), repeat=len(shards)))
        chosen = every * (ROUNDS // len(every)) if len(every) <= ROUNDS else self.rng.sample(every, ROUNDS)
        return [{f"s{shard}": order for shard, order in zip(shards, orders, strict=True)} for orders in chosen]

    def _run_round(self, cases: list[Case], number: int) -> None:
        self.simulation.schedule.begin(f"round {number}")
        self._wait_for([self._submit(case.setup) for case in cases])
        self._earlier_splits = len(self.simulation.model.retired)
        for case in cases:
            case.round = {}
            gap = self.rng.choice((0, MS, 4 * MS, 12 * MS))
            for index in range(len(case.transactions)):
                delay = self.rng.choice((0, 0, 0, self.rng.randint(0, 15 * MS)))
                begin = partial(self._begin, case, index, case.orders[number], gap)
                self.simulation.schedule.at(delay, "concurrent transaction", begin)
        self.simulation.advance(20 * MS)
        self._wait_for_responses([operation for case in cases for operation in case.round.values()])
        reads = [self._submit(case.final_reads) for case in cases]
        self._wait_for_responses(reads)
        for case, read in zip(cases, reads, strict=True):
            while isinstance(read.response, SnapshotTooOld):  # some runs keep history only very briefly
                read = self._submit(case.final_reads)
                self._wait_for_responses([read])
            self._wait_for([read])
            self._check_serializable(case, read)

    def _begin(self, case: Case, index: int, orders: dict[str, tuple[int, ...]], gap: int) -> None:
        number = len(self.simulation.operations)
        for shard, order in orders.items():
            self.delays[number, shard] = order.index(index) * gap
        no_retry = self.rng.random() < 0.15  # a named request is not retried after a conflict
        case.round[index] = self._submit(case.transactions[index], case.locked[index], no_retry)

    def _submit(self, statements: list[Statement], locked: bool = False, no_retry: bool = False) -> Operation:
        steps: Steps = [("sql", [each.sql, each.expect_rows]) for each in statements]
        return self.simulation.submit(
            steps, self.rng.choice(self.simulation.cluster.members()), no_retry, TIMEOUT_MS, locked=locked
        )

    def _wait_for_responses(self, operations: list[Operation]) -> None:
        for _ in range(400):
            if all(operation.response is not None for operation in operations):
                return
            self.simulation.advance(25 * MS)
        require(False, "8 progress", "a request was never answered")

    def _wait_for(self, operations: list[Operation]) -> None:
        """Waits for setup requests or final reads, which have no conflicts and must succeed."""
        self._wait_for_responses(operations)
        for operation in operations:
            message = f"{operation.steps} got {operation.response!r}"
            require(isinstance(operation.response, Reply), "8 progress", message)

    # -- the order of arrival

    def _delay_messages(self, process: SimProcess) -> None:
        driver = process.driver
        assert driver is not None, "a running node has a driver"
        for group in driver.groups.values():
            if group.group[0] == "s" and group.group != "s0":
                machine: Any = group.machine
                machine.receive = partial(self._receive, process, driver, group.group, machine.receive)

    def _receive(
        self, process: SimProcess, driver: Driver, name: str, receive: Receive, sender: int, message: Any
    ) -> None:
        delay = 0
        if isinstance(message, Execute):
            operation = self.simulation.monitor.by_txn.get(message.txn)
            delay = self.delays.pop((operation.number, name), 0) if operation is not None else 0
        elif isinstance(message, SnapshotRead | Outcome):
            rng = process.node.cluster.rng_for(process.node.number)
            delay = rng.choice((0, 0, rng.randint(0, 6 * MS)))
        if not delay:
            receive(sender, message)
            return

        def deliver() -> None:
            receive(sender, message)
            driver.wake()

        process.later(delay, deliver)

    # -- checks

    def _check_serializable(self, case: Case, read: Operation) -> None:
        assert isinstance(read.response, Reply), "the final read failed"
        final = comparable_rows(read.response.results)
        response = {index: self._outcome(operation) for index, operation in sorted(case.round.items())}
        if len(response) > 1:  # otherwise shrinking left a transaction out
            count(f"{len(response)} transactions at once")
        serial = []
        for order in permutations(response):
            if self._is_allowed(case, order):
                for chosen in self._choices(case, order):
                    results, rows = self._serial(case, chosen)
                    if rows == final and all(response[i] is None or response[i] in results[i] for i in chosen):
                        self._count(response, order)
                        return
                    serial.append(f"the order {chosen} gives {[sorted(results[i]) for i in chosen]} and leaves {rows}")
        texts = [[each.sql for each in statements] for statements in (case.setup, *case.transactions)]
        message = f"after {case.tables} and {texts[0]}, the concurrent {texts[1:]} got {response} and left {final}"
        require(False, PAIRS, f"{message}; serially, {'; '.join(serial)}")

    def _count(self, response: dict[int, ComparableResult | None], order: tuple[int, ...]) -> None:
        if list(order) != sorted(order):
            count("concurrent, serialized in another order")
        for each in response.values():
            if each is None:
                count("concurrent, lost a conflict")
            elif each[0] == "error":
                count("concurrent, SQL error")

    def _outcome(self, operation: Operation) -> ComparableResult | None:
        """Returns the comparable answer, or None if the operation lost a conflict or its outcome is unknown."""
        response = operation.response
        if isinstance(response, Reply):
            return comparable_rows(response.results)
        assert isinstance(response, StoreError), "the operation has no answer"
        return (
            None
            if response.info.outcome == TxnOutcome.UNKNOWN or response.info.retryable
            else comparable_error(response)
        )

    def _choices(self, case: Case, order: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Returns the order without the losers of conflicts, both with and without each unknown outcome."""
        found: list[tuple[int, ...]] = [()]
        for index in order:
            response = case.round[index].response
            if isinstance(response, Reply) or self._outcome(case.round[index]) is not None:
                found = [(*chosen, index) for chosen in found]
            elif isinstance(response, StoreError) and response.info.outcome == TxnOutcome.UNKNOWN:
                found += [(*chosen, index) for chosen in found]
        return found

    def _is_allowed(self, case: Case, order: tuple[int, ...]) -> bool:
        """Returns whether the order respects real time."""
        for index, behind in enumerate(order):
            if any(case.round[behind].responded_at < case.round[before].begun_at for before in order[:index]):
                return False
        return True

    def _serial(
        self, case: Case, order: tuple[int, ...]
    ) -> tuple[dict[int, frozenset[ComparableResult]], ComparableResult]:
        """Runs the transactions serially. Returns the possible answers of each, and the final rows.

        Each shard reports only its first error, so this tries every map that the round has had."""
        retired = self.simulation.model.retired
        results = dict.fromkeys(order, NOTHING)
        for splits in range(self._earlier_splits, len(retired) + 1):
            self.serial.use(ShardMap(self.simulation.shards, tuple(sorted(retired[:splits]))))
            outcomes = self.serial.run(case.setup)
            assert all(result[0] == "rows" for result in outcomes), f"the serial store refuses {case.setup}: {outcomes}"
            for index in order:
                results[index] |= self.serial.run(case.transactions[index])
        (final,) = self.serial.run(case.final_reads)
        return results, final
