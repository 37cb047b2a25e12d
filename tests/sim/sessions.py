"""Generates interactive transactions. readers.py generates the read-only ones.

Clients send their requests to any node. They write values based on their reads, roll back to savepoints, resend
requests whose answers were lost, and sometimes disappear. The statements that remain at the commit form one operation
of the history, which history.py checks against the client's answers.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.sim import phrases, spills
from tests.sim.coverage import count
from tests.sim.faults import FAULTS_FOR, OWN_MARKERS
from tests.sim.operations import ACCOUNTS, MARKERS, START, Operation, Steps, as_received, statement
from tests.sim.timeline import MS, SECOND
from tests.sim.truth import demand
from txstore.errors import UNKNOWN, StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import BACK_TO, COMMIT, ROLLBACK, RUN, SAVE, Within
from txstore.protocol.requests import ABORTED, ACTIVE, Begun, Fate, Reply, Result

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

TIMEOUT_MS = 1_500
NAMES = ("a", "b")
VERBS = {RUN: "runs", COMMIT: "commits", ROLLBACK: "rolls back", SAVE: "saves", BACK_TO: "rolls back to"}
NOT_OPEN, NOT_AVAILABLE = "25P01", "55P03"
MAX_CLAIMED = 3
OLD_MS = 12_000
FENCED = "8 progress of the fenced"
LOOKS = 100  # polls, 50 ms apart
FENCE_LOOKS = 10  # far shorter than the idle timeout, which would also end the transaction
PAUSES = (0, 0, 2 * MS, 20 * MS, 300 * MS)


class SessionTraffic:
    """Plans clients. Each has its own random generator, so that leaving one out changes no other."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self.seed = seed
        self.begun = 0
        self.is_over = False  # after the faults, open transactions finish because others need their locks
        self.clients: list[Client] = []
        self._meddler = random.Random(f"{seed} fates of sessions")

    def plan(self, most: int, within: int) -> None:
        rng = random.Random(f"{self.seed} sessions")
        bursts = [rng.randint(0, within) for _ in range(2)]
        for _ in range(rng.randint(0, most)):
            when = rng.choice(bursts) + rng.randint(0, 50 * MS) if rng.random() < 0.7 else rng.randint(0, within)
            self.simulation.schedule.at(when, "interactive transaction", self._begin)
        for _ in range(self._meddler.randint(0, most // 2)):
            when = self._meddler.choice(bursts) + self._meddler.randint(0, 2 * SECOND)
            self.simulation.schedule.at(when, "fate of an interactive transaction", self._meddle)
        for _ in range(most if self.simulation.seed in spills.SEEDS else 0):  # these meet fewer others, and get further
            self.simulation.schedule.at(rng.randint(0, FAULTS_FOR), "interactive transaction", self._begin)

    def _begin(self) -> None:
        self.clients.append(self._client())
        self.clients[-1].begin()

    def _client(self) -> Client:
        self.begun += 1
        return Client(self.simulation, random.Random(f"{self.seed} session {self.begun}"), self.begun)

    def _meddle(self) -> None:
        """Asks for the fate of a recent transaction, open or not, or fences it."""
        rng, known = self._meddler, [each.id for each in self.clients if each.id]
        if known:
            here = self.simulation.cluster.here()
            self.simulation.ask_fate(ids.from_text(rng.choice(known[-3:])), rng.random() < 0.2, rng.choice(here))

    def meddle_soon(self, txn: bytes) -> None:
        """Sometimes asks for a transaction's fate while it is being decided."""
        if self._meddler.random() < 0.6:
            node, delay = self._meddler.choice(self.simulation.cluster.here()), self._meddler.randint(1_000, 12_000)
            ask = partial(self.simulation.ask_fate, txn, False, node)
            self.simulation.cluster.timeline.at(delay, ask)

    def fence_one(self) -> None:
        """Checks after the faults that a transaction with a lock is active until a fence promptly aborts it."""
        client = self._client()
        client.script = [("add", [0, 1])]
        client.begin()
        self.until(lambda: len(client.steps) == 1, "an interactive transaction did not start after the faults")
        txn = ids.from_text(client.id)
        for fence, state in ((False, ACTIVE), (True, ABORTED)):
            told = self.simulation.ask_fate(txn, fence, self._meddler.choice(self.simulation.cluster.here()))
            self.until(lambda told=told: bool(told), "a fate request got no answer")  # type: ignore[misc]
            found = told[0].state if isinstance(told[0], Fate) else told[0]
            demand(found == state, FENCED, f"the fate of {txn.hex()} is {found!r} but should be {state}")
        drivers = self.simulation.cluster.drivers
        words = f"{txn.hex()} is open after its fence"
        self.until(lambda: not any(txn in each.gateway.sessions.open for each in drivers()), words, FENCE_LOOKS)

    def until(self, holds: Callable[[], bool], words: str, looks: int = LOOKS) -> None:
        for _ in range(looks):
            if holds():
                return
            self.simulation.cluster.run(50 * MS)
        demand(holds(), FENCED, words)


class Client:
    """Runs one interactive transaction from its begin to its final answer."""

    def __init__(self, simulation: Simulation, rng: random.Random, number: int) -> None:
        self.simulation, self.rng, self.number = simulation, rng, number
        self.id = ""
        self.begun_at = 0
        self.node = rng.choice(simulation.cluster.here())
        self.seq = self.answered = 0
        self.is_large = simulation.seed in spills.SEEDS  # it writes more, and uses more savepoints
        self.left = rng.randint(1, 12 if self.is_large else 5)  # requests to send before the end
        # A slow client finishes just as its transaction reaches the maximum age.
        self.is_slow = rng.random() < 0.05 and simulation.cluster.constants.interactive_lives_ms <= OLD_MS
        self.steps: Steps = []
        self.results: list[Result] = []
        self.saved: dict[str, int] = {}  # savepoint -> the number of steps before it
        self.looked: dict[int, int] = {}
        self.hot = rng.sample(range(ACCOUNTS), 3)
        self.operation: Operation | None = None
        self.script: Steps = []  # if set, the client runs only these steps and then waits

    def begin(self) -> None:
        life = self.simulation.cluster.nodes[self.node].life
        if life is None or life.driver is None:
            return
        driver = life.driver

        def ask() -> None:
            driver.gateway.sessions.begin(0, b"", then)
            driver.wake()

        def then(begun: Begun | StoreError) -> None:
            if isinstance(begun, Begun):
                self.id, self.begun_at = begun.id, self.simulation.cluster.timeline.now
                self._pause()

        life.do(ask)

    # -- choosing the next request

    def _pause(self) -> None:
        if self.script:
            if not self.steps:
                self._ask(RUN, self.script)
            return
        pause = 4 * SECOND if self.rng.random() < 0.03 else self.rng.choice(PAUSES)
        if self.is_slow and not self.simulation.sessions.is_over:
            pause = self._slow_pause()
        self.simulation.cluster.timeline.at(pause, self._next)

    def _slow_pause(self) -> int:
        """Returns a pause of two seconds, or the pause that ends within milliseconds of the maximum age."""
        cluster = self.simulation.cluster
        left = self.begun_at + cluster.constants.interactive_lives_ms * MS - cluster.timeline.now
        if left < 3 * SECOND:
            self.left = 0
            return max(0, left + self.rng.randint(-60 * MS, 10 * MS))
        self.left = 2
        return 2 * SECOND

    def _next(self) -> None:
        rng = self.rng
        self.left = -1 if self.simulation.sessions.is_over else self.left - 1
        if self.left < 0:
            if rng.random() < 0.05:
                count("interactive transaction left alone")
            elif rng.random() < 0.1:
                self._ask(ROLLBACK)
            else:
                self._commit()
        elif rng.random() < (0.7 if self.is_large and not self.saved else 0.15):
            self._ask(SAVE, name=rng.choice(NAMES))
        elif self.saved and rng.random() < (0.3 if self.is_large else 0.2):
            self._ask(BACK_TO, name=rng.choice(list(self.saved)))
        elif self.is_large and rng.random() < 0.5:
            self._ask(RUN, [self._large_step(number) for number in range(rng.randint(1, 3))])
        else:
            self._ask(RUN, [self._step() for _ in range(rng.choice((1, 1, 2)))])

    def _large_step(self, number: int) -> tuple[str, list[Any]]:
        """Returns a write of many rows, or one that deletes or inserts a row that the client may have written."""
        rng, own = self.rng, [arguments[0] for word, arguments in self.steps if word == "mark"]
        marker = OWN_MARKERS * 3 + 1_000 * self.number + 100 * (number + 1) + self.seq
        steps: Steps = [
            ("lift", [START + rng.randint(-3, 10)]),
            ("mark", [rng.choice((marker, marker, rng.randrange(MARKERS))), 0, 0, 1]),
            ("unmark", [rng.choice([*own, rng.randrange(MARKERS)])]),
            (rng.choice(("sum", "count")), []),
        ]
        return rng.choice(steps)

    def _step(self) -> tuple[str, list[Any]]:
        rng, account = self.rng, self.rng.choice(self.hot)
        known = [each for each in self.hot if each in self.looked]
        if known and rng.random() < 0.6:
            account = rng.choice(known)
            return "set", [account, max(0, self.looked.pop(account) + rng.randint(-3, 3))]
        kind = rng.random()
        if kind < 0.24:
            return "look", [account]
        if kind < 0.38:
            return rng.choice(("hold", "grab")), [account]
        if kind < 0.56:
            return "claim", [rng.randint(1, MAX_CLAIMED)]
        if kind < 0.58:
            return rng.choice(("pick", "share")), [START + rng.randint(-6, 3)]
        if kind < 0.6:
            return "sum", []
        if kind < 0.65:
            return "mark", [OWN_MARKERS * 3 + 1_000 * self.number + self.seq, 0, account, 1]
        return "add", [account, -1_000_000 if rng.random() < 0.1 else rng.choice((-2, -1, 1, 2))]

    def _commit(self) -> None:
        simulation = self.simulation
        if not self.steps:
            self._ask(ROLLBACK)
            return
        number, steps = len(simulation.operations), list(self.steps)
        operation = Operation(number, steps, self.node, locked=True, timeout_ms=TIMEOUT_MS)
        operation.after, operation.begun_at = simulation.largest_told, simulation.cluster.timeline.now
        operation.txns = [ids.from_text(self.id)]
        simulation.watch.of_txn[operation.txns[0]] = operation
        simulation.operations.append(operation)
        self.operation = operation
        simulation.sessions.meddle_soon(operation.txns[0])
        self._ask(COMMIT)

    # -- requests and answers

    def _ask(self, verb: int, steps: Steps | None = None, name: str = "") -> None:
        self.seq += 1
        statements = [statement(word, arguments) for word, arguments in steps or []]
        self._send(Within(0, self.id, verb, self.seq, statements, name, TIMEOUT_MS), steps or [], 3)

    def _send(self, message: Within, steps: Steps, tries: int) -> None:
        """Sends the request to the client's node or to a random one, and resends it if no answer comes."""
        cluster = self.simulation.cluster
        node = self.node if self.rng.random() < 0.6 else self.rng.choice(cluster.here())
        life = cluster.nodes[node].life
        cluster.say(f"session {self.number} {VERBS[message.verb]} {steps or message.name}", node, ">")
        if life is not None and life.driver is not None:
            driver = life.driver

            def ask() -> None:
                driver.gateway.sessions.within(message, lambda end: self._told(node, message, steps, as_received(end)))
                driver.wake()

            life.do(ask)
        if tries:
            cluster.timeline.at((TIMEOUT_MS + 200) * MS, lambda: self._missed(message, steps, tries))

    def _missed(self, message: Within, steps: Steps, tries: int) -> None:
        if self.answered < message.seq and self.rng.random() < 0.8:
            count("asked again in an interactive transaction")
            self._send(message, steps, tries - 1)

    def _told(self, node: int, message: Within, steps: Steps, end: Reply | list[Result] | StoreError) -> None:
        if self.answered >= message.seq:
            return
        if isinstance(end, Unavailable) and not end.info.detail.get("age"):
            count("node of an interactive transaction not reached")
            return  # this counts as no answer, so the request is resent, maybe to another node
        self.answered = message.seq
        words = phrases.answer(end) if isinstance(end, StoreError) else "answered"
        self.simulation.cluster.say(f"session {self.number} is told {words}", node, "<")
        if message.verb == COMMIT:
            self._on_end(end)
        elif isinstance(end, StoreError):
            if message.verb != ROLLBACK:
                self._on_error(end)
        else:
            self._on_done(message, steps, end)

    def _on_done(self, message: Within, steps: Steps, end: Any) -> None:
        if message.verb == ROLLBACK:
            return
        if message.verb == RUN:
            self.steps += [_known(step, result) for step, result in zip(steps, end, strict=True)]
            self.results += end
            for (word, arguments), result in zip(steps, end, strict=True):
                if word in ("look", "hold", "grab") and result.rows:
                    self.looked[arguments[0]] = result.rows[0][0]
                elif word in ("claim", "pick"):
                    self.looked.update(result.rows)
                    self.hot += [account for account, _ in result.rows if account not in self.hot]
        elif message.verb == SAVE:
            self.saved.pop(message.name, None)
            self.saved[message.name] = len(self.steps)
        else:
            count("savepoint gone back to")
            self._undo(message.name)
        self._pause()

    def _undo(self, name: str) -> None:
        kept = self.saved[name]
        while next(reversed(self.saved)) != name:
            self.saved.popitem()
        del self.steps[kept:], self.results[kept:]
        self.looked.clear()

    def _on_error(self, error: StoreError) -> None:
        """Rolls back to a savepoint after a failed statement if possible. Otherwise the transaction ends."""
        if error.info.sqlstate == NOT_AVAILABLE:
            count("row that NOWAIT did not wait for")
        if error.info.sqlstate in ("23514", "02000", "23505", "23503", NOT_AVAILABLE) and self.saved and self.left > 0:
            count("statement failed in an interactive transaction")
            self._ask(BACK_TO, name=self.rng.choice(list(self.saved)))
        elif error.info.detail.get("age"):
            count("interactive transaction lost")
        else:
            self._ask(ROLLBACK)

    def _on_end(self, end: Any) -> None:
        operation, simulation = self.operation, self.simulation
        assert operation is not None, "a committing client has an operation"
        operation.told_at = simulation.cluster.timeline.now
        if isinstance(end, StoreError) and end.info.sqlstate == NOT_OPEN and end.info.outcome == UNKNOWN:
            count("interactive transaction that nobody knows any more")
            return  # this counts as no answer
        if isinstance(end, Reply):
            count("interactive transaction committed")
            end = Reply(end.id, end.state, end.commit_ts, 1, end.shards, self.results, end.ts)
            simulation.largest_told = max(simulation.largest_told, end.commit_ts, end.ts)
        operation.told = end
        operation.newest = max(simulation.largest_told, simulation.truth.newest)


def _known(step: tuple[str, list[Any]], result: Result) -> tuple[str, list[Any]]:
    """Replaces a claim with the rows that it returned, so that it can be replayed."""
    word, _ = step
    return ("claimed", [account for account, _ in result.rows]) if word == "claim" else step
