"""Contenders take a named lock, sleep for too long, and write with a fence, while nodes and clocks fail.

*Invariant*: no write commits after a later grant that conflicts with its lease.
"""

from __future__ import annotations

import pytest

from tests.sim.actors import TIMEOUT_MS, Actor, ActorRunner
from tests.sim.env.timeline import MS, SECOND
from tests.sim.simulation import Simulation
from txstore.errors import LockLost
from txstore.protocol import library_sql, lock_table
from txstore.protocol.requests import Reply, Request, Statement

CONTENDERS = 3
TTL_S = 0.4
PROFILES = ("calm", "pause", "clocks", "crash", "partition")
WRITES = "CREATE TABLE writes (id BIGINT PRIMARY KEY)"


class LeaseRun(ActorRunner):
    """`grants` maps each token to whether its lease is shared. `writes` has each commit's timestamp and token."""

    def __init__(self, seed: int, profile: str) -> None:
        super().__init__(Simulation(seed, profile))
        self.grants: dict[int, bool] = {}
        self.writes: list[tuple[int, int]] = []
        self.refused = 0

    def stale_writes(self) -> list[tuple[int, int]]:
        return [
            (ts, token)
            for ts, token in self.writes
            if any(token < later < ts and not (shared and self.grants[token]) for later, shared in self.grants.items())
        ]

    def contend(self) -> Actor:
        rng = self.rng
        while True:
            yield rng.randint(0, 300 * MS)
            options = lock_table.ClaimRequest("lock", rng.randbytes(8).hex(), rng.random() < 0.3, "", 0)
            nonce = rng.randbytes(8).hex()
            if isinstance(
                granted := (yield Request(lock_table.grant(options, lock_table.NO_TICKET, nonce, TTL_S), TIMEOUT_MS)),
                Reply,
            ):
                self.grants[granted.commit_ts] = options.is_shared
                yield from self._hold(lock_table.lease_id(options, nonce), granted.commit_ts)

    def _hold(self, lease: str, token: int) -> Actor:
        rng = self.rng
        for _ in range(rng.randint(1, 3)):
            yield int(rng.choice((0.1, 0.1, 0.9, 1.0, 2.5)) * TTL_S * SECOND)
            write = Statement("INSERT INTO writes VALUES ($1)", [rng.getrandbits(60)])
            answer = yield Request([write], TIMEOUT_MS, conditions=lock_table.conditions_of(lease))
            if isinstance(answer, Reply):
                self.writes.append((answer.commit_ts, token))
            self.refused += isinstance(answer, LockLost)
            if rng.random() < 0.5:
                yield Request(lock_table.renew(lease, 0, TTL_S), TIMEOUT_MS)
        if rng.random() < 0.7:
            yield Request(lock_table.release(lease, 0), TIMEOUT_MS)


def run_leases(seed: int, profile: str) -> LeaseRun:
    run = LeaseRun(seed, profile)
    run.run_actors((library_sql.LOCK_CREATE, WRITES), [run.contend() for _ in range(CONTENDERS)])
    return run


@pytest.mark.parametrize(
    "profile", [each if each == "pause" else pytest.param(each, marks=pytest.mark.long) for each in PROFILES]
)
def test_a_former_holder_never_commits(profile: str) -> None:
    grants = writes = refused = 0
    for seed in range(20):
        run = run_leases(seed, profile)
        assert run.stale_writes() == []
        grants = grants + len(run.grants)
        writes = writes + len(run.writes)
        refused = refused + run.refused
        if min(grants, writes, refused) >= 10:
            return
    pytest.fail(f"it has seen only {grants} grants, {writes} writes and {refused} refusals")


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("profile", PROFILES)
def test_no_write_is_stale_with_any_seed(seed: int, profile: str) -> None:
    assert run_leases(seed, profile).stale_writes() == []


MUTANTS = {
    "the fence is left out": ("LOCK_FENCE", "SELECT $1::text, $2::text, $3::text, $4::bigint"),
    "a grant ignores others": ("LOCK_AHEAD", library_sql.LOCK_AHEAD.replace("LIMIT 50", "LIMIT 0")),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTANTS)
def test_a_mutant_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library_sql, *MUTANTS[bug])
    assert any(run_leases(seed, "calm").stale_writes() for seed in range(10))
