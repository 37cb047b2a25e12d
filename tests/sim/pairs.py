"""Runs two or three concurrent transactions, and checks that some serial order explains their results.

Each transaction has one or two statements. A case has its own random tables (schemas.py), and runs in several rounds
from the same rows. Each round fixes the order in which the transactions arrive at each shard. For two transactions, the
rounds cover every such order. Outcomes and snapshot reads reach the shards with random delays. Several cases run at the
same time in one cluster.

The answers and the final rows must match a serial execution (serial.py) that respects real-time order.

*Invariants checked*: 18, and all that watch.py checks (docs/architecture/14-invariants.md).
*Left out*: crashes and lost messages, which the other profiles cover.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations, product
from typing import TYPE_CHECKING, Any

from nodes.core.txn import participant
from nodes.core.txn.messages import Execute, Outcome, SnapshotRead
from nodes.replicas.driver import Driver
from tests.sim.cluster import Life
from tests.sim.coverage import count
from tests.sim.operations import READS, STATEMENTS, Operation, Steps
from tests.sim.schemas import Author, draw_table
from tests.sim.serial import SerialStore, Told, told_error, told_rows
from tests.sim.timeline import MS
from tests.sim.truth import demand
from txstore.errors import UNKNOWN, SnapshotTooOld, StoreError
from txstore.protocol.requests import Reply, Statement

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

PAIRS = "18 serial order of a few"
CASES = (6, 9)
ROUNDS = 8  # two transactions can arrive at three shards in eight orders
TIMEOUT_MS = 8_000
MAX_ACTIVE = participant.MAX_ACTIVE

STATEMENTS["sql"] = lambda sql, expect_rows: (sql, [], expect_rows)
READS.add("sql")  # the gateway finds out whether it only reads


Receive = Callable[[int, Any], None]


@dataclass
class Case:
    """One set of transactions. `orders` gives their order of arrival for each round and shard."""

    tables: list[str]
    first: list[Statement]  # resets the tables to their initial rows
    transactions: list[list[Statement]]
    last: list[Statement]  # reads the final rows
    locked: list[bool]
    orders: list[dict[str, tuple[int, ...]]]
    round: dict[int, Operation] = field(default_factory=dict)  # the current round, by index in `transactions`


class Pairs:
    """Runs the profile "pairs"."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.rng = simulation.schedule.rng
        self.holds: dict[tuple[int, str], int] = {}  # (operation, shard) -> how long its message waits there

    def run(self) -> None:
        simulation = self.simulation
        participant.MAX_ACTIVE = MAX_ACTIVE  # no transaction is refused because a shard is busy
        self._play()
        simulation.wait_for_rest()
        simulation.replays.check_at_end(simulation._run)
        simulation.check_logs()
        simulation.check_engines()

    def _play(self) -> None:
        simulation, weather = self.simulation, self.simulation.cluster.weather
        self.serial = SerialStore(simulation.shards)
        try:
            for node in simulation.cluster.nodes.values():
                assert node.life is not None, "all nodes run"
                self._hold_messages(node.life)
            cases = [self._draw_case(number) for number in range(self.rng.randint(*CASES))]
            weather.slow, weather.repeat = self.rng.choice((0, 0, 0.01)), self.rng.choice((0, 0, 0.05))
            for number in range(ROUNDS):
                self._play_round(cases, number)
            weather.clear()
        finally:
            self.serial.close()

    # -- cases and rounds

    def _draw_case(self, number: int) -> Case:
        rng = self.rng
        shards = self.simulation.shards
        tables = [draw_table(rng, f"case{number}_{place}", shards) for place in range(rng.choice((1, 1, 2)))]
        for table in tables:
            self.serial.create(table.sql)
            self._wait_for([self._submit([Statement(table.sql)])])
        author = Author(rng, tables)
        first = [*(Statement(f"DELETE FROM {table.name}") for table in tables), *author.rows()]
        transactions = author.transactions(rng.choice((2, 2, 3)))
        last = [Statement(f"SELECT * FROM {table.name}") for table in tables]
        alike = rng.random() < 0.5
        locked = [alike if rng.random() < 0.8 else not alike for _ in transactions]
        return Case([table.sql for table in tables], first, transactions, last, locked, self._orders(len(transactions)))

    def _orders(self, count: int) -> list[dict[str, tuple[int, ...]]]:
        """Returns an order of arrival for each round. All orders are used if there are enough rounds."""
        shards = range(1, self.simulation.shards + 1)
        every = list(product(permutations(range(count)), repeat=len(shards)))
        chosen = every * (ROUNDS // len(every)) if len(every) <= ROUNDS else self.rng.sample(every, ROUNDS)
        return [{f"s{shard}": order for shard, order in zip(shards, orders, strict=True)} for orders in chosen]

    def _play_round(self, cases: list[Case], number: int) -> None:
        self.simulation.schedule.begin(f"round {number}")
        self._wait_for([self._submit(case.first) for case in cases])
        for case in cases:
            case.round = {}
            gap = self.rng.choice((0, MS, 4 * MS, 12 * MS))
            for place in range(len(case.transactions)):
                delay = self.rng.choice((0, 0, 0, self.rng.randint(0, 15 * MS)))
                begin = partial(self._begin, case, place, case.orders[number], gap)
                self.simulation.schedule.at(delay, "concurrent transaction", begin)
        self.simulation._run(20 * MS)
        self._wait_until_told([operation for case in cases for operation in case.round.values()])
        reads = [self._submit(case.last) for case in cases]
        self._wait_until_told(reads)
        for case, read in zip(cases, reads, strict=True):
            while isinstance(read.told, SnapshotTooOld):  # some runs keep history only very briefly
                read = self._submit(case.last)
                self._wait_until_told([read])
            self._wait_for([read])
            self._judge(case, read)

    def _begin(self, case: Case, place: int, orders: dict[str, tuple[int, ...]], gap: int) -> None:
        number = len(self.simulation.operations)
        for shard, order in orders.items():
            self.holds[number, shard] = order.index(place) * gap
        named = self.rng.random() < 0.15  # a named request is not retried after a conflict
        case.round[place] = self._submit(case.transactions[place], case.locked[place], named)

    def _submit(self, statements: list[Statement], locked: bool = False, named: bool = False) -> Operation:
        steps: Steps = [("sql", [each.sql, each.expect_rows]) for each in statements]
        return self.simulation.submit(
            steps, self.rng.choice(self.simulation.cluster.here()), named, TIMEOUT_MS, locked=locked
        )

    def _wait_until_told(self, operations: list[Operation]) -> None:
        for _ in range(400):
            if all(operation.told is not None for operation in operations):
                return
            self.simulation._run(25 * MS)
        demand(False, "8 progress", "a request was never answered")

    def _wait_for(self, operations: list[Operation]) -> None:
        """Waits for setup requests or final reads, which have no conflicts and must succeed."""
        self._wait_until_told(operations)
        for operation in operations:
            words = f"{operation.steps} got {operation.told!r}"
            demand(isinstance(operation.told, Reply), "8 progress", words)

    # -- the order of arrival

    def _hold_messages(self, life: Life) -> None:
        driver = life.driver
        assert driver is not None, "a running node has a driver"
        for group in driver.groups.values():
            if group.group[0] == "s" and group.group != "s0":
                machine: Any = group.machine
                machine.receive = partial(self._receive, life, driver, group.group, machine.receive)

    def _receive(self, life: Life, driver: Driver, name: str, receive: Receive, sender: int, message: Any) -> None:
        delay = 0
        if isinstance(message, Execute):
            operation = self.simulation.watch.of_txn.get(message.txn)
            delay = self.holds.pop((operation.number, name), 0) if operation is not None else 0
        elif isinstance(message, SnapshotRead | Outcome):
            rng = life.node.cluster.chance(life.node.number)
            delay = rng.choice((0, 0, rng.randint(0, 6 * MS)))
        if not delay:
            receive(sender, message)
            return

        def deliver() -> None:
            receive(sender, message)
            driver.wake()

        life.later(delay, deliver)

    # -- checks

    def _judge(self, case: Case, read: Operation) -> None:
        assert isinstance(read.told, Reply), "the final read failed"
        left = told_rows(read.told.results)
        told = {place: self._told(operation) for place, operation in sorted(case.round.items())}
        if len(told) > 1:  # otherwise shrinking left a transaction out
            count(f"{len(told)} transactions at once")
        serial = []
        for order in permutations(told):
            if self._is_allowed(case, order):
                for chosen in self._choices(case, order):
                    ways, rows = self._serial(case, chosen)
                    if rows == left and all(told[i] is None or told[i] in ways[i] for i in chosen):
                        self._count(told, order)
                        return
                    serial.append(f"the order {chosen} gives {[sorted(ways[i]) for i in chosen]} and leaves {rows}")
        asked = [[each.sql for each in statements] for statements in (case.first, *case.transactions)]
        words = f"after {case.tables} and {asked[0]}, the concurrent {asked[1:]} got {told} and left {left}"
        demand(False, PAIRS, f"{words}; serially, {'; '.join(serial)}")

    def _count(self, told: dict[int, Told | None], order: tuple[int, ...]) -> None:
        if list(order) != sorted(order):
            count("at once, and only another order fits")
        for each in told.values():
            if each is None:
                count("at once, lost to another")
            elif each[0] == "error":
                count("at once, an error of its own")

    def _told(self, operation: Operation) -> Told | None:
        """Returns the comparable answer, or None if the operation lost a conflict or its outcome is unknown."""
        told = operation.told
        if isinstance(told, Reply):
            return told_rows(told.results)
        assert isinstance(told, StoreError), "the operation has no answer"
        return None if told.info.outcome == UNKNOWN or told.info.retryable else told_error(told)

    def _choices(self, case: Case, order: tuple[int, ...]) -> list[tuple[int, ...]]:
        """Returns the order without the losers of conflicts, both with and without each unknown outcome."""
        found: list[tuple[int, ...]] = [()]
        for place in order:
            told = case.round[place].told
            if isinstance(told, Reply) or self._told(case.round[place]) is not None:
                found = [(*chosen, place) for chosen in found]
            elif isinstance(told, StoreError) and told.info.outcome == UNKNOWN:
                found += [(*chosen, place) for chosen in found]
        return found

    def _is_allowed(self, case: Case, order: tuple[int, ...]) -> bool:
        """Returns whether the order respects real time."""
        for place, behind in enumerate(order):
            if any(case.round[behind].told_at < case.round[before].begun_at for before in order[:place]):
                return False
        return True

    def _serial(self, case: Case, order: tuple[int, ...]) -> tuple[dict[int, frozenset[Told]], Told]:
        """Runs the transactions serially. Returns the possible answers of each, and the final rows."""
        made = self.serial.run(case.first)
        assert all(way[0] == "rows" for way in made), f"the serial store refuses {case.first}: {made}"
        ways = {place: self.serial.run(case.transactions[place]) for place in order}
        (left,) = self.serial.run(case.last)
        return ways, left
