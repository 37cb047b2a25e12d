"""Interleaves clients that are generators, and run SQL in interactive transactions."""

from __future__ import annotations

import random
from collections.abc import Generator
from typing import Any

from tests.sim.checks.reference_model import require
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import SqlClient, SqlTransaction
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import as_received
from txstore.errors import StoreError, TxnOutcome

CLIENTS = 4

Script = Generator[None, None, Any]  # it yields whenever it waits


class Failed(Exception):
    """The transaction has ended with an error. It `may_have_committed` if that left its outcome unknown."""

    def __init__(self, error: StoreError) -> None:
        self.may_have_committed = error.info.outcome != TxnOutcome.DID_NOT_HAPPEN


class ScriptedWorkload(SqlClient):
    """Each client runs `rounds` transactions. With `pauses`, nodes stop for long enough to lose their leaderships."""

    invariant = ""
    expected_errors: tuple[str, ...] = ()  # their sqlstates, even without pauses

    def __init__(self, seed: int, rounds: int, pauses: bool) -> None:
        super().__init__(Simulation(seed, "calm"))
        self._rng = random.Random(seed)
        self._rounds = rounds
        self._pauses = pauses

    def _client(self) -> Script:
        raise NotImplementedError

    def _run_clients(self) -> None:
        cluster = self.simulation.cluster
        clients = [self._client() for _ in range(CLIENTS)]
        while clients := [each for each in clients if next(each, True) is None]:
            if self._pauses and self._rng.random() < 0.001:
                cluster.pause(self._rng.choice(list(cluster.nodes)), self._rng.randint(0, 2 * SECOND))
            cluster.run(MS)
        cluster.run(10 * SECOND if self._pauses else 0)

    def _rows(self, txn: SqlTransaction, sql: str) -> Script:
        for _ in range(self._rng.randrange(10)):
            yield
        txn.start(sql)
        return as_received((yield from self._response(txn)))[0].rows

    def _response(self, txn: SqlTransaction) -> Script:
        while not txn.responses:
            yield
        response = txn.responses.pop()
        if isinstance(response, StoreError):
            sqlstate = response.info.sqlstate
            is_expected = sqlstate in self.expected_errors or (self._pauses and sqlstate != "40P01")
            require(is_expected, self.invariant, f"it failed with {response!r}")
            raise Failed(response)
        return response
