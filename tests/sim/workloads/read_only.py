"""Generates read-only interactive transactions, including FOR UPDATE. Their commits write no log entry.

Some read at a shard leader that is isolated before they commit. Others read lists, for dependencies.py. After the
faults, one is fenced after its commit and one during it, and the fence must agree with the client's answer.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from tests.sim.checks.reference_model import require
from tests.sim.coverage import count
from tests.sim.env.timeline import MS, SECOND
from tests.sim.workloads.lists import ROWS
from tests.sim.workloads.operations import ACCOUNTS, INITIAL_BALANCE
from tests.sim.workloads.sessions import MAX_CLAIMED, SessionClient
from txstore.protocol import ids
from txstore.protocol.requests import Reply, TxnState, TxnStatus

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

TRIES = 5
ONE_DECISION = "3 one decision"


class ReadOnlyClient(SessionClient):
    """A client that only reads accounts or lists."""

    def __init__(self, simulation: Simulation, rng: random.Random, number: int) -> None:
        super().__init__(simulation, rng, number)
        self.is_large = False
        self.reads_lists = rng.random() < 0.5

    def _step(self) -> tuple[str, list[Any]]:
        rng = self.rng
        account = self.rng.choice(self.hot)
        if self.reads_lists:
            row = account % ROWS
            return rng.choice((("items", [row]), ("value", [row]), ("read_all", []), ("read_set", [row])))
        kind = rng.random()
        if kind < 0.7:
            return rng.choice(("read", "read", "read", "lock", "lock_nowait")), [account]
        if kind < 0.8:
            return "claim", [rng.randint(1, MAX_CLAIMED)]
        return (
            ("sum", [])
            if kind < 0.9
            else (rng.choice(("lock_range", "share_range")), [INITIAL_BALANCE + rng.randint(-6, 3)])
        )

    def end(self) -> None:
        """Commits a scripted reader if it has run its script."""
        if self.steps:
            self._commit()

    def _on_end(self, end: Any) -> None:
        if isinstance(end, Reply):
            require(not end.commit_ts, ONE_DECISION, f"{self.id} only read but has a commit_ts")
            count("interactive transaction that only read committed")
        super()._on_end(end)


class ReadOnlyWorkload:
    """Plans readers, each with its own random generator."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self._seed = seed
        self._rng = random.Random(f"{seed} readers")
        self._begun = 0

    def plan(self, limit: int, within: int) -> None:
        bursts = [self._rng.randint(0, within) for _ in range(2)]
        for _ in range(self._rng.randint(0, limit)):
            when = self._rng.choice(bursts) + self._rng.randint(0, 50 * MS)
            self.simulation.schedule.at(when, "interactive transaction that only reads", self._begin)

    def _begin(self) -> None:
        self._reader().begin()

    def _reader(self) -> ReadOnlyClient:
        self._begun += 1
        reader = ReadOnlyClient(self.simulation, random.Random(f"{self._seed} reader {self._begun}"), self._begun)
        self.simulation.sessions.clients.append(reader)
        return reader

    def begin_reader(self, node: int, account: int, until: int) -> None:
        """Begins a reader of the account, and maybe of a second one, at `node`. It commits within `until`."""
        reader = self._reader()
        reader.node = node
        also = reader.rng.sample(range(ACCOUNTS), reader.rng.randint(0, 1))
        reader.script = [("read", [each]) for each in (account, *also)]
        reader.begin()
        self.simulation.schedule.later(reader.rng.randint(until // 10, until), reader.end)

    def check_fences(self) -> None:
        for is_too_old in (True, False):
            # A handover to the preferred leader may abort the transaction, so it gets several tries.
            for _ in range(TRIES):
                state = self._fence_one(is_too_old)
                count(f"fence of a read-only transaction: {state}")
                if state == TxnState.COMMITTED or not is_too_old:
                    break
            require(
                not is_too_old or state == TxnState.COMMITTED,
                ONE_DECISION,
                f"a reader was {state} each time after the faults",
            )

    def _fence_one(self, is_too_old: bool) -> str:
        """Fences a reader during or after its commit, checks that both get the same outcome, and returns it."""
        simulation = self.simulation
        rng = self._rng
        until = self.simulation.sessions.until
        for _ in range(TRIES):
            reader = self._reader()
            reader.script = [("read", [account]) for account in rng.sample(range(ACCOUNTS), 3)]
            reader.begin()
            simulation.cluster.run(SECOND // 2)
            if reader.steps:
                break
        until(lambda: bool(reader.steps), "a read got no answer after the faults")
        reader.end()
        operation = reader.operation
        assert operation is not None, "the reader did not send its commit"
        if is_too_old:
            until(lambda: operation.response is not None, "a commit got no answer after the faults")
        else:
            simulation.cluster.run(rng.randint(0, 6 * MS))
        response = simulation.look_up_status(ids.from_text(reader.id), True, rng.choice(simulation.cluster.members()))
        until(lambda: bool(response) and operation.response is not None, "a fence got no answer after the faults")
        state = TxnState.COMMITTED if isinstance(operation.response, Reply) else TxnState.ABORTED
        is_same = isinstance(response[0], TxnStatus) and response[0].state == state
        require(
            is_same,
            ONE_DECISION,
            f"the reader {reader.id} got {operation.response!r}, but its fence got {response[0]!r}",
        )
        return state
