"""Generates interactive transactions. read_only.py generates the read-only ones.

Clients send their requests to any node. They write values based on their reads, roll back to savepoints, resend
requests whose answers were lost, and sometimes disappear. The statements that remain at the commit form one operation
of the history, which history.py checks against the client's answers.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from nodes.sql.keys import shard_slot
from tests.sim.checks.reference_model import require
from tests.sim.coverage import count
from tests.sim.env.timeline import MS, SECOND
from tests.sim.faults import FAULT_IDS, FAULT_PHASE
from tests.sim.tracing import formatting
from tests.sim.workloads import spills
from tests.sim.workloads.operations import (
    ACCOUNTS,
    CONTENDED_IDS,
    INITIAL_BALANCE,
    Operation,
    Steps,
    as_received,
    statement,
)
from txstore.errors import StoreError, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import OpenTxnInfo, Reply, Result, TxnState, TxnStatus

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

TIMEOUT_MS = 1_500
SAVEPOINT_NAMES = ("a", "b")
ACTIONS = {
    TxnOp.RUN: "runs",
    TxnOp.COMMIT: "commits",
    TxnOp.ROLLBACK: "rolls back",
    TxnOp.SAVEPOINT: "saves",
    TxnOp.ROLLBACK_TO: "rolls back to",
}
NOT_OPEN = "25P01"
NOT_AVAILABLE = "55P03"
MAX_CLAIMED = 3
SHORT_LIFETIME_MS = 15_000
FENCED = "8 progress of the fenced"
POLLS = 100  # polls, 50 ms apart
FENCE_POLLS = 10  # far shorter than the idle timeout, which would also end the transaction
PAUSES = (0, 0, 2 * MS, 20 * MS, 300 * MS)


class SessionWorkload:
    """Plans clients. Each has its own random generator, so that leaving one out changes no other."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self.seed = seed
        self.begun = 0
        self.is_healed = False  # after the faults, open transactions finish because others need their locks
        self.clients: list[SessionClient] = []
        self._lookup_rng = random.Random(f"{seed} fates of sessions")  # mutant_seeds.json depends on this label

    def plan(self, limit: int, within: int) -> None:
        rng = random.Random(f"{self.seed} sessions")
        bursts = [rng.randint(0, within) for _ in range(2)]
        for _ in range(rng.randint(0, limit)):
            when = rng.choice(bursts) + rng.randint(0, 50 * MS) if rng.random() < 0.7 else rng.randint(0, within)
            self.simulation.schedule.at(when, "interactive transaction", self._begin)
        for _ in range(self._lookup_rng.randint(0, limit // 2)):
            when = self._lookup_rng.choice(bursts) + self._lookup_rng.randint(0, 2 * SECOND)
            self.simulation.schedule.at(when, "status of an interactive transaction", self._look_up_or_fence)
        for _ in range(
            limit if self.simulation.seed in spills.SEEDS else 0
        ):  # these meet fewer others, and get further
            self.simulation.schedule.at(rng.randint(0, FAULT_PHASE), "interactive transaction", self._begin)

    def _begin(self) -> None:
        self.clients.append(self._client())
        self.clients[-1].begin()

    def _client(self) -> SessionClient:
        self.begun += 1
        return SessionClient(self.simulation, random.Random(f"{self.seed} session {self.begun}"), self.begun)

    def _look_up_or_fence(self) -> None:
        """Asks for the status of a recent transaction, open or not, or fences it."""
        rng = self._lookup_rng
        txn_ids = [each.id for each in self.clients if each.id]
        if txn_ids:
            members = self.simulation.cluster.members()
            self.simulation.look_up_status(
                ids.from_text(rng.choice(txn_ids[-3:])), rng.random() < 0.2, rng.choice(members)
            )

    def look_up_soon(self, txn: bytes) -> None:
        """Sometimes asks for a transaction's status while it is being decided."""
        if self._lookup_rng.random() < 0.6:
            node = self._lookup_rng.choice(self.simulation.cluster.members())
            delay = self._lookup_rng.randint(1_000, 12_000)
            send = partial(self.simulation.look_up_status, txn, False, node)
            self.simulation.cluster.timeline.at(delay, send)

    def fence_one(self) -> None:
        """Checks after the faults that a transaction with a lock is active until a fence promptly aborts it."""
        client = self._client()
        client.script = [("add", [0, 1])]
        client.begin()
        self.until(lambda: len(client.steps) == 1, "an interactive transaction did not start after the faults")
        txn = ids.from_text(client.id)
        for fence, state in ((False, TxnState.ACTIVE), (True, TxnState.ABORTED)):
            response = self.simulation.look_up_status(
                txn, fence, self._lookup_rng.choice(self.simulation.cluster.members())
            )
            self.until(lambda response=response: bool(response), "a status request got no answer")  # type: ignore[misc]
            found = response[0].state if isinstance(response[0], TxnStatus) else response[0]
            require(found == state, FENCED, f"the status of {txn.hex()} is {found!r} but should be {state}")
        drivers = self.simulation.cluster.drivers
        message = f"{txn.hex()} is open after its fence"
        self.until(lambda: not any(txn in each.gateway.interactive.open for each in drivers()), message, FENCE_POLLS)

    def until(self, holds: Callable[[], bool], message: str, polls: int = POLLS) -> None:
        for _ in range(polls):
            if holds():
                return
            self.simulation.cluster.run(50 * MS)
        require(holds(), FENCED, message)


class SessionClient:
    """Runs one interactive transaction from its begin to its final answer."""

    def __init__(self, simulation: Simulation, rng: random.Random, number: int) -> None:
        self.simulation = simulation
        self.rng = rng
        self.number = number
        self.id = ""
        self.begun_at = 0
        self.node = rng.choice(simulation.cluster.members())
        self.seq = self.answered = 0
        self.is_large = simulation.seed in spills.SEEDS  # it writes more, and uses more savepoints
        self.steps_left = rng.randint(1, 12 if self.is_large else 5)  # requests to send before the end
        # A slow client finishes just as its transaction reaches the maximum age.
        self.is_slow = rng.random() < 0.05 and simulation.cluster.constants.txn_timeout_ms <= SHORT_LIFETIME_MS
        self.steps: Steps = []
        self.results: list[Result] = []
        self.savepoints: dict[str, int] = {}  # savepoint -> the number of steps before it
        self.balances_read: dict[int, int] = {}
        self.hot = rng.sample(range(ACCOUNTS), 3)
        self.is_anchored = number % 3 != 0  # as in an SQL session
        if number % 3 == 1:  # it mostly stays on its anchor
            del self.hot[1:]
        self.operation: Operation | None = None
        self.script: Steps = []  # if set, the client runs only these steps and then waits

    def begin(self) -> None:
        process = self.simulation.cluster.nodes[self.node].process
        if process is None or process.driver is None:
            return
        driver = process.driver

        def send() -> None:
            anchor = driver.shards.shard_of(shard_slot(("INT",), (self.hot[0],))) if self.is_anchored else 0
            driver.gateway.interactive.begin(0, b"", callback, anchor)
            driver.wake()

        def callback(begun: OpenTxnInfo | StoreError) -> None:
            if isinstance(begun, OpenTxnInfo):
                self.id, self.begun_at = begun.id, self.simulation.cluster.timeline.now
                self._pause()

        process.execute(send)

    # -- choosing the next request

    def _pause(self) -> None:
        if self.script:
            if not self.steps:
                self._request(TxnOp.RUN, self.script)
            return
        pause = 4 * SECOND if self.rng.random() < 0.03 else self.rng.choice(PAUSES)
        if self.is_slow and not self.simulation.sessions.is_healed:
            pause = self._slow_pause()
        self.simulation.cluster.timeline.at(pause, self._next)

    def _slow_pause(self) -> int:
        """Returns a pause of two seconds, or the pause that ends within milliseconds of the maximum age."""
        cluster = self.simulation.cluster
        time_left = self.begun_at + cluster.constants.txn_timeout_ms * MS - cluster.timeline.now
        if time_left < 3 * SECOND:
            self.steps_left = 0
            return max(0, time_left + self.rng.randint(-60 * MS, 10 * MS))
        self.steps_left = 2
        return 2 * SECOND

    def _next(self) -> None:
        rng = self.rng
        self.steps_left = -1 if self.simulation.sessions.is_healed else self.steps_left - 1
        if self.steps_left < 0:
            if rng.random() < 0.05:
                count("interactive transaction abandoned")
            elif rng.random() < 0.1:
                self._request(TxnOp.ROLLBACK)
            else:
                self._commit()
        elif rng.random() < (0.7 if self.is_large and not self.savepoints else 0.15):
            self._request(TxnOp.SAVEPOINT, name=rng.choice(SAVEPOINT_NAMES))
        elif self.savepoints and rng.random() < (0.3 if self.is_large else 0.2):
            self._request(TxnOp.ROLLBACK_TO, name=rng.choice(list(self.savepoints)))
        elif self.is_large and rng.random() < 0.5:
            self._request(TxnOp.RUN, [self._large_step(number) for number in range(rng.randint(1, 3))])
        else:
            self._request(TxnOp.RUN, [self._step() for _ in range(rng.choice((1, 1, 2)))])

    def _large_step(self, number: int) -> tuple[str, list[Any]]:
        """Returns a write of many rows, or one that deletes or inserts a row that the client may have written."""
        rng = self.rng
        inserted = [arguments[0] for step_name, arguments in self.steps if step_name == "insert_entry"]
        entry_id = FAULT_IDS * 3 + 1_000 * self.number + 100 * (number + 1) + self.seq
        steps: Steps = [
            ("range_update", [INITIAL_BALANCE + rng.randint(-3, 10)]),
            ("insert_entry", [rng.choice((entry_id, entry_id, rng.randrange(CONTENDED_IDS))), 0, 0, 1]),
            ("delete_entry", [rng.choice([*inserted, rng.randrange(CONTENDED_IDS)])]),
            (rng.choice(("sum", "count")), []),
        ]
        return rng.choice(steps)

    def _step(self) -> tuple[str, list[Any]]:
        rng = self.rng
        account = self.rng.choice(self.hot)
        already_read = [each for each in self.hot if each in self.balances_read]
        if already_read and rng.random() < 0.6:
            account = rng.choice(already_read)
            return "set", [account, max(0, self.balances_read.pop(account) + rng.randint(-3, 3))]
        kind = rng.random()
        if kind < 0.24:
            return "read", [account]
        if kind < 0.38:
            return rng.choice(("lock", "lock_nowait")), [account]
        if kind < 0.56:
            return "claim", [rng.randint(1, MAX_CLAIMED)]
        if kind < 0.58:
            return rng.choice(("lock_range", "share_range")), [INITIAL_BALANCE + rng.randint(-6, 3)]
        if kind < 0.6:
            return "sum", []
        if kind < 0.65:
            return "insert_entry", [FAULT_IDS * 3 + 1_000 * self.number + self.seq, 0, account, 1]
        return "add", [account, -1_000_000 if rng.random() < 0.1 else rng.choice((-2, -1, 1, 2))]

    def _commit(self) -> None:
        simulation = self.simulation
        if not self.steps:
            self._request(TxnOp.ROLLBACK)
            return
        number = len(simulation.operations)
        steps = list(self.steps)
        operation = Operation(number, steps, self.node, locked=True, timeout_ms=TIMEOUT_MS)
        operation.opened_at = self.begun_at
        operation.start_ts = simulation.max_acknowledged_ts
        operation.begun_at = simulation.cluster.timeline.now
        operation.txns = [ids.from_text(self.id)]
        simulation.monitor.by_txn[operation.txns[0]] = operation
        simulation.operations.append(operation)
        self.operation = operation
        simulation.sessions.look_up_soon(operation.txns[0])
        self._request(TxnOp.COMMIT)

    # -- requests and answers

    def _request(self, op: int, steps: Steps | None = None, name: str = "") -> None:
        self.seq += 1
        statements = [statement(step_name, arguments) for step_name, arguments in steps or []]
        self._send(TxnRequest(0, self.id, op, self.seq, statements, name, TIMEOUT_MS), steps or [], 3)

    def _send(self, message: TxnRequest, steps: Steps, tries: int) -> None:
        """Sends the request to the client's node or to a random one, and resends it if no answer comes."""
        cluster = self.simulation.cluster
        node = self.node if self.rng.random() < 0.6 else self.rng.choice(cluster.members())
        process = cluster.nodes[node].process
        cluster.log_event(f"session {self.number} {ACTIONS[message.op]} {steps or message.name}", node, ">")
        if process is not None and process.driver is not None:
            driver = process.driver

            def send() -> None:
                driver.gateway.interactive.handle(
                    message, lambda end: self._on_response(node, message, steps, as_received(end))
                )
                driver.wake()

            process.execute(send)
        if tries:
            cluster.timeline.at((TIMEOUT_MS + 200) * MS, lambda: self._on_timeout(message, steps, tries))

    def _on_timeout(self, message: TxnRequest, steps: Steps, tries: int) -> None:
        if self.answered < message.seq and self.rng.random() < 0.8:
            count("asked again in an interactive transaction")
            self._send(message, steps, tries - 1)

    def _on_response(
        self, node: int, message: TxnRequest, steps: Steps, end: Reply | list[Result] | StoreError
    ) -> None:
        if self.answered >= message.seq:
            return
        if isinstance(end, Unavailable) and not end.info.detail.get("age"):
            count("node of an interactive transaction not reached")
            return  # this counts as no answer, so the request is resent, maybe to another node
        self.answered = message.seq
        text = formatting.answer(end) if isinstance(end, StoreError) else "answered"
        self.simulation.cluster.log_event(f"session {self.number} gets {text}", node, "<")
        if message.op == TxnOp.COMMIT:
            self._on_end(end)
        elif isinstance(end, StoreError):
            if message.op != TxnOp.ROLLBACK:
                self._on_error(end)
        else:
            self._on_done(message, steps, end)

    def _on_done(self, message: TxnRequest, steps: Steps, end: Any) -> None:
        if message.op == TxnOp.ROLLBACK:
            return
        if message.op == TxnOp.RUN:
            self.steps += [_replayable(step, result) for step, result in zip(steps, end, strict=True)]
            self.results += end
            for (step_name, arguments), result in zip(steps, end, strict=True):
                if step_name in ("read", "lock", "lock_nowait") and result.rows:
                    self.balances_read[arguments[0]] = result.rows[0][0]
                elif step_name in ("claim", "lock_range"):
                    self.balances_read.update(result.rows)
                    self.hot += [account for account, _ in result.rows if account not in self.hot]
        elif message.op == TxnOp.SAVEPOINT:
            self.savepoints.pop(message.name, None)
            self.savepoints[message.name] = len(self.steps)
        else:
            count("rollback to a savepoint")
            self._undo(message.name)
        self._pause()

    def _undo(self, name: str) -> None:
        kept = self.savepoints[name]
        while next(reversed(self.savepoints)) != name:
            self.savepoints.popitem()
        del self.steps[kept:], self.results[kept:]
        self.balances_read.clear()

    def _on_error(self, error: StoreError) -> None:
        """Rolls back to a savepoint after a failed statement if possible. Otherwise the transaction ends."""
        if error.info.sqlstate == NOT_AVAILABLE:
            count("row that NOWAIT did not wait for")
        if (
            error.info.sqlstate in ("23514", "02000", "23505", "23503", NOT_AVAILABLE)
            and self.savepoints
            and self.steps_left > 0
        ):
            count("statement failed in an interactive transaction")
            self._request(TxnOp.ROLLBACK_TO, name=self.rng.choice(list(self.savepoints)))
        elif error.info.detail.get("age"):
            count("interactive transaction lost")
        else:
            self._request(TxnOp.ROLLBACK)

    def _on_end(self, end: Any) -> None:
        operation = self.operation
        simulation = self.simulation
        assert operation is not None, "a committing client has an operation"
        operation.responded_at = simulation.cluster.timeline.now
        if isinstance(end, StoreError) and end.info.sqlstate == NOT_OPEN and end.info.outcome == TxnOutcome.UNKNOWN:
            count("interactive transaction that nobody knows any more")
            return  # this counts as no answer
        if isinstance(end, Reply):
            count("interactive transaction committed")
            end = Reply(end.id, end.state, end.commit_ts, 1, end.shards, self.results, end.ts)
            simulation.max_acknowledged_ts = max(simulation.max_acknowledged_ts, end.commit_ts, end.ts)
        operation.response = end
        operation.end_ts = max(simulation.max_acknowledged_ts, simulation.model.max_commit_ts)


def _replayable(step: tuple[str, list[Any]], result: Result) -> tuple[str, list[Any]]:
    """Replaces a claim with the rows that it returned, so that it can be replayed."""
    step_name, _ = step
    return ("claimed", [account for account, _ in result.rows]) if step_name == "claim" else step
