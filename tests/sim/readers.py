"""Generates read-only interactive transactions, including FOR UPDATE. Their commits write no log entry.

Some read at a shard leader that is isolated before they commit. Others read lists, for dependencies.py. After the
faults, one is fenced after its commit and one during it, and the fence must agree with the client's answer.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from tests.sim.coverage import count
from tests.sim.lists import ROWS
from tests.sim.operations import ACCOUNTS, START
from tests.sim.sessions import MAX_CLAIMED, Client
from tests.sim.timeline import MS, SECOND
from tests.sim.truth import demand
from txstore.protocol import ids
from txstore.protocol.requests import ABORTED, COMMITTED, Fate, Reply

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

PEACE_TRIES = 5
TOLD_ALIKE = "3 one decision"


class Reader(Client):
    """A client that only reads accounts or lists."""

    def __init__(self, simulation: Simulation, rng: random.Random, number: int) -> None:
        super().__init__(simulation, rng, number)
        self.is_large = False
        self.of_lists = rng.random() < 0.5

    def _step(self) -> tuple[str, list[Any]]:
        rng, account = self.rng, self.rng.choice(self.hot)
        if self.of_lists:
            row = account % ROWS
            return rng.choice((("items", [row]), ("value", [row]), ("every", []), ("inside", [row])))
        kind = rng.random()
        if kind < 0.7:
            return rng.choice(("look", "look", "look", "hold", "grab")), [account]
        if kind < 0.8:
            return "claim", [rng.randint(1, MAX_CLAIMED)]
        return ("sum", []) if kind < 0.9 else (rng.choice(("pick", "share")), [START + rng.randint(-6, 3)])

    def end(self) -> None:
        """Commits a scripted reader if it has run its script."""
        if self.steps:
            self._commit()

    def _on_end(self, end: Any) -> None:
        if isinstance(end, Reply):
            demand(not end.commit_ts, TOLD_ALIKE, f"{self.id} only read but has a commit_ts")
            count("interactive transaction that only read committed")
        super()._on_end(end)


class ReaderTraffic:
    """Plans readers, each with its own random generator."""

    def __init__(self, simulation: Simulation, seed: str) -> None:
        self.simulation = simulation
        self._seed = seed
        self._rng = random.Random(f"{seed} readers")
        self._begun = 0

    def plan(self, most: int, within: int) -> None:
        bursts = [self._rng.randint(0, within) for _ in range(2)]
        for _ in range(self._rng.randint(0, most)):
            when = self._rng.choice(bursts) + self._rng.randint(0, 50 * MS)
            self.simulation.schedule.at(when, "interactive transaction that only reads", self._begin)

    def _begin(self) -> None:
        self._reader().begin()

    def _reader(self) -> Reader:
        self._begun += 1
        reader = Reader(self.simulation, random.Random(f"{self._seed} reader {self._begun}"), self._begun)
        self.simulation.sessions.clients.append(reader)
        return reader

    def read_on(self, node: int, account: int, until: int) -> None:
        """Begins a reader of the account, and maybe of a second one, at `node`. It commits within `until`."""
        reader = self._reader()
        reader.node = node
        also = reader.rng.sample(range(ACCOUNTS), reader.rng.randint(0, 1))
        reader.script = [("look", [each]) for each in (account, *also)]
        reader.begin()
        self.simulation.schedule.later(reader.rng.randint(until // 10, until), reader.end)

    def fence_in_peace(self) -> None:
        for is_late in (True, False):
            # A handover to the preferred leader may abort the transaction, so it gets several tries.
            for _ in range(PEACE_TRIES):
                state = self._fence_one(is_late)
                count(f"fence of one that only read: {state}")
                if state == COMMITTED or not is_late:
                    break
            demand(not is_late or state == COMMITTED, TOLD_ALIKE, f"a reader was {state} each time after the faults")

    def _fence_one(self, is_late: bool) -> str:
        """Fences a reader during or after its commit, checks that both get the same outcome, and returns it."""
        simulation, rng, until = self.simulation, self._rng, self.simulation.sessions.until
        for _ in range(PEACE_TRIES):
            reader = self._reader()
            reader.script = [("look", [account]) for account in rng.sample(range(ACCOUNTS), 3)]
            reader.begin()
            simulation.cluster.run(SECOND // 2)
            if reader.steps:
                break
        until(lambda: bool(reader.steps), "a read got no answer after the faults")
        reader.end()
        operation = reader.operation
        assert operation is not None, "the reader did not send its commit"
        if is_late:
            until(lambda: operation.told is not None, "a commit got no answer after the faults")
        else:
            simulation.cluster.run(rng.randint(0, 6 * MS))
        told = simulation.ask_fate(ids.from_text(reader.id), True, rng.choice(simulation.cluster.here()))
        until(lambda: bool(told) and operation.told is not None, "a fence got no answer after the faults")
        state = COMMITTED if isinstance(operation.told, Reply) else ABORTED
        is_same = isinstance(told[0], Fate) and told[0].state == state
        demand(is_same, TOLD_ALIKE, f"the reader {reader.id} got {operation.told!r}, but its fence got {told[0]!r}")
        return state
